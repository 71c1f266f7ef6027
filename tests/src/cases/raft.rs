//! Managers die, are partitioned, return and lose their disks. The lab has five managers and no
//! workers.

use std::{
    fs,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, ensure};
use mesh_history::{Action, Recorder, SeededRng, check};
use mesh_lab::{DaemonSignal, http};
use serde_json::{Value, json};

use super::group;
use crate::cluster::{Cluster, SOON, eventually, field, list, promptly, row_of};

group!("raft": a_leader_is_cut_off, a_leader_can_send_but_not_receive, two_of_five_die_at_once,
    client_histories_are_linearizable, a_manager_without_its_store_does_not_vote,
    a_manager_removed_while_cut_off_ends_its_tasks;
    long: a_leader_can_receive_but_not_send, a_manager_that_comes_back_unseats_nobody);

const MANAGERS: [&str; 5] = ["m1", "m2", "m3", "m4", "m5"];
/// The promised time within which writes succeed again after a partition.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(3);
/// Long enough for several raft election timeouts to pass.
const ELECTIONS: Duration = Duration::from_secs(4);

fn managers_except(node: &str) -> Vec<String> {
    MANAGERS.iter().filter(|&&other| other != node).map(|&other| other.to_owned()).collect()
}

/// Creates a network, trying each of `nodes` in turn, and returns how long that took.
fn time_write(c: &Cluster, nodes: &[String], name: &str) -> Result<Duration> {
    let begin = Instant::now();
    let mut turn = nodes.iter().cycle();
    promptly("a write", SOON, || {
        let node = turn.next().context("no node to write through")?;
        let created = c.meshctl(node, &format!("network create --driver overlay {name}"))?;
        // "already exists" means that an earlier attempt succeeded, but its response was lost.
        if created.stderr.contains("already exists") { Ok(()) } else { created.ok().map(drop) }
    })?;
    Ok(begin.elapsed())
}

fn all_reachable(c: &Cluster) -> Result<()> {
    eventually("five managers with one leader", SOON, || {
        for manager in MANAGERS {
            let nodes = c.meshctl(manager, "node ls")?.ok()?;
            let reachable = nodes.matches("Reachable").count();
            ensure!(nodes.contains("Leader") && reachable == 4, "{manager} says\n{nodes}");
        }
        Ok(())
    })
}

/// Partitions the leader from the other managers. They must soon accept writes again, and all must
/// agree after the partition heals.
///
/// `split` receives the leader and the other managers. It returns the partition's groups, and
/// whether the partition is one-way.
fn cut(
    c: &Cluster,
    split: impl Fn(Vec<String>, Vec<String>) -> (Vec<Vec<String>>, bool),
) -> Result<()> {
    all_reachable(c)?;
    let leader = c.leader("m1")?;
    let others = managers_except(&leader);
    let (groups, one_way) = split(vec![leader.clone()], others.clone());
    c.lab.partition(&groups, one_way)?;
    let gap = time_write(c, &others, "after-the-cut");
    c.lab.heal()?;
    let gap = gap?;
    println!("    the others wrote after {gap:?}");
    ensure!(gap < FAILOVER_TIMEOUT, "{gap:?}");
    all_reachable(c)?;
    c.meshctl(&leader, "network inspect after-the-cut")?.ok().map(drop)
}

fn a_leader_is_cut_off(c: &Cluster) -> Result<()> {
    cut(c, |leader, others| (vec![leader, others], false))
}

fn a_leader_can_send_but_not_receive(c: &Cluster) -> Result<()> {
    cut(c, |leader, others| (vec![others, leader], true))
}

fn a_leader_can_receive_but_not_send(c: &Cluster) -> Result<()> {
    cut(c, |leader, others| (vec![leader, others], true))
}

/// Counts how often a manager became the leader. The logs record this once per term.
fn terms_begun(c: &Cluster) -> Result<usize> {
    let mut begun = 0;
    for manager in MANAGERS {
        let log = fs::read_to_string(c.lab.places().log(manager)).context("read a log")?;
        begun += log.lines().filter(|line| line.contains("leading")).count();
    }
    Ok(begun)
}

