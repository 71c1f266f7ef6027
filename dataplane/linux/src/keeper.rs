//! Looks after our nft tables while no engine runs: restores them after a firewall's reload, and
//! keeps the limit on floods exact.
//!
//! All state is in the kernel, so this can run beside an engine too.

use std::{
    mem,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use mesh_dataplane::{Family, nft::table_of};

use crate::{
    error::OpError,
    floating::arp,
    nft::{Backup, Nft},
    sweep::{
        ignore_windows, repair_after_reload,
        throttle::{self, budget::Follower, unseen::Census},
    },
};

/// The pause of a job that fails repeatedly.
const RETRY_PAUSE: Duration = Duration::from_secs(10);
/// How soon the census notices a new table.
const CENSUS_PAUSE: Duration = Duration::from_secs(1);
const COUNTING: &str = "count the conntrack entries that the limit on floods cannot see";

/// Keeps the nft tables of the engine with this `pin_dir` working while that engine is down. Call
/// it on a thread in the node's namespace, in a process that outlives the engine. It logs its
/// repairs, and the first of each series of failures.
pub fn keep_tables(pin_dir: &Path) -> ! {
    let mut restorer = Restorer::new(pin_dir);
    let mut restoring = Job::new("restore the nft tables");
    let mut repairing = Job::new("repair the tasks' conntrack entries after a firewall's reload");
    let mut follower = Follower::new();
    let mut following = Job::new("update the limit on floods of outgoing flows");

    // A listing of conntrack can take seconds, for which the other jobs must not wait.
    let thread = thread::Builder::new().name("census".to_owned());
    if let Err(error) = thread.spawn::<_, ()>(|| keep_counting()) {
        tracing::warn!(%error, "cannot {COUNTING}");
    }

    loop {
        thread::sleep(follower.interval());

        restoring.run(|| restorer.step());
        repairing.run(|| restorer.repair());
        following.run(|| follower.step());
    }
}

fn keep_counting() -> ! {
    let mut census = Census::default();
    let mut counting = Job::new(COUNTING);

    loop {
        thread::sleep(CENSUS_PAUSE);
        counting.run(|| census.step());
    }
}

/// Paces and reports the failures of a periodic step.
struct Job {
    purpose: &'static str,
    /// This is set while the step fails.
    retry_at: Option<Instant>,
}

impl Job {
    fn new(purpose: &'static str) -> Self {
        Self { purpose, retry_at: None }
    }

    fn run(&mut self, step: impl FnOnce() -> Result<(), OpError>) {
        if self.retry_at.is_some_and(|at| Instant::now() < at) {
            return;
        }

        self.retry_at = match step() {
            Ok(()) => None,
            Err(_) if self.retry_at.is_some() => Some(Instant::now() + RETRY_PAUSE),
            Err(error) => {
                tracing::warn!(%error, "cannot {}", self.purpose);
                Some(Instant::now())
            }
        };
    }
}

struct Restorer {
    backups: Vec<Backup>,
    /// Any table gives the generation of the whole rule set.
    rules: Option<Nft>,
    /// The generation at which no table was missing.
    complete_at: Option<u32>,
    /// Whether one was missing at the last step. The wait lets a running engine go first.
    was_missing: bool,
    /// Whether a table is back, and the entries of the tasks' flows are yet to be repaired.
    is_repair_due: bool,
}

impl Restorer {
    fn new(pin_dir: &Path) -> Self {
        let tables = Family::ALL.map(table_of).into_iter().chain(throttle::tables());
        let mut backups = Vec::new();
        for table in tables.chain([arp::TABLE]) {
            // The kernel may have a table that is newer than its backup.
            let mut backup = Backup::new(pin_dir, table);
            let _ = backup.accept();
            backups.push(backup);
        }

        let rules = Nft::open(table_of(Family::V4)).ok();
        Self { backups, rules, complete_at: None, was_missing: false, is_repair_due: false }
    }

    fn repair(&mut self) -> Result<(), OpError> {
        if self.is_repair_due {
            repair_after_reload()?;
            self.is_repair_due = false;
        }
        Ok(())
    }

    fn step(&mut self) -> Result<(), OpError> {
        let generation = self.rules.as_mut().and_then(Nft::generation);
        if generation.is_some() && generation == self.complete_at {
            return Ok(());
        }

        let mut is_missing = false;
        for backup in &self.backups {
            is_missing |= backup.is_needed()?;
        }

        let was_missing = mem::replace(&mut self.was_missing, is_missing);
        if !is_missing {
            self.complete_at = generation;
        } else if was_missing {
            self.restore()?;
        }
        Ok(())
    }

    /// One table that fails must not keep the others away.
    fn restore(&mut self) -> Result<(), OpError> {
        let mut outcome = Ok(());
        for backup in &mut self.backups {
            let nat = Family::ALL.into_iter().find(|family| table_of(*family) == backup.table);
            if let Some(family) = nat
                && matches!(backup.is_needed(), Ok(true))
            {
                // The repair that follows tries again, and reports a failure.
                let _ = ignore_windows(family);
            }

            match backup.restore(&throttle::script_ending(backup.table)) {
                Ok(true) => {
                    let (family, name) = backup.table;
                    tracing::warn!("restored the nft table {family} {name}");
                    self.is_repair_due |= nat.is_some();
                }
                Ok(false) => {}
                Err(error) => outcome = Err(error),
            }
        }
        outcome
    }
}
