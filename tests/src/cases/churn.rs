//! Kills daemons at arbitrary moments, and removes nodes and brings them back. In the end the nodes
//! must hold exactly the desired state, and no address may have two owners.

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs,
    path::Path,
    sync::atomic::{AtomicBool, AtomicUsize, Ordering},
    thread,
    time::{Duration, Instant, SystemTime},
};

use anyhow::{Context, Result, bail, ensure};
use mesh_history::SeededRng;
use mesh_lab::DaemonSignal;

use super::group;
use crate::{
    cluster::{Cluster, SOON, WHOAMI, eventually, field, list, promptly, row_of, text},
    load::{Load, RATE},
};

group!("churn": twenty_kills_leak_nothing, a_removed_node_comes_back_with_its_old_state,
    leader_kills_and_partitions_keep_one_owner;
    long: fifty_kills_leak_nothing, a_removed_node_comes_back_wiped);

/// The command of a task that keeps exiting and being restarted.
const BRIEF: &str = "sleep 1";
/// How long a cluster may take to converge after the last fault.
const CONVERGE_TIMEOUT: Duration = Duration::from_secs(40);

/// Returns a random number generator, seeded from `MESH_TESTS_SEED` or else from the clock. The
/// seed is always printed, so that a run can be repeated.
pub(super) fn seeded_rng() -> Result<SeededRng> {
    let from_env = env::var("MESH_TESTS_SEED").ok().map(|seed| seed.parse());
    let now = || SystemTime::UNIX_EPOCH.elapsed().map_or(1, |now| now.subsec_nanos().into());
    let seed = from_env.transpose().context("MESH_TESTS_SEED is not a number")?.unwrap_or_else(now);
    println!("    MESH_TESTS_SEED={seed} repeats this run");
    Ok(SeededRng::new(seed))
}

/// A script that prints the resources that a node holds for tasks, omitting values that vary over
/// time.
///
/// It needs three variables: `D` is the node's state directory, `G` its cgroup and `PINS` its
/// directory of BPF pins. It searches all of `/sys/fs/cgroup`, because cgroup v1 has a copy of the
/// node's cgroups under each controller.
const LIST_RESOURCES: &str = r#"
echo links; ip -br link | grep -oE '^(mv|mesh-)[0-9a-z]*' | sort
echo namespaces; ip netns list-id | wc -l
echo routes; ip -4 route show proto 109; ip -6 route show proto 109
echo neighbours; ip neigh show nud permanent | grep mv
# Traffic changes the samples and budgets of mesh-share.
echo nft; nft -s list ruleset | sed '/^table .* mesh-share/,/^}/d'
for m in ADDRESSES ENDPOINTS PORTS NODES VTEPS SERVICES PUBLISHED BINDINGS LOCAL_ADDRS; do
    echo $m
    # Omit each node's path MTU, which a new lab has not discovered yet.
    [ $m = NODES ] && last=40 || last=
    bpftool -j map dump pinned $PINS/v*/maps/$m | sed 's/},{"key"/}\n{"key"/g' | tr -d '[]' |
        cut -d, -f1-$last | sort
done
echo pins; ls $PINS/v*/maps $PINS/v2/links
echo cgroups; find /sys/fs/cgroup -type d -path "*/mesh/${G#*/mesh/}/*" | sort
# Other labs' namespaces come and go there.
echo mounts; cut -d' ' -f5 /proc/self/mountinfo | grep -v ^/run/netns | sort
echo processes; for p in $(find $G -name cgroup.procs | xargs cat); do
    tr '\0' ' ' 2> /dev/null < /proc/$p/cmdline | cut -d' ' -f1-2; echo
done 2> /dev/null | grep -E 'meshd|whoami|sleep|sh -c .sleep' | sort
# flow-names.json appears with a node's first flow, and keeps the names of removed services for as
# long as the history has their flows. warnings.json exists only while the node has a warning.
echo files; (cd $D && find . -not -path './raft*' -not -path './*.new' -not -path ./tasks \
    -not -path './audit*' -not -path ./containers -not -name warnings.json \
    -not -name leases.json -not -name agent.json -not -name flow-names.json | sort)
grep -oE '"ino":[0-9]+' $D/leases.json 2> /dev/null; true
"#;