/// A partitioned manager keeps standing for election. Its return must not unseat the leader.
fn a_manager_that_comes_back_unseats_nobody(c: &Cluster) -> Result<()> {
    all_reachable(c)?;
    let leader = c.leader("m1")?;
    let before = terms_begun(c)?;
    ensure!(before > 0, "no log records an election");
    let isolated = if leader == "m5" { "m4" } else { "m5" };
    c.lab.partition(&[vec![isolated.to_owned()], managers_except(isolated)], false)?;
    let noticed = eventually("the manager to notice the partition", SOON, || {
        c.meshctl(isolated, "network ls")?.refused(&["leader"])
    });
    // Keep the partition for several more election timeouts.
    thread::sleep(Duration::from_secs(4));
    c.lab.heal()?;
    noticed?;
    // Write every tenth of a second, over several election timeouts.
    let mut longest = Duration::ZERO;
    for write in 0..15 {
        longest = longest.max(time_write(c, std::slice::from_ref(&leader), &format!("n{write}"))?);
        thread::sleep(Duration::from_millis(100));
    }
    all_reachable(c)?;
    println!("    back; the longest write took {longest:?}");
    ensure!(c.leader("m1")? == leader && terms_begun(c)? == before, "the leader was unseated");
    Ok(())
}

fn two_of_five_die_at_once(c: &Cluster) -> Result<()> {
    all_reachable(c)?;
    let leader = c.leader("m1")?;
    let second = if leader == "m2" { "m3" } else { "m2" };
    c.lab.end_daemon(&leader, DaemonSignal::Kill)?;
    c.lab.end_daemon(second, DaemonSignal::Kill)?;
    let mut others = managers_except(&leader);
    others.retain(|other| other != second);
    let gap = time_write(c, &others, "by-three");
    c.lab.start(&leader)?;
    c.lab.start(second)?;
    let gap = gap?;
    println!("    three of five wrote after {gap:?}");
    ensure!(gap < FAILOVER_TIMEOUT, "{gap:?}");
    all_reachable(c)?;
    for back in [leader.as_str(), second] {
        c.meshctl(back, "network inspect by-three")?.ok()?;
    }
    Ok(())
}

/// A register for the linearizability check: one label of one service, which clients read and
/// compare-and-swap through all managers.
struct Register {
    history: Recorder<u64>,
    name: String,
}

/// Returns a register's value, and its service's version and spec, as one manager reports them.
fn read_register(c: &Cluster, manager: &str, name: &str) -> Result<(u64, u64, Value)> {
    let service = c.lab.call(manager, "GET", &format!("/services/{name}"), None)?;
    let value = service["Spec"]["Labels"]["value"].as_str().unwrap_or("0");
    let value = value.parse().with_context(|| format!("{service}"))?;
    let version = service["Version"]["Index"].as_u64().context("no version")?;
    Ok((value, version, service["Spec"].clone()))
}

impl Register {
    fn read(&self, c: &Cluster, manager: &str) -> Option<(u64, u64, Value)> {
        let called = self.history.call();
        let seen = read_register(c, manager, &self.name).ok()?;
        self.history.answered(called, Action::Read(seen.0));
        Some(seen)
    }

    /// Compare-and-swaps the register from the value in `seen` to `to`. `manager` need not be the
    /// manager that `seen` was read from.
    fn swap(&self, c: &Cluster, manager: &str, seen: (u64, u64, Value), to: u64) {
        let (from, version, mut spec) = seen;
        spec["Labels"] = json!({ "value": to.to_string() });
        let path = format!("/services/{}/update?version={version}", self.name);
        let socket = c.lab.places().socket(manager);
        let called = self.history.call();
        let swap = Action::Swap { from, to };
        match http::send(&socket, "POST", &path, spec.to_string().as_bytes(), SOON) {
            Ok(answer) if answer.status == 200 => self.history.answered(called, swap),
            Ok(answer) if answer.message().contains("update out of sequence") => {}
            // The outcome is unknown: the write may have been applied, or may be applied later.
            _ => self.history.unanswered(called, swap),
        }
    }
}

