//! The rule that holds during a fault: on every kind of path, a client is served again within 5 s,
//! or `status` on a manager with a quorum says why within 15 s. The wrong service never answers.
//!
//! This file runs the clients and the readers of `status` beside a round. [`verdict`] decides.

mod client;
mod paths;
mod report;
pub(super) mod services;
mod status;
mod verdict;
mod zone;

use std::{
    collections::BTreeSet,
    ops::Range,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, anyhow, ensure};
use parking_lot::Mutex;

pub(super) use self::report::Report;
use self::{
    client::Client,
    paths::Path,
    services::Move,
    status::Reader,
    verdict::{EXPLAINED_WITHIN, Event, History, Round, SERVED_WITHIN, Verdict},
};
use super::{
    fault::{Fault, MANAGERS, NODES},
    health::RECOVERY_TIMEOUT,
};
use crate::{
    cases::floating::bgp,
    cluster::{Cluster, SOON, eventually},
};

/// The clients' clock advances by this much for each poll, however late that comes.
const TICK: Duration = Duration::from_millis(250);
const STATUS_PAUSE: Duration = Duration::from_secs(1);
/// An outage shows as one this long after its cause, since clients pause between requests.
const OUTAGE_SHOWS: Duration = SERVED_WITHIN.saturating_add(Duration::from_secs(2));

/// Creates the services, and makes the router as slow to forget as a real one.
pub(super) fn prepare(c: &Cluster) -> Result<()> {
    c.lab.keep_arp_entries()?;
    services::create(c)?;
    wait_for_services(c)
}

fn wait_for_services(c: &Cluster) -> Result<()> {
    eventually("the clients' services", RECOVERY_TIMEOUT, || services::have_converged(c))?;

    bgp::start_router(c)?;
    start_routing(c)?;
    bgp::wait_hops(c, NODES)
}

/// Starts BIRD where a crash has ended it, as a machine's boot would.
pub(super) fn start_routing(c: &Cluster) -> Result<()> {
    NODES.iter().try_for_each(|node| bgp::start_bird(c, node))
}

/// Watches all paths during `round`, which injects the `faults`, heals them through
/// [`Traffic::heal`], and waits until the cluster has recovered. Prints the report, also if
/// the round fails.
pub(super) fn watch(
    c: &Cluster,
    number: usize,
    faults: &[Fault],
    round: impl FnOnce(&Traffic<'_>) -> Result<()>,
) -> Result<Report> {
    let traffic = &Traffic::new(c, faults)?;
    // Each round has its own ports, so that a dead flow counts only against the one that killed it.
    let ports = 10_000 + (number % 40) as u16 * 500..;
    let open = |(path, port): (&Path, u16)| Client::open(path, port).context(path.to_string());
    let clients = traffic.paths.iter().zip(ports).map(open).collect::<Result<_>>()?;

    thread::scope(|scope| {
        let stop = StopOnDrop(&traffic.log);
        let driver = scope.spawn(move || traffic.drive(clients));
        scope.spawn(move || traffic.follow_tasks());
        for manager in MANAGERS {
            scope.spawn(move || traffic.read_status(manager));
        }

        let ended = traffic.begin().and_then(|()| round(traffic)).and_then(|()| traffic.end());
        let report = traffic.report();
        print!("{report}");

        drop(stop);
        driver.join().map_err(|_| anyhow!("the clients panicked"))??;
        ended.map(|()| report)
    })
}

/// The clients of one round.
pub(super) struct Traffic<'a> {
    c: &'a Cluster,
    paths: Vec<Path>,
    next_move: Move,
    reader: Reader<'a>,
    log: Mutex<Log>,
}

#[derive(Default)]
struct Log {
    round: Round,
    /// One for each path.
    histories: Vec<History>,
    /// When all paths had been served, and the round began.
    began: Duration,
    /// Whether a move has failed, and must be made after the heal.
    owes_move: bool,
    /// When the floating addresses went to their next service.
    moved: Option<Duration>,
    /// The ids of the tasks that have not survived the faults.
    ended: BTreeSet<String>,
    /// To save CPU time, `status` is read only while a client may need an excuse.
    read_until: Duration,
    starved: Duration,
    is_stopped: bool,
}