/// Returns the output of [`LIST_RESOURCES`] for each node.
pub(super) fn resources(c: &Cluster) -> Result<BTreeMap<String, String>> {
    let places = c.lab.places();
    let read = |node: mesh_lab::Member| {
        let (state, cgroup) = (places.state_dir(&node.name), places.cgroup_of(&node.name));
        let pins = places.pins_of(&node.name);
        let variables =
            format!("D={} G={} PINS={}", state.display(), cgroup.display(), pins.display());
        let output =
            c.on(&node.name, &["sh", "-c", &format!("{variables}; {LIST_RESOURCES}")])?.ok()?;
        Ok((node.name, output))
    };
    c.lab.nodes().into_iter().map(read).collect()
}

pub(super) fn check_same(
    before: &BTreeMap<String, String>,
    now: &BTreeMap<String, String>,
) -> Result<()> {
    for (node, before) in before {
        let now = now.get(node).with_context(|| format!("{node} is gone"))?;
        let lines = |text: &str| text.lines().map(str::to_owned).collect::<BTreeSet<_>>();
        let (old, new) = (lines(before), lines(now));
        let removed: Vec<_> = old.difference(&new).collect();
        let added: Vec<_> = new.difference(&old).collect();
        ensure!(before == now, "{node}: removed {removed:#?}, added {added:#?}");
    }
    Ok(())
}

/// Checks that no address belongs to two nodes or two tasks, and returns the number of entries
/// checked. The owners come from the kernels: from the local entries of every node's endpoint map,
/// and from the interfaces in its tasks. Node-local addresses are skipped, because every node uses
/// the same ones.
///
/// # Errors
///
/// Fails if an address has two owners, or if a kernel's state cannot be read.
pub fn check_unique_owners(c: &Cluster) -> Result<usize> {
    let mut owner: BTreeMap<String, String> = BTreeMap::new();
    for node in c.lab.nodes() {
        let (places, name) = (c.lab.places(), &node.name);
        // An ended task keeps its `shim.pid`, and in a long run another task gets that number.
        let script = format!(
            "bpftool -j map dump pinned {}/v*/maps/ENDPOINTS; echo; for d in {}/tasks/*/; do \
             pid=$(cat $d/shim.pid) && grep -qsF ${{d%/}} /proc/$pid/cmdline && \
             nsenter -t $pid -n ip -o -4 addr 2> /dev/null | \
             sed \"s|^|$d |\"; done; true",
            places.pins_of(name).display(),
            places.state_dir(name).display(),
        );
        let output = c.on(name, &["sh", "-c", &script])?.ok()?;
        let (map, interfaces) = output.split_once('\n').unwrap_or((&output, ""));
        let mut found: Vec<(String, String)> = Vec::new();
        for entry in list(&serde_json::from_str(map).context("bpftool's JSON")?) {
            // The entry was deleted while bpftool read the map.
            if entry["value"]["error"].is_string() {
                continue;
            }
            let value = bytes(&entry["value"])?;
            let key = bytes(&entry["key"])?;
            // `mesh_ebpf_abi::Endpoint` has the IPv4 address in bytes 0..16, the VNI at offset 56
            // and the interface index at offset 60.
            let (vni, link) = (number(&value, 56)?, number(&value, 60)?);
            if vni != 0 && link != 0 {
                let address = format!("{}.{}.{}.{}", value[12], value[13], value[14], value[15]);
                found.push((format!("map {vni} {address}"), format!("{name}, endpoint {key:?}")));
            }
        }
        for line in interfaces.lines().filter(|line| !line.is_empty()) {
            let mut words = line.split_whitespace();
            let (task, address) = (words.next().unwrap_or_default(), words.nth(3));
            let address = address.context("ip prints addresses")?;
            if !["127.", "10.59."].iter().any(|own| address.starts_with(own)) {
                found.push((format!("interface {address}"), format!("{name}, {task}")));
            }
        }
        for (what, holder) in found {
            // bpftool lists an entry twice if the map changes meanwhile.
            if let Some(other) = owner.insert(what.clone(), holder.clone())
                && other != holder
            {
                bail!("{what} belongs to both {other} and {holder}");
            }
        }
    }
    Ok(owner.len())
}

fn bytes(value: &serde_json::Value) -> Result<Vec<u8>> {
    let hex = |byte: &serde_json::Value| {
        let digits = byte.as_str().and_then(|text| text.strip_prefix("0x"));
        u8::from_str_radix(digits.context("a byte in hex")?, 16).context("a byte")
    };
    list(value).iter().map(hex).collect()
}

fn number(bytes: &[u8], offset: usize) -> Result<u32> {
    let word = bytes.get(offset..offset + 4).context("the map entry is too short")?;
    Ok(u32::from_ne_bytes(word.try_into()?))
}

