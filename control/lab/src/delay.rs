//! Delays a link on a kernel without netem. At each end, a filter diverts outgoing packets to a TAP
//! device. A process reads them there, and sends them on the link later.

use std::{
    collections::BTreeMap,
    fs::File,
    hash::{BuildHasher, RandomState},
    io::{ErrorKind, Read, Write, stdout},
    os::fd::{AsFd, AsRawFd},
    sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use mesh_linux::PacketSocket;
use mesh_types::error_chain;
use nix::{errno::Errno, libc, net::if_::if_nametoindex};

use crate::{faults, host::Places, links, machine, record::Record, tools, topology::LabName, vpn};

/// The most packets that are held back in one direction. Further packets are dropped.
const DELAYED_MAX: usize = 100_000;
/// The TAP device's queue length: how many packets may wait for the delaying process to read them.
const QUEUE: usize = 10_000;

/// A packet, and the time at which to send it.
type DelayedPacket = (Instant, Vec<u8>);

fn device(link: &str) -> String {
    format!("late-{link}")
}

/// Stops delaying `link` by deleting its TAP device, if there is one. The link must be in the
/// calling thread's namespace.
pub(crate) fn remove(link: &str) {
    let _ = tools::ip(&format!("link del dev {}", device(link)));
}

/// Delays the packets of a node's link by the amount in `lab.json`, until the TAP devices are
/// removed. Prints `ready` once packets are being delayed, or else a one-line error.
///
/// # Errors
/// When the devices or the filters cannot be created.
pub fn run_delay(lab: &LabName, node: &str) -> Result<()> {
    let (ends, delay) = set_up(lab, node).inspect_err(|e| println!("{}", error_chain(e)))?;
    println!("ready");
    stdout().flush().context("report that the link is delayed")?;
    thread::scope(|scope| {
        for End { device, link } in &ends {
            let (sender, queue) = mpsc::sync_channel(QUEUE);
            scope.spawn(move || read(device, delay, &sender));
            scope.spawn(move || send(link, &queue));
        }
    });
    Ok(())
}

fn set_up(lab: &LabName, node: &str) -> Result<(Vec<End>, Delay)> {
    let places = Places::of(lab)?;
    // Join the simulated node's cgroup, so that this process dies when the lab kills that node's
    // machine.
    machine::join_cgroup(&places.system_cgroup(node))?;
    let Record { faults, layout, .. } = Record::read(&places)?;
    let impairment = faults.impaired.get(node).context("its link is not impaired")?;
    let delay = Delay {
        mean: impairment.delay.unwrap_or_default(),
        jitter: impairment.jitter.unwrap_or_default(),
    };
    let kind = if layout.place(node).link() == vpn::LINK { libc::IFF_TUN } else { libc::IFF_TAP };
    let ends = faults::ends(lab, &layout, node)?;
    let ends = ends.iter().map(|(end, link)| links::on_thread_in(end, || divert(link, kind)));
    Ok((ends.collect::<Result<_>>()?, delay))
}

/// One end of a delayed link.
pub(crate) struct End {
    /// The TAP device that receives the link's outgoing packets.
    device: File,
    link: PacketSocket,
}

/// Creates a TUN or TAP device, and redirects all of `link`'s outgoing packets to it. The link must
/// be in the calling thread's namespace.
pub(crate) fn divert(link: &str, kind: libc::c_int) -> Result<End> {
    let name = device(link);
    let device = vpn::tun_or_tap(&name, kind)?;
    // Disable IPv6, so that the device gets no link-local address and sends no packets of its own.
    tools::sysctls(&[(&format!("ipv6/conf/{name}/disable_ipv6"), "1")])?;
    tools::ip(&format!("link set dev {name} txqueuelen {QUEUE} up"))?;
    tools::tc(&["qdisc", "add", "dev", link, "root", "handle", "1:", "htb"])?;
    let filter = format!(
        "filter add dev {link} parent 1: u32 match u32 0 0 action mirred egress redirect dev {name}"
    );
    tools::tc(&filter.split(' ').collect::<Vec<_>>())?;
    Ok(End { device, link: open_behind_hooks(link).context("open a packet socket")? })
}

/// Opens the socket that sends delayed packets. It bypasses the link's tc filter and egress BPF
/// programs, which saw each packet before its delay. On a second pass, those programs would mistake
/// a task's reply for a packet from the host.
#[expect(unsafe_code, reason = "nix does not wrap PACKET_QDISC_BYPASS")]
fn open_behind_hooks(link: &str) -> Result<PacketSocket> {
    /// See packet(7).
    const PACKET_QDISC_BYPASS: libc::c_int = 20;
    let socket = PacketSocket::open(if_nametoindex(link)?, 0)?;
    let (fd, on): (_, libc::c_int) = (socket.as_fd().as_raw_fd(), 1);
    let size = libc::socklen_t::try_from(size_of_val(&on))?;
    // SAFETY: the kernel reads `size` bytes of `on`, which lives for the whole call.
    let result = unsafe {
        libc::setsockopt(fd, libc::SOL_PACKET, PACKET_QDISC_BYPASS, (&raw const on).cast(), size)
    };
    Errno::result(result)?;
    Ok(socket)
}

/// A delay that is uniformly distributed within `jitter` of `mean`. As with netem, jitter can
/// reorder packets.
#[derive(Debug, Clone, Copy)]
struct Delay {
    mean: Duration,
    jitter: Duration,
}

impl Delay {
    fn pick(self, random: u64) -> Duration {
        let share = (random % 2001) as u32;
        (self.mean + self.jitter * share / 1000).saturating_sub(self.jitter)
    }
}

/// Reads packets from the device, and queues each with the time at which it is due. Returns when
/// the device is deleted.
fn read(mut device: &File, delay: Delay, sender: &SyncSender<DelayedPacket>) {
    let (hasher, mut buffer) = (RandomState::new(), vec![0; 1 << 16]);
    for count in 0..u64::MAX {
        match device.read(&mut buffer) {
            Ok(length) => {
                let due = Instant::now() + delay.pick(hasher.hash_one(count));
                let _ = sender.send((due, buffer[..length].to_vec()));
            }
            Err(e) if e.kind() == ErrorKind::Interrupted => {}
            Err(_) => return,
        }
    }
}

/// Sends each packet when it is due, until the channel closes.
fn send(link: &PacketSocket, packets: &Receiver<DelayedPacket>) {
    let mut queue: BTreeMap<(Instant, u64), Vec<u8>> = BTreeMap::new();
    for count in 0..u64::MAX {
        let now = Instant::now();
        while let Some(packet) = queue.first_entry().filter(|packet| packet.key().0 <= now) {
            // A link that is down refuses the packet, which is then lost as on a cut cable.
            let _ = link.send(&packet.remove());
        }
        let next = queue.first_key_value().map_or(Duration::MAX, |((due, _), _)| *due - now);
        match packets.recv_timeout(next) {
            Ok((due, packet)) if queue.len() < DELAYED_MAX => {
                drop(queue.insert((due, count), packet))
            }
            Ok(_) | Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_lie_around_the_mean_and_are_never_negative() {
        let ms = Duration::from_millis;
        let delay = Delay { mean: ms(75), jitter: ms(15) };
        assert_eq!([0, 1000, 2000].map(|random| delay.pick(random)), [ms(60), ms(75), ms(90)]);
        assert_eq!(Delay { mean: ms(5), ..delay }.pick(0), Duration::ZERO);
    }
}
