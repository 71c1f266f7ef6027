//! The state of a lab's machines, as `lab ps` lists it.

use std::{
    net::{Ipv4Addr, Ipv6Addr},
    path::PathBuf,
};

use serde::{Deserialize, Serialize};

use super::Lab;
use crate::{
    daemon, machine,
    topology::{Family, Member, Role},
};

/// The state of a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NodeState {
    /// The daemon is running. For the client and the router, the machine is up.
    Running,
    /// The machine is up, its daemon is not.
    Stopped,
    /// The machine itself is gone.
    Crashed,
}

impl NodeState {
    /// The state as `lab ps` prints it.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Stopped => "stopped",
            Self::Crashed => "crashed",
        }
    }
}

/// One machine in `lab ps`. The field names appear in its output, so they must not change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Row {
    /// The machine's name, which is also its hostname.
    pub name: String,
    /// The machine's role in the lab.
    pub role: Role,
    /// The IPv4 address at which other machines reach this one, or `0.0.0.0` in a lab without IPv4.
    pub address: Ipv4Addr,
    /// The machine's IPv6 address. It is `::` in a lab without IPv6, and for a node that is not
    /// directly on the underlay switch.
    pub address6: Ipv6Addr,
    /// The name of the machine's network namespace.
    pub netns: String,
    /// The daemon's pid, if it is running. The client and the router have none.
    pub pid: Option<i32>,
    /// The machine's current state.
    pub state: NodeState,
    /// The API's socket; none for client and router.
    pub socket: Option<PathBuf>,
    /// The daemon's state directory; none for client and router.
    pub state_dir: Option<PathBuf>,
}

impl Lab {
    /// Returns the rows of `lab ps`, one for each machine.
    #[must_use]
    pub fn ps(&self) -> Vec<Row> {
        self.members().into_iter().map(|member| self.row(member)).collect()
    }

    fn row(&self, member: Member) -> Row {
        let Member { name, role, address, address6 } = member;
        let has = |family| self.record.topology.families.has(family);
        let address = if has(Family::Ipv4) { address } else { Ipv4Addr::UNSPECIFIED };
        let address6 = if has(Family::Ipv6) { address6 } else { Ipv6Addr::UNSPECIFIED };
        let node = role.is_node();
        let pid = if node { daemon::pid(&self.places, &name) } else { None };
        let state = match machine::init_pid(&self.places, &name) {
            None => NodeState::Crashed,
            Some(_) if node && pid.is_none() => NodeState::Stopped,
            Some(_) => NodeState::Running,
        };
        Row {
            netns: self.name.netns(&name),
            socket: node.then(|| self.places.socket(&name)),
            state_dir: node.then(|| self.places.state_dir(&name)),
            pid: pid.map(nix::unistd::Pid::as_raw),
            name,
            role,
            address,
            address6,
            state,
        }
    }
}