const REGISTERS: usize = 3;
const CLIENTS: u64 = 9;

fn client(c: &Cluster, registers: &[Register], number: u64, stop: &AtomicBool) {
    let mut rng = SeededRng::new(number);
    let mut value = number << 32;
    while !stop.load(Ordering::Relaxed) {
        let register = &registers[rng.below(REGISTERS as u64) as usize];
        let mut manager = || rng.pick(&MANAGERS).unwrap_or("m1");
        let (reads, writes) = (manager(), manager());
        if let Some(seen) = register.read(c, reads) {
            value += 1;
            register.swap(c, writes, seen, value);
        }
        thread::sleep(Duration::from_millis(rng.below(40)));
    }
}

/// Kills leaders, and partitions them one way and both ways, while the clients write.
fn inject_faults(c: &Cluster) -> Result<()> {
    let pause = || thread::sleep(Duration::from_millis(1500));
    let leader = || {
        eventually("a leader", SOON, || {
            let leader_via = |manager: &&str| c.leader(manager).ok();
            MANAGERS.iter().find_map(leader_via).context("no manager knows a leader")
        })
    };
    for round in 0..2 {
        let dead = leader()?;
        c.lab.end_daemon(&dead, DaemonSignal::Kill)?;
        pause();
        c.lab.start(&dead)?;
        let cut = leader()?;
        let (alone, others) = (vec![cut.clone()], managers_except(&cut));
        let (groups, one_way) = match round {
            0 => ([alone, others], true),
            _ => ([others, alone], true),
        };
        c.lab.partition(&groups, one_way)?;
        pause();
        c.lab.heal()?;
        let cut = leader()?;
        let mut others = managers_except(&cut);
        let companion = others.pop().context("five managers")?;
        c.lab.partition(&[vec![cut, companion], others], false)?;
        pause();
        c.lab.heal()?;
    }
    Ok(())
}

fn client_histories_are_linearizable(c: &Cluster) -> Result<()> {
    all_reachable(c)?;
    let names = (0..REGISTERS).map(|n| format!("register{n}"));
    let registers: Vec<_> =
        names.map(|name| Register { name, history: Recorder::default() }).collect();
    for Register { name, .. } in &registers {
        let create = "service create --detach --quiet --runtime process --replicas 0";
        c.meshctl("m1", &format!("{create} --name {name} -- sleep infinity"))?.ok()?;
    }
    let stop = AtomicBool::new(false);
    let injected = thread::scope(|scope| {
        for number in 1..=CLIENTS {
            let (registers, stop) = (&registers, &stop);
            scope.spawn(move || client(c, registers, number, stop));
        }
        let injected = inject_faults(c).and_then(|()| all_reachable(c));
        stop.store(true, Ordering::Relaxed);
        injected
    });
    // Heal the network even after a failure, for the next case.
    c.lab.heal()?;
    injected?;
    for Register { name, history } in registers {
        for manager in MANAGERS {
            let called = history.call();
            history.answered(called, Action::Read(read_register(c, manager, &name)?.0));
        }
        let operations = history.into_operations();
        let answered = operations.iter().filter(|o| o.answered.is_some()).count();
        let lost = operations.len() - answered;
        println!("    {name}: {answered} operations answered, {lost} not");
        ensure!(answered > 30, "only {answered} operations were answered");
        check(0, &operations).map_err(|error| anyhow!("{name}: {error}"))?;
    }
    Ok(())
}

/// Returns the id and the state of each node with this host name.
fn named(c: &Cluster, name: &str) -> Result<Vec<(String, String)>> {
    let nodes = c.lab.call("m1", "GET", "/nodes", None)?;
    let mine = list(&nodes).iter().filter(|node| node["Description"]["Hostname"] == name);
    mine.map(|node| Ok((field(node, "ID")?, field(&node["Status"], "State")?))).collect()
}

