//! A capture is a valid file, and either has all packets or says which it lacks.

use std::{
    fs,
    net::{IpAddr, Ipv4Addr, UdpSocket},
    os::unix::{fs::PermissionsExt as _, process::CommandExt as _},
    thread::sleep,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use jiff::Timestamp;
use mesh_lab::Lab;
use nix::sys::signal::Signal;

use super::commands::{Capture, frozen, local, remote};
use crate::{
    cases::{group, restart::netns, team::user::User},
    cluster::{Cluster, SOON, Task, WHOAMI, any_socket, eventually, field, list},
};

group!("capture": all_tasks_are_captured_and_filtered, limits_leave_a_valid_file,
    a_full_disk_leaves_a_valid_file, a_slow_reader_gets_a_count_of_drops, a_lost_task_is_named,
    a_node_that_answers_after_the_end_is_named, a_full_file_says_until_when_it_is_complete,
    a_limited_task_has_each_packet_counted_once, ctrl_c_over_ssh_gives_a_report,
    a_capture_of_its_own_stream_is_refused, a_global_task_is_named_by_its_node);

const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

fn socket_in(c: &Cluster, task: &Task, to: IpAddr) -> Result<UdpSocket> {
    Lab::inside_netns(&netns(c, task)?, || Ok(UdpSocket::bind(any_socket(to))?))
}

/// Sends datagrams of 8 kB to port 9 of the task itself.
fn flood(c: &Cluster, task: &Task, count: u64) -> Result<()> {
    let socket = socket_in(c, task, LOOPBACK)?;
    for _ in 0..count {
        socket.send_to(&[0; 8000], (LOOPBACK, 9))?;
    }
    Ok(())
}

fn all_tasks_are_captured_and_filtered(c: &Cluster) -> Result<()> {
    c.network("--ipv6 app")?;
    c.service("--name web --network app --replicas 2", WHOAMI)?;
    let mut all = Capture::start(c, local(c), "web", 2)?;
    let tasks = c.scale("web", 3)?;
    all.process.wait_for("Capturing ", 3)?;

    let mut addresses = tasks[1].addresses_on("app")?;
    addresses.extend(tasks[2].addresses_on("app")?);
    for address in &addresses {
        let ping = ["ping", "-c1", "-W1", &address.to_string()];
        eventually("a path", SOON, || c.in_task(&tasks[0].id, &ping)?.ok())?;
    }

    // Both ends capture each request and each answer.
    let mut filtered = vec![(Capture::start(c, local(c), "--port 7 web", 3)?, 16)];
    for address in &addresses[..2] {
        let flags = format!("--port 7 --host {address} web");
        filtered.push((Capture::start(c, local(c), &flags, 3)?, 4));
    }
    for address in addresses {
        let socket = socket_in(c, &tasks[0], address)?;
        socket.set_read_timeout(Some(SOON))?;
        socket.send_to(b"?", (address, 9))?;
        socket.send_to(b"?", (address, 7))?;
        socket.recv(&mut [0; 2000])?;
    }

    for (mut capture, expected) in filtered {
        let report = capture.interrupt()?;
        let counts = list(&report["Tasks"]).iter().filter_map(|task| task["Packets"].as_u64());
        let packets: u64 = counts.sum();
        ensure!(report["Complete"] == true && packets == expected, "not {expected}: {report}");
    }

    all.interrupt()?;
    let inbound = "udp.port == 7 && frame.packet_flags_direction == 1";
    let links = all.tshark(inbound, "frame.interface_name")?;
    for (task, expected) in tasks.iter().zip([4, 2, 2]) {
        ensure!(links.matches(&format!("{}/eth", task.id)).count() == expected, "{links}");
    }
    Ok(())
}

fn a_global_task_is_named_by_its_node(c: &Cluster) -> Result<()> {
    c.service("--name web --mode global --constraint node.hostname==m1", WHOAMI)?;
    let name = format!("web.m1.{}", c.wait_running("web", 1)?[0].id);

    for target in ["web", "web.m1", name.as_str()] {
        let report = Capture::start(c, local(c), target, 1)?.interrupt()?;
        ensure!(report["Tasks"][0]["Task"] == name.as_str(), "{report}");
    }
    Ok(())
}

fn limits_leave_a_valid_file(c: &Cluster) -> Result<()> {
    c.web("")?;
    let task = c.wait_running("web", 1)?.remove(0);

    let by_prefix = format!("capture --duration 1s -w - {}", &task.id[..2]);
    c.meshctl("m1", &by_prefix)?.refused(&["not found"])?;

    let report = Capture::start(c, local(c), "--duration 1s web.1", 1)?.report()?;
    ensure!(report["EndedBy"] == "duration" && report["Complete"] == true, "{report}");

    let mut capture = Capture::start(c, local(c), "--max-size 2k -s 99 --port 9 web", 1)?;
    flood(c, &task, 50)?;
    ensure!(capture.report()?["EndedBy"] == "size");
    let lengths = capture.tshark("frame.cap_len == 99", "frame.len")?;
    ensure!(lengths.starts_with("8042"), "{lengths}");

    let file = capture.file();
    c.meshctl("m1", &format!("capture -w {} web", file.display()))?.refused(&["exists"])?;
    let metadata = fs::metadata(&file)?;
    ensure!((1900..=2048).contains(&metadata.len()), "{metadata:?}");
    ensure!(metadata.permissions().mode() & 0o777 == 0o600, "{metadata:?}");

    fs::remove_file(&file)?;
    c.meshctl("m1", &format!("capture --duration 2d -w {} web", file.display()))?
        .refused(&["24h"])?;
    ensure!(!file.exists(), "a refused capture has left a file");
    Ok(())
}

fn a_full_disk_leaves_a_valid_file(c: &Cluster) -> Result<()> {
    c.service("--name noisy", "ping -q -i 0.05 -s 3000 127.0.0.1")?;

    let script = "mount -t tmpfs -o size=64k small /mnt || exit
        meshctl capture --duration 15s -w /mnt/file noisy 2>&1; echo status $?
        tshark -nr /mnt/file";
    let printed = c.on("m1", &["unshare", "--mount", "sh", "-c", script])?.ok()?;
    for words in ["No space left", "status 1", "ICMP"] {
        ensure!(printed.contains(words), "{printed}");
    }
    Ok(())
}

fn a_slow_reader_gets_a_count_of_drops(c: &Cluster) -> Result<()> {
    const SENT: u64 = 3000;
    c.web("")?;
    let task = c.wait_running("web", 1)?.remove(0);
    let mut capture = Capture::start(c, local(c), "--port 9 web", 1)?;

    capture.signal(Signal::SIGSTOP)?;
    flood(c, &task, SENT)?;
    capture.signal(Signal::SIGCONT)?;

    let report = capture.interrupt()?;
    let count = |key: &str| report["Tasks"][0][key].as_u64().unwrap_or(0);
    ensure!(report["Complete"] == false, "{report}");
    ensure!(count("Packets") + count("Dropped") == SENT, "{report}");
    Ok(())
}

fn a_lost_task_is_named(c: &Cluster) -> Result<()> {
    c.web("--mode global")?;
    c.wait_running("web", 3)?;
    let mut brief = Capture::start(c, local(c), "web", 3)?;
    let mut lasting = Capture::start(c, local(c), "web", 3)?;

    // The first capture ends before any connection has timed out.
    let during = frozen(c, "w1", || {
        let report = brief.interrupt()?;
        lasting.process.wait_for("missing packets", 1)?;
        Ok(report)
    })?;
    lasting.process.wait_for("Capturing ", 4)?;

    for report in [during, lasting.interrupt()?] {
        let missed = Vec::from_iter(list(&report["Tasks"]).iter().filter(|it| it["Missed"] != ""));
        ensure!(report["Complete"] == false && !missed.is_empty(), "{report}");
        ensure!(missed.iter().all(|task| task["Node"] == "w1"), "{report}");
    }
    Ok(())
}

fn a_node_that_answers_after_the_end_is_named(c: &Cluster) -> Result<()> {
    c.web("--constraint node.hostname==w2")?;
    let task = c.wait_running("web", 1)?.remove(0);

    let mut capture = frozen(c, "w2", || {
        let capture = Capture::start(c, local(c), "--duration 1s web", 0)?;
        capture.wait_for_bytes(1)?;
        flood(c, &task, 1)?;

        // Nothing shows that the duration has passed while the manager waits for the node.
        sleep(Duration::from_millis(1500));
        Ok(capture)
    })?;

    let report = capture.report()?;
    ensure!(report["Complete"] == false, "{report}");
    capture.process.wait_for("on w2: its capture began late", 1)
}

fn a_full_file_says_until_when_it_is_complete(c: &Cluster) -> Result<()> {
    c.web("--mode global")?;
    let tasks = c.wait_running("web", 3)?;
    let on = |node: &str| tasks.iter().find(|task| task.node == node).context("no task");

    // The oldest packet waits on w2 while those of m1 fill the file.
    let fill = |lag: Duration| -> Result<_> {
        let mut capture = Capture::start(c, local(c), "--max-size 2k -s 99 --port 9 web", 3)?;
        let sent = frozen(c, "w2", || {
            let before = Timestamp::now();
            flood(c, on("w2")?, 1)?;
            let after = Timestamp::now();

            sleep(lag);
            flood(c, on("m1")?, 50)?;
            capture.wait_for_bytes(1905)?;
            Ok(before..=after)
        })?;
        Ok((capture.report()?, sent))
    };

    let (report, _) = fill(Duration::from_millis(1100))?;
    let is_named =
        list(&report["Tasks"]).iter().any(|task| task["Node"] == "w2" && task["Dropped"] == 1);
    ensure!(report["Complete"] == false && is_named, "{report}");

    let (report, sent) = fill(Duration::ZERO)?;
    let stated: Timestamp = field(&report, "CompleteBefore")?.parse()?;
    ensure!(sent.contains(&stated), "the missing packet is from {sent:?}: {report}");
    Ok(())
}

fn a_limited_task_has_each_packet_counted_once(c: &Cluster) -> Result<()> {
    const SENT: u64 = 15_000;
    const DATAGRAM: [u8; 1200] = [0; 1200];
    c.web("--replicas 2 --constraint node.hostname==m1")?;
    let tasks = c.wait_running("web", 2)?;
    let start = || Capture::start(c, local(c), &format!("--port 9 {}", tasks[0].id), 1);

    let before_limit = start()?;
    c.meshctl("m1", "service update --detach --label-add mesh.bandwidth=out=30gbit web")?.ok()?;
    eventually("the queue", SOON, || {
        let show = ["sh", "-c", "tc filter show dev eth0 egress | grep mesh-out"];
        c.in_task(&tasks[0].id, &show)?.ok()
    })?;
    let captures = [before_limit, start()?];

    let peer = tasks[1].addresses_on("app")?[0];
    let socket = socket_in(c, &tasks[0], peer)?;
    socket.send_to(&DATAGRAM, (peer, 9))?;
    for capture in &captures {
        capture.wait_for_bytes(DATAGRAM.len() as u64)?;
        capture.signal(Signal::SIGSTOP)?;
    }
    for _ in 1..SENT {
        socket.send_to(&DATAGRAM, (peer, 9))?;
    }

    for mut capture in captures {
        capture.signal(Signal::SIGCONT)?;
        let report = capture.interrupt()?;
        let count = |key: &str| report["Tasks"][0][key].as_u64().unwrap_or(0);
        ensure!(count("Dropped") > 0 && count("Packets") + count("Dropped") == SENT, "{report}");
    }
    Ok(())
}

fn ctrl_c_over_ssh_gives_a_report(c: &Cluster) -> Result<()> {
    c.web("")?;
    let task = c.wait_running("web", 1)?.remove(0);

    let user = User::unknown(c, "sam")?;
    let url = format!("ssh://m1.invalid{}", c.lab.places().socket("m1").display());
    let mut meshctl = local(c);
    meshctl.env("PATH", user.path_with_ssh()?).args(["-H", &url]).process_group(0);

    let mut capture = Capture::start(c, meshctl, "--port 9 web", 1)?;
    flood(c, &task, 5)?;
    capture.press_ctrl_c()?;

    let report = capture.report()?;
    ensure!(report["Complete"] == true && report["Tasks"][0]["Packets"] == 5, "{report}");
    Ok(())
}

fn a_capture_of_its_own_stream_is_refused(c: &Cluster) -> Result<()> {
    c.service("--name agent --network host --mode global", "sleep 1d")?;
    c.wait_running("agent", 3)?;
    let admin = User::create(c, "eve", "--role admin")?;

    for port in [2376, 2377, 7946] {
        let line = format!("capture --duration 1s --max-size 1k -w - --port {port} agent");
        admin.run("meshctl", &line, "")?.refused(&["carries its stream"])?;
    }

    let report = Capture::start(c, remote(c, &admin), "--port 9 agent", 3)?.interrupt()?;
    ensure!(report["Complete"] == true, "{report}");
    Ok(())
}
