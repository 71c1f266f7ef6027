//! The things that `encrypted` and `lb` compare: mesh with various settings, and its peers.

use std::path::Path;

use clap::ValueEnum;

use crate::cluster::{Cluster, Setup};

/// The fraction by which a figure may be worse than the earlier release's and still count as
/// unchanged. Two identical labs can differ by this much in one run.
pub(crate) const AS_BEFORE: f64 = 0.1;

/// The least speed of IPv6, as a share of IPv4's.
pub(crate) const IPV6_SHARE: f64 = 0.95;
/// The least speed of IPv4 in `overlay` and `lb`, as a share of the earlier release's.
pub(crate) const BASELINE_SHARE: f64 = 0.97;

/// What carries the traffic. Each subject is one path of the tables.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum Subject {
    /// mesh with its default settings
    Mesh,
    /// mesh with `encrypt_in_bpf = false`
    Process,
    /// The programs of --baseline
    Baseline,
    /// mesh between two homes, through a relay
    Relay,
    /// mesh on clear networks
    Clear,
    /// The programs of --baseline on clear networks
    BaselineClear,
    /// wireguard-go from host to host (`encrypted`)
    Wireguard,
    /// nebula from host to host (`encrypted`)
    Nebula,
    /// nftables in front of wireguard-go (`encrypted`)
    NftablesWireguard,
    /// nftables without encryption (`lb`)
    Nftables,
    /// iptables with kube-proxy's rules (`lb`)
    Iptables,
    /// haproxy in TCP mode (`lb`)
    Haproxy,
    /// Plain routing (`lb`)
    Routed,
}

impl Subject {
    /// Returns its name in the tables.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Mesh => "mesh",
            Self::Process => "mesh, process path",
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

    /// Returns the name of its path over IPv6, if that is measured.
    pub(crate) const fn name6(self) -> Option<&'static str> {
        match self {
            Self::Mesh => Some("mesh, IPv6"),
            Self::Clear => Some("mesh, clear, IPv6"),
            _ => None,
        }
    }

    /// Whether it runs the programs of an earlier release.
    pub(crate) fn is_baseline(self) -> bool {
        matches!(self, Self::Baseline | Self::BaselineClear)
    }

    /// Returns the setup of its lab, or `None` for a peer.
    pub(crate) fn setup(self, baseline: Option<&Path>) -> Option<Setup<'_>> {
        let default = Setup::DEFAULT;
        Some(match self {
            Self::Mesh => default,
            Self::Process => Setup { meshd_args: &["--encrypt-in-bpf=false"], ..default },
            Self::Baseline => Setup { programs: baseline, ..default },
            Self::Relay => Setup { relayed: true, ..default },
            Self::Clear => Setup { clear: true, ..default },
            Self::BaselineClear => Setup { clear: true, programs: baseline, ..default },
            _ => return None,
        })
    }

    /// Returns the name of its lab. Each subject has its own, so that all can be up at once.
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