/// A manager that has lost its store must refuse to resume its membership. The test then deletes
/// its state, joins it as a new node and removes the old node from the cluster. The manager must
/// then vote again.
fn a_manager_without_its_store_does_not_vote(c: &Cluster) -> Result<()> {
    all_reachable(c)?;
    let lost = if c.leader("m1")? == "m5" { "m4" } else { "m5" };
    let state = c.lab.places().state_dir(lost);
    c.lab.end_daemon(lost, DaemonSignal::Kill)?;
    let store = find(&state, "raft.redb")?;
    fs::remove_file(&store).with_context(|| format!("remove {}", store.display()))?;
    c.lab.start(lost)?;
    let info = c.lab.call(lost, "GET", "/info", None)?;
    let why = field(&info["Swarm"], "Error")?;
    ensure!(why.contains("raft.redb is gone") && why.contains("leave --force"), "{why}");
    c.meshctl(lost, "node ls")?.refused(&["cannot resume its membership"])?;
    ensure!(!store.exists(), "a new store replaced the lost one");
    // Simulate a reinstalled machine, which has no state and joins under its old name.
    c.lab.end_daemon(lost, DaemonSignal::Kill)?;
    fs::remove_dir_all(&state).context("wipe the node")?;
    c.lab.start(lost)?;
    let token = c.meshctl("m1", "swarm join-token -q manager")?.ok()?;
    let before = named(c, lost)?;
    // Wait first, because a join from the address of a live node is refused as an impostor.
    c.wait_disconnected("m1", lost)?;
    c.meshctl(lost, &format!("swarm join --token {token} 192.0.2.11:2377"))?.ok()?;
    let (old, _) = before.first().context("the manager was not listed")?;
    let refused = c.meshctl("m1", &format!("node rm {old}"))?;
    if refused.status != 0 {
        c.meshctl("m1", &format!("node rm --force {old}"))?.ok()?;
    }
    eventually("one node of that name", SOON, || {
        let now = named(c, lost)?;
        ensure!(now.len() == 1 && now[0].0 != *old && now[0].1 == "ready", "{now:?}");
        Ok(())
    })?;
    all_reachable(c)?;
    // Prove that the rejoined manager votes: with two of the five managers dead, the quorum needs
    // all three others.
    let mut dead = managers_except(lost);
    dead.truncate(2);
    let rest: Vec<_> =
        MANAGERS.iter().map(|&m| m.to_owned()).filter(|m| !dead.contains(m)).collect();
    for manager in &dead {
        c.lab.end_daemon(manager, DaemonSignal::Kill)?;
    }
    let gap = time_write(c, &rest, "with-its-vote");
    for manager in &dead {
        c.lab.start(manager)?;
    }
    gap?;
    all_reachable(c)?;
    let nodes = c.meshctl(lost, "node ls")?.ok()?;
    ensure!(!row_of(&nodes, lost).is_empty(), "{nodes}");
    c.meshctl(lost, "network inspect with-its-vote")?.ok().map(drop)
}

