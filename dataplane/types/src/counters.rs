//! What the kernel counts for a task or a node, when a count is a symptom, and what it then means.
//!
//! Each counter is a part of a whole, such as retransmissions among all segments. Nodes only take
//! [`Sample`]s. Whoever holds two of them gets the [`Reading`]s.

use std::{collections::BTreeMap, net::SocketAddr};

use serde::{Deserialize, Serialize};

/// How the two numbers of a counter are read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unit {
    /// Both only grow. The part is shown as a rate.
    Events,
    /// Both only grow, and are times. The part is shown as a share.
    Time,
    /// The part is in use now, and the whole is its limit, if there is one.
    Level,
    /// The part is a number of connections in a passing state. The higher sample counts.
    Peak,
    /// The part counts events since the task began, which are too rare for a rate.
    Total,
}

macro_rules! counters {
    ($($counter:ident $name:literal $unit:ident $least:expr, $percent:literal
        $meaning:literal $remedy:literal;)*) => {
        /// A counter. Causes come before their consequences.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Counter {
            $(#[doc = $meaning] $counter,)*
        }

        /// All counters, in their order.
        pub const TABLE: &[Row] = &[$(Row {
            counter: Counter::$counter,
            name: $name,
            unit: Unit::$unit,
            threshold: ($least, $percent),
            meaning: $meaning,
            remedy: $remedy,
        }),*];
    };
}

/// What is known about a counter.
#[derive(Debug, PartialEq, Eq)]
pub struct Row {
    /// The counter.
    pub counter: Counter,
    /// Its name for users, and in a [`Sample`].
    pub name: &'static str,
    /// How to read it.
    pub unit: Unit,
    /// A part is a symptom from this number on, if it is also this percentage of the whole.
    threshold: (u64, u64),
    /// What the task or node does, if the counter is a symptom.
    pub meaning: &'static str,
    /// What to do then.
    pub remedy: &'static str,
}

/// The threshold of a counter that only informs.
const NEVER: u64 = u64::MAX;

counters! {
    Stopped "stopped" Level 1, 100
        "has only stopped or frozen processes"
        "continue them with `kill -CONT`, or replace the task";
    OomKills "oom_kills" Total 1, 0
        "has had processes killed for lack of memory"
        "raise --limit-memory, or free memory on the node if the task has no limit";
    RefusedProcesses "refused_processes" Total 1, 0
        "has been refused new processes or threads"
        "raise --limit-pids";
    Tmpfs "tmpfs_bytes" Level 1, 90
        "is running out of space in a tmpfs"
        "raise its size with --mount-add type=tmpfs,target=PATH,tmpfs-size=SIZE";
    Volume "volume_bytes" Level 1, 97
        "is running out of space in a volume"
        "free space on its disk, use `meshctl volume move`, or mount one with a larger o=size";
    Inodes "inodes" Level 1, 97
        "is running out of inodes"
        "remove small files there, or move the data to a file system with more inodes";
    MemoryLimit "memory_limit" Level 1, 95
        "is close to its memory limit"
        "raise --limit-memory";
    Processes "processes" Level 1, 90
        "is close to its limit of processes and threads"
        "raise --limit-pids";
    Descriptors "descriptors" Level 1, 90
        "is running out of file descriptors"
        "find what its program does not close, or raise the limit with --ulimit-add nofile=N";
    LocalPorts "local_ports" Level 1, 90
        "is running out of local ports for its own connections"
        "reuse connections, or widen net.ipv4.ip_local_port_range with --sysctl-add";
    NoRoute "no_route" Events 1, 0
        "has no default route, and drops packets for lack of one"
        "restore the route with `ip route add default via GATEWAY`";
    HidingRoutes "hiding_routes" Level 1, 0
        "has a route that hides part of one of its networks"
        "see `ip route` inside the task, and remove the route or move its range";
    MemoryPressure "memory_pressure" Time 1, 20
        "waits for memory"
        "raise --limit-memory, or free memory on the node";
    DiskPressure "disk_pressure" Time 1, 50
        "waits for a disk"
        "find what keeps the disk busy, or move the data to a faster one";
    Throttled "throttled" Events 8, 25
        "is throttled at its CPU limit"
        "raise --limit-cpu, or add replicas";
    CpuPressure "cpu_pressure" Time 1, 75
        "waits for a CPU"
        "raise --limit-cpu, or move work to other nodes";
    BandwidthIn "bandwidth_in_drops" Events 10, 5
        "is sent more than its bandwidth limit, so packets are dropped"
        "raise `in` of the label mesh.bandwidth, or add replicas";
    BandwidthOut "bandwidth_out_drops" Events 10, 5
        "sends more than its bandwidth limit, so packets are dropped"
        "raise `out` of the label mesh.bandwidth, or add replicas";
    Shaped "shaped" Events 10, 10
        "has a qdisc that limits the rate at which it sends"
        "see `tc -s qdisc` there, and raise or remove the limit";
    Backlog "backlog_bytes" Level 1 << 20, 0
        "sends more than its uplink carries, so packets queue"
        "see `tc -s qdisc` there, and `meshctl flows` for the sender";
    UplinkDrops "uplink_drops" Events 10, 1
        "loses packets on its uplink"
        "see `ip -s link` and `tc -s qdisc` there, and check the cable and the NIC's ring sizes";
    Unsent "unsent" Events 1, 1
        "cannot send some of its packets"
        "look for firewall rules (`nft list ruleset`) or a qdisc inside the task";
    Undelivered "undelivered" Events 2, 2
        "receives packets that reach none of its sockets"
        "look for firewall rules (`nft list ruleset`) or rp_filter inside the task";
    AcceptOverflows "accept_overflows" Events 1, 1
        "ignores new connections, because its accept queue is full"
        "its program hangs or accepts too slowly: see its log, or add replicas";
    UdpDrops "udp_drops" Events 1, 1
        "drops datagrams, because a UDP buffer is full"
        "its program reads too slowly: add replicas, or raise its SO_RCVBUF";
    Resets "resets" Events 2, 30
        "accepts connections and then resets them"
        "see its log, and replace it; --lb-eject keeps clients away from such a task";
    SilentPeers "silent_peers" Peak 1, 0
        "gets no answer when it connects"
        "look the name up again, and check that no firewall or rule drops this source";
    StuckPeers "stuck_peers" Peak 1, 0
        "has an open connection on which its data is lost again and again"
        "the peer is gone, a firewall forgot the idle connection, or large packets do not pass";
    SlowPeers "slow_peers" Peak 1, 0
        "waits over half a second for the answers to its requests"
        "look at that server";
    SlowAnswers "slow_answers" Peak 1, 0
        "leaves requests unanswered for over half a second"
        "unless it waits on purpose, its program is slow or hangs: see its log, or replace it";
    FailedConnects "failed_connects" Events 3, 30
        "makes connections that are refused or time out"
        "`meshctl flows` shows where they go";
    Retransmissions "retransmissions" Events 10, 5
        "retransmits TCP segments, so its packets or their answers are lost"
        "look for loss or a smaller MTU on the way to its peers";
    BandwidthQueue "bandwidth_queued_bytes" Level NEVER, 0 "waits at its bandwidth limit" "";
    Clients "clients" Peak NEVER, 0 "has accepted connections that are still open" "";
    Received "received_packets" Events NEVER, 0 "receives packets" "";
    SentBytes "sent_bytes" Events NEVER, 0 "sends bytes" "";
    Cpu "cpu" Time NEVER, 0 "uses its CPUs" "";
    Memory "memory_bytes" Level NEVER, 0 "uses its memory" "";
}

