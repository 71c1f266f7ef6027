//! Other software attaches BPF programs to the links that mesh uses.

use std::{
    io,
    os::fd::{AsRawFd, FromRawFd, OwnedFd},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use nix::{libc, net::if_::if_nametoindex};

use super::group;
use crate::cluster::{Cluster, eventually};

group!("foreign_programs": a_tcx_program_ahead_is_named_in_time);

const IN_TIME: Duration = Duration::from_secs(15);

const BPF_PROG_LOAD: libc::c_int = 5;
const BPF_LINK_CREATE: libc::c_int = 28;
const BPF_PROG_TYPE_SCHED_CLS: u64 = 3;
const BPF_TCX_INGRESS: u64 = 46;
const BPF_TCX_EGRESS: u64 = 47;
const BPF_F_BEFORE: u64 = 8;

/// A program's name and its instructions.
type Program = ([u8; 8], &'static [u64]);
/// `r0 = TCX_PASS; exit`, which hides each packet from the later programs.
const STRANGER: Program = (*b"stranger", &[0xb7, 0x95]);
/// `bpf_ktime_get_ns(); r0 = TCX_NEXT; exit`
const OBSERVER: Program = (*b"observer", &[0x5_0000_0085, 0xffff_ffff_0000_00b7, 0x95]);

#[expect(unsafe_code, reason = "no tool of Debian 12 attaches a tcx program")]
fn bpf(command: libc::c_int, attr: &mut [u64]) -> io::Result<OwnedFd> {
    let len = size_of_val(attr);
    // SAFETY: the attribute has this length, and points only to static data.
    let fd = unsafe { libc::syscall(libc::SYS_bpf, command, attr.as_mut_ptr(), len) };
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }

    // SAFETY: the descriptor is new.
    Ok(unsafe { OwnedFd::from_raw_fd(fd as i32) })
}

/// Puts a program first on a link, until the result is dropped. Returns `None` on a
/// kernel without tcx.
fn attach_first((name, code): Program, link: &str, side: u64) -> Result<Option<OwnedFd>> {
    let kind = BPF_PROG_TYPE_SCHED_CLS | (code.len() as u64) << 32;
    let licence = c"GPL".as_ptr() as u64;
    let name = u64::from_le_bytes(name);
    let program = bpf(BPF_PROG_LOAD, &mut [kind, code.as_ptr() as u64, licence, 0, 0, 0, name, 0])?;

    let target = program.as_raw_fd() as u64 | u64::from(if_nametoindex(link)?) << 32;
    match bpf(BPF_LINK_CREATE, &mut [target, side | BPF_F_BEFORE << 32]) {
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(None),
        attached => Ok(Some(attached?)),
    }
}

/// Closes a node's published ports until the result is dropped. `None` on a kernel without tcx.
pub(super) fn intercept_uplink(c: &Cluster, node: &str) -> Result<Option<OwnedFd>> {
    c.lab.inside(node, || attach_first(STRANGER, "eth0", BPF_TCX_INGRESS))
}

fn a_tcx_program_ahead_is_named_in_time(c: &Cluster) -> Result<()> {
    c.web("--constraint node.hostname==w1 --publish 8080:80")?;
    let links = c.on("w1", &["ip", "-brief", "link"])?.ok()?;
    let mut names = links.lines().filter_map(|row| row.split('@').next());
    let of_task = names.find(|name| name.starts_with("mv")).context("no link of a task")?;

    let _observer = c.lab.inside("w1", || attach_first(OBSERVER, of_task, BPF_TCX_INGRESS))?;

    let warning = || {
        let status = c.meshctl("m1", "status")?.stdout;
        ensure!(!status.contains("\"observer\""), "{status}");
        anyhow::Ok(status.lines().find(|line| line.contains("\"stranger\"")).map(str::to_owned))
    };
    for (link, side, place) in [
        ("eth0", BPF_TCX_INGRESS, "on eth0"),
        ("lo", BPF_TCX_EGRESS, "on lo"),
        (of_task, BPF_TCX_INGRESS, "on the links of tasks"),
    ] {
        let Some(attached) = c.lab.inside("w1", || attach_first(STRANGER, link, side))? else {
            println!("    this kernel has no tcx");
            return Ok(());
        };
        eventually(&format!("the program on {link} to be named"), IN_TIME, || {
            let line = warning()?.context("there is no warning")?;
            ensure!(line.contains(place), "{line}");
            Ok(())
        })?;

        drop(attached);
        eventually("the warning to end", IN_TIME, || {
            ensure!(warning()?.is_none(), "the program on {link} is still named");
            Ok(())
        })?;
    }
    Ok(())
}
