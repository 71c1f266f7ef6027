//! Divides the resolver among the node's workloads: its services and standalone containers.
//!
//! A workload may use all that is free. When something is short, the one that has the most gives
//! way, however many tasks it has.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, Weak,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use mesh_net_types::traffic::Identity;
use nix::sys::{
    resource::{UsageWho, getrusage},
    time::TimeValLike as _,
};
use parking_lot::Mutex;
use tokio::{sync::oneshot, task::yield_now};

use crate::batch::BATCH;

/// How long a workload stays named after the last shortage. It outlasts a client's pause between
/// two attempts.
const NAMED_FOR: Duration = Duration::from_secs(8);
/// A workload is named only if it has at least one part in this many.
const NAMED_PART: usize = 4;
/// The shortest time over which the resolver's load is judged.
const LOAD_WINDOW: Duration = Duration::from_secs(2);
/// From this part of a core on, CPU time is short.
const LOAD_SHORT: f64 = 0.8;

/// A limited number of places, for forwarded queries or for connections.
pub(crate) struct Slots {
    max: usize,
    holders: Mutex<Holders>,
}

#[derive(Default)]
struct Holders {
    /// Each workload's slots, oldest first. Dropping the sender ends the work in the slot.
    slots: BTreeMap<Identity, BTreeMap<u64, oneshot::Sender<()>>>,
    taken: usize,
    last_serial: u64,
    /// When each workload last had to give way.
    greedy: BTreeMap<Identity, Instant>,
}

impl Holders {
    fn release(&mut self, workload: Identity, serial: u64) {
        let Some(slots) = self.slots.get_mut(&workload) else { return };
        if slots.remove(&serial).is_some() {
            self.taken -= 1;
        }
        if slots.is_empty() {
            self.slots.remove(&workload);
        }
    }

    /// The workload that gives way when `asker` wants one more, and how many it has.
    fn largest(&self, asker: Identity) -> (Identity, usize) {
        let own = self.slots.get(&asker).map_or(0, BTreeMap::len);
        let counts = self.slots.iter().map(|(workload, slots)| (*workload, slots.len()));

        // With a lead of one, two workloads would take a slot from each other for ever.
        let larger = counts.filter(|(_, count)| *count > own + 1);
        larger.max_by_key(|(_, count)| *count).unwrap_or((asker, own))
    }
}

/// What becomes of a request of the workload that has the most, if no slot is free.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum AtShare {
    Refuse,
    ReplaceOldest,
}

impl Slots {
    pub(crate) fn new(max: usize) -> Arc<Self> {
        Arc::new(Self { max, holders: Mutex::default() })
    }

    /// Takes a free slot, or else the oldest one of the workload that has the most.
    pub(crate) fn take(self: &Arc<Self>, workload: Identity, at_share: AtShare) -> Option<Slot> {
        let mut holders = self.holders.lock();
        if holders.taken >= self.max {
            let (largest, count) = holders.largest(workload);
            if count * NAMED_PART >= self.max {
                holders.greedy.insert(largest, Instant::now());
            }
            if largest == workload && at_share == AtShare::Refuse {
                return None;
            }

            let oldest = *holders.slots.get(&largest)?.keys().next()?;
            holders.release(largest, oldest);
        }

        let (sender, lost) = oneshot::channel();
        holders.taken += 1;
        holders.last_serial += 1;
        let serial = holders.last_serial;
        holders.slots.entry(workload).or_default().insert(serial, sender);
        Some(Slot { slots: Arc::clone(self), workload, serial, lost })
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.holders.lock().taken == 0
    }

    /// The workloads that have lately had to give way.
    pub(crate) fn greedy(&self, now: Instant) -> BTreeSet<Identity> {
        let mut holders = self.holders.lock();
        holders.greedy.retain(|_, at| now < *at + NAMED_FOR);
        holders.greedy.keys().copied().collect()
    }
}

/// One of the [`Slots`]. Dropping it frees it.
pub(crate) struct Slot {
    slots: Arc<Slots>,
    workload: Identity,
    serial: u64,
    lost: oneshot::Receiver<()>,
}

impl Slot {
    /// Runs `work`, or returns `None` as soon as the slot is taken away.
    pub(crate) async fn run<T>(mut self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            _ = &mut self.lost => None,
            done = work => Some(done),
        }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.slots.holders.lock().release(self.workload, self.serial);
    }
}

/// A workload's use of the resolver's thread. The unit is the cost of one answer over UDP.
#[derive(Default)]
pub(crate) struct Account {
    pub(crate) workload: Identity,
    in_turn: tokio::sync::Mutex<usize>,
    in_window: AtomicUsize,
}

impl Account {
    /// Books finished work. After each batch's worth, all tasks of the workload wait until the
    /// other workloads have had a turn.
    pub(crate) async fn spend(&self, cost: usize) {
        self.in_window.fetch_add(cost, Ordering::Relaxed);

        let mut spent = self.in_turn.lock().await;
        *spent += cost;
        while *spent >= BATCH {
            *spent -= BATCH;
            yield_now().await;
        }
    }
}