/// Runs one random user command. The command may fail, because daemons are being killed.
fn run_random_command(c: &Cluster, rng: &mut SeededRng, number: u64) -> Result<()> {
    let first = usize::try_from(rng.below(3))?;
    let service = format!("s{}", rng.below(4));
    let network = format!("n{}", rng.below(2));
    let line = match rng.below(12) {
        0 | 8 => format!("network create --driver overlay {network}"),
        1 => format!("service rm {service}"),
        2 => format!("network rm {network}"),
        3 => format!("service scale --detach {service}={}", 1 + rng.below(5)),
        4 => format!("service update --detach --env-add N={number} {service}"),
        5 => format!("service update --detach --force --update-order start-first {service}"),
        _ => {
            let (replicas, port) = (1 + rng.below(4), 8100 + rng.below(4));
            let command = if rng.below(3) == 0 { BRIEF } else { WHOAMI };
            format!(
                "service create --detach --quiet --runtime process --name {service} --replicas \
                 {replicas} --network {network} --publish {port}:80 --restart-delay 200ms \
                 --stop-grace-period 1s -- {command}"
            )
        }
    };
    let managers = ["m1", "m2", "m3"].into_iter().cycle().skip(first).take(3);
    let mut result = Ok(());
    for manager in managers {
        result = c.meshctl(manager, &line)?.ok().map(drop);
        // If this manager is dead, try the next one.
        if !matches!(&result, Err(e) if e.to_string().contains("Connection refused")) {
            break;
        }
    }
    result
}

/// Kills daemons at random moments. Each is restarted at once, and may be killed again while it
/// starts.
///
/// `done` counts the commands that the test runs against the cluster meanwhile. At least two must
/// finish between kills of managers. Otherwise the cluster might never have a quorum to carry them
/// out.
fn kill_at_random(
    c: &Cluster,
    rng: &mut SeededRng,
    kills: usize,
    done: &AtomicUsize,
) -> Result<()> {
    let nodes = c.lab.nodes();
    let names: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
    let mut done_then = 0;
    thread::scope(|scope| {
        for _ in 0..kills {
            thread::sleep(Duration::from_millis(rng.below(500)));
            let (node, killed) = eventually("a running daemon", SOON, || {
                let name = rng.pick(&names).context("no nodes")?;
                let done = done.load(Ordering::Relaxed);
                let manager = name.starts_with('m');
                ensure!(!manager || done > done_then + 1, "a manager was killed before");
                let rows = c.lab.ps();
                let row = rows.iter().find(|row| row.name == name).context("no such node")?;
                let pid = row.pid.context("the daemon is dead")?;
                // Signal the process directly. Going through `Lab` would wait for the lab's lock,
                // which is held while a daemon starts.
                c.on("router", &["kill", "-KILL", &pid.to_string()])?.ok()?;
                done_then = if manager { done } else { done_then };
                Ok((name, pid))
            })?;
            scope.spawn(move || {
                // Wait for the killed daemon to exit. Until then it counts as running, and `start`
                // would do nothing.
                let _ = eventually("the process to exit", SOON, || {
                    let is_killed =
                        |row: &mesh_lab::Row| row.name == node && row.pid == Some(killed);
                    ensure!(!c.lab.ps().iter().any(is_killed), "{killed} is still there");
                    Ok(())
                });
                // The start can fail, because the daemon may be killed again before it answers.
                let _ = c.lab.start(node);
            });
        }
        Ok(())
    })
}

