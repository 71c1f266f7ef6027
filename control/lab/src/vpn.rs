//! A lab's simulated VPN. Each machine on it has a TUN device, paired with a TUN device in the
//! router, and a process copies packets between the two. Nothing is encrypted. The purpose is to
//! give the daemon a link with a small MTU and without Ethernet headers, offloads or ARP.
//!
//! The router also routes between the VPN and all other machines, like a VPN's subnet router.

use std::{
    fs::File,
    io::{ErrorKind, Read, Write, stdout},
    net::Ipv4Addr,
    os::fd::AsRawFd,
    sync::mpsc,
    thread,
};

use anyhow::{Context, Result};
use mesh_types::error_chain;
use nix::{errno::Errno, libc};

use crate::{
    host::Places,
    links, machine,
    topology::{LabName, MTU_MAX},
};

/// A machine's link to the VPN.
pub(crate) const LINK: &str = "vpn0";
/// The simulated VPN's MTU. It matches Tailscale's, and is the minimum that IPv6 allows.
pub(crate) const MTU: u32 = 1280;
/// The router's address on the VPN.
pub(crate) const ROUTER: Ipv4Addr = Ipv4Addr::new(100, 64, 0, 1);
/// The client's address on the VPN.
pub(crate) const CLIENT: Ipv4Addr = Ipv4Addr::new(100, 64, 0, 7);
/// The VPN's subnet.
pub(crate) const SUBNET: &str = "100.64.0.0/24";

/// Returns the name of the router's TUN device for a machine. It is the machine's name, except for
/// the client: the router already has an Ethernet interface called `client`.
pub(crate) fn port(machine: &str) -> &str {
    if machine == "client" { "client-vpn" } else { machine }
}

/// Copies packets between the two TUN devices of a machine's VPN link, until one of them is
/// removed. Prints `ready` once the devices exist, or else the error in one line.
///
/// # Errors
/// When the devices cannot be created.
pub fn run_forwarder(lab: &LabName, machine: &str) -> Result<()> {
    let (near, far) = open_ends(lab, machine).inspect_err(|e| println!("{}", error_chain(e)))?;
    println!("ready");
    stdout().flush().context("report that the forwarder is ready")?;
    let (ended, end) = mpsc::channel();
    for (from, to) in [(near.try_clone()?, far.try_clone()?), (far, near)] {
        let ended = ended.clone();
        thread::spawn(move || {
            forward(from, to);
            ended.send(())
        });
    }
    end.recv().context("wait for the end of the link")
}

fn open_ends(lab: &LabName, member: &str) -> Result<(File, File)> {
    // Join the machine's cgroup, so that this process is killed with the machine.
    machine::join_cgroup(&Places::of(lab)?.system_cgroup(member))?;
    let open = |netns, link| links::on_thread_in(&machine::open_netns(lab, netns)?, || tun(link));
    Ok((open(member, LINK)?, open("router", port(member))?))
}

/// Copies packets until the device that they come from is gone.
fn forward(mut from: File, mut to: File) {
    let mut buffer = vec![0; MTU_MAX as usize];
    loop {
        match from.read(&mut buffer) {
            // Ignore write errors: writing fails while the TUN device is down, and the packet
            // should then be lost, as on a cut cable.
            Ok(length) => drop(to.write(&buffer[..length])),
            Err(e) if e.kind() == ErrorKind::Interrupted => {}
            Err(_) => return,
        }
    }
}

/// Creates a TUN device in the calling thread's namespace. It lasts as long as the file is open.
pub(crate) fn tun(name: &str) -> Result<File> {
    tun_or_tap(name, libc::IFF_TUN)
}

/// Like [`tun`], but `kind` chooses between `IFF_TUN` and `IFF_TAP`.
#[expect(unsafe_code, reason = "no crate of ours wraps TUNSETIFF for a TUN device")]
pub(crate) fn tun_or_tap(name: &str, kind: libc::c_int) -> Result<File> {
    let file = File::options().read(true).write(true).open("/dev/net/tun");
    let file = file.context("open /dev/net/tun")?;
    let mut ifr_name = [0; libc::IFNAMSIZ];
    for (to, byte) in ifr_name.iter_mut().zip(name.bytes().take(libc::IFNAMSIZ - 1)) {
        *to = libc::c_char::from_ne_bytes([byte]);
    }
    let ifru_flags = libc::c_short::try_from(kind | libc::IFF_NO_PI)?;
    let mut request =
        libc::ifreq { ifr_name, ifr_ifru: libc::__c_anonymous_ifr_ifru { ifru_flags } };
    // SAFETY: TUNSETIFF reads and writes one `ifreq`, which lives for the whole call.
    let result = unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, &raw mut request) };
    Errno::result(result).with_context(|| format!("create the TUN device {name}"))?;
    Ok(file)
}