/// The accounts of all workloads.
#[derive(Default)]
pub(crate) struct Accounts {
    all: BTreeMap<Identity, Weak<Account>>,
    /// When the current window began, and the thread's CPU time then.
    window: Option<(Instant, Duration)>,
    greedy: BTreeSet<Identity>,
}

impl Accounts {
    pub(crate) fn of(&mut self, workload: Identity) -> Arc<Account> {
        let known = self.all.entry(workload).or_default();
        known.upgrade().unwrap_or_else(|| {
            let account = Arc::new(Account { workload, ..Account::default() });
            *known = Arc::downgrade(&account);
            account
        })
    }

    /// The workloads that kept the thread busy in the last window.
    pub(crate) fn greedy(&mut self, now: Instant, cpu_time: Duration) -> BTreeSet<Identity> {
        let (began, cpu_before) = *self.window.get_or_insert((now, cpu_time));
        if now < began + LOAD_WINDOW {
            return self.greedy.clone();
        }
        self.window = Some((now, cpu_time));

        self.all.retain(|_, account| account.strong_count() > 0);
        let mut costs = BTreeMap::new();
        for account in self.all.values().filter_map(Weak::upgrade) {
            costs.insert(account.workload, account.in_window.swap(0, Ordering::Relaxed));
        }

        // Changes of the records keep the thread busy too, and a few queries beside them are not to
        // blame.
        let total = costs.values().sum::<usize>().max(BATCH * 1000);
        let is_short = cpu_time.saturating_sub(cpu_before) >= (now - began).mul_f64(LOAD_SHORT);
        costs.retain(|_, cost| is_short && *cost >= total / NAMED_PART);

        self.greedy = costs.into_keys().collect();
        self.greedy.clone()
    }
}

/// The CPU time of the calling thread.
pub(crate) fn cpu_time() -> Duration {
    let Ok(usage) = getrusage(UsageWho::RUSAGE_THREAD) else { return Duration::ZERO };
    let total = usage.user_time() + usage.system_time();
    Duration::from_micros(total.num_microseconds().unsigned_abs())
}

#[cfg(test)]
mod tests {
    use super::*;

    const GREEDY: Identity = Identity::from_bits(1);
    const MODEST: Identity = Identity::from_bits(2);

    fn take_all(slots: &Arc<Slots>, workload: Identity) -> Vec<Slot> {
        std::iter::from_fn(|| slots.take(workload, AtShare::Refuse)).collect()
    }

    #[tokio::test]
    async fn the_workload_with_the_most_slots_gives_way_and_is_named() {
        let slots = Slots::new(9);
        let mut greedy = take_all(&slots, GREEDY);
        assert_eq!(greedy.len(), 9);

        let first = slots.take(MODEST, AtShare::Refuse).unwrap();
        assert_eq!(greedy.remove(0).run(async {}).await, None);
        assert_eq!(slots.greedy(Instant::now()), BTreeSet::from([GREEDY]));

        let more = take_all(&slots, MODEST);
        assert_eq!(more.len(), 3);
        assert!(take_all(&slots, GREEDY).is_empty());
        assert!(slots.take(GREEDY, AtShare::ReplaceOldest).is_some());
        assert_eq!(first.run(async {}).await, Some(()));

        drop((greedy, more));
        assert!(slots.is_idle());
        assert!(slots.greedy(Instant::now() + NAMED_FOR).is_empty());
    }

    #[tokio::test]
    async fn more_tasks_get_no_more_turns() {
        let mut accounts = Accounts::default();
        let greedy = accounts.of(GREEDY);
        for _ in 0..20 {
            let account = accounts.of(GREEDY);
            tokio::spawn(async move {
                loop {
                    account.spend(BATCH - 1).await;
                }
            });
        }

        let modest = accounts.of(MODEST);
        tokio::spawn(async move { modest.spend(100 * BATCH).await }).await.unwrap();
        assert!(greedy.in_window.load(Ordering::Relaxed) < 200 * BATCH);
    }

    #[test]
    fn a_busy_workload_is_named_only_while_the_thread_is_short_of_time() {
        let mut accounts = Accounts::default();
        let greedy = accounts.of(GREEDY);
        let modest = accounts.of(MODEST);
        let start = Instant::now();
        let mut named = |windows: u32, busy_windows: u32| {
            greedy.in_window.store(500_000, Ordering::Relaxed);
            modest.in_window.store(500, Ordering::Relaxed);
            accounts.greedy(start + LOAD_WINDOW * windows, LOAD_WINDOW * busy_windows)
        };

        assert!(named(0, 0).is_empty());
        assert_eq!(named(1, 1), BTreeSet::from([GREEDY]));
        assert!(named(3, 2).is_empty());
    }
}
