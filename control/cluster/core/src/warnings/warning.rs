//! A warning and its kind, as a node reports it and as users see it.

use mesh_types::{Cause, NodeId, ServiceId, plain_text::plain_line};
use serde::{Deserialize, Serialize};

macro_rules! kinds {
    ($($kind:ident $name:literal $doc:literal;)*) => {
        /// The kind of a warning. Each kind's name is used as a metric label, and is documented in
        /// the manual.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Kind {
            $(#[doc = $doc] $kind,)*
        }

        impl Kind {
            /// All kinds.
            pub const ALL: &[Self] = &[$(Self::$kind),*];

            /// The name that users see.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$kind => $name,)*
                }
            }
        }
    };
}

kinds! {
    NodeAway "node_away" "A node's daemon or data path does not answer.";
    AddressConflict "address_conflict" "Two running machines have one address, or are one node.";
    LanAddress "lan_address" "Containers on two nodes have the same address on a LAN.";
    PathSilent "path_silent" "A node gets no answer from another one's data path.";
    PathLoss "path_loss" "The path between two nodes keeps losing packets.";
    SourcePort "source_port" "A node avoids a source port that loses packets to another node.";
    Multicast "multicast" "A node cannot tell another one of its multicast listeners.";
    NoRelay "no_relay" "No relay connects two outbound-only nodes.";
    ManagerUnreachable "manager_unreachable" "A node cannot connect to a manager.";
    NoSession "no_session" "A node has no session with a manager.";
    Store "store" "A manager's store has stopped, or does not follow the leader's.";
    Host "host" "The machine's firewall, links or programs interfere with mesh.";
    Kernel "kernel" "The kernel rejects the node's network configuration.";
    Encryption "seal" "A node cannot encrypt.";
    BpfPath "bpf_path" "A node cannot use the programs that encrypt single packets.";
    SubnetOverlap "subnet_overlap" "A network hides addresses that a host has or routes.";
    SubnetFull "subnet_full" "A network has few free addresses, and cannot grow.";
    OldNode "old_node" "A node's release is too old to take part in the cluster.";
    Clock "clock" "A node's clock differs from a manager's.";
    Disk "disk" "A node's disk is nearly full.";
    TableFull "table_full" "A table of connections is nearly full.";
    Certificate "certificate" "A certificate is not being renewed, or is about to expire.";
    RootRotation "root_rotation" "The next root certificate waits for nodes.";
    DnsServer "dns_server" "A DNS server refuses, or does not answer.";
    DnsResolver "dns_resolver" "A node's resolver is not running, or cannot serve name rules.";
    DnsRate "dns_rate" "Tasks exceed the rate limit for DNS queries.";
    PortClosed "port_closed" "Nothing in a task listens on a published port.";
    PortHeld "port_held" "A host program already uses a published port.";
    PortRoom "port_room" "Ports do not fit into a node's maps.";
    FloatingAddress "floating_address" "No node holds a floating address, or its hook fails.";
    DnsName "dns_name" "A name in the zone gets no answer, or perhaps an outdated one.";
    Routes "routes" "A `mesh.routes` label hides an address of the cluster.";
    LabelIgnored "label_ignored" "A label is from an old release, or was not restored.";
    PolicyIgnored "policy_ignored" "A label that looks like network policy has no effect.";
    PolicyPeer "policy_peer" "A rule names a service that does not exist.";
    Bandwidth "bandwidth" "A bandwidth limit is not in force.";
    PidsLimit "pids_limit" "A task has reached its process limit.";
    CpuLimit "cpu_limit" "A task keeps being throttled at its CPU limit.";
    Symptom "symptom" "A counter of a task or of a node's uplink keeps showing a problem.";
    Ejected "ejected" "A node sends no new connections to a backend that fails them.";
    TasksMissing "tasks_missing" "A problem keeps some of a service's tasks from running.";
    TasksFailing "tasks_failing" "Tasks run, but have failed lately or report an error.";
    TasksWaiting "tasks_waiting" "Tasks wait for a node whose daemon is silent.";
    TasksStaying "tasks_staying" "Tasks stay on a drained node, because their data is there.";
    TasksStopping "tasks_stopping" "Tasks of a removed deployer or service are slow to stop.";
    CutConnections "cut_connections" "A task's stop has cut connections that were in use.";
    VolumeCopies "volume_copies" "Another node has, or may have, data that a task lacks.";
    VolumesDefault "volumes_default" "An upgrade has made services wait for their data.";
    Update "update" "An update is paused, or was rolled back.";
    Autoscale "autoscale" "Autoscaling lacks measurements.";
    Rebalance "rebalance" "A task could not be moved to another node.";
    Discovery "discovery" "Traefik bypasses a VIP.";
    Job "job" "Tasks of a job failed, or cannot run.";
    Templates "templates" "A service of an earlier release does not fill in its templates.";
    SharedImage "shared_image" "At most one node has a service's shared image.";
    Shim "shim" "The process that supervises a task does not answer.";
    Damaged "damaged" "A node cannot read one of its state files.";
    Share "share" "A service or container takes most of a resource that a node is short of.";
    Stalled "stalled" "A write to a node's disk, or a program that meshd runs, hangs.";
}