/// A manager is removed while it is partitioned, so its own store never receives the removal. After
/// the partition heals it must still stop its tasks, because their addresses may have been
/// reassigned.
fn a_manager_removed_while_cut_off_ends_its_tasks(c: &Cluster) -> Result<()> {
    all_reachable(c)?;
    let isolated = if c.leader("m1")? == "m5" { "m4" } else { "m5" };
    c.service(&format!("--name stays --constraint node.hostname=={isolated}"), "sleep infinity")?;
    let task = c.wait_running("stays", 1)?.pop().context("no task")?;
    let inspect = c.lab.call("m1", "GET", &format!("/tasks/{}", task.id), None)?;
    let pid = inspect["Status"]["ContainerStatus"]["PID"].as_u64().context("no pid")?;
    c.lab.partition(&[vec![isolated.to_owned()], managers_except(isolated)], false)?;
    let removed = eventually("the manager's removal", SOON, || {
        c.meshctl("m1", &format!("node rm --force {isolated}"))?.ok()
    });
    // Restart the removed manager while it is still partitioned. A restarted manager first gets its
    // task assignments from its own store, which here is stale and does not show the removal.
    c.lab.end_daemon(isolated, DaemonSignal::Kill)?;
    c.lab.start(isolated)?;
    let up = eventually("the manager to start", SOON, || {
        c.meshctl(isolated, "node ls")?.refused(&["leader"])
    });
    let logged = |words: &str| -> Result<usize> {
        Ok(fs::read_to_string(c.lab.places().log(isolated))?.matches(words).count())
    };
    // Raft logs "while requesting" for each failed vote request. The test later checks that these
    // messages stop, which proves something only if they appear now.
    let vote_requests = || logged("while requesting");
    let mut last = vote_requests()?;
    let campaigned = eventually("the manager to request votes", SOON, || {
        ensure!(vote_requests()? > last, "its log shows no request");
        Ok(())
    });
    let runs = std::path::Path::new(&format!("/proc/{pid}")).exists();
    c.lab.heal()?;
    removed?;
    up?;
    ensure!(runs, "the task stopped during the partition");
    let ended = eventually("its task to end", SOON, || {
        ensure!(
            !std::path::Path::new(&format!("/proc/{pid}")).exists(),
            "process {pid} is still running"
        );
        Ok(())
    });
    let (mut since, mut again) = (Instant::now(), 0);
    let silent = eventually("the manager to stop requesting votes", SOON, || {
        // The removed manager's stale store still lists its task. Check that the task is not
        // started again, even if the node gets its assignments from that store.
        let info = c.lab.call(isolated, "GET", "/info", None)?;
        again = again.max(info["ContainersRunning"].as_u64().context("no count")?);
        let now = vote_requests()?;
        if now != last {
            (last, since) = (now, Instant::now());
        }
        ensure!(since.elapsed() > ELECTIONS, "it asked {:?} ago", since.elapsed());
        Ok(())
    });
    let removal_logs = logged("this node was removed")?;
    let listed = c.meshctl(isolated, "node ls")?.refused(&["was removed"]);
    let back = (|| {
        // Restart the removed manager in a partition, where no other manager can tell it of its
        // removal. It must remember the removal by itself.
        c.lab.partition(&[vec![isolated.to_owned()], managers_except(isolated)], false)?;
        c.lab.end_daemon(isolated, DaemonSignal::Kill)?;
        let before = vote_requests()?;
        c.lab.start(isolated)?;
        let remembered = c.meshctl(isolated, "node ls")?.refused(&["was removed"]);
        let new_requests = vote_requests()? - before;
        c.lab.heal()?;
        remembered?;
        ensure!(new_requests == 0, "it asked for {new_requests} votes after its restart");
        c.meshctl(isolated, "swarm leave")?.ok()?;
        let token = c.meshctl("m1", "swarm join-token -q manager")?.ok()?;
        c.meshctl(isolated, &format!("swarm join --token {token} 192.0.2.11:2377"))?.ok()
    })();
    campaigned?;
    ended?;
    silent?;
    listed?;
    ensure!(removal_logs == 1, "its log says {removal_logs} times that it was removed");
    ensure!(again == 0, "the task was restarted");
    back?;
    all_reachable(c)
}

/// Searches a directory recursively for a file with this name.
fn find(dir: &std::path::Path, name: &str) -> Result<std::path::PathBuf> {
    for entry in fs::read_dir(dir).with_context(|| format!("read {}", dir.display()))? {
        let path = entry?.path();
        if path.file_name().is_some_and(|file| file == name) {
            return Ok(path);
        }
        if path.is_dir()
            && let Ok(found) = find(&path, name)
        {
            return Ok(found);
        }
    }
    Err(anyhow!("no {name} under {}", dir.display()))
}
