//! Whether a node meets a task's requirements: placement constraints, platforms, runtime, devices
//! and IPv6.

use ipnetwork::IpNetwork;
use mesh_types::{
    host_access::Denied,
    spec::{Constraint, ConstraintKey, Labels, Platform, TaskSpec},
};

use super::{Network, Node, NodeDescription};

impl Node {
    /// Whether the node can run a task, considering only properties that rarely change.
    #[must_use]
    pub fn suits(&self, task: &TaskSpec) -> bool {
        self.runs(task)
            && self.denies(task).is_none()
            && self.satisfies(&task.constraints)
            && self.is_one_of(&task.platforms)
    }

    /// Why the node cannot give its tasks the IPv6 addresses of a network. `None` if it can, or if
    /// the network has none.
    pub(crate) fn lacks_ipv6_for(&self, network: &Network) -> Option<String> {
        let (description, name) = (&self.description, &network.spec.name);
        (network.spec.ipv6.is_some() && !description.ipv6)
            .then(|| format!("no IPv6 in the kernel for network {name}"))
    }

    /// Whether an image for these platforms runs on the node. An empty list matches every node.
    #[must_use]
    pub fn is_one_of(&self, platforms: &[Platform]) -> bool {
        let NodeDescription { architecture: own, os, .. } = &self.description;
        let is_match = |platform: &Platform| {
            let wanted = &platform.architecture;
            (wanted.is_empty() || architecture(wanted) == architecture(own))
                && (platform.os.is_empty() || platform.os == *os)
        };
        platforms.is_empty() || platforms.iter().any(is_match)
    }

    /// Whether the node has the task's runtime. A node that lists no runtimes passes this check.
    #[must_use]
    pub fn runs(&self, task: &TaskSpec) -> bool {
        let runtimes = &self.description.runtimes;
        runtimes.is_empty() || runtimes.contains(task.runtime.name())
    }

    /// Returns a privilege or device that the task asks for but the node does not allow, if there
    /// is one.
    pub(crate) fn denies<'a>(&self, task: &'a TaskSpec) -> Option<Denied<'a>> {
        self.description.allowed_access.denies(&task.container.host_access)
    }

    /// Whether the node satisfies all these constraints.
    #[must_use]
    pub fn satisfies(&self, constraints: &[Constraint]) -> bool {
        constraints.iter().all(|constraint| {
            let value = constraint.value.as_str();
            let label =
                |labels: &Labels, name| labels.get(name).map_or("", String::as_str) == value;
            let description = &self.description;
            let is_match = match &constraint.key {
                ConstraintKey::Id => self.id.to_string() == value,
                ConstraintKey::Hostname => description.hostname.eq_ignore_ascii_case(value),
                ConstraintKey::Role => self.spec.role.name().eq_ignore_ascii_case(value),
                ConstraintKey::Ip => {
                    value.parse().is_ok_and(|net: IpNetwork| net.contains(self.address.ip()))
                }
                ConstraintKey::Os => description.os.eq_ignore_ascii_case(value),
                ConstraintKey::Architecture => architecture(&description.architecture)
                    .eq_ignore_ascii_case(architecture(value)),
                ConstraintKey::Label(name) => label(&self.spec.labels, name),
                ConstraintKey::EngineLabel(name) => label(&description.engine_labels, name),
            };
            is_match == constraint.equal
        })
    }
}

/// Converts the kernel's name of an architecture to the name that images use.
fn architecture(name: &str) -> &str {
    match name {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        name => name,
    }
}
