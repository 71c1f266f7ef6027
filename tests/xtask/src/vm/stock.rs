//! Tests nodes on what users have and labs lack: NICs with drivers, little memory, and a kernel
//! with its default limits. In each machine a daemon runs in the first network namespace, since
//! only there it can change those limits.

use std::{path::Path, time::Instant};

use anyhow::Result;
use xtask::notes::Notes;

use super::{
    directory,
    hardware::{
        Hardware,
        Nic::{E1000e, Virtio},
    },
    initramfs::which,
    kernels,
    lab::{Script, products},
    machine::DEADLINE,
};

/// What both scripts begin with.
const COMMON: &str = include_str!("stock/common.sh");
/// Each machine's name, hardware and script.
const MACHINES: [(&str, Hardware, &str); 2] = [
    (
        "nics",
        Hardware {
            memory_mib: 1024,
            processors: Some("4"),
            nics: &[E1000e, E1000e, Virtio, Virtio, Virtio],
            ..Hardware::PLAIN
        },
        include_str!("stock/nics.sh"),
    ),
    (
        "small",
        // The additional memory holds the files, which a real machine has on its disk.
        Hardware { memory_mib: 512 + 192, nics: &[Virtio], ..Hardware::PLAIN },
        include_str!("stock/small.sh"),
    ),
];

/// Boots the machines in turn on the newest kernel, with the programs in `binaries`.
pub(crate) fn run(binaries: &Path, notes: &mut Notes) -> Result<()> {
    let dir = directory()?;
    let [_, kernel] = &kernels(&dir)?;
    let programs = &[products(binaries), vec![which("bpftool")?, which("prlimit")?]].concat();
    for (name, hardware, text) in MACHINES {
        println!("vm {name}: booting {}", kernel.release);
        let (text, start) = (&format!("{COMMON}{text}"), Instant::now());
        let script = Script { name, kernel, hardware, programs, text, timeout: DEADLINE };
        if !script.passes_at_once(&dir, name)? {
            notes.unstable.push(format!("the machine {name}"));
        }
        println!("vm {name}: {} s", start.elapsed().as_secs());
    }
    Ok(())
}
