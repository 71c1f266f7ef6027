//! Keeps the table's budgets in step with the room in conntrack.
//!
//! All state is in the kernel, so the engine and a process that outlives it can both do this.

use std::time::{Duration, Instant};

use super::{
    observed::Observed,
    samples::{LEVELS, Unseen},
    table::{self, BURST_MAX, Budgets, CONFIRMED_FOR, FAMILIES},
};
use crate::{error::OpError, netlink::Socket, nft, sweep::usage::Usage};

/// The budgets are confirmed while so many percent are used. Below that the samples miss too little
/// to matter, and most nodes never run `nft` for it.
const CONFIRMED_FROM: usize = 10;
const INTERVAL: Duration = Duration::from_secs(1);
/// Flows that end at once must not spend a confirmed budget between two readings.
const CONFIRMED_INTERVAL: Duration = Duration::from_millis(200);
/// Refused connections spend the budgets and leave conntrack's count as it is.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);

/// Updates the budgets of a table that an engine has made.
pub(crate) struct Follower {
    is_confirmed: bool,
    last_used: usize,
    updated_at: Instant,
}

impl Follower {
    pub(crate) fn new() -> Self {
        Self { is_confirmed: false, last_used: 0, updated_at: Instant::now() }
    }

    /// The time until the next step.
    pub(crate) fn interval(&self) -> Duration {
        if self.is_confirmed { CONFIRMED_INTERVAL } else { INTERVAL }
    }

    pub(crate) fn step(&mut self) -> Result<(), OpError> {
        let Some(usage) = Usage::read() else { return Ok(()) };

        // A confirmed budget must not run out, even if the table has emptied since.
        let is_idle = !self.is_confirmed && usage.used == self.last_used;
        if is_idle && self.updated_at.elapsed() < IDLE_INTERVAL {
            return Ok(());
        }

        self.is_confirmed = update_any_family()?;
        self.last_used = usage.used;
        self.updated_at = Instant::now();
        Ok(())
    }
}

fn update_any_family() -> Result<bool, OpError> {
    let mut socket = Socket::open(libc::NETLINK_NETFILTER)?;
    for family in FAMILIES {
        if let Some(observed) = Observed::read(&mut socket, family)? {
            return update(&mut socket, family, &observed);
        }
    }
    Ok(false)
}

/// Refills and confirms the budgets where that is due. Returns whether they are confirmed.
pub(super) fn update(
    socket: &mut Socket,
    family: &str,
    observed: &Observed,
) -> Result<bool, OpError> {
    // Were this read before the budgets, the flows in between would count in neither.
    let Some(usage) = Usage::read() else { return Ok(false) };

    let mut lines = Vec::new();
    if let Some(budgets) = refill(usage, observed.remaining) {
        // If another process was faster, this fails the run, so no room is granted twice.
        lines.push(table::delete_rule(family, &observed.chains[0], observed.handles[0]));
        lines.extend(table::grant(family, &observed.chains, budgets));
    }
    if needs_confirmation(usage) && observed.confirmed_for <= CONFIRMED_FOR / 2 {
        lines.extend(table::confirm(family));
    }
    if observed.unseen > Unseen::all(usage) {
        lines.extend(table::allow_for(family, Unseen::all(usage)));
    }

    if !lines.is_empty()
        && let Err(error) = run(&lines)
    {
        let current = Observed::read(socket, family)?;
        if current.is_some_and(|current| current.handles == observed.handles) {
            return Err(error);
        }
    }

    // A flood that began meanwhile may have spent more than an unconfirmed refill withholds.
    if !lines.is_empty()
        && !needs_confirmation(usage)
        && Usage::read().is_some_and(needs_confirmation)
        && let Some(current) = Observed::read(socket, family)?
    {
        return update(socket, family, &current);
    }
    Ok(needs_confirmation(usage) || !observed.confirmed_for.is_zero())
}

pub(super) fn run(lines: &[String]) -> Result<(), OpError> {
    nft::run(&(lines.join("\n") + "\n"))
}

pub(super) fn needs_confirmation(usage: Usage) -> bool {
    usage.capacity > 0 && usage.room_below(CONFIRMED_FROM) == 0
}

pub(super) fn rooms(usage: Usage) -> Budgets {
    LEVELS.map(|level| usage.room_below(level.ceiling).min(BURST_MAX))
}

/// The next budgets, unless the remaining ones will do. The levels are refilled together, so that a
/// flood which the first one stops leaves some of the others to its neighbours.
fn refill(usage: Usage, remaining: Budgets) -> Option<Budgets> {
    let rooms = rooms(usage);

    // An unconfirmed budget stays nearly whole, or a burst would meet the samples' lower limits.
    let (percent_min, percent_withheld) =
        if needs_confirmation(usage) { (33, 50) } else { (86, 10) };

    // A budget outgrows its room by the entries that pass no rule, such as the host's IPv6.
    let slack = usage.capacity.div_ceil(100);
    let mut levels = rooms.into_iter().zip(remaining);
    if levels.all(|(room, left)| (room * percent_min / 100..=room + slack).contains(&left)) {
        return None;
    }

    // A flood may spend the old budget before the new one applies.
    let withheld = remaining[0].min(rooms[0] * percent_withheld / 100);
    Some(rooms.map(|room| room - withheld))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_old_and_the_new_budget_fit_into_the_room() {
        for (used, remaining, next) in [
            (0, [820, 840, 850], None),
            (0, [800, 820, 830], Some([846, 866, 876])),
            (100, [0, 0, 0], Some([840, 860, 870])),
            (100, [400, 420, 430], None),
            (100, [200, 220, 230], Some([640, 660, 670])),
            (940, [0, 20, 30], None),
            (950, [0, 0, 2], Some([0, 10, 20])),
            (1000, [1, 1, 1], None),
        ] {
            assert_eq!(refill(Usage { used, capacity: 1000 }, remaining), next, "{used}");
        }
    }
}
