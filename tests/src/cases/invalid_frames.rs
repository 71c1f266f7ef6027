//! Sends invalid frames on encrypted networks at full speed, from a task and from a cluster node
//! that has the keys. Each frame must be dropped and counted under the right reason, none may reach
//! a task, and valid traffic must pass throughout.

use anyhow::{Context, Result, ensure};
use mesh_esp::checksum::Sum;
use mesh_lab::Lab;
use mesh_linux::PacketSocket;
use nix::{libc, net::if_::if_nametoindex};

use super::{
    encryption::{connected, tasks_on_each_node},
    group,
    restart::netns,
};
use crate::{
    cluster::{Cluster, SOON, Task, eventually},
    prober::Prober,
};

group!("invalid_frames": invalid_frames_from_a_node_are_dropped,
    invalid_frames_from_a_task_are_dropped, oversized_frames_are_dropped);

/// The number of frames sent of each kind.
const FRAMES_PER_KIND: u64 = 4000;
/// The number of frames in one burst. It is small enough not to overflow an interface's queue.
const BURST: u64 = 200;
/// Text that every test frame contains, valid or not. No UDP socket receives these frames, so the
/// test searches a packet capture for this text.
const SECRET: &[u8] = b"no-task-should-see-this";

/// The addresses of a UDP datagram between two tasks, from which valid and invalid frames are
/// built.
pub(super) struct Datagram {
    macs: [[u8; 6]; 2],
    addresses: [[u8; 4]; 2],
}

impl Datagram {
    pub(super) fn new(c: &Cluster, from: &Task, to: &Task) -> Result<Self> {
        let mac = |task: &Task| -> Result<[u8; 6]> {
            let output = c.task_sh(&task.id, "cat /sys/class/net/eth0/address")?;
            let bytes = output.split(':').map(|byte| u8::from_str_radix(byte, 16));
            let bytes: Vec<u8> = bytes.collect::<Result<_, _>>()?;
            bytes.try_into().map_err(|bytes| anyhow::anyhow!("{bytes:?} is not a MAC"))
        };
        let address = |task: &Task| -> Result<[u8; 4]> {
            let address = task.addresses.get("app").context("a task without an address")?;
            Ok(address.parse::<std::net::Ipv4Addr>()?.octets())
        };
        Ok(Self { macs: [mac(to)?, mac(from)?], addresses: [address(from)?, address(to)?] })
    }

    pub(super) fn good(&self) -> Vec<u8> {
        let length = u16::try_from(20 + 8 + SECRET.len()).unwrap_or(u16::MAX);
        let mut frame = self.macs.concat();
        frame.extend([8, 0, 0x45, 0]);
        frame.extend(length.to_be_bytes());
        frame.extend([0, 0, 0x40, 0, 64, 17, 0, 0]);
        frame.extend(self.addresses.concat());
        let sum = Sum::of(&frame[14..34]).checksum();
        frame[24..26].copy_from_slice(&sum);
        frame.extend([0x30, 0x39, 0, 9]);
        frame.extend((length - 20).to_be_bytes());
        frame.extend([0, 0]);
        frame.extend(SECRET);
        frame
    }

    /// Returns the invalid variants of the frame, each with the counter that must record its drop.
    fn bad(&self) -> Vec<InvalidFrame> {
        let changed = |at: usize, to: &[u8]| {
            let mut frame = self.good();
            frame[at..at + to.len()].copy_from_slice(to);
            frame
        };
        let cut = |length: usize| self.good()[..length].to_vec();
        let mut tagged = self.good();
        tagged.splice(12..12, [0x81, 0, 0, 5]);
        let mut twice = self.good();
        twice.splice(12..12, [0x88, 0xa8, 0, 5, 0x81, 0, 0, 6]);
        vec![
            ("an empty frame", cut(14), "malformed"),
            ("half a header", cut(14 + 12), "malformed"),
            ("a header, and no ports", cut(14 + 20), "malformed"),
            ("a header that is too short", changed(14, &[0x44]), "malformed"),
            ("longer options than the packet", changed(14, &[0x4f]), "malformed"),
            ("another version's header", changed(14, &[0x65]), "malformed"),
            ("a length that is less than the header's", changed(16, &[0, 19]), "malformed"),
            ("a tag", tagged, "ethertype"),
            ("two tags", twice, "ethertype"),
            ("an unknown EtherType", changed(12, &[0x12, 0x34]), "ethertype"),
        ]
    }
}

/// Reads all frames queued on `socket`, and counts those that contain [`SECRET`].
fn count_marked(socket: &PacketSocket) -> usize {
    let (mut buffer, mut found) = ([0; 2048], 0);
    while let Ok(length) = socket.receive(&mut buffer) {
        let mut at = buffer[..length].windows(SECRET.len());
        found += usize::from(at.any(|bytes| bytes == SECRET));
    }
    found
}

/// Starts capturing the frames that arrive on a task's interface.
fn listen(c: &Cluster, task: &Task) -> Result<PacketSocket> {
    Lab::inside_netns(&netns(c, task)?, || {
        // Protocol 3 is ETH_P_ALL, which matches any EtherType.
        let socket = PacketSocket::open(if_nametoindex("eth0")?, 3)?;
        // Ignore outgoing packets. Nothing listens on the valid frame's port, so the task answers
        // with an ICMP error. That error quotes the frame's `SECRET` text, and would be counted as
        // another received frame.
        socket.ignore_outgoing()?;
        Ok(socket)
    })
}

/// An invalid frame's description, its bytes, and the name of the counter for its drops.
type InvalidFrame = (&'static str, Vec<u8>, &'static str);