/// Checks that every service has its desired tasks, and that no node runs an unknown task.
fn converged(c: &Cluster) -> Result<()> {
    let services = c.api("GET", "/services?status=true")?;
    let mut wanted: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    let tasks = c.api("GET", "/tasks")?;
    let nodes = c.api("GET", "/nodes")?;
    let name_of = |id: &str| {
        let node = list(&nodes).iter().find(|node| node["ID"] == id);
        node.and_then(|node| text(&node["Description"]["Hostname"])).unwrap_or_default()
    };
    for service in list(&services) {
        let (spec, id) = (&service["Spec"], field(service, "ID")?);
        let replicas = spec["Mode"]["Replicated"]["Replicas"].as_u64().context("no replicas")?;
        let in_service = |task: &&serde_json::Value| task["ServiceID"] == id.as_str();
        let live: Vec<_> = list(&tasks)
            .iter()
            .filter(in_service)
            .filter(|t| t["DesiredState"] == "running")
            .collect();
        ensure!(live.len() as u64 == replicas, "{}: {} of {replicas}", spec["Name"], live.len());
        let brief = spec.to_string().contains("sleep");
        for task in live {
            let running = task["Status"]["State"] == "running";
            ensure!(running || brief, "{}: {}", spec["Name"], task["Status"]);
            if !brief {
                let node = name_of(&field(task, "NodeID")?);
                wanted.entry(node).or_default().insert(field(task, "ID")?);
            }
        }
    }
    for node in c.lab.nodes() {
        let dir = c.lab.places().state_dir(&node.name).join("tasks");
        let wanted = wanted.remove(&node.name).unwrap_or_default();
        let present = alive(&dir)?;
        let missing: Vec<_> = wanted.difference(&present).collect();
        ensure!(missing.is_empty(), "{} lacks {missing:?}", node.name);
        for extra in present.difference(&wanted) {
            // A node may run a task that was not expected there, as long as the managers list that
            // task. If a service's tasks keep exiting, their states can change during this check.
            let known = list(&tasks).iter().any(|task| task["ID"] == extra.as_str());
            ensure!(known, "{} runs the unknown task {extra}", node.name);
        }
    }
    Ok(())
}

/// Returns the ids of a node's tasks whose process is running.
fn alive(tasks: &Path) -> Result<BTreeSet<String>> {
    let mut found = BTreeSet::new();
    let Ok(entries) = fs::read_dir(tasks) else { return Ok(found) };
    for entry in entries {
        let entry = entry?;
        let pid = fs::read_to_string(entry.path().join("pid")).unwrap_or_default();
        if !pid.is_empty() && Path::new("/proc").join(pid.trim()).exists() {
            found.insert(entry.file_name().to_string_lossy().into_owned());
        }
    }
    Ok(found)
}

fn twenty_kills_leak_nothing(c: &Cluster) -> Result<()> {
    kills_leak_nothing(c, 20, 4)
}

fn fifty_kills_leak_nothing(c: &Cluster) -> Result<()> {
    kills_leak_nothing(c, 50, 17)
}

/// Kills daemons `kills` times while random user commands run, and checks that no resource leaks.
/// At least `least` of the commands must succeed.
fn kills_leak_nothing(c: &Cluster, kills: usize, least: usize) -> Result<()> {
    let mut rng = seeded_rng()?;
    let before = eventually("the nodes to be empty", SOON, || {
        let before = resources(c)?;
        let clean = |resources: &String| !resources.lines().any(|line| line.starts_with("mv"));
        ensure!(before.values().all(clean), "{before:#?}");
        Ok(before)
    })?;
    let (done, commands) = (AtomicBool::new(false), AtomicUsize::new(0));
    let begin = Instant::now();
    let killed = thread::scope(|scope| {
        let mut user = SeededRng::new(rng.below(u64::MAX));
        let (done, commands) = (&done, &commands);
        scope.spawn(move || {
            let mut refusals = BTreeMap::new();
            for number in 0.. {
                if done.load(Ordering::Relaxed) {
                    break;
                }
                match run_random_command(c, &mut user, number) {
                    Ok(()) => {
                        commands.fetch_add(1, Ordering::Relaxed);
                    }
                    Err(e) => {
                        let why = format!("{e:#}").split(':').next_back().unwrap_or("").to_owned();
                        *refusals.entry(why).or_insert(0) += 1;
                    }
                }
            }
            println!("    refused: {refusals:?}");
        });
        let killed = kill_at_random(c, &mut rng, kills, commands);
        done.store(true, Ordering::Relaxed);
        killed
    });
    println!(
        "    {kills} kills in {:.1?}, while {} commands succeeded",
        begin.elapsed(),
        commands.load(Ordering::Relaxed)
    );
    killed?;
    ensure!(commands.load(Ordering::Relaxed) >= least, "too few commands succeeded");
    for node in c.lab.nodes() {
        c.lab.start(&node.name)?;
    }
    let begin = Instant::now();
    eventually("all services to converge", CONVERGE_TIMEOUT, || converged(c))?;
    println!("    settled after {:.1?}, {} addresses", begin.elapsed(), check_unique_owners(c)?);
    c.network("last")?;
    c.service("--name last --replicas 5 --network last --publish 8080:80", WHOAMI)?;
    for node in c.lab.nodes() {
        let url = format!("http://{}:8080/", node.address);
        eventually(&url, SOON, || c.fetch("client", &url))?;
    }
    c.empty()?;
    eventually("nothing to be left", CONVERGE_TIMEOUT, || check_same(&before, &resources(c)?))
}

