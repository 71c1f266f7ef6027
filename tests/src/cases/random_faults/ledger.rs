//! The rows that each node's copy of the database must have. It is kept from what the client has
//! seen, and not from what the managers record.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};

use super::postgres::Receipt;

/// What has happened to the copies while the client wrote.
#[derive(Debug)]
pub(super) enum Change {
    /// The home was up and allowed throughout.
    Stayed,
    /// The home was lost or drained, so the task may have started on other copies.
    MayHaveLeft,
    /// The home's copy has replaced that of this node.
    Moved(String),
    /// A move to this node was abandoned. It was allowed to overwrite that node's copy.
    NotMoved(String),
    /// The operator has chosen this node's copy, and given up all others.
    Chosen(String),
}

pub(super) struct Ledger {
    /// The node that served at the last check.
    pub(super) home: String,
    copies: BTreeMap<String, BTreeSet<u64>>,
}

impl Ledger {
    pub(super) fn new(home: String) -> Self {
        Self { home, copies: BTreeMap::new() }
    }

    /// Records a change and the writes during it, after which `node` serves.
    pub(super) fn record(
        &mut self,
        change: &Change,
        writes: Vec<Receipt>,
        node: &str,
    ) -> Result<()> {
        let expected = match change {
            Change::Stayed | Change::NotMoved(_) => self.home.as_str(),
            Change::MayHaveLeft => node,
            Change::Moved(target) | Change::Chosen(target) => target.as_str(),
        };
        ensure!(node == expected, "the database runs on {node} instead of {expected}");

        if let Change::Moved(target) | Change::NotMoved(target) = change {
            self.copies.remove(target);
        }
        for write in writes {
            self.copies.entry(write.node).or_default().insert(write.row);
        }

        match change {
            Change::Moved(target) => {
                let rows = self.copies.remove(&self.home).unwrap_or_default();
                self.copies.entry(target.clone()).or_default().extend(rows);
            }
            Change::Chosen(chosen) => self.copies.retain(|node, _| node == chosen),
            Change::Stayed | Change::MayHaveLeft | Change::NotMoved(_) => {}
        }
        node.clone_into(&mut self.home);
        Ok(())
    }

    /// Checks that the home serves all rows of its copy. What it serves, it must keep from now on.
    pub(super) fn check_served(&mut self, served: BTreeSet<u64>) -> Result<()> {
        let rows = self.copies.entry(self.home.clone()).or_default();
        let lost = Vec::from_iter(rows.difference(&served));
        ensure!(
            lost.is_empty(),
            "{} has lost {} of {} acknowledged rows, first {:?}",
            self.home,
            lost.len(),
            rows.len(),
            &lost[..lost.len().min(10)]
        );

        *rows = served;
        Ok(())
    }

    /// The other nodes that have acknowledged rows. `status` must name each.
    pub(super) fn elsewhere(&self) -> Vec<&str> {
        self.copies.keys().filter(|node| **node != self.home).map(String::as_str).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(row: u64, node: &str) -> Receipt {
        Receipt { row, node: node.to_owned() }
    }

    /// Row 1 is on w1, and w2 serves row 2.
    fn forked() -> Ledger {
        let mut ledger = Ledger::new("w1".to_owned());
        ledger.record(&Change::MayHaveLeft, vec![write(1, "w1"), write(2, "w2")], "w2").unwrap();
        ledger.check_served([2].into()).unwrap();
        ledger
    }

    #[test]
    fn a_chosen_copy_must_serve_its_rows_again() {
        let mut ledger = forked();
        assert_eq!(ledger.elsewhere(), ["w1"]);
        assert!(ledger.record(&Change::Stayed, Vec::new(), "w1").is_err());

        ledger.record(&Change::Chosen("w1".to_owned()), vec![write(3, "w2")], "w1").unwrap();
        assert!(ledger.check_served([2, 3].into()).is_err());
        ledger.check_served([1].into()).unwrap();
        assert!(ledger.elsewhere().is_empty());
    }

    #[test]
    fn a_move_gives_up_only_the_overwritten_rows() {
        let mut ledger = forked();
        let writes = vec![write(3, "w2"), write(4, "w1")];
        ledger.record(&Change::Moved("w1".to_owned()), writes, "w1").unwrap();

        assert!(ledger.check_served([2, 4].into()).is_err());
        assert!(ledger.check_served([2, 3].into()).is_err());
        ledger.check_served([2, 3, 4].into()).unwrap();
        assert!(ledger.elsewhere().is_empty());
    }
}
