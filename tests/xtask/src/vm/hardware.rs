//! A virtual machine's memory, processors and NICs, and the switch that connects those NICs.

use std::{fmt::Write as _, process::Command};

/// What a machine is made of.
#[derive(Clone, Copy)]
pub(super) struct Hardware {
    pub(super) memory_mib: u32,
    /// The value of QEMU's `-smp`. Without it, the machine's clock decides.
    pub(super) processors: Option<&'static str>,
    pub(super) model: Model,
    pub(super) nics: &'static [Nic],
}

/// The processor of an amd64 machine.
#[derive(Clone, Copy)]
pub(super) enum Model {
    /// It has no extensions, and is the fastest to emulate.
    Basic,
    /// It has AES-NI and AVX2, for comparing tunnels with the ciphers that real machines run.
    Haswell,
}

impl Model {
    /// The value of QEMU's `-cpu`.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Basic => "qemu64",
            // With ERMS the guest would copy by `rep movsb`, which counts once for each byte. QEMU
            // cannot emulate the other features.
            Self::Haswell => "Haswell-noTSX,-erms,-pcid,-invpcid,-x2apic,-tsc-deadline",
        }
    }

    /// The modules whose ciphers use this processor's extensions.
    pub(super) fn modules(self) -> &'static [&'static str] {
        match self {
            Self::Basic => &[],
            Self::Haswell => &["aesni_intel", "wireguard"],
        }
    }

    /// What this processor adds to the kernel's command line.
    pub(super) fn kernel_options(self) -> &'static str {
        match self {
            Self::Basic => "",
            // Debian clears new pages, which is part of a tunnel's cost. The other options only
            // shorten the set-up: at fixed addresses, QEMU translates each program once.
            Self::Haswell => "init_on_alloc=1 cryptomgr.notests norandmaps",
        }
    }
}

/// A NIC that QEMU emulates.
#[derive(Clone, Copy)]
pub(super) enum Nic {
    /// It segments and checksums at the offsets that the driver names, and strips VLAN tags.
    E1000e,
    /// It has four queues, and receives large frames in pages.
    Virtio,
}

/// Creates the switch. It floods multicast, since no router here asks who listens.
const SWITCH: &str = "ip link add switch up type bridge mcast_snooping 0\n";

impl Hardware {
    /// Enough memory for any test, and no NIC.
    pub(super) const PLAIN: Self =
        Self { memory_mib: 3072, processors: None, model: Model::Basic, nics: &[] };

    /// The drivers of the NICs, and of the links that hosts put above NICs.
    pub(super) fn modules(&self) -> &'static [&'static str] {
        if self.nics.is_empty() { &[] } else { &["e1000e", "virtio_net", "8021q", "bonding"] }
    }

    /// What this hardware adds to the kernel's command line.
    pub(super) fn kernel_options(&self) -> &'static str {
        // A tmpfs takes half of the free memory at most, and the unoptimised programs need more.
        if self.memory_mib < 1024 { "rootfstype=ramfs" } else { "" }
    }

    /// The command that starts `qemu` with this memory and these NICs.
    ///
    /// Only a TAP gives a NIC several queues. So QEMU runs in a network namespace of its own, where
    /// a bridge joins the TAPs and leads nowhere else. That namespace ends with QEMU.
    pub(super) fn command(&self, qemu: &str) -> Command {
        let (mut script, mut options) = (SWITCH.to_owned(), String::new());
        for (at, nic) in self.nics.iter().enumerate() {
            let (tap, backend, device) = match nic {
                // Without virtio's header, QEMU cannot leave the offloads to the host.
                Nic::E1000e => ("", "vnet_hdr=off", "e1000e"),
                Nic::Virtio => ("multi_queue", "queues=4", "virtio-net-pci,mq=on,vectors=10"),
            };
            let _ = writeln!(script, "ip tuntap add port{at} mode tap {tap}");
            let _ = writeln!(script, "ip link set port{at} master switch up");
            let _ = write!(
                options,
                " -netdev tap,id=nic{at},ifname=port{at},script=no,downscript=no,{backend} \
                 -device {device},netdev=nic{at},romfile="
            );
        }
        let mut command = Command::new(if self.nics.is_empty() { qemu } else { "unshare" });
        if !self.nics.is_empty() {
            command.args(["--net", "sh", "-ec", &(script + r#"exec "$0" "$@""#), qemu]);
        }
        command.args(["-m", &self.memory_mib.to_string(), "-nic", "none"]);
        command.args(options.split_whitespace());
        command
    }
}