fn owners_stay_single(c: &Cluster, during: impl FnOnce() -> Result<()>) -> Result<()> {
    let done = AtomicBool::new(false);
    thread::scope(|scope| {
        let watch = scope.spawn(|| {
            let mut checks = 0;
            while !done.load(Ordering::Relaxed) {
                check_unique_owners(c)?;
                checks += 1;
            }
            Ok::<_, anyhow::Error>(checks)
        });
        let result = during();
        done.store(true, Ordering::Relaxed);
        let checks = watch.join().map_err(|_| anyhow::anyhow!("the watch panicked"))?;
        result?;
        let checks = checks?;
        ensure!(checks > 0, "the owners were never checked");
        println!("    {checks} checks of all kernels, {} addresses", check_unique_owners(c)?);
        Ok(())
    })
}

fn leader(c: &Cluster) -> Result<String> {
    let nodes =
        ["m1", "m2", "m3"].iter().find_map(|via| c.lab.call(via, "GET", "/nodes", None).ok());
    let nodes = nodes.context("no manager answers")?;
    let leads = |node: &&serde_json::Value| node["ManagerStatus"]["Leader"] == true;
    let leader = list(&nodes).iter().find(leads).context("there is no leader")?;
    field(&leader["Description"], "Hostname")
}

/// No address may get two owners while leaders are killed and the network is partitioned. The
/// service is scaled during each fault, so addresses are leased and released throughout.
fn leader_kills_and_partitions_keep_one_owner(c: &Cluster) -> Result<()> {
    c.web("--replicas 5 --publish 8080:80 --stop-grace-period 1s")?;
    owners_stay_single(c, || {
        for round in 0_usize..2 {
            let dead = leader(c)?;
            let other = if dead == "m1" { "m2" } else { "m1" };
            let scale_to = |count: usize| {
                eventually("a write", SOON, || {
                    c.meshctl(other, &format!("service scale --detach web={count}"))?.ok()
                })
            };
            scale_to(8 - round)?;
            c.lab.end_daemon(&dead, DaemonSignal::Kill)?;
            let wrote = scale_to(3 + round);
            c.lab.start(&dead)?;
            wrote?;
        }
        let groups = [["m1", "w1"].to_vec(), ["m2", "m3", "w2"].to_vec()];
        let groups = groups.map(|group| group.into_iter().map(str::to_owned).collect::<Vec<_>>());
        c.lab.partition(&groups, false)?;
        let wrote = eventually("a write by the majority", SOON, || {
            c.meshctl("m2", "service scale --detach web=9")?.ok()
        })
        // The majority replaces the tasks of unreachable nodes, while the old tasks keep running
        // behind the partition.
        .and_then(|_| {
            eventually("the majority to run nine tasks", CONVERGE_TIMEOUT, || {
                let tasks = c.lab.call("m2", "GET", "/tasks", None)?;
                let nodes = c.lab.call("m2", "GET", "/nodes", None)?;
                let is_ready = |id: &serde_json::Value| {
                    let node = list(&nodes).iter().find(|node| node["ID"] == *id);
                    node.is_some_and(|node| node["Status"]["State"] == "ready")
                };
                let runs = |t: &&serde_json::Value| {
                    t["Status"]["State"] == "running"
                        && t["DesiredState"] == "running"
                        && is_ready(&t["NodeID"])
                };
                let count = list(&tasks).iter().filter(runs).count();
                ensure!(count == 9, "{count} run");
                Ok(())
            })
        });
        c.lab.heal()?;
        wrote
    })?;
    c.wait_running("web", 9)?;
    eventually("all services to converge", CONVERGE_TIMEOUT, || converged(c))?;
    check_unique_owners(c).map(drop)
}

fn state_of(c: &Cluster, node: &str) -> Result<String> {
    field(&c.lab.call(node, "GET", "/info", None)?["Swarm"], "LocalNodeState")
}

fn join(c: &Cluster, node: &str) -> Result<()> {
    let token = c.meshctl("m1", "swarm join-token -q worker")?.ok()?;
    c.meshctl(node, &format!("swarm join --token {token} 192.0.2.11:2377"))?.ok()?;
    eventually(&format!("{node} to be ready"), SOON, || {
        let nodes = c.meshctl("m1", "node ls")?.ok()?;
        ensure!(row_of(&nodes, node).contains("Ready"), "{nodes}");
        Ok(())
    })
}

