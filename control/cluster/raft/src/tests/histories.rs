//! Aim: under any faults between managers, the clients of all managers see one store. Their
//! histories are linearizable, and no acknowledged write is lost.
//!
//! Method: raft groups run in this process, with clients on all nodes. For a few seconds the test
//! injects kills, restarts, partitions (also one-way), loss and delay, and removes and re-adds
//! voters. All choices come from a seed, but thread interleaving does not, so a failed seed may
//! need several runs to fail again.
//!
//! The clients use three values in the store as registers. They overwrite the secrets of the two
//! join tokens unconditionally, and update a node's label by compare-and-swap.

use std::{
    collections::BTreeSet,
    env,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use mesh_control::{
    command::{Command, InitCluster, NewNode, Proposal},
    model::{NodeSpec, Role},
    store::Store,
};
use mesh_history::{Action, Recorder, SeededRng, check};
use mesh_types::NodeId;
use tokio::{
    sync::Semaphore,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use super::net::{Impairment, Net, address, number};
use crate::{ProposeError, Raft, Timers};

/// The default seeds. `MESH_RAFT_SEEDS=7` or `MESH_RAFT_SEEDS=0-99` selects others.
const SEEDS: std::ops::Range<u64> = 0..20;
/// The number of seeds that run concurrently, each with its own raft group.
const AT_ONCE: usize = 10;
/// How long faults are injected.
const FAULT_DURATION: Duration = Duration::from_secs(4);
const CLIENTS: u64 = 5;
/// After the faults end, every node must serve requests again within this time, even on a busy
/// machine.
const RECOVERY: Duration = Duration::from_secs(60);
const LABEL: &str = "register";

/// Somewhat shorter than the default timers. With much shorter ones, no election would complete on
/// a busy machine, because threads would wait for a CPU for longer than the election timeout.
const TIMERS: Timers = Timers {
    heartbeat: Duration::from_millis(100),
    election_min: Duration::from_millis(250),
    election_max: Duration::from_millis(450),
    propose: Duration::from_millis(1500),
    change: Duration::from_secs(20),
};

fn seeds() -> Vec<u64> {
    let Ok(named) = env::var("MESH_RAFT_SEEDS") else { return SEEDS.collect() };
    let number = |text: &str| text.parse().expect("MESH_RAFT_SEEDS is a number or a range 0-99");
    match named.split_once('-') {
        Some((first, last)) => (number(first)..=number(last)).collect(),
        None => vec![number(&named)],
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn histories_are_linearizable() {
    let permits = Arc::new(Semaphore::new(AT_ONCE));
    let mut runs = JoinSet::new();
    for seed in seeds() {
        let permits = Arc::clone(&permits);
        runs.spawn(async move {
            let _permit = permits.acquire().await;
            (seed, tokio::spawn(run(seed)).await)
        });
    }
    let (mut answered, mut failed) = (0, Vec::new());
    while let Some(done) = runs.join_next().await {
        match done.unwrap() {
            (_, Ok(Ok(operations))) => answered += operations,
            (seed, Ok(Err(why))) => failed.push(format!("seed {seed}: {why}")),
            (seed, Err(panic)) => failed.push(format!("seed {seed}: {panic}")),
        }
    }
    eprintln!("{answered} operations were answered");
    let hint = "run one again with MESH_RAFT_SEEDS=SEED cargo test -p mesh-raft histories";
    assert!(failed.is_empty(), "{}\n{hint}", failed.join("\n"));
}

const NODE: NodeId = NodeId::from_bits(1);

pub(super) fn init() -> Command {
    Command::Init(Box::new(InitCluster {
        worker_secret: [0; 16],
        manager_secret: [0; 16],
        ..InitCluster::example(NewNode::example(NODE, Role::Manager, address(1)))
    }))
}

/// The recorded operations on each value under test: the worker join secret, the manager join
/// secret and a node's label.
#[derive(Debug, Default)]
struct Histories {
    worker: Recorder<u64>,
    manager: Recorder<u64>,
    label: Recorder<u64>,
    /// A counter that makes every written value unique.
    values: AtomicU64,
    /// The log indexes of the acknowledged writes.
    acknowledged: Mutex<BTreeSet<u64>>,
}

fn secret(store: &Store, role: Role) -> u64 {
    let cluster = store.cluster.as_ref().unwrap();
    let secret = match role {
        Role::Worker => cluster.worker_secret,
        Role::Manager => cluster.manager_secret,
    };
    u64::from_be_bytes(secret[8..].try_into().unwrap())
}

fn label(store: &Store) -> Option<u64> {
    let labels = &store.nodes.get(&NODE)?.spec.labels;
    Some(labels.get(LABEL).map_or(0, |value| value.parse().unwrap()))
}

impl Histories {
    fn fresh(&self) -> u64 {
        self.values.fetch_add(1, Ordering::Relaxed) + 1
    }

    fn recorder(&self, role: Role) -> &Recorder<u64> {
        match role {
            Role::Worker => &self.worker,
            Role::Manager => &self.manager,
        }
    }

    /// Returns whether the write succeeded, or `None` if its outcome is unknown.
    async fn propose(&self, raft: &Raft, command: Command) -> Option<bool> {
        let revision = match raft.propose(Proposal { now_ms: 0, command }).await {
            Ok(applied) => applied.revision,
            Err(ProposeError::Behind { revision }) => revision,
            Err(ProposeError::Rejected(_)) => return Some(false),
            Err(_) => return None,
        };
        self.acknowledged.lock().unwrap().insert(revision.get());
        Some(true)
    }

    async fn write(&self, raft: &Raft, role: Role) {
        let value = self.fresh();
        let mut secret = [0; 16];
        secret[8..].copy_from_slice(&value.to_be_bytes());
        let called = self.recorder(role).call();
        match self.propose(raft, Command::RotateToken { role, secret }).await {
            Some(true) => self.recorder(role).answered(called, Action::Write(value)),
            Some(false) => panic!("a secret was refused"),
            None => self.recorder(role).unanswered(called, Action::Write(value)),
        }
    }

    async fn read(&self, raft: &Raft, role: Role) {
        let called = self.recorder(role).call();
        if raft.read_barrier().await.is_ok() {
            let seen = raft.read(|store| secret(store, role));
            self.recorder(role).answered(called, Action::Read(seen));
        }
    }

    /// Performs a compare-and-swap on the node's label. A stale read is harmless, because the write
    /// then has an outdated version and the store rejects it.
    async fn swap(&self, raft: &Raft) {
        let seen = |store: &Store| Some((label(store)?, store.nodes.get(&NODE)?.meta.version));
        // Skip the swap if the label is missing. That happens on a node that has just started,
        // whose store is still stale or empty.
        let Some((from, version)) = raft.read(seen) else { return };
        let to = self.fresh();
        let spec = NodeSpec {
            role: Role::Manager,
            labels: [(LABEL.to_owned(), to.to_string())].into(),
            ..NodeSpec::default()
        };
        let called = self.label.call();
        match self.propose(raft, Command::UpdateNode { id: NODE, version, spec }).await {
            Some(true) => self.label.answered(called, Action::Swap { from, to }),
            Some(false) => {}
            None => self.label.unanswered(called, Action::Swap { from, to }),
        }
    }

    async fn read_label(&self, raft: &Raft) {
        let called = self.label.call();
        if raft.read_barrier().await.is_ok() {
            self.label.answered(called, Action::Read(raft.read(label).unwrap()));
        }
    }
}

/// Runs a client that picks a random node for each operation, including partitioned nodes.
async fn client(
    net: Arc<Net>,
    histories: Arc<Histories>,
    mut rng: SeededRng,
    stop: Arc<AtomicBool>,
) {
    while !stop.load(Ordering::Relaxed) {
        let alive: Vec<u64> = net.nodes().into_iter().map(|(id, _)| id).collect();
        let raft = rng.pick(&alive).and_then(|id| net.nodes().into_iter().find(|n| n.0 == id));
        if let Some((_, raft)) = raft {
            match rng.below(8) {
                0 => histories.write(&raft, Role::Worker).await,
                1 => histories.write(&raft, Role::Manager).await,
                2 => histories.read(&raft, Role::Worker).await,
                3 => histories.read(&raft, Role::Manager).await,
                4..=5 => histories.swap(&raft).await,
                _ => histories.read_label(&raft).await,
            }
        }
        sleep(Duration::from_millis(rng.below(60))).await;
    }
}

/// Injects or repairs one fault.
async fn inject_fault(net: &Net, size: u64, rng: &mut SeededRng) {
    let alive: Vec<u64> = net.nodes().into_iter().map(|(id, _)| id).collect();
    let dead: Vec<u64> = (1..=size).filter(|id| !alive.contains(id)).collect();
    let leads = |raft: &Raft| raft.leadership().borrow().me_leader;
    let leader = net.nodes().into_iter().find(|(_, raft)| leads(raft)).map(|(id, _)| id);
    // Half of the faults target the leader.
    let victim = leader.filter(|_| rng.below(2) == 0).or_else(|| rng.pick(&alive)).unwrap_or(1);
    let others = || (1..=size).filter(move |other| *other != victim);
    match rng.below(13) {
        0 => net.isolate(victim),
        1 => others().for_each(|other| net.cut(victim, other)),
        2 => others().for_each(|other| net.cut(other, victim)),
        3 => net.cut(victim, victim % size + 1),
        4 => {
            let side: BTreeSet<u64> = (1..=size).filter(|_| rng.below(2) == 0).collect();
            for from in 1..=size {
                for to in (1..=size).filter(|to| side.contains(&from) != side.contains(to)) {
                    net.cut(from, to);
                }
            }
        }
        5..=6 => net.heal(),
        // This may stop a majority of the nodes. No write may be lost even then, because their
        // disks survive.
        7..=8 if alive.len() > 1 => net.stop(victim).await,
        10 => retire(net, victim).await,
        9 => {
            let (loss, delay) = (rng.below(100), Duration::from_micros(rng.below(20_000)));
            let rng = SeededRng::new(rng.below(u64::MAX));
            net.impairment(Some(Impairment { loss, min_delay: Duration::ZERO, delay, rng }));
        }
        _ => match rng.pick(&dead) {
            Some(id) => drop(net.start(id).await),
            None => net.impairment(None),
        },
    }
}

/// Removes a voter and adds it again. Either step may time out while faults are active, so `run`
/// re-adds any missing voter at the end.
async fn retire(net: &Net, id: u64) {
    let Some((_, other)) = net.nodes().into_iter().find(|(other, _)| *other != id) else { return };
    let time_limit = Duration::from_secs(1);
    let removed = timeout(time_limit, other.remove_voter(number(id))).await;
    if matches!(removed, Ok(Ok(()))) {
        let _ = timeout(time_limit, other.add_voter(number(id), address(id))).await;
    }
}

async fn run(seed: u64) -> Result<usize, String> {
    let mut rng = SeededRng::new(seed);
    let size = [3, 5][usize::try_from(rng.below(2)).unwrap()];
    let snapshot_entries = [40, 5000][usize::try_from(rng.below(2)).unwrap()];
    let net =
        Arc::new(Net::with_timers(&format!("seed{seed}"), size, snapshot_entries, TIMERS).await);
    let histories = Arc::new(Histories::default());
    let deadline = Instant::now() + RECOVERY;
    while histories.propose(&net.node(1), init()).await.is_none() {
        if Instant::now() > deadline {
            return Err("the group does not initialize".to_owned());
        }
    }
    let stop = Arc::new(AtomicBool::new(false));
    let mut clients = JoinSet::new();
    for n in 0..CLIENTS {
        let (net, histories) = (Arc::clone(&net), Arc::clone(&histories));
        clients.spawn(client(
            net,
            histories,
            SeededRng::new(seed ^ ((n + 1) << 32)),
            Arc::clone(&stop),
        ));
    }
    let end = Instant::now() + FAULT_DURATION;
    while Instant::now() < end {
        sleep(Duration::from_millis(100 + rng.below(700))).await;
        inject_fault(&net, size, &mut rng).await;
    }
    net.heal();
    net.impairment(None);
    let alive: Vec<u64> = net.nodes().into_iter().map(|(id, _)| id).collect();
    for id in (1..=size).filter(|id| !alive.contains(id)) {
        net.start(id).await;
    }
    // Wait until every node is a voter again and serves reads. The clients keep running meanwhile.
    let deadline = Instant::now() + RECOVERY;
    for id in 1..=size {
        // A removed node knows no leader and cannot add itself, so ask the other nodes in turn to
        // add it.
        let mut peers = (1..=size).cycle().filter(|other| *other != id);
        while let Some(other) = peers.next()
            && net.node(other).add_voter(number(id), address(id)).await.is_err()
        {
            if Instant::now() > deadline {
                return Err(format!("node {id} is not made a voter again"));
            }
        }
        while net.node(id).read_barrier().await.is_err() {
            if Instant::now() > deadline {
                let now = net.node(id).leadership().borrow().clone();
                return Err(format!("node {id} does not serve after healing: {now:?}"));
            }
        }
    }
    stop.store(true, Ordering::Relaxed);
    while let Some(client) = clients.join_next().await {
        client.map_err(|error| error.to_string())?;
    }
    for id in 1..=size {
        histories.read(&net.node(id), Role::Worker).await;
        histories.read(&net.node(id), Role::Manager).await;
        histories.read_label(&net.node(id)).await;
    }
    verify(&net, size, histories).await
}

/// Checks for lost writes and for linearizability. Returns the number of answered operations.
async fn verify(net: &Net, size: u64, histories: Arc<Histories>) -> Result<usize, String> {
    let all: Vec<u64> = (1..=size).collect();
    net.settled(&all).await;
    let histories = Arc::into_inner(histories).ok_or("a client is still running")?;
    let acknowledged = histories.acknowledged.into_inner().unwrap();
    for id in all {
        let raft = net.node(id);
        let applied = raft.written_at();
        if let Some(lost) = acknowledged.iter().find(|index| !applied.contains(index)) {
            return Err(format!("{} lost the write acknowledged at {lost}", number(id)));
        }
    }
    let mut answered = 0;
    for (name, recorder) in [
        ("worker secret", histories.worker),
        ("manager secret", histories.manager),
        ("label", histories.label),
    ] {
        let operations = recorder.into_operations();
        answered += operations.iter().filter(|operation| operation.answered.is_some()).count();
        check(0, &operations).map_err(|error| format!("{name}: {error}"))?;
    }
    Ok(answered)
}