impl Counter {
    /// The counter's row in [`TABLE`].
    #[must_use]
    pub fn row(self) -> &'static Row {
        &TABLE[self as usize]
    }
}

/// The counters of one task or node at one moment. It lacks those that the kernel does not have.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Sample {
    /// The node's monotonic clock, in microseconds.
    pub at_us: u64,
    /// Each counter's part and whole. The key is a name, because later releases add counters.
    values: BTreeMap<String, (u64, u64)>,
    /// The most frequent peer of the connections that a counter has counted.
    peers: BTreeMap<String, SocketAddr>,
    /// The mount point at which a counter was read.
    mounts: BTreeMap<String, String>,
}

impl Sample {
    /// Starts a sample without counters.
    #[must_use]
    pub fn at(at_us: u64) -> Self {
        Self { at_us, ..Self::default() }
    }

    /// Records a counter.
    pub fn set(&mut self, counter: Counter, part: u64, whole: u64) {
        self.values.insert(counter.row().name.to_owned(), (part, whole));
    }

    /// Records a counter of a mount, unless that of another mount is closer to its limit.
    pub fn keep_fullest(&mut self, counter: Counter, part: u64, whole: u64, mount: String) {
        let name = counter.row().name;
        let share = |&(part, whole): &(u64, u64)| part as f64 / whole as f64;

        if whole > 0 && self.values.get(name).is_none_or(|it| share(it) < share(&(part, whole))) {
            self.set(counter, part, whole);
            self.mounts.insert(name.to_owned(), mount);
        }
    }

    /// The mount point at which a counter was read.
    #[must_use]
    pub fn mount(&self, counter: Counter) -> Option<&str> {
        self.mounts.get(counter.row().name).map(String::as_str)
    }

    /// The part of a counter.
    #[must_use]
    pub fn part(&self, counter: Counter) -> Option<u64> {
        self.values.get(counter.row().name).map(|(part, _)| *part)
    }

