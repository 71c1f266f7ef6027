//! The faults, and how each is injected and healed.

use std::{fmt, fs, path::PathBuf};

use anyhow::{Context as _, Result};
use mesh_history::SeededRng;
use mesh_lab::{
    DaemonSignal, Family, Impairment,
    topology::{ROUTER, ROUTER6},
};

use super::{
    disks::{SMALL, sh},
    health::STEADY,
    stalls::{self, FREEZABLE},
};
use crate::{
    cases::{
        clocks, encryption::packet_process, flow_flood, out_of_memory, readers::BusyReaders,
        restart::resolver_of, roles, shares,
    },
    cluster::{Cluster, SOON, eventually},
};

pub(super) const NODES: &[&str] = &[STEADY, "m2", "m3", "w1", "w2"];
pub(super) const MANAGERS: [&str; 3] = [STEADY, "m2", "m3"];
const RESTARTABLE: &[&str] = &["m2", "m3", "w1", "w2"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    StopDaemon,
    KillDaemon,
    FreezeDaemon,
    Crash,
    /// The resolver and the packet process get this signal.
    SignalHelpers(&'static str),
    UnwritableRecords,
    FullDisk,
    StalledDisk,
    PausedReaders,
    /// Many clients list the tasks without a pause.
    BusyReaders,
    /// Many small processes use up the node's memory for a few seconds.
    OutOfMemory,
    /// A service floods the resolver and its logs.
    GreedyService,
    /// A service fills the flow table.
    FlowFlood,
    /// A service fills the host's conntrack table.
    ConntrackFlood,
    /// The daemon's clock is off by this much.
    Clock(&'static str),
    RevertLog,
    LinkDown,
    Loss,
    /// The switch drops the node's frames that match this nftables expression, and among them are
    /// some of its tunnels'.
    DropData(Direction, &'static str),
    /// Likewise, but the tunnels are spared.
    DropControl(Direction, &'static str),
    NoDefaultRoute(Family),
    /// The node has no route to the next one.
    NoPeerRoute,
    /// The node's nftables are flushed.
    FirewallReload,
    /// The node is cut off, and with it the next one if `with_next`.
    Partition {
        with_next: bool,
        one_way: bool,
    },
    /// This `meshctl` command runs on the node.
    Command(&'static str),
}

impl Kind {
    /// Whether it runs the service `greedy`.
    fn is_greedy(self) -> bool {
        matches!(self, Self::GreedyService | Self::FlowFlood | Self::ConntrackFlood)
    }
}

/// As the node sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Direction {
    In,
    Out,
}

const SOME: &str = "numgen random mod 100 < 30";
const ROTATE_ROOT: Kind = Kind::Command("swarm ca --rotate --detach");

/// Each kind of fault, with its name and the nodes that it may hit.
const ALL: &[(&str, Kind, &[&str])] = &[
    ("stop-daemon", Kind::StopDaemon, RESTARTABLE),
    ("kill-daemon", Kind::KillDaemon, RESTARTABLE),
    ("freeze-daemon", Kind::FreezeDaemon, NODES),
    ("crash", Kind::Crash, RESTARTABLE),
    ("kill-helpers", Kind::SignalHelpers("-KILL"), NODES),
    ("freeze-helpers", Kind::SignalHelpers("-STOP"), NODES),
    ("unwritable-records", Kind::UnwritableRecords, RESTARTABLE),
    ("full-disk", Kind::FullDisk, SMALL),
    ("stalled-disk", Kind::StalledDisk, FREEZABLE),
    ("paused-readers", Kind::PausedReaders, &["w1", "w2"]),
    ("busy-readers", Kind::BusyReaders, &MANAGERS),
    ("out-of-memory", Kind::OutOfMemory, &["w1", "w2"]),
    ("greedy-service", Kind::GreedyService, &["m2", "w1"]),
    ("flow-flood", Kind::FlowFlood, &["m2", "w1"]),
    ("conntrack-flood", Kind::ConntrackFlood, &["m2", "w1"]),
    ("clock-ahead", Kind::Clock("+80d"), RESTARTABLE),
    ("clock-behind", Kind::Clock("-50y"), RESTARTABLE),
    ("revert-log", Kind::RevertLog, &["m2", "m3"]),
    ("link-down", Kind::LinkDown, NODES),
    ("loss", Kind::Loss, NODES),
    ("loss-in", Kind::DropData(Direction::In, SOME), NODES),
    ("loss-out", Kind::DropData(Direction::Out, SOME), NODES),
    ("deaf", Kind::DropData(Direction::In, ""), NODES),
    ("mute", Kind::DropData(Direction::Out, ""), NODES),
    ("block-esp", Kind::DropData(Direction::In, "udp dport 4500"), NODES),
    ("block-esp-source", Kind::DropData(Direction::Out, "udp sport 4501"), NODES),
    ("block-vxlan", Kind::DropData(Direction::In, "udp dport 4789"), NODES),
    ("block-gossip", Kind::DropControl(Direction::In, "udp dport 7946"), NODES),
    ("block-managers", Kind::DropControl(Direction::Out, "tcp dport 2377"), NODES),
    ("block-election", Kind::DropControl(Direction::In, "ether type 0x88b6"), NODES),
    ("no-route", Kind::NoDefaultRoute(Family::Ipv4), NODES),
    ("no-route6", Kind::NoDefaultRoute(Family::Ipv6), NODES),
    ("no-peer-route", Kind::NoPeerRoute, NODES),
    ("firewall-reload", Kind::FirewallReload, NODES),
    ("partition-one-way", Kind::Partition { with_next: false, one_way: true }, NODES),
    ("partition", Kind::Partition { with_next: false, one_way: false }, NODES),
    ("partition-two", Kind::Partition { with_next: true, one_way: false }, NODES),
    ("replace-backends", Kind::Command("service update --detach --force cart"), &[STEADY]),
    ("replace-gateways", Kind::Command("service update --detach --force gateway"), &[STEADY]),
    ("rotate-keys", Kind::Command("network rotate-keys --detach app"), &[STEADY]),
    ("rotate-lan-keys", Kind::Command("network rotate-keys --detach lan"), &[STEADY]),
    ("rotate-gossip-key", Kind::Command("swarm rotate-gossip-key --detach"), &[STEADY]),
    ("rotate-root", ROTATE_ROOT, &[STEADY]),
];

/// A fault, and the node that has it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Fault(Kind, &'static str);

impl Fault {
    pub(super) fn names<'a>() -> impl Iterator<Item = &'a str> {
        ALL.iter().map(|(name, ..)| *name)
    }

    /// Parses `NAME@NODE`, or `NAME` for any node.
    pub(super) fn parse(text: &str, rng: &mut SeededRng) -> Result<Self> {
        let (name, wanted) = text.split_once('@').unwrap_or((text, ""));
        let (_, kind, nodes) = ALL.iter().find(|row| row.0 == name).with_context(|| {
            format!("no fault {name:?}; there are {}", Vec::from_iter(Self::names()).join(", "))
        })?;

        let node = match wanted {
            "" => rng.pick(nodes),
            _ => nodes.iter().copied().find(|node| *node == wanted),
        };
        Ok(Self(*kind, node.with_context(|| format!("{name} can hit only {nodes:?}"))?))
    }

    /// Chooses one fault, or two. A command comes first, because it needs a quorum to begin.
    pub(super) fn choose(rng: &mut SeededRng) -> Vec<Self> {
        let count = 1 + usize::from(rng.chance(60));
        let mut faults: Vec<Self> = Vec::new();
        while faults.len() < count {
            let fault =
                rng.pick(ALL).and_then(|(_, kind, nodes)| Some(Self(kind, rng.pick(nodes)?)));
            let fits = |new: &Self| faults.iter().all(|it| it.allows(*new) && new.allows(*it));
            faults.extend(fault.filter(fits));
        }
        faults.sort_by_key(|fault| !(matches!(fault.0, Kind::Command(_)) || fault.0.is_greedy()));
        faults.sort_by_key(|fault| fault.0 != Kind::PausedReaders);
        faults
    }

    /// Whether the cluster must survive `other` at the same time, and the lab can have both.
    fn allows(self, other: Self) -> bool {
        match (self.0, other.0) {
            (Kind::Partition { .. }, Kind::Partition { .. }) => false,
            (first, second) if first.is_greedy() && second.is_greedy() => false,
            // A certificate that is issued under a wrong clock needs a repair by hand.
            (Kind::Clock(_), kind) if kind == ROTATE_ROOT => false,
            // Raft loses writes if one manager forgets them while another is away.
            (Kind::RevertLog, Kind::Partition { .. }) => false,
            (Kind::RevertLog, _) => other.1.starts_with('w'),
            _ => self.1 != other.1,
        }
    }

    /// Whether a node may be taken for lost while its tasks still run.
    pub(super) fn isolates(&self) -> bool {
        matches!(self.0, Kind::LinkDown | Kind::Loss | Kind::DropData(..) | Kind::Partition { .. })
    }

    /// Whether the node's link loses only a share of the packets.
    pub(super) fn is_lossy(self) -> bool {
        matches!(self.0, Kind::Loss | Kind::DropData(_, SOME))
    }

    /// Whether the managers may give up `node`, and start its tasks elsewhere.
    pub(super) fn may_lose(self, node: &str) -> bool {
        (self.0 == Kind::Crash || self.isolates()) && self.victims().iter().any(|name| name == node)
    }

    /// The nodes that are to blame. In a partition, they are those without a quorum.
    pub(super) fn victims(self) -> Vec<String> {
        match self.0 {
            Kind::Command(_) | Kind::PausedReaders | Kind::BusyReaders => Vec::new(),
            kind if kind.is_greedy() => Vec::new(),
            Kind::Partition { with_next, .. } => {
                let [cut, rest] = self.sides(with_next);
                let managers = cut.iter().filter(|name| name.starts_with('m')).count();
                if managers > 1 { rest } else { cut }
            }
            _ => vec![self.1.to_owned()],
        }
    }

    /// The node that it was drawn for.
    pub(super) fn node(self) -> &'static str {
        self.1
    }

    /// Whether it parts its victims from nothing but managers.
    pub(super) fn parts_quorum_from_rest(self) -> bool {
        let victims = self.victims();
        let mut others = NODES.iter().filter(|node| !victims.iter().any(|victim| victim == *node));
        others.all(|node| MANAGERS.contains(node))
    }

    /// The nodes that a partition cuts off, and the rest.
    fn sides(self, with_next: bool) -> [Vec<String>; 2] {
        let from_node = NODES.iter().cycle().skip_while(|node| **node != self.1);
        let mut cut = Vec::from_iter(from_node.take(NODES.len()).map(|node| (*node).to_owned()));

        let rest = cut.split_off(1 + usize::from(with_next));
        [cut, rest]
    }

    pub(super) fn inject(self, c: &Cluster) -> Result<()> {
        let (Self(kind, node), lab) = (self, &c.lab);
        match kind {
            Kind::StopDaemon => lab.end_daemon(node, DaemonSignal::Stop),
            Kind::KillDaemon => lab.end_daemon(node, DaemonSignal::Kill),
            Kind::FreezeDaemon => signal(c, "-STOP", &daemon(c, node)?.to_string()),
            Kind::Crash => lab.crash(node),
            Kind::SignalHelpers(name) => {
                let helpers = [resolver_of(c, node)?, packet_process(c, node)?];
                helpers.iter().try_for_each(|pid| signal(c, name, pid))
            }
            Kind::UnwritableRecords => {
                roles::while_killed(c, node, || Ok(fs::create_dir(self.obstacle(c))?))
            }
            Kind::Clock(offset) => lab.replace_daemon(node, &clocks::wrapper(c, offset)?, &[]),
            Kind::FullDisk => sh(r#"! cat /dev/zero >"$0/filler""#, &lab.places().state_dir(node)),
            Kind::OutOfMemory => out_of_memory::exhaust(c, node),
            Kind::GreedyService => shares::start_greedy(c, node),
            Kind::FlowFlood => flow_flood::start(c, node),
            Kind::ConntrackFlood => flow_flood::start_in_conntrack(c, node),
            Kind::BusyReaders => {
                stalls::keep(node, BusyReaders::start(c, node));
                Ok(())
            }
            Kind::StalledDisk => stalls::freeze_disk(c, node),
            Kind::PausedReaders => stalls::pause_readers(c, node),
            Kind::RevertLog => roles::copy_log(c, node),
            Kind::LinkDown => lab.set_link(node, false),
            Kind::Loss => {
                let loss = "30%".parse().map_err(anyhow::Error::msg)?;
                lab.impair(node, Impairment { loss: Some(loss), ..Impairment::default() })
            }
            Kind::DropData(direction, frames) | Kind::DropControl(direction, frames) => {
                let (hook, port) = match direction {
                    Direction::In => ("postrouting", "oifname"),
                    Direction::Out => ("prerouting", "iifname"),
                };
                let chain =
                    format!("type filter hook {hook} priority 0; {port} {node} {frames} drop;");
                nft(
                    c,
                    "router",
                    &format!("table bridge half-{node} {{ chain half {{ {chain} }}; }}"),
                )
            }
            Kind::NoDefaultRoute(family) => self.default_route(c, "delete", family),
            Kind::NoPeerRoute => self.unreachable_route(c, "add"),
            Kind::FirewallReload => nft(c, node, "flush ruleset"),
            Kind::Partition { with_next, one_way } => {
                lab.partition(&self.sides(with_next), one_way)
            }
            Kind::Command(line) => eventually(line, SOON, || c.meshctl(node, line)?.ok()).map(drop),
        }
    }

    pub(super) fn heal(self, c: &Cluster) -> Result<()> {
        let (Self(kind, node), lab) = (self, &c.lab);
        match kind {
            Kind::StopDaemon | Kind::KillDaemon | Kind::Crash => lab.start(node),
            Kind::FreezeDaemon => signal(c, "-CONT", &daemon(c, node)?.to_string()),
            Kind::UnwritableRecords => Ok(fs::remove_dir(self.obstacle(c))?),
            Kind::Clock(_) => lab.replace_daemon(node, &lab.meshctl().with_file_name("meshd"), &[]),
            Kind::FullDisk => Ok(fs::remove_file(lab.places().state_dir(node).join("filler"))?),
            Kind::GreedyService | Kind::FlowFlood | Kind::ConntrackFlood => {
                shares::remove_greedy(c, &MANAGERS)
            }
            Kind::StalledDisk | Kind::PausedReaders | Kind::BusyReaders => {
                stalls::end(node);
                Ok(())
            }
            Kind::RevertLog => roles::revert_log(c, node),
            Kind::LinkDown => lab.set_link(node, true),
            Kind::Loss => lab.clear(node),
            Kind::Partition { .. } => lab.heal(),
            Kind::DropData(..) | Kind::DropControl(..) => {
                nft(c, "router", &format!("delete table bridge half-{node}"))
            }
            Kind::NoDefaultRoute(family) => self.default_route(c, "add", family),
            Kind::NoPeerRoute => self.unreachable_route(c, "delete"),
            Kind::SignalHelpers(_)
            | Kind::OutOfMemory
            | Kind::FirewallReload
            | Kind::Command(_) => Ok(()),
        }
    }

    fn default_route(self, c: &Cluster, verb: &str, family: Family) -> Result<()> {
        let router = match family {
            Family::Ipv4 => ROUTER.to_string(),
            Family::Ipv6 => ROUTER6.to_string(),
        };
        c.on(self.1, &["ip", "route", verb, "default", "via", &router])?.ok().map(drop)
    }

    fn unreachable_route(self, c: &Cluster, verb: &str) -> Result<()> {
        let [_, others] = self.sides(false);
        let peer = c.lab.node(&others[0])?.address.to_string();
        c.on(self.1, &["ip", "route", verb, "unreachable", &peer])?.ok().map(drop)
    }

    /// A new daemon cannot replace its records while a directory has this name.
    fn obstacle(self, c: &Cluster) -> PathBuf {
        c.lab.places().state_dir(self.1).join("records.msgpack.new")
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (name, ..) = ALL.iter().find(|row| row.1 == self.0).ok_or(fmt::Error)?;
        write!(f, "{name}@{}", self.1)
    }
}

fn nft(c: &Cluster, machine: &str, script: &str) -> Result<()> {
    c.on(machine, &["nft", script])?.ok().map(drop)
}

/// The process id of a node's daemon.
pub(super) fn daemon(c: &Cluster, node: &str) -> Result<i32> {
    let row = c.lab.ps().into_iter().find(|row| row.name == node);
    row.and_then(|row| row.pid).with_context(|| format!("the daemon of {node} does not run"))
}

fn signal(c: &Cluster, name: &str, pid: &str) -> Result<()> {
    c.on("router", &["kill", name, pid])?.ok().map(drop)
}
