//! Tests the lab itself: what its commands do, and that it leaves nothing behind. These cases run
//! in a lab without a cluster.

use std::{
    fs,
    io::{Read, Write},
    net::{TcpListener, TcpStream, UdpSocket},
    os::unix::process::CommandExt,
    path::Path,
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, ensure};
use mesh_lab::{LabName, NodeState};
use serde_json::Value;

use super::group;
use crate::{
    cluster::{Cluster, SOON, eventually, field, list, run},
    load::{Load, Outcome, RATE},
};

group!("lab": ps_prints_the_documented_fields, exec_passes_stdin_status_and_signals,
    env_points_at_the_node, links_are_cut, daemons_and_machines_end_and_return,
    the_client_serves_dns_and_http, a_taken_name_is_refused, without_root_nothing_changes,
    down_leaves_nothing, down_cleans_up_after_a_killed_up, partitions_cut_one_way_and_both,
    links_can_be_impaired, a_capture_holds_what_was_sent, nodes_come_and_go,
    the_load_generator_reports_failures);

fn lab_command(c: &Cluster, line: &str) -> Result<crate::cluster::CommandResult> {
    c.meshctl("m1", &format!("lab --name {} {line}", c.lab.name()))
}

/// Returns a name for an extra lab, derived from this lab's name so that it cannot collide with the
/// labs of other runs on the machine.
fn extra_lab_name(c: &Cluster, what: &str) -> String {
    format!("{}-{what}", c.lab.name())
}

fn ps_prints_the_documented_fields(c: &Cluster) -> Result<()> {
    let rows = lab_command(c, "ps --format json")?.ok()?;
    let rows: Value = serde_json::from_str(&rows).context("ps prints JSON")?;
    let name = c.lab.name();
    let m1 = &list(&rows)[0];
    for (key, value) in [
        ("name", "m1".to_owned()),
        ("role", "manager".to_owned()),
        ("address", "192.0.2.11".to_owned()),
        ("address6", "2001:db8:1::11".to_owned()),
        ("netns", format!("{name}-m1")),
        ("state", "running".to_owned()),
    ] {
        ensure!(field(m1, key)? == value, "{key} of {m1} is not {value}");
    }
    let pid = m1["pid"].as_u64().context("m1 has a pid")?;
    let command = fs::read_to_string(format!("/proc/{pid}/cmdline"))?;
    ensure!(command.contains("meshd"), "pid {pid} is {command:?}");
    let cgroup = fs::read_to_string(format!("/proc/{pid}/cgroup"))?;
    ensure!(cgroup.contains(&format!("/mesh/{name}/m1")), "pid {pid} is in {cgroup}");
    for key in ["socket", "state_dir"] {
        ensure!(Path::new(&field(m1, key)?).exists(), "{key} of {m1} does not exist");
    }
    for outside in ["client", "router"] {
        let row = list(&rows).iter().find(|row| row["name"] == outside).context("missing")?;
        for key in ["pid", "socket", "state_dir"] {
            ensure!(row.get(key).is_some_and(Value::is_null), "{key} of {row}");
        }
    }
    Ok(())
}

fn exec_passes_stdin_status_and_signals(c: &Cluster) -> Result<()> {
    let socket = c.lab.places().socket("m1");
    let output = c.on("m1", &["sh", "-c", "hostname; echo $MESH_HOST $DOCKER_HOST"])?.ok()?;
    let host = format!("unix://{}", socket.display());
    ensure!(output == format!("m1\n{host} {host}"), "{output:?}");
    let output = c.on("client", &["sh", "-c", "hostname; echo [$MESH_HOST$DOCKER_HOST]"])?.ok()?;
    ensure!(output == "client\n[]", "{output:?}");
    let echo = run(c.lab.exec("router", &["cat"]), b"through stdin")?.ok()?;
    ensure!(echo == "through stdin", "{echo:?}");
    ensure!(c.on("m1", &["sh", "-c", "exit 42"])?.status == 42);
    ensure!(c.on("m1", &["no-such-command"])?.status == 127);
    ensure!(c.on("m1", &["sh", "-c", "kill -TERM $$"])?.status == 128 + 15);
    c.on("m9", &["true"])?.refused(&["m9", "m1"])?;
    // A signal sent to `lab exec` reaches the command itself.
    let mut sleeper = c.lab.exec("m1", &["sleep", "600"]).stdin(Stdio::null()).spawn()?;
    eventually("exec to have become the command", SOON, || {
        let name = fs::read_to_string(format!("/proc/{}/comm", sleeper.id()))?;
        ensure!(name.trim() == "sleep", "it is {name:?}");
        Ok(())
    })?;
    run(shell(&format!("kill -TERM {}", sleeper.id())), b"")?.ok()?;
    let status = sleeper.wait()?;
    ensure!(std::os::unix::process::ExitStatusExt::signal(&status) == Some(15), "{status}");
    Ok(())
}

