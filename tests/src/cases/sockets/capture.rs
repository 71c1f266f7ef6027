//! A capture is a valid file, and either has all packets or says which it lacks.

use std::{
    fs,
    net::{IpAddr, Ipv4Addr, UdpSocket},
    os::unix::fs::PermissionsExt as _,
};

use anyhow::{Result, ensure};
use mesh_lab::Lab;
use nix::sys::signal::Signal;

use super::commands::{Capture, frozen, local};
use crate::{
    cases::{group, restart::netns},
    cluster::{Cluster, SOON, Task, WHOAMI, any_socket, eventually, list},
};

group!("capture": all_tasks_are_captured_and_filtered, limits_leave_a_valid_file,
    a_full_disk_leaves_a_valid_file, a_slow_reader_gets_a_count_of_drops, a_lost_task_is_named);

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
