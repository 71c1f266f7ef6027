//! The setups that the benchmarks `encrypted` and `lb` compare: mesh with various settings, and its
//! competitors.

use std::path::Path;

use clap::ValueEnum;

use crate::cluster::{Cluster, Setup};

/// The tolerance for regressions: a figure may be worse than in the earlier release by this
/// fraction. Two identical labs can differ by this much in one run.
pub(crate) const AS_BEFORE: f64 = 0.1;

/// The target for IPv6: it must reach this fraction of IPv4's speed.
pub(crate) const IPV6_SHARE: f64 = 0.95;
/// The target for IPv4 in the benchmarks `overlay` and `lb`: it must reach this fraction of the
/// earlier release's speed.
pub(crate) const BASELINE_SHARE: f64 = 0.97;

/// A setup that is measured: mesh with certain settings, or a competitor. The result tables call it
/// a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum Subject {
    /// mesh with its default settings
    Mesh,
    /// mesh with `encrypt_in_bpf = false`
    Process,
    /// mesh with `encryption_backend = "kernel"`, if the kernel has ESP (`encrypted` benchmark)
    Kernel,
    /// The mesh release in --baseline, with its default settings
    Baseline,
    /// mesh between two nodes behind NAT, with a third node relaying their packets
    Relay,
    /// mesh on unencrypted networks
    Clear,
    /// The mesh release in --baseline, on unencrypted networks
    BaselineClear,
    /// The kernel's WireGuard from host to host, if it has one (`encrypted` benchmark)
    KernelWireguard,
    /// wireguard-go from host to host (`encrypted` benchmark)
    Wireguard,
    /// nebula from host to host (`encrypted` benchmark)
    Nebula,
    /// nftables in front of wireguard-go (`encrypted` benchmark)
    NftablesWireguard,
    /// nftables without encryption
    Nftables,
    /// iptables with kube-proxy's rules (`lb` benchmark)
    Iptables,
    /// haproxy in TCP mode (`lb` benchmark)
    Haproxy,
    /// Plain routing (`lb` benchmark)
    Routed,
}

impl Subject {
    /// Returns the subject's name in the result tables.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Mesh => "mesh",
            Self::Process => "mesh, process path",
            Self::Kernel => "mesh, kernel backend",
            Self::KernelWireguard => "kernel WireGuard",
            Self::Baseline => "earlier release",
            Self::Relay => "mesh, relayed",
            Self::Clear => "mesh, clear",
            Self::BaselineClear => "earlier release, clear",
            Self::Wireguard => "wireguard-go",
            Self::Nebula => "nebula",
            Self::NftablesWireguard => "nftables + wireguard-go",
            Self::Nftables => "nftables",
            Self::Iptables => "iptables",
            Self::Haproxy => "haproxy",
            Self::Routed => "routed, no balancer",
        }
    }

    /// Returns the name of the subject's IPv6 variant in the result tables, if IPv6 is measured.
    pub(crate) const fn name6(self) -> Option<&'static str> {
        match self {
            Self::Mesh => Some("mesh, IPv6"),
            Self::Clear => Some("mesh, clear, IPv6"),
            _ => None,
        }
    }

    /// Whether the subject runs the `meshd` and `meshctl` of an earlier release.
    pub(crate) fn is_baseline(self) -> bool {
        matches!(self, Self::Baseline | Self::BaselineClear)
    }

    /// Returns the settings of the lab cluster in which this variant of mesh is measured. Returns
    /// `None` for other products, such as WireGuard.
    pub(crate) fn setup(self, baseline: Option<&Path>) -> Option<Setup<'_>> {
        let default = Setup::DEFAULT;
        Some(match self {
            Self::Mesh => default,
            Self::Process => Setup { meshd_args: &["--encrypt-in-bpf=false"], ..default },
            Self::Kernel => Setup { meshd_args: &["--encryption-backend=kernel"], ..default },
            Self::Baseline => Setup { programs: baseline, ..default },
            Self::Relay => Setup { relayed: true, ..default },
            Self::Clear => Setup { clear: true, ..default },
            Self::BaselineClear => Setup { clear: true, programs: baseline, ..default },
            _ => return None,
        })
    }

    /// Returns the name of the subject's lab. Each subject has its own lab, so that all can run at
    /// once.
    pub(crate) fn lab(self, prefix: &str) -> String {
        format!("{prefix}{}", self as u8)
    }

    /// Removes the labs that a killed run left behind.
    pub(crate) fn remove_labs(prefix: &str) {
        for subject in Self::value_variants().iter().filter(|it| it.setup(None).is_some()) {
            Cluster::remove(&subject.lab(prefix));
        }
    }
}