    /// Records a counter of connections, given their peers.
    pub fn set_peers(&mut self, counter: Counter, peers: &[SocketAddr]) {
        self.set(counter, peers.len() as u64, 0);
        let mut peers = peers.to_vec();
        peers.sort_unstable();
        let most = peers.chunk_by(|a, b| a.ip() == b.ip()).max_by_key(|same| same.len());
        self.peers.extend(most.map(|same| (counter.row().name.to_owned(), same[0])));
    }

    /// Takes over the [peaks](Unit::Peak) that are higher in another sample.
    pub fn keep_peaks(&mut self, other: &Self) {
        for Row { name, .. } in TABLE.iter().filter(|row| row.unit == Unit::Peak) {
            if let (Some(own), Some(value)) = (self.values.get_mut(*name), other.values.get(*name))
                && *value > *own
            {
                *own = *value;
                self.peers.extend(other.peers.get(*name).map(|peer| ((*name).to_owned(), *peer)));
            }
        }
    }

    /// Reads the counters that both samples have, in the order of [`TABLE`].
    #[must_use]
    pub fn since(&self, earlier: &Self) -> Vec<Reading> {
        let seconds = self.at_us.saturating_sub(earlier.at_us).max(1) as f64 / 1e6;
        let read = |row: &'static Row| {
            let (now, then) = (*self.values.get(row.name)?, *earlier.values.get(row.name)?);
            let (part, whole) = match row.unit {
                Unit::Level | Unit::Total => now,
                Unit::Peak => now.max(then),
                _ => (now.0.saturating_sub(then.0), now.1.saturating_sub(then.1)),
            };
            let peer = self.peers.get(row.name).or(earlier.peers.get(row.name)).copied();
            Some(Reading { row, peer, part, whole, seconds })
        };
        TABLE.iter().filter_map(read).collect()
    }
}

/// A counter over the time between two samples.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Reading {
    /// Which counter this is.
    pub row: &'static Row,
    /// The most frequent peer of its connections.
    pub peer: Option<SocketAddr>,
    part: u64,
    whole: u64,
    seconds: f64,
}

impl Reading {
    /// The rate of events, the percentage of time, or the level.
    #[must_use]
    pub fn value(&self) -> f64 {
        match self.row.unit {
            Unit::Events => self.part as f64 / self.seconds,
            Unit::Time => self.percent().unwrap_or(0.0),
            Unit::Level | Unit::Peak | Unit::Total => self.part as f64,
        }
    }

    /// The part as a percentage of the whole, if there is a whole.
    #[must_use]
    pub fn percent(&self) -> Option<f64> {
        (self.whole > 0).then(|| (self.part as f64 * 100.0 / self.whole as f64).min(100.0))
    }

    /// Whether the counter shows a problem.
    #[must_use]
    pub fn is_symptom(&self) -> bool {
        let (least, percent) = self.row.threshold;
        self.part >= least && self.percent().map_or(percent == 0, |it| it >= percent as f64)
    }
}

impl std::fmt::Display for Reading {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let is_space =
            matches!(self.row.counter, Counter::MemoryLimit | Counter::Tmpfs | Counter::Volume);

        match (self.row.unit, self.percent().filter(|_| self.part > 0)) {
            (Unit::Events, Some(percent)) => write!(f, "{:.1}/s, {percent:.0}%", self.value()),
            (Unit::Events, None) => write!(f, "{:.0}/s", self.value()),
            (Unit::Time, _) => write!(f, "{:.0}%", self.value()),
            (Unit::Level, _) if is_space => {
                let mebibytes = |bytes: u64| bytes as f64 / f64::from(1 << 20);
                write!(f, "{:.1} of {:.1} MiB", mebibytes(self.part), mebibytes(self.whole))
            }
            (Unit::Level, _) if self.whole > 0 => write!(f, "{} of {}", self.part, self.whole),
            (Unit::Level, _) => write!(f, "{}", self.part),
            (Unit::Total, _) => write!(f, "{} since its start", self.part),
            (Unit::Peak, _) => write!(f, "{} at once", self.part),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_symptom_is_recent_and_a_large_share() {
        let read = |counter, then: (u64, u64), now: (u64, u64)| {
            let (mut earlier, mut later) = (Sample::at(0), Sample::at(2_000_000));
            earlier.set(counter, then.0, then.1);
            later.set(counter, now.0, now.1);
            let reading = later.since(&earlier)[0];
            (reading.to_string(), reading.is_symptom())
        };
        assert_eq!(read(Counter::Resets, (5, 900), (25, 920)), ("10.0/s, 100%".into(), true));
        assert_eq!(read(Counter::Resets, (900, 900), (920, 1900)), ("10.0/s, 2%".into(), false));
        assert_eq!(read(Counter::Resets, (0, 0), (20, 0)), ("10/s".into(), false), "a client");
        assert_eq!(read(Counter::Descriptors, (64, 64), (63, 64)), ("63 of 64".into(), true));
    }
}
