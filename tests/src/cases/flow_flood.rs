//! A service that fills its node's flow table or its conntrack table, also as a random fault.

use std::{
    fs,
    io::{ErrorKind, Read as _},
    net::{SocketAddr, TcpListener, TcpStream, UdpSocket},
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use mesh_lab::{DaemonSignal, Lab, host::netns_path};

use super::{
    group,
    restart::{netns, resolver_of},
    shares::{remove_greedy, wait_named},
};
use crate::cluster::{Cluster, SOON, eventually};

group!("flow_flood": a_neighbour_keeps_room_and_the_entries_go_with_the_task,
    no_small_task_pays_for_a_flood_of_the_host, a_flood_beside_a_busy_host_is_stopped_and_named,
    flooding_replicas_spare_a_busy_neighbour, small_replicas_beside_a_busy_host_are_stopped,
    a_flood_of_datagrams_leaves_room_in_conntrack, conntrack_is_shared_without_a_daemon,
    closed_and_older_entries_count_without_a_daemon, closed_entries_count_without_any_process,
    older_entries_count_without_any_process, the_limit_rises_when_older_entries_end,
    a_restored_table_allows_only_for_the_entries_that_there_are,
    the_holder_of_an_outgoing_address_stops_a_remote_flood);

/// Establishes more UDP flows to the task's own VIP than a lab's table holds.
const FLOOD: &str = r#"meshctl whoami $(printf -- '--udp %s ' {7000..7015}) >/dev/null &
    until read -r vip _ < <(dig +short greedy | grep '^[0-9]'); do sleep 0.2; done
    for ((flow = 0; flow < 38000;)); do
        exec 3<>/dev/udp/$vip/$((7000 + flow % 16))
        echo >&3 && read -r -n 1 -t 1 <&3 && echo >&3 && ((flow++))
    done
    echo flooded; wait"#;
/// Opens more flows to the address in its argument than conntrack holds, and then keeps it full.
const CONNTRACK_FLOOD: &str = r#"use Socket; my $to = inet_aton(shift);
    for (my $thousands = 0; ; $thousands++) {
        socket(my $socket, AF_INET, SOCK_DGRAM, 0) or die;
        send($socket, "?", 0, sockaddr_in($_, $to)) for 20000..20999;
        select(undef, undef, undef, 0.1) if $thousands > 400;
    }"#;
const FLOODED_WITHIN: Duration = Duration::from_secs(120);
/// Several sweeps happen in this time.
const WATCHED: Duration = Duration::from_secs(12);
const ON_W1: &str = "--constraint node.hostname==w1";

/// The namespaces that send a flood, and the lab's member that receives it.
type Route<'a> = (&'a [&'a Path], &'a str);

/// Starts the service `greedy` on the network `app`.
pub(super) fn start(c: &Cluster, node: &str) -> Result<()> {
    let options = format!("--name greedy --network app --constraint node.hostname=={node}");
    c.service_args(&Vec::from_iter(options.split(' ')), &["bash", "-c", FLOOD])
}

/// Starts the service `greedy` with three replicas, which fill the node's conntrack table.
pub(super) fn start_in_conntrack(c: &Cluster, node: &str) -> Result<()> {
    let options = format!("--name greedy --replicas 3 --constraint node.hostname=={node}");
    let address = c.lab.node(node)?.address.to_string();
    c.service_args(&Vec::from_iter(options.split(' ')), &["perl", "-e", CONNTRACK_FLOOD, &address])
}

fn a_neighbour_keeps_room_and_the_entries_go_with_the_task(c: &Cluster) -> Result<()> {
    c.network("app")?;
    let options = "--name modest --network app --constraint node.hostname==w1";
    c.service(options, "meshctl whoami --http 80")?;
    let refused = || c.counter("w1", "flow_table_full");
    let at_first = refused()?;

    start(c, "w1")?;
    eventually("the flood to end", FLOODED_WITHIN, || {
        let output = c.meshctl("m1", "service logs --raw --tail 5 greedy")?.ok()?;
        ensure!(output.contains("flooded"), "{output}");
        Ok(())
    })?;
    let before = refused()?;
    ensure!(before > at_first, "the flood has not filled the table");

    c.fetch_in_task("modest.1", "http://modest/")?;
    ensure!(refused()? == before, "a neighbour's connection found no room");
    wait_named(c, "flow table")?;

    remove_greedy(c, &["m1"])?;
    let table = c.lab.places().pins_of("w1").join("v3/maps/FLOWS");
    let count = format!("bpftool map dump pinned {} | tail -1 | tr -dc 0-9", table.display());
    eventually("the task's entries to go", SOON, || {
        let entries: u32 = c.on("w1", &["sh", "-c", &count])?.ok()?.parse()?;
        ensure!(entries < 1000, "{entries} are left");
        Ok(())
    })
}

fn a_flood_of_datagrams_leaves_room_in_conntrack(c: &Cluster) -> Result<()> {
    with_two_tasks(c, |greedy, modest| {
        let percent = flood_beside(c, (&[greedy], "w1"), modest, || {
            // Until then there is nobody to name.
            wait_until_used(c, 80)?;

            wait_named(c, "conntrack")?;
            thread::sleep(WATCHED);
            Ok(())
        })?;
        ensure!(percent > 85, "the flood opens no flows, though only {percent} % are used");
        Ok(())
    })?;

    eventually("the throttle to go", SOON, || {
        let rules = c.on("w1", &["nft", "-t", "list ruleset"])?.ok()?;
        ensure!(!rules.contains("packets drop"), "{rules}");
        Ok(())
    })
}

/// The kernel makes room by evicting unanswered entries, as it does without mesh.
fn no_small_task_pays_for_a_flood_of_the_host(c: &Cluster) -> Result<()> {
    let host = netns_path(&c.lab.name().netns("w1"));
    let capacity = conntrack(c, "max")?;

    beside_the_host(c, |_, busy| {
        open_and_close(c, busy, capacity / 30)?;

        let may_end = AtomicBool::new(false);
        thread::scope(|scope| {
            let flood = scope.spawn(|| flood_until(c, (&[&host], "client"), 0, &may_end));

            let outcome = wait_until_used(c, 98).and_then(|()| open_and_close(c, busy, 5000));
            may_end.store(true, Relaxed);
            outcome.and(flood.join().map_err(|_| anyhow!("the flood panicked"))?)
        })?;

        // The flood's entries outlast it.
        let ended = Instant::now();
        while ended.elapsed() < WATCHED {
            open_and_close(c, busy, 1000)?;
            thread::sleep(Duration::from_secs(2));
        }

        // After a failed eviction, the kernel may empty the table to 95 %.
        let percent = conntrack(c, "count")? * 100 / capacity;
        ensure!(percent >= 94, "the table has room again: {percent} % are used");
        Ok(())
    })
}

/// The service gets under a quarter of the table, so no sweep takes entries from it.
fn a_flood_beside_a_busy_host_is_stopped_and_named(c: &Cluster) -> Result<()> {
    beside_the_host(c, |greedy, modest| {
        give_the_host(c, 75)?;

        flood_beside(c, (&[greedy], "w1"), modest, || {
            wait_until_used(c, 95)?;
            wait_named(c, "conntrack")
        })
        .map(drop)
    })
}

/// Each replica alone would be spared for the host.
fn small_replicas_beside_a_busy_host_are_stopped(c: &Cluster) -> Result<()> {
    beside_the_host(c, |_, modest| {
        give_the_host(c, 75)?;
        flood_from_replicas(c, 12, modest)
    })
}

fn give_the_host(c: &Cluster, percent: u64) -> Result<()> {
    let host = netns_path(&c.lab.name().netns("w1"));
    let capacity = conntrack(c, "max")?;

    // Sockets may get the same port, so the flows are not simply counted.
    while conntrack(c, "count")? < capacity * percent / 100 {
        flood_until(c, (&[&host], "client"), 1000, &AtomicBool::new(true))?;
    }
    Ok(())
}

/// Like [`with_two_tasks`], but also removes what a flood of the host has left.
fn beside_the_host(c: &Cluster, check: impl FnOnce(&Path, &Path) -> Result<()>) -> Result<()> {
    with_two_tasks(c, |greedy, modest| {
        let outcome = check(greedy, modest);
        c.on("w1", &["conntrack", "--flush"])?.ok()?;
        outcome
    })?;

    // The samples would count the flushed entries for minutes.
    renew_share_table(c)
}

fn renew_share_table(c: &Cluster) -> Result<()> {
    c.on("w1", &["sh", "-c", &for_share_table("delete")])?.ok()?;
    wait_for_share_table(c)
}

fn flooding_replicas_spare_a_busy_neighbour(c: &Cluster) -> Result<()> {
    with_two_tasks(c, |_, modest| {
        open_and_close(c, modest, conntrack(c, "max")? / 30)?;
        flood_from_replicas(c, 3, modest)
    })
}

/// Floods while no daemon could find the replicas' service.
fn flood_from_replicas(c: &Cluster, count: usize, neighbour: &Path) -> Result<()> {
    c.meshctl("m1", &format!("service scale --detach greedy={count}"))?.ok()?;
    let tasks = c.wait_running("greedy", count)?;
    let replicas: Vec<_> = tasks.iter().map(|task| netns(c, task)).collect::<Result<_>>()?;
    let senders = Vec::from_iter(replicas.iter().map(PathBuf::as_path));

    c.lab.end_daemon("w1", DaemonSignal::Kill)?;
    let outcome = flood_beside(c, (&senders, "w1"), neighbour, || Ok(()));
    c.lab.start("w1")?;
    c.wait_node("m1", "w1", "Ready")?;

    let percent = outcome?;
    ensure!(percent > 90, "the flood opens no flows, though only {percent} % are used");
    Ok(())
}

fn conntrack_is_shared_without_a_daemon(c: &Cluster) -> Result<()> {
    with_two_tasks(c, |greedy, modest| {
        flood_the_kernel_alone(c, || {
            churn(c, modest)?;
            flood_beside(c, (&[greedy], "w1"), modest, || Ok(()))
        })
    })
}

/// The neighbour is busy too, so only the limit for one task may apply.
fn closed_entries_count_without_any_process(c: &Cluster) -> Result<()> {
    with_two_tasks(c, |greedy, modest| {
        let capacity = conntrack(c, "max")?;

        flood_the_kernel_alone(c, || {
            open_and_close(c, modest, capacity / 30)?;
            open_and_close(c, greedy, capacity / 5)?;
            flood_beside(c, (&[greedy], "w1"), modest, || Ok(()))
        })
    })
}

/// The churn spends the budgets, and must itself pass.
fn older_entries_count_without_any_process(c: &Cluster) -> Result<()> {
    beside_the_host(c, |greedy, modest| {
        give_the_host(c, 42)?;
        renew_share_table(c)?;
        wait_unseen(c, 40)?;

        flood_the_kernel_alone(c, || {
            churn(c, modest)?;
            flood_beside(c, (&[greedy], "w1"), modest, || Ok(()))
        })
    })
}

/// The resolver process dies right after it has restored the table.
fn a_restored_table_allows_only_for_the_entries_that_there_are(c: &Cluster) -> Result<()> {
    beside_the_host(c, |greedy, modest| {
        give_the_host(c, 42)?;

        c.lab.end_daemon("w1", DaemonSignal::Kill)?;
        let outcome = renew_share_table(c)
            .and_then(|()| kill_resolver(c))
            .and_then(|()| flood_beside(c, (&[greedy], "w1"), modest, || Ok(())));
        c.lab.start("w1")?;
        c.wait_node("m1", "w1", "Ready")?;

        let percent = outcome?;
        ensure!(percent > 55, "the flood opens no flows, though only {percent} % are used");
        Ok(())
    })
}

fn kill_resolver(c: &Cluster) -> Result<()> {
    c.on("w1", &["kill", "-KILL", &resolver_of(c, "w1")?])?.ok().map(drop)
}

/// Younger entries keep conntrack's count above what it was.
fn the_limit_rises_when_older_entries_end(c: &Cluster) -> Result<()> {
    beside_the_host(c, |_, modest| {
        give_the_host(c, 12)?;
        renew_share_table(c)?;
        wait_unseen(c, 10)?;

        // Entries count as older until the resolver process has first listed them. Nothing shows
        // that listing, for which it checks once a second.
        thread::sleep(Duration::from_secs(3));

        open_and_close(c, modest, conntrack(c, "max")? / 8)?;
        c.on("w1", &["sh", "-c", "conntrack --delete --proto udp >/dev/null"])?.ok()?;
        wait_unseen(c, 0)
    })
}

/// Waits until the table allows for so many percent that its samples cannot see.
fn wait_unseen(c: &Cluster, percent: u32) -> Result<()> {
    let list = "nft list set ip mesh-share unseen || nft list set inet mesh-share unseen";
    eventually(&format!("{percent} % to count as unseen"), FLOODED_WITHIN / 2, || {
        let set = c.on("w1", &["sh", "-c", list])?.ok()?;
        ensure!(set.contains(&format!("{{ {percent:#010x} }}")), "{set}");
        Ok(())
    })
}

fn the_holder_of_an_outgoing_address_stops_a_remote_flood(c: &Cluster) -> Result<()> {
    let holder = c.lab.node("w1")?.address;
    let options = format!("--constraint node.hostname==m1 --label mesh.egress={holder}");

    with_greedy_as(c, &options, |greedy, modest| {
        flood_the_kernel_alone(c, || flood_beside(c, (&[greedy], "client"), modest, || Ok(())))
    })
}

/// Runs `flood`, which returns the percentage in use, without w1's daemon and resolver process.
fn flood_the_kernel_alone(c: &Cluster, flood: impl FnOnce() -> Result<u64>) -> Result<()> {
    c.lab.end_daemon("w1", DaemonSignal::Kill)?;
    kill_resolver(c)?;

    let outcome = flood();
    c.lab.start("w1")?;
    c.wait_node("m1", "w1", "Ready")?;

    // The limit is 60 %, by a sample.
    let percent = outcome?;
    ensure!(percent > 55, "the flood opens no flows, though only {percent} % are used");
    Ok(())
}

/// No sample of open flows sees these entries, which together take a quarter of the table.
fn closed_and_older_entries_count_without_a_daemon(c: &Cluster) -> Result<()> {
    with_two_tasks(c, |greedy, modest| {
        let capacity = conntrack(c, "max")?;
        flood_until(c, (&[greedy], "w1"), capacity / 5, &AtomicBool::new(true))?;

        c.on("w1", &["sh", "-c", &for_share_table("delete")])?.ok()?;
        c.lab.restart_daemon_with("w1", &[])?;
        wait_for_share_table(c)?;

        c.lab.end_daemon("w1", DaemonSignal::Kill)?;
        let outcome = open_and_close(c, greedy, capacity / 15)
            .and_then(|()| churn(c, modest))
            .and_then(|()| flood_beside(c, (&[greedy], "w1"), modest, || Ok(())));
        c.lab.start("w1")?;
        c.wait_node("m1", "w1", "Ready")?;

        let percent = outcome?;
        ensure!(percent > 90, "the flood opens no flows, though only {percent} % are used");
        Ok(())
    })
}

fn wait_for_share_table(c: &Cluster) -> Result<()> {
    let list = for_share_table("list");
    eventually("a new table", SOON, || c.on("w1", &["sh", "-c", &list])?.ok().map(drop))
}

fn for_share_table(verb: &str) -> String {
    format!("nft {verb} table ip mesh-share || nft {verb} table inet mesh-share")
}

/// Leaves so many entries in the state TIME_WAIT.
fn open_and_close(c: &Cluster, task: &Path, connections: u64) -> Result<()> {
    let node = c.lab.node("w1")?.address;

    for _ in 0..connections / 1000 {
        let server = c.lab.inside("w1", || Ok(TcpListener::bind((node, 0))?))?;
        Lab::inside_netns(task, || {
            for _ in 0..1000 {
                drop(TcpStream::connect_timeout(&server.local_addr()?, SOON)?);
                let (mut accepted, _) = server.accept()?;
                accepted.read_to_end(&mut Vec::new())?;
            }
            Ok(())
        })?;
    }
    Ok(())
}

/// Passes the namespaces of `greedy` and `modest` to `check`.
fn with_two_tasks(c: &Cluster, check: impl FnOnce(&Path, &Path) -> Result<()>) -> Result<()> {
    with_greedy_as(c, ON_W1, check)
}

fn with_greedy_as(
    c: &Cluster,
    options: &str,
    check: impl FnOnce(&Path, &Path) -> Result<()>,
) -> Result<()> {
    // A slow machine would not fill the table before the first entries expire.
    let usual_timeout = conntrack(c, "udp_timeout")?;
    set_udp_timeout(c, 600)?;

    let outcome = idle_task(c, "greedy", options)
        .and_then(|greedy| check(&greedy, &idle_task(c, "modest", ON_W1)?));
    set_udp_timeout(c, usual_timeout)?;
    outcome?;

    // The flood's datagrams would outlast this wait, unless they go with their task.
    remove_greedy(c, &["m1"])?;
    wait_until_free(c)
}

/// A busy machine needs over a minute for this.
fn wait_until_used(c: &Cluster, percent_min: u64) -> Result<()> {
    eventually("the flood to take most of the table", 2 * FLOODED_WITHIN, || {
        let percent = conntrack(c, "count")? * 100 / conntrack(c, "max")?;
        ensure!(percent >= percent_min, "{percent} % are used");
        Ok(())
    })
}

/// Closed connections are left to expire.
fn wait_until_free(c: &Cluster) -> Result<()> {
    let closed_for = Duration::from_secs(conntrack(c, "tcp_timeout_time_wait")?);
    eventually("the flood's entries to go", closed_for + FLOODED_WITHIN, || {
        let entries = conntrack(c, "count")?;
        ensure!(entries < conntrack(c, "max")? / 10, "{entries} are left");
        Ok(())
    })
}

/// Starts a service, and returns the network namespace of its task.
fn idle_task(c: &Cluster, name: &str, options: &str) -> Result<PathBuf> {
    c.service(&format!("--name {name} {options}"), "sleep 1d")?;
    netns(c, c.wait_running(name, 1)?.first().context("no task")?)
}

fn conntrack(c: &Cluster, name: &str) -> Result<u64> {
    let path = format!("/proc/sys/net/netfilter/nf_conntrack_{name}");
    c.lab.inside("w1", || Ok(fs::read_to_string(&path)?.trim().parse()?))
}

fn set_udp_timeout(c: &Cluster, seconds: u64) -> Result<()> {
    let path = "/proc/sys/net/netfilter/nf_conntrack_udp_timeout";
    c.lab.inside("w1", || Ok(fs::write(path, seconds.to_string())?))
}

/// Opens more distinct flows than conntrack holds. Each ends at once, so none may be dropped.
fn churn(c: &Cluster, task: &Path) -> Result<()> {
    let node = c.lab.node("w1")?.address;
    let flows = conntrack(c, "max")?;

    Lab::inside_netns(task, || {
        for (flow, port) in (0..flows).zip((20_000..21_000).cycle()) {
            let closed = SocketAddr::from((node, port));

            // A dropped SYN would be repeated after a second.
            let outcome = TcpStream::connect_timeout(&closed, Duration::from_millis(900));
            let error = outcome.err().map(|error| error.kind());
            ensure!(error == Some(ErrorKind::ConnectionRefused), "flow {flow}: {error:?}");
        }
        Ok(())
    })
}

/// Floods until `meanwhile` has returned, and with more flows than conntrack holds. Returns the
/// highest percentage in use during the last [`WATCHED`].
fn flood_beside(
    c: &Cluster,
    route: Route<'_>,
    neighbour: &Path,
    meanwhile: impl FnOnce() -> Result<()>,
) -> Result<u64> {
    let flows_min = conntrack(c, "max")? * 3 / 2;
    let may_end = AtomicBool::new(false);
    thread::scope(|scope| {
        let flood = scope.spawn(|| flood_until(c, route, flows_min, &may_end));
        let watch = scope.spawn(move || {
            let outcome = room_is_left(c, neighbour, || flood.is_finished());
            flood.join().map_err(|_| anyhow!("the flood panicked"))?.and(outcome)
        });

        let waited = meanwhile();
        may_end.store(true, Relaxed);
        waited.and(watch.join().map_err(|_| anyhow!("the neighbour panicked"))?)
    })
}

/// Sends datagrams, each of a new flow.
fn flood_until(c: &Cluster, route: Route<'_>, flows_min: u64, may_end: &AtomicBool) -> Result<()> {
    let (senders, member) = route;
    let receiver = c.lab.member(member)?.address;

    let mut flows = 0;
    while flows < flows_min || !may_end.load(Relaxed) {
        for sender in senders {
            let socket = Lab::inside_netns(sender, || Ok(UdpSocket::bind("0.0.0.0:0")?))?;
            for port in 20_000..21_000 {
                // A host's own packet fails like this if conntrack finds no entry to evict.
                match socket.send_to(b"?", (receiver, port)) {
                    Err(error) if error.kind() != ErrorKind::PermissionDenied => bail!(error),
                    _ => flows += 1,
                }
            }
        }
    }
    Ok(())
}

/// A full table would refuse the neighbour's flows, or evict them before their late replies.
fn room_is_left(c: &Cluster, neighbour: &Path, has_ended: impl Fn() -> bool) -> Result<u64> {
    let outside = c.lab.member("client")?.address;
    let server = c.lab.inside("client", || Ok(UdpSocket::bind((outside, 0))?))?;
    server.set_read_timeout(Some(SOON))?;

    let capacity = conntrack(c, "max")?;
    let mut waiting = Vec::new();
    let mut readings = Vec::new();
    while !has_ended() {
        let socket = Lab::inside_netns(neighbour, || Ok(UdpSocket::bind("0.0.0.0:0")?))?;
        socket.send_to(b"?", server.local_addr()?)?;
        let (_, from) = server.recv_from(&mut [0]).context("a neighbour's request was lost")?;
        waiting.push((socket, from));

        readings.push((Instant::now(), conntrack(c, "count")? * 100 / capacity));
        thread::sleep(Duration::from_millis(100));
    }

    for (socket, from) in waiting {
        server.send_to(b"!", from)?;
        socket.set_read_timeout(Some(SOON))?;
        socket.recv(&mut [0]).context("a reply to a neighbour was lost")?;
    }

    let mut late_peak = 0;
    for (read_at, percent) in readings {
        ensure!(percent < 98, "the flood filled {percent} % of the table");
        if read_at.elapsed() < WATCHED {
            late_peak = percent.max(late_peak);
        }
    }
    Ok(late_peak)
}