/// Sends the `bad` frames on `link`. None may reach `victim`, and the node named by `counting` must
/// count them as dropped. To prove that the path works, the `good` frame must arrive both before
/// and after them.
fn check_dropped(
    c: &Cluster,
    link: &PacketSocket,
    victim: &Task,
    counting: &str,
    good: &[u8],
    bad: Vec<InvalidFrame>,
) -> Result<()> {
    let capture = listen(c, victim)?;
    link.send(good)?;
    eventually("the valid frame to arrive", SOON, || {
        ensure!(count_marked(&capture) > 0, "no frame has arrived");
        Ok(())
    })?;
    for (what, frame, counter) in bad {
        let before = c.counter(counting, counter)?;
        for sent in (1..=FRAMES_PER_KIND / BURST).map(|burst| burst * BURST) {
            for _ in 0..BURST {
                link.send(&frame).with_context(|| format!("send {what}"))?;
            }
            eventually(&format!("{sent} drops of {what} as {counter}"), SOON, || {
                let grown = c.counter(counting, counter)? - before;
                ensure!(grown >= sent, "{grown} of {sent}");
                Ok(())
            })?;
        }
    }
    let received = count_marked(&capture);
    ensure!(received == 0, "{received} invalid frames reached {}", victim.name);
    link.send(good)?;
    eventually("the second valid frame to arrive", SOON, || {
        ensure!(count_marked(&capture) > 0, "no frame has arrived");
        Ok(())
    })
}

/// Runs `work` while the task `from` continuously pings `address`.
fn while_pinging(
    c: &Cluster,
    from: &Task,
    address: &str,
    work: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let pings = Prober::ping(&netns(c, from)?, address)?;
    work()?;
    println!("    {} concurrent pings", pings.stop()?);
    Ok(())
}

/// A node encrypts and sends any frame that is written to its `mesh-vtep` interface, so the peer
/// must validate the frame after decrypting it.
fn invalid_frames_from_a_node_are_dropped(c: &Cluster) -> Result<()> {
    let tasks = tasks_on_each_node(c, "")?;
    let (from, to, address) = connected(c, &tasks, "m1", "w1")?;
    let frames = Datagram::new(c, &from, &to)?;
    let link = c.lab.inside("m1", || {
        // Protocol 0 makes a socket that only sends.
        Ok(PacketSocket::open(if_nametoindex("mesh-vtep")?, 0)?)
    })?;
    // Forge the source MAC: first the receiving task's own, then one that no endpoint has. The
    // receiver drops both, because neither belongs to the sending node.
    let forged = [frames.macs[0], [2, 0, 0xff, 0xff, 0xff, 0xff]].map(|mac| {
        let mut frame = frames.good();
        frame[6..12].copy_from_slice(&mac);
        ("a forged source MAC", frame, "esp_not_peers")
    });
    let bad = [frames.bad(), forged.to_vec()].concat();
    while_pinging(c, &from, &address, || check_dropped(c, &link, &to, "w1", &frames.good(), bad))
}

/// Invalid frames from a task are dropped before they leave its node.
fn invalid_frames_from_a_task_are_dropped(c: &Cluster) -> Result<()> {
    let tasks = tasks_on_each_node(c, "")?;
    let (from, to, address) = connected(c, &tasks, "m1", "w1")?;
    let frames = Datagram::new(c, &from, &to)?;
    let link = Lab::inside_netns(&netns(c, &from)?, || {
        Ok(PacketSocket::open(if_nametoindex("eth0")?, 0)?)
    })?;
    while_pinging(c, &from, &address, || {
        check_dropped(c, &link, &to, "m1", &frames.good(), frames.bad())
    })
}

/// To send oversized frames, the sender first raises the MTU of its own link.
fn oversized_frames_are_dropped(c: &Cluster) -> Result<()> {
    const LONG: usize = 3000;
    let tasks = tasks_on_each_node(c, "")?;
    let (from, to, address) = connected(c, &tasks, "m1", "w1")?;
    let frames = Datagram::new(c, &from, &to)?;
    let mut long = frames.good();
    long.resize(LONG, 0);
    long[16..18].copy_from_slice(&u16::try_from(LONG - 14)?.to_be_bytes());
    let capture = listen(c, &to)?;
    let own = Lab::inside_netns(&netns(c, &from)?, || {
        Ok(PacketSocket::open(if_nametoindex("eth0")?, 0)?)
    })?;
    // The kernel counts the frames that the other end of the veth pair rejects.
    let refused = || -> Result<u64> {
        let output = c.task_sh(&from.id, "cat /sys/class/net/eth0/statistics/tx_dropped")?;
        output.parse().with_context(|| format!("{output:?} is not a number"))
    };
    while_pinging(c, &from, &address, || {
        // The daemon undoes a change of the task's MTU immediately, so raise the MTU again before
        // each oversized frame.
        let before = refused()?;
        eventually("a task's frames to be refused", SOON, || {
            c.task_sh(&from.id, "ip link set eth0 mtu 9000")?;
            // The host's end of the veth pair rejects the oversized frame, which `send` reports as
            // `ENOBUFS`.
            let sent = own.send(&long).map_err(|error| error.raw_os_error());
            ensure!(matches!(sent, Ok(()) | Err(Some(libc::ENOBUFS | libc::EMSGSIZE))), "{sent:?}");
            ensure!(refused()? > before + 10, "not yet");
            Ok(())
        })
    })?;
    let received = count_marked(&capture);
    ensure!(received == 0, "{received} oversized frames reached {}", to.name);
    Ok(())
}