/// Removes `w2` from the cluster while its daemon is dead and its tasks still run. Then fills the
/// network `small`, so that new tasks reuse the addresses of `w2`'s tasks. Returns these addresses.
fn remove_w2(c: &Cluster) -> Result<BTreeSet<String>> {
    // The /28 has 14 host addresses. The gateway and the VIP take two, which leaves 12 for tasks.
    c.network("--subnet 10.66.0.0/28 small")?;
    c.service("--name web --replicas 8 --network small --publish 8080:80", WHOAMI)?;
    let old: BTreeSet<String> = c
        .wait_running("web", 8)?
        .into_iter()
        .filter(|task| task.node == "w2")
        .filter_map(|task| task.addresses.get("small").cloned())
        .collect();
    ensure!(!old.is_empty(), "no task is on w2");
    c.lab.end_daemon("w2", DaemonSignal::Kill)?;
    c.meshctl("m1", "node rm --force w2")?.ok()?;
    eventually("w2's addresses to be reassigned", CONVERGE_TIMEOUT, || {
        c.scale("web", 8)?;
        c.scale("web", 12)?;
        let tasks = c.running("web")?;
        let now: BTreeSet<_> = tasks.iter().filter_map(|t| t.addresses.get("small")).collect();
        ensure!(tasks.iter().all(|task| task.node != "w2"), "w2 still has a task");
        ensure!(old.iter().all(|address| now.contains(address)), "{old:?} of {now:?}");
        Ok(())
    })?;
    Ok(old)
}

/// A node is removed while its daemon is dead. When the daemon restarts, it must stop its stale
/// tasks and delete their interfaces. No request may reach those tasks in the meantime.
fn a_removed_node_comes_back_with_its_old_state(c: &Cluster) -> Result<()> {
    let result = remove_w2(c).and_then(|old| comes_back(c, &old));
    // Rejoin w2 for the next case, whether or not this case passed.
    c.lab.start("w2")?;
    if state_of(c, "w2")? != "inactive" {
        c.meshctl("w2", "swarm leave --force")?.ok()?;
    }
    ensure!(state_of(c, "w2")? == "inactive", "{}", state_of(c, "w2")?);
    join(c, "w2").and(result)
}

fn comes_back(c: &Cluster, old: &BTreeSet<String>) -> Result<()> {
    let w2 = c.lab.member("w2")?.address;
    let others: Vec<_> =
        c.lab.nodes().iter().map(|node| node.address).filter(|address| *address != w2).collect();
    // The stale tasks on w2 still run and could send packets, which no node may accept.
    let tasks = c.lab.places().state_dir("w2").join("tasks");
    ensure!(!alive(&tasks)?.is_empty(), "the stale tasks exited too early for this case");
    let load = Load::through(c, &others, 8080, RATE)?;
    c.lab.start("w2")?;
    let begin = Instant::now();
    let ended = promptly("its old tasks to end", SOON, || {
        let left = alive(&tasks)?;
        ensure!(left.is_empty(), "{left:?}");
        let links = c.on("w2", &["sh", "-c", "ip -br link | grep -c ^mv; true"])?.ok()?;
        ensure!(links == "0", "{links} links");
        Ok(())
    });
    let took = begin.elapsed();
    let report = load.stop()?;
    ended?;
    println!("    {} stale addresses gone {took:?} after the start; {report}", old.len());
    report.none_failed()?;
    ensure!(report.last_answer_of("w2").is_none(), "a stale task on w2 answered");
    check_unique_owners(c)?;
    let log = fs::read_to_string(c.lab.places().log("w2"))?;
    ensure!(log.contains("removed from the cluster"), "its log does not say why");
    ensure!(state_of(c, "w2")? != "active", "w2 still reports itself as active");
    Ok(())
}

fn a_removed_node_comes_back_wiped(c: &Cluster) -> Result<()> {
    remove_w2(c)?;
    c.lab.crash("w2")?;
    fs::remove_dir_all(c.lab.places().state_dir("w2"))?;
    c.lab.start("w2")?;
    ensure!(state_of(c, "w2")? == "inactive", "w2 still has the state {}", state_of(c, "w2")?);
    join(c, "w2")?;
    c.network("app")?;
    c.service("--name each --mode global --network app --publish 8081:80", WHOAMI)?;
    ensure!(c.wait_running("each", 5)?.iter().any(|task| task.node == "w2"));
    eventually("an answer through w2", SOON, || c.fetch("client", "http://192.0.2.22:8081/"))?;
    check_unique_owners(c).map(drop)
}
