//! Tells the table how much of conntrack its samples cannot see.
//!
//! A sample takes flows as they begin. So it lacks the entries that are older than the table, and
//! the host's IPv6 unless the table has that family. The checks allow for their last known share.

use std::time::{Duration, Instant};

use mesh_dataplane::Family;

use super::{
    budget,
    observed::Observed,
    samples::Unseen,
    table::{self, FAMILIES, NAME},
};
use crate::{conntrack::Conntrack, error::OpError, netlink::Socket, nft::Nft, sweep::usage::Usage};

/// A count lists all of conntrack while older entries are left.
const COUNT_INTERVAL: Duration = Duration::from_secs(30);

/// Counts the unseen entries from time to time, since the older ones end.
#[derive(Default)]
pub(crate) struct Census {
    counted_at: Option<Instant>,
    older: Option<Older>,
}

/// The entries that are older than one table.
struct Older {
    /// The table's handle.
    table: u64,
    /// The sorted ids of those that remain, and of any that began before the first count.
    ids: Vec<u32>,
    /// The most that can be older, by the share that the table had before the first count.
    count_max: usize,
}

impl Census {
    pub(crate) fn step(&mut self) -> Result<(), OpError> {
        // On a node with so few entries, the budgets' updates set the share to nothing.
        let Some(usage) = Usage::read().filter(|usage| Unseen::all(*usage) > Unseen::NONE) else {
            return Ok(());
        };
        let Some(table @ (_, handle)) = find_table()? else { return Ok(()) };

        let is_known = self.older.as_ref().is_some_and(|older| older.table == handle);
        if is_known && self.counted_at.is_some_and(|at| at.elapsed() < COUNT_INTERVAL) {
            return Ok(());
        }

        self.count(table, usage)?;
        self.counted_at = Some(Instant::now());
        Ok(())
    }

    fn count(&mut self, table: (&'static str, u64), usage: Usage) -> Result<(), OpError> {
        let (family, handle) = table;
        let mut socket = Socket::open(libc::NETLINK_NETFILTER)?;
        let Some(observed) = Observed::read(&mut socket, family)? else { return Ok(()) };

        let mut conntrack = Conntrack::open()?;
        let (sampled, other) = match family {
            "ip" => (&[Family::V4][..], conntrack.ids(Family::V6)?.len()),
            _ => (&Family::ALL[..], 0),
        };
        let list = || {
            let mut ids = Vec::new();
            for family in sampled {
                ids.extend(conntrack.ids(*family)?);
            }
            Ok(ids)
        };
        let older_max = observed.unseen.count_max(usage).saturating_sub(other);
        let older = self.count_older(handle, older_max, list)?;

        // A few connections last for months, and are not worth a listing.
        if Unseen::of(older, usage) == Unseen::NONE {
            self.older = Some(Older { table: handle, ids: Vec::new(), count_max: 0 });
        }

        // The count does not apply to a table that was made during the listing.
        let unseen = Unseen::of(older + other, usage);
        if unseen != observed.unseen && find_table()? == Some(table) {
            budget::run(&table::allow_for(family, unseen))?;
        }
        Ok(())
    }

    fn count_older(
        &mut self,
        table: u64,
        count_max: usize,
        list: impl FnOnce() -> Result<Vec<u32>, OpError>,
    ) -> Result<usize, OpError> {
        let known = self.older.as_ref().filter(|older| older.table == table);
        let count_max = known.map_or(count_max, |known| known.count_max);
        if count_max == 0 {
            return Ok(0);
        }

        let mut ids = list()?;
        if let Some(known) = known {
            ids.retain(|id| known.ids.binary_search(id).is_ok());
        }
        ids.sort_unstable();
        ids.shrink_to_fit();

        let count = ids.len().min(count_max);
        self.older = Some(Older { table, ids, count_max });
        Ok(count)
    }
}

/// The table's family and handle.
fn find_table() -> Result<Option<(&'static str, u64)>, OpError> {
    for family in FAMILIES {
        if let Some(handle) = Nft::open((family, NAME))?.handle()? {
            return Ok(Some((family, handle)));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_entries_of_the_first_listing_count_as_older() {
        let mut census = Census::default();
        let mut count = |table, count_max, ids: &[u32]| {
            census.count_older(table, count_max, || Ok(ids.to_vec())).unwrap()
        };

        assert_eq!(count(1, 3, &[9, 4, 7, 2]), 3, "one entry is younger than the table");
        assert_eq!(count(1, 3, &[8, 2, 9, 5]), 2);
        assert_eq!(count(1, 2, &[4, 5, 6]), 0, "an id that has gone may be used again");
        assert_eq!(count(2, 9, &[4, 5, 6]), 3, "a new table has seen none of them");
        assert_eq!(count(3, 0, &[4, 5, 6]), 0);
    }
}