/// A problem that a node detects itself.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct NodeWarning {
    /// A [`Kind::name`]. It is a string because later versions add kinds.
    pub kind: String,
    /// The id and name of the affected service.
    pub service: Option<(ServiceId, String)>,
    /// The other node that the warning is about.
    pub peer: Option<NodeId>,
    /// The problem, its cause and its remedy. The text omits the node's name, so that equal
    /// warnings of several nodes can be merged.
    pub text: String,
}

impl NodeWarning {
    /// The maximum number of warnings that a node reports.
    pub const MAX: usize = 32;
    /// The maximum length of each string, in characters.
    pub const LENGTH_MAX: usize = 1024;

    /// A warning about the node itself. The text is reduced to one line, and truncated if
    /// necessary.
    #[must_use]
    pub fn new(kind: Kind, text: &str) -> Self {
        let text = one_line(text).chars().take(Self::LENGTH_MAX).collect();
        Self { kind: kind.name().to_owned(), service: None, peer: None, text }
    }

    /// Whether the warning is within the limits that managers accept.
    #[must_use]
    pub fn fits(&self) -> bool {
        let service = self.service.iter().map(|(_, name)| name);
        let mut texts = [&self.kind, &self.text].into_iter().chain(service);
        texts.all(|text| text.chars().count() <= Self::LENGTH_MAX)
    }
}

/// A warning as it is shown to users.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Warning {
    /// [`Kind::name`].
    pub kind: String,
    /// The ids and names of the affected nodes.
    pub nodes: Vec<(NodeId, String)>,
    /// The id and name of the affected service.
    pub service: Option<(ServiceId, String)>,
    /// The other node that the warning is about, such as a manager that `nodes` cannot reach.
    pub peer: Option<NodeId>,
    /// The complete one-line message.
    pub text: String,
    /// If the warning quotes a task's error, the cause of that error.
    pub cause: Option<Cause>,
    /// `text` without the advice to run `meshctl service why`. `None` if `text` has no such advice.
    pub brief: Option<String>,
}

impl Warning {
    /// A warning that names no node and no service. The text is reduced to one line.
    #[must_use]
    pub fn new(kind: Kind, text: &str) -> Self {
        let (kind, text) = (kind.name().to_owned(), one_line(text));
        Self { kind, nodes: Vec::new(), service: None, peer: None, text, cause: None, brief: None }
    }
}

/// Reduces a text to one line without control characters. Warnings quote the output of tasks, which
/// could otherwise send escape sequences to the user's terminal.
pub(super) fn one_line(text: &str) -> String {
    plain_line(text.trim())
}