impl Log {
    fn has_ended(&self, path: &Path) -> bool {
        path.from.tasks.iter().any(|task| self.ended.contains(task))
    }

    /// The time during which the rule holds for a path.
    fn window(&self, path: &Path) -> Range<Duration> {
        let start = match path.from.subject.former {
            Some(_) => self.moved.unwrap_or(Duration::MAX),
            None => self.began,
        };

        match &self.round.heal {
            Some(heal) if self.has_ended(path) => start..heal.start,
            _ => start..Duration::MAX,
        }
    }
}

/// Ends all threads of a round, also if one of them panics.
struct StopOnDrop<'a>(&'a Mutex<Log>);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.lock().is_stopped = true;
    }
}

impl<'a> Traffic<'a> {
    fn new(c: &'a Cluster, faults: &[Fault]) -> Result<Self> {
        wait_for_services(c)?;

        let next_move = Move::plan(c)?;
        let paths = paths::all(c, next_move)?;

        let faulty = BTreeSet::from_iter(faults.iter().flat_map(|fault| fault.victims()));
        let may_lose_quorum = MANAGERS.iter().filter(|name| faulty.contains(**name)).count() > 1;
        let lossy = faults.iter().filter(|fault| fault.is_lossy());
        let lossy = lossy.flat_map(|fault| fault.victims()).collect();

        let parting = faults.iter().filter(|fault| fault.parts_quorum_from_rest());
        let parted_from_quorum = parting.flat_map(|fault| fault.victims()).collect();
        let missed = NODES.iter().filter(|node| faults.iter().any(|fault| fault.may_lose(node)));
        let is_outnumbered = 2 * missed.count() > NODES.len();

        let round = Round {
            faulty,
            lossy,
            may_lose_quorum,
            parted_from_quorum,
            is_outnumbered,
            ..Round::default()
        };
        let log = Log { round, histories: vec![History::new(); paths.len()], ..Log::default() };

        Ok(Self { c, paths, next_move, reader: Reader::new(c)?, log: Mutex::new(log) })
    }

    /// Lets the clients run for this long, by their clock.
    pub(super) fn run_for(&self, duration: Duration) {
        let end = self.now() + duration;
        while self.now() < end && !self.log.lock().is_stopped {
            thread::sleep(TICK);
        }
    }

    /// Gives floating addresses to another service, if the faults and the managers allow that.
    pub(super) fn move_addresses(&self) {
        if let Err(error) = self.try_move() {
            println!("      the floating addresses move after the heal: {error:#}");
            self.log.lock().owes_move = true;
        }
        self.run_for(OUTAGE_SHOWS);
    }

    fn try_move(&self) -> Result<()> {
        let manager = MANAGERS.into_iter().find(|manager| self.reader.has_quorum(manager));
        self.next_move.run(self.c, manager.context("no quorum")?)?;

        let now = self.now();
        self.log.lock().moved = Some(now);
        Ok(())
    }

    /// Heals the faults, but not while `status` owes an explanation.
    pub(super) fn heal(&self, faults: &[Fault]) -> Result<()> {
        self.settle();

        let start = self.now();
        let healed = Vec::from_iter(faults.iter().rev().map(|fault| fault.heal(self.c)));
        let end = self.now();

        self.log.lock().round.heal = Some(start..end);
        healed.into_iter().collect::<Result<()>>()?;
        start_routing(self.c)
    }

    fn begin(&self) -> Result<()> {
        eventually("an answer on each path before the faults", SOON, || {
            let mut log = self.log.lock();
            let mut silent = Vec::new();
            for (path, history) in self.paths.iter().zip(&log.histories) {
                let is_answered =
                    history.iter().any(|(_, event)| !matches!(event, Event::Asked | Event::Lost));
                if !is_answered && path.from.subject.former.is_none() {
                    silent.push(path.to_string());
                }
            }
            ensure!(silent.is_empty(), "{silent:#?}");

            // The window includes the last answers, which show each flow's backend.
            log.began = log.round.now.saturating_sub(Duration::from_secs(2));
            Ok(())
        })
    }