fn shell(script: &str) -> Command {
    let mut command = Command::new("sh");
    command.args(["-c", script]);
    command
}

fn env_points_at_the_node(c: &Cluster) -> Result<()> {
    let socket = c.lab.places().socket("w1");
    let output = lab_command(c, "env w1")?.ok()?;
    let line = |name: &str| format!("export {name}=unix://{}", socket.display());
    let hosts = format!("{}\n{}", line("MESH_HOST"), line("DOCKER_HOST"));
    ensure!(output == format!("{hosts}\nexport MESH_LAB={}", c.lab.name()), "{output:?}");
    // After `eval "$(meshctl lab env ...)"`, later commands in the same shell use this lab without
    // `--name`.
    let mut chosen = Command::new("sh");
    chosen.args(["-c", r#"eval "$("$0" lab env w1 --name "$1")" && "$0" lab env w1"#]);
    chosen.arg(c.lab.meshctl()).arg(c.lab.name().as_str());
    ensure!(run(chosen, b"")?.ok()? == output, "another lab is chosen");
    // An empty `MESH_LAB` counts as unset, so the default lab is used.
    let mut none = Command::new(c.lab.meshctl());
    none.args(["lab", "env", "nosuch"]).env("MESH_LAB", "");
    run(none, b"")?.refused(&["lab lab"])?;
    lab_command(c, "env client")?.refused(&["client"])
}

fn links_are_cut(c: &Cluster) -> Result<()> {
    let ping = || c.on("m1", &["ping", "-c1", "-W1", "192.0.2.21"]);
    ping()?.ok()?;
    lab_command(c, "link w1 down")?.ok()?;
    ensure!(ping()?.status != 0, "w1 answers with its link down");
    lab_command(c, "link w1 up")?.ok()?;
    eventually("w1 to answer again", SOON, || ping()?.ok())?;
    c.on("m1", &["ping", "-6", "-c1", "-W2", "2001:db8:1::21"])?.ok().map(drop)
}

fn state_of(c: &Cluster, node: &str) -> Option<NodeState> {
    c.lab.ps().into_iter().find(|row| row.name == node).map(|row| row.state)
}

fn daemons_and_machines_end_and_return(c: &Cluster) -> Result<()> {
    for (action, state) in [
        ("stop", NodeState::Stopped),
        ("start", NodeState::Running),
        ("kill", NodeState::Stopped),
        ("restart", NodeState::Running),
        ("crash", NodeState::Crashed),
        ("crash", NodeState::Crashed),
        ("start", NodeState::Running),
        ("start", NodeState::Running),
    ] {
        lab_command(c, &format!("node w1 {action}"))?.ok()?;
        ensure!(state_of(c, "w1") == Some(state), "after {action}: {:?}", state_of(c, "w1"));
        if state == NodeState::Crashed {
            ensure!(c.lab.places().state_dir("w1").exists(), "a crash removed the state directory");
            ensure!(!c.lab.places().cgroup_of("w1").exists(), "a crash left the cgroup");
        }
    }
    c.on("m1", &["ping", "-c1", "-W2", "192.0.2.21"])?.ok()?;
    // The router's MACs must not change, or its neighbours' ARP entries would become stale.
    let router = c.on("router", &["ip", "-brief", "link", "show", "type", "bridge"])?.ok()?;
    for mac in ["ee:00:c0:00:02:01", "ee:00:cb:00:71:01"] {
        ensure!(router.contains(mac), "the router has no {mac}: {router}");
    }
    lab_command(c, "node client stop")?.refused(&["client"])
}

fn the_client_serves_dns_and_http(c: &Cluster) -> Result<()> {
    let dig = |args: &[&str]| c.on("m1", &[&["dig", "+short"], args].concat())?.ok();
    ensure!(dig(&["www.example.test"])? == "198.51.100.7");
    ensure!(dig(&["-t", "AAAA", "www.example.test"])? == "2001:db8:2::7");
    ensure!(dig(&["many.example.test"])?.lines().count() == 40, "a truncated answer goes by TCP");
    let seen = c.fetch("w1", "http://198.51.100.7/")?;
    ensure!(field(&seen, "client")?.starts_with("192.0.2.21:"), "{seen}");
    let seen = c.fetch("w1", "http://[2001:db8:2::7]/")?;
    ensure!(field(&seen, "client")?.starts_with("[2001:db8:1::21]:"), "{seen}");
    for second in ["203.0.113.21", "2001:db8:3::21"] {
        c.on("client", &["ping", "-c1", "-W2", second])?.ok()?;
    }
    Ok(())
}

fn a_taken_name_is_refused(c: &Cluster) -> Result<()> {
    lab_command(c, "up --no-cluster")?.refused(&["exists already", "down"])?;
    c.meshctl("m1", "lab --name No! up")?.refused(&["name"])?;
    let none = extra_lab_name(c, "none");
    c.meshctl("m1", &format!("lab --name {none} ps"))?.refused(&[&none, "up"])?;
    for flags in ["--families ipv6 --underlay ipv4", "--families ipv6 --registry"] {
        c.meshctl("m1", &format!("lab --name {none} up {flags}"))?.refused(&["--families"])?;
    }
    c.meshctl("m1", &format!("lab --name {none} up --managers 0"))?.refused(&["managers"])
}

fn without_root_nothing_changes(c: &Cluster) -> Result<()> {
    // Run a copy of the binary, because other users may have no access to the build directory.
    let name = extra_lab_name(c, "nobody");
    let copy = std::env::temp_dir().join(format!("{name}-meshctl"));
    fs::copy(c.lab.meshctl(), &copy).context("copy meshctl")?;
    let mut up = Command::new(&copy);
    up.args(["lab", "up", "--name", &name]).uid(65534).gid(65534);
    let result = run(up, b"");
    fs::remove_file(copy).context("remove the copy")?;
    result?.refused(&["root", "nothing was changed"])?;
    ensure!(!Path::new("/run/mesh-lab").join(&name).exists());
    ensure!(!Path::new("/var/lib/mesh-lab").join(&name).exists());
    Ok(())
}

/// Lists everything that a lab of this name has left on the host.
fn leftovers(name: &str) -> Result<Vec<String>> {
    let mut found = Vec::new();
    for root in [
        "/run/mesh-lab",
        "/var/lib/mesh-lab",
        "/sys/fs/cgroup/mesh",
        "/sys/fs/cgroup/unified/mesh",
        "/sys/fs/bpf/mesh",
    ] {
        let path = Path::new(root).join(name);
        if path.exists() {
            found.push(path.display().to_string());
        }
    }
    for (what, command) in [
        ("namespace", "ip netns"),
        ("link", "ip -o link"),
        ("mount", "cat /proc/self/mounts"),
        ("process", "cat /proc/[0-9]*/cmdline 2>/dev/null | tr '\\0' ' '"),
        ("nft", "nft list tables"),
    ] {
        let listed = run(shell(command), b"")?.stdout;
        if listed.contains(name) {
            found.push(format!("{what} ({command})"));
        }
    }
    Ok(found)
}

/// The ids of a lab's pinned maps, and of the programs that use them.
fn bpf_of(name: &str) -> Result<(Vec<u64>, Vec<u64>)> {
    let pins = run(shell(&format!("find /sys/fs/bpf/mesh/{name} -path '*/maps/*' -type f")), b"")?;
    let id = |pin: &str| -> Result<u64> {
        let output = run(shell(&format!("bpftool -j map show pinned {pin}")), b"")?.ok()?;
        serde_json::from_str::<Value>(&output)?["id"].as_u64().context("a map without id")
    };
    let maps = pins.ok()?.lines().map(id).collect::<Result<Vec<_>>>()?;
    let all: Value = serde_json::from_str(&run(shell("bpftool -j prog show"), b"")?.ok()?)?;
    let uses = |program: &&Value| {
        list(&program["map_ids"]).iter().filter_map(Value::as_u64).any(|id| maps.contains(&id))
    };
    let programs = list(&all).iter().filter(uses).filter_map(|p| p["id"].as_u64()).collect();
    Ok((maps, programs))
}

fn down_leaves_nothing(c: &Cluster) -> Result<()> {
    let name = &extra_lab_name(c, "leaves");
    let links = run(shell("ip -br link | cut -d' ' -f1"), b"")?.ok()?;
    let lab = |line: &str| c.meshctl("m1", &format!("lab --name {name} {line}"));
    lab("up --managers 1 --workers 1 --shape m1=vpn,w1=home")?.ok()?;
    ensure!(!leftovers(name)?.is_empty(), "the search finds nothing, although the lab is up");
    // `lab down` must also kill a command that has detached into its own session.
    let mut stray = Command::new(c.lab.meshctl());
    stray.args(["lab", "--name", name, "exec", "w1", "--", "sh", "-c"]);
    stray.arg(format!("setsid sh -c ': {name}; sleep 86399' >/dev/null 2>&1 &"));
    run(stray, b"")?.ok()?;
    // Run a task with a published port on each node, so that `lab down` has BPF programs, maps and
    // interfaces to clean up.
    let manager: LabName = name.parse()?;
    let socket = mesh_lab::Lab::open(&manager)?.places().socket("m1");
    let mut create = Command::new(c.lab.meshctl());
    create.env("MESH_HOST", format!("unix://{}", socket.display()));
    create.args(["service", "create", "--name", "each", "--mode", "global", "--publish", "80:80"]);
    create.args(["--runtime", "process", "--", "sleep", "infinity"]);
    run(create, b"")?.ok()?;
    let (maps, programs) = bpf_of(name)?;
    ensure!(maps.len() >= 2 && programs.len() >= 4, "maps {maps:?}, programs {programs:?}");
    lab("down")?.ok()?;
    let left = leftovers(name)?;
    ensure!(left.is_empty(), "left over: {left:?}");
    // The kernel frees BPF programs and maps only after an RCU grace period.
    eventually("the kernel to have freed programs and maps", SOON, || {
        for (kind, ids) in [("map", &maps), ("prog", &programs)] {
            for id in ids {
                let output = run(shell(&format!("bpftool {kind} show id {id}")), b"")?;
                ensure!(output.status != 0, "{kind} {id} is left: {}", output.stdout.trim());
            }
        }
        Ok(())
    })?;
    let links_now = run(shell("ip -br link | cut -d' ' -f1"), b"")?.ok()?;
    ensure!(links == links_now, "links before {links:?}, now {links_now:?}");
    // `lab down` is idempotent.
    lab("down")?.ok().map(drop)
}

/// Kills `lab up` after delays that cover its whole run. `down` must clean up each time.
fn down_cleans_up_after_a_killed_up(c: &Cluster) -> Result<()> {
    let name: LabName = extra_lab_name(c, "killed").parse()?;
    for milliseconds in [3, 8, 15, 25, 40, 70, 150, 400] {
        let mut up = Command::new(c.lab.meshctl());
        up.args(["lab", "up", "--managers", "1", "--workers", "1", "--name", name.as_str()]);
        let mut up = up.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        // This sleep is deliberate: it chooses the moment of the kill.
        thread::sleep(Duration::from_millis(milliseconds));
        up.kill()?;
        up.wait()?;
        mesh_lab::down(&name)?;
        // `down` finds processes by cgroup, so it misses a machine's init process that has not
        // joined its cgroup yet. Such a process exits by itself, so wait for it.
        eventually("nothing to be left", SOON, || {
            let left = leftovers(name.as_str())?;
            ensure!(left.is_empty(), "killed after {milliseconds} ms it left {left:?}");
            Ok(())
        })?;
    }
    Ok(())
}

/// Sends `count` datagrams over the underlay from `from` to `to`, and returns how many arrive.
fn count_delivered(c: &Cluster, from: &str, to: &str, count: usize) -> Result<usize> {
    const PORT: u16 = 9999;
    let address = c.lab.member(to)?.address;
    let socket = c.lab.inside(to, || {
        let socket = UdpSocket::bind(("0.0.0.0", PORT)).context("bind")?;
        socket.set_read_timeout(Some(Duration::from_millis(500)))?;
        Ok(socket)
    })?;
    let receiver = thread::spawn(move || {
        let mut buffer = [0; 64];
        let mut seen = 0;
        // Stop after half a second without a datagram.
        while seen < count && socket.recv(&mut buffer).is_ok() {
            seen += 1;
        }
        seen
    });
    c.lab.inside(from, || {
        let socket = UdpSocket::bind("0.0.0.0:0")?;
        for _ in 0..count {
            // Sending to an unreachable neighbour may fail, which correctly counts as a loss.
            let _ = socket.send_to(b"datagram", (address, PORT));
            // Pace the datagrams so that the receiver's queue does not overflow.
            thread::sleep(Duration::from_micros(100));
        }
        Ok(())
    })?;
    receiver.join().map_err(|_| anyhow!("the receiver panicked"))
}

fn partitions_cut_one_way_and_both(c: &Cluster) -> Result<()> {
    // Waits until all datagrams from `from` reach `to`. Before the partition, this also fills the
    // ARP caches, so that the partition drops the datagrams themselves and not ARP requests.
    let all = |from: &str, to: &str| -> Result<()> {
        eventually(&format!("{to} to receive from {from}"), SOON, || {
            let received = count_delivered(c, from, to, 5)?;
            ensure!(received == 5, "{received} of 5 datagrams from {from} to {to}");
            Ok(())
        })
    };
    let none = |from: &str, to: &str| -> Result<()> {
        let received = count_delivered(c, from, to, 5)?;
        ensure!(received == 0, "{received} of 5 datagrams from {from} to {to}, which are apart");
        Ok(())
    };
    all("m1", "w1")?;
    all("w1", "m1")?;
    let before = c.on("router", &["nft", "list", "ruleset"])?.ok()?;
    lab_command(c, "partition m1 w1 --one-way")?.ok()?;
    none("m1", "w1")?;
    all("w1", "m1")?;
    lab_command(c, "partition m1 w1")?.ok()?;
    none("m1", "w1")?;
    none("w1", "m1")?;
    let arp = c.on("m1", &["sh", "-c", "ip neigh flush dev eth0; ping -c1 -W1 192.0.2.21"])?;
    ensure!(arp.status != 0, "m1 reaches w1 across the partition");
    for node in ["m1", "w1"] {
        all("client", node)?;
        all(node, "client")?;
        all("router", node)?;
    }
    // The partition still applies after a machine crashes and restarts.
    lab_command(c, "node w1 crash")?.ok()?;
    lab_command(c, "node w1 start")?.ok()?;
    none("m1", "w1")?;
    // A new partition replaces the previous one.
    lab_command(c, "partition client w1")?.ok()?;
    all("m1", "w1")?;
    none("client", "w1")?;
    none("w1", "client")?;
    all("client", "m1")?;
    for (bad, word) in [("m1 m9", "m9"), ("m1,w1", "two groups"), ("m1 w1,m1", "twice")] {
        lab_command(c, &format!("partition {bad}"))?.refused(&[word])?;
    }
    none("client", "w1")?;
    lab_command(c, "heal")?.ok()?;
    all("client", "w1")?;
    all("m1", "w1")?;
    let after = c.on("router", &["nft", "list", "ruleset"])?.ok()?;
    ensure!(before == after, "the rules after heal are {after:?}, before it {before:?}");
    lab_command(c, "heal")?.ok().map(drop)
}

fn link(c: &Cluster) -> Result<String> {
    c.on("w1", &["sh", "-c", "ip -d link show eth0; tc qdisc show dev eth0"])?.ok()
}

/// Returns how long it takes to transfer one megabyte over TCP.
fn time_megabyte(c: &Cluster, from: &str, to: &str) -> Result<Duration> {
    const BYTES: usize = 1_000_000;
    let address = c.lab.member(from)?.address;
    let listener = c.lab.inside(from, || Ok(TcpListener::bind((address, 9998))?))?;
    let sender = thread::spawn(move || -> Result<()> {
        let (mut stream, _) = listener.accept().context("accept")?;
        stream.write_all(&vec![7; BYTES]).context("send")
    });
    let begin = Instant::now();
    let mut stream = c.lab.inside(to, || Ok(TcpStream::connect((address, 9998))?))?;
    stream.set_read_timeout(Some(SOON))?;
    let mut bytes = Vec::new();
    stream.read_to_end(&mut bytes).context("receive")?;
    let took = begin.elapsed();
    sender.join().map_err(|_| anyhow!("the sender panicked"))??;
    ensure!(bytes.len() == BYTES, "received {} bytes", bytes.len());
    Ok(took)
}

fn links_can_be_impaired(c: &Cluster) -> Result<()> {
    const SENT: usize = 2000;
    let before = link(c)?;
    lab_command(c, "link w1 impair --loss 20%")?.ok()?;
    let impaired = link(c)?;
    ensure!(impaired.contains("gso_max_segs 1 "), "GSO is still on: {impaired}");
    for (from, to) in [("m1", "w1"), ("w1", "m1")] {
        let received = count_delivered(c, from, to, SENT)?;
        // At 20 % loss, 1600 datagrams arrive on average, with a standard deviation of 18. The
        // range allows ten standard deviations.
        ensure!(
            (1420..=1780).contains(&received),
            "{received} of {SENT} at 20 % loss, {from} to {to}"
        );
    }
    // 8 Mbit/s: a megabyte takes a second.
    lab_command(c, "link w1 impair --rate 8mbit")?.ok()?;
    let took = time_megabyte(c, "w1", "m1")?;
    ensure!(took >= Duration::from_millis(800), "1 MB at 8 Mbit/s took {took:?}");
    let netem = c.on("router", &["modinfo", "sch_netem"])?.status == 0;
    let reorder = lab_command(c, "link w1 impair --delay 20ms --reorder 1%")?;
    if reorder.status != 0 && !netem {
        reorder.refused(&["netem", "nothing was changed"])?;
    }
    // `--delay` works even if the kernel has no netem. The transfer must take several times the
    // delay, because TCP's handshake and slow start need several round trips.
    lab_command(c, "link w1 impair --delay 20ms")?.ok()?;
    let took = time_megabyte(c, "w1", "m1")?;
    ensure!(took >= Duration::from_millis(120), "1 MB at a delay of 20 ms took {took:?}");
    lab_command(c, "link w1 impair")?.refused(&["--loss"])?;
    lab_command(c, "link w1 impair --loss 5")?.refused(&["5%"])?;
    lab_command(c, "link w1 clear")?.ok()?;
    let after = link(c)?;
    ensure!(before == after, "after clear: {after}");
    ensure!(count_delivered(c, "m1", "w1", 200)? == 200, "a link that was cleared loses packets");
    Ok(())
}

fn a_capture_holds_what_was_sent(c: &Cluster) -> Result<()> {
    let file = std::env::temp_dir().join(format!("{}.pcap", c.lab.name()));
    let mut capture = Command::new(c.lab.meshctl());
    capture.args(["lab", "--name", c.lab.name().as_str(), "capture", "w1", "-w"]).arg(&file);
    let mut capture = capture.spawn()?;
    eventually("the capture to begin", SOON, || {
        ensure!(fs::metadata(&file)?.len() >= 24, "no header yet");
        Ok(())
    })?;
    c.on("m1", &["ping", "-c1", "-W2", "-p", "6d657368", "192.0.2.21"])?.ok()?;
    run(shell(&format!("kill -INT {}", capture.id())), b"")?.ok()?;
    let status = capture.wait()?;
    let bytes = fs::read(&file).context("read the capture")?;
    fs::remove_file(&file).context("remove the capture")?;
    ensure!(status.success(), "capture ended with {status}");
    let (mut rest, mut pings) = (bytes.get(24..).context("no header")?, 0);
    while let Some((head, more)) = rest.split_at_checked(16) {
        let length = u32::from_le_bytes([head[8], head[9], head[10], head[11]]) as usize;
        let (packet, more) = more.split_at_checked(length).context("a packet is cut off")?;
        let icmp = packet.get(12..14) == Some(&[8, 0]) && packet.get(23) == Some(&1);
        pings += usize::from(icmp && packet.windows(8).any(|w| w == b"meshmesh"));
        rest = more;
    }
    ensure!(rest.is_empty() && pings == 2, "{pings} packets of a ping, {} bytes rest", rest.len());
    lab_command(c, "capture m9 -w /dev/null")?.refused(&["m9"])
}

fn nodes_come_and_go(c: &Cluster) -> Result<()> {
    let name: LabName = extra_lab_name(c, "grows").parse()?;
    let lab = |line: &str| c.meshctl("m1", &format!("lab --name {name} {line}"));
    let down = || lab("down")?.ok();
    lab("up --managers 1 --workers 0")?.ok()?;
    let result = (|| -> Result<()> {
        lab("rm-node m1")?.refused(&["last manager", "down"])?;
        let labelled = "add-node --meshd-arg --engine-labels --meshd-arg zone=b";
        ensure!(lab(labelled)?.ok()? == "w1");
        ensure!(lab("add-node --manager")?.ok()? == "m2");
        let lab_now = mesh_lab::Lab::open(&name)?;
        let listed = |node: &str| -> Result<Vec<String>> {
            let nodes = lab_now.call("m1", "GET", "/nodes", None)?;
            let has = |n: &&Value| n["Description"]["Hostname"] == node;
            list(&nodes).iter().filter(has).map(|n| field(&n["Status"], "State")).collect()
        };
        for node in ["w1", "m2"] {
            ensure!(listed(node)? == ["ready"], "{node} is {:?}", listed(node)?);
        }
        lab("node w1 restart")?.ok()?;
        let pid = lab_now.ps().into_iter().find_map(|row| row.pid.filter(|_| row.name == "w1"));
        let line = fs::read_to_string(format!("/proc/{}/cmdline", pid.context("no daemon")?))?;
        ensure!(line.contains("--engine-labels\0zone=b"), "w1 has lost its arguments: {line:?}");
        run(lab_now.exec("m1", &["ping", "-c1", "-W2", "w1"]), b"")?.ok()?;
        for node in ["m2", "w1"] {
            lab(&format!("rm-node {node}"))?.ok()?;
            ensure!(listed(node)?.is_empty(), "{node} is still in the cluster");
            let trace = format!("{name}-{node}");
            let namespaces = run(shell("ip netns"), b"")?.ok()?;
            ensure!(!namespaces.contains(&trace), "namespace {trace} is left");
            for left in [
                lab_now.places().state_dir(node),
                lab_now.places().cgroup_of(node),
                lab_now.places().pins_of(node),
                lab_now.places().socket(node),
            ] {
                ensure!(!left.exists(), "{} is left", left.display());
            }
        }
        ensure!(lab("add-node")?.ok()? == "w1", "a free name is not used again");
        Ok(())
    })();
    let cleaned = down();
    result?;
    cleaned?;
    let left = leftovers(name.as_str())?;
    ensure!(left.is_empty(), "left over: {left:?}");
    Ok(())
}

/// This lab has no cluster and so no services. The load therefore goes to the `client` machine
/// itself: to its HTTP server on port 80, and to the closed port 81.
fn the_load_generator_reports_failures(c: &Cluster) -> Result<()> {
    let for_a_second = |port| -> Result<_> {
        let load = Load::through(c, &[mesh_lab::topology::CLIENT], port, RATE)?;
        // This sleep is deliberate: the case measures one second of load.
        thread::sleep(Duration::from_secs(1));
        load.stop()
    };
    let good = for_a_second(80)?;
    good.none_failed()?;
    let sent = good.requests.len();
    ensure!((200..=400).contains(&sent), "{sent} requests in a second, asked for {RATE}");
    let bad = for_a_second(81)?;
    ensure!(bad.failed.len() == bad.requests.len() && !bad.failed.is_empty(), "{bad}");
    ensure!(bad.failed.iter().all(|request| request.outcome == Outcome::Refused), "{bad}");
    Ok(())
}