    fn end(&self) -> Result<()> {
        let owes_move = self.log.lock().owes_move;
        if owes_move {
            eventually("the floating addresses to move", SOON, || self.try_move())?;
        }

        self.run_for(OUTAGE_SHOWS);
        eventually("the tasks", SOON, || self.find_ended_tasks())
    }

    /// A client that kept calling an ended task would cause a warning, and so prevent the recovery.
    fn follow_tasks(&self) {
        while !self.log.lock().is_stopped {
            let is_healed = self.log.lock().round.heal.is_some();
            if is_healed {
                // The manager may not have its quorum back yet.
                let _ = self.find_ended_tasks();
            }
            self.run_for(2 * STATUS_PAUSE);
        }
    }

    fn find_ended_tasks(&self) -> Result<()> {
        let mut running = self.c.running(services::EACH)?;
        running.extend(self.c.running(services::BILLING)?);

        let tasks = self.paths.iter().flat_map(|path| &path.from.tasks);
        let ended = tasks.filter(|id| running.iter().all(|task| task.id != **id));
        self.log.lock().ended = ended.cloned().collect();
        Ok(())
    }

    fn report(&self) -> Report {
        let verdicts = self.paths.iter().cloned().zip(self.settle()).collect();
        let log = self.log.lock();

        Report {
            verdicts,
            histories: log.histories.clone(),
            round: log.round.clone(),
            moved: log.moved,
            starved: log.starved,
        }
    }

    /// Waits until no verdict is pending. It gives up if new outages keep coming.
    fn settle(&self) -> Vec<Verdict> {
        for _ in 0..2 * EXPLAINED_WITHIN.as_secs() {
            let verdicts = self.verdicts();
            if !verdicts.contains(&Verdict::Pending) {
                return verdicts;
            }
            self.run_for(Duration::from_secs(1));
        }
        self.verdicts()
    }

    fn verdicts(&self) -> Vec<Verdict> {
        let log = self.log.lock();
        let evaluate = |(path, history): (&Path, &History)| {
            verdict::evaluate(&path.from.subject, history, &log.window(path), &log.round)
        };
        self.paths.iter().zip(&log.histories).map(evaluate).collect()
    }

    fn now(&self) -> Duration {
        self.log.lock().round.now
    }

    fn drive(&self, mut clients: Vec<Client>) -> Result<()> {
        let _stop = StopOnDrop(&self.log);

        while !self.log.lock().is_stopped {
            let began = Instant::now();
            self.poll(&mut clients)?;

            thread::sleep(TICK.saturating_sub(began.elapsed()));
            self.log.lock().starved += began.elapsed().saturating_sub(TICK);
        }
        Ok(())
    }

    fn poll(&self, clients: &mut [Client]) -> Result<()> {
        let now = self.now() + TICK;

        for (index, client) in clients.iter_mut().enumerate() {
            if self.log.lock().has_ended(&self.paths[index]) {
                continue;
            }
            let events = client.poll(now)?;
            let is_waiting = client.waiting_since.is_some_and(|since| now >= since + STATUS_PAUSE);
            let needs_excuse = is_waiting || events.contains(&Event::Lost);

            let mut log = self.log.lock();
            log.histories[index].extend(events.into_iter().map(|event| (now, event)));
            if needs_excuse {
                log.read_until = now + EXPLAINED_WITHIN;
            }
        }

        self.log.lock().round.now = now;
        Ok(())
    }

    fn read_status(&self, manager: &str) {
        while !self.log.lock().is_stopped {
            let now = self.now();
            if now < self.log.lock().read_until {
                let status = self.reader.read(manager, now);
                self.log.lock().round.statuses.push(status);
            }
            self.run_for((now + STATUS_PAUSE).saturating_sub(self.now()));
        }
    }
}
