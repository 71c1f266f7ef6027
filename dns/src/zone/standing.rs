//! Decides how far a server of the zone can trust what it knows.
//!
//! A node cannot tell dead managers from ones that go on without it. So a node denies names only
//! if it follows a manager, or if enough managers attest that there is no quorum. The others keep
//! giving the addresses that they know, and fewer of them the more signs they have of a cut.

use std::collections::BTreeSet;

use mesh_net_types::{
    NodeNumber, Revision,
    record::{NodeRecord, RecordSet},
};

/// A node's contact with the managers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Contact {
    /// It follows a manager that has a quorum.
    Managed,
    /// It has missed no change, and knows that no quorum exists: see [`rules_out_quorum`].
    Halted,
    /// It has no such manager, and knows of no change that it has missed.
    Unmanaged,
    /// It has missed changes, or has just started and may have.
    Behind,
}

/// How far a node has followed the zone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Version {
    /// The last revision that it has received.
    pub revision: Revision,
    /// A digest of each name with its meaning. A node without the ingress network has none.
    pub digests: Option<BTreeSet<u64>>,
}

impl Version {
    /// Whether this peer may know a lease that `own` lacks. The revision alone does not tell: most
    /// change no lease, a node persists only some, and a dying leader's last reaches few nodes.
    #[must_use]
    pub fn supersedes(&self, own: &Self) -> bool {
        self.revision > own.revision && (self.digests.is_none() || self.digests != own.digests)
    }
}

/// Whether too few voters are left for a quorum. Each entry comes from another voter that has no
/// leader, and lists all voters.
#[must_use]
pub fn rules_out_quorum(leaderless: &[&BTreeSet<NodeNumber>]) -> bool {
    let Some(voters) = leaderless.first() else { return false };
    leaderless.iter().all(|others| others == voters) && 2 * leaderless.len() >= voters.len()
}

/// What a server can know. It answers all else with SERVFAIL, so that resolvers ask another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    /// It knows the whole zone.
    Current,
    /// It knows every name, since nobody can change one. But nobody replaces a task either, so it
    /// does not answer for a service whose tasks are all out of its reach.
    Halted,
    /// A lost quorum would explain what it sees. It denies no name, and answers only for services
    /// of which it reaches a task.
    Unconfirmed,
    /// It reaches no peer, and yet follows managers among them. So its probes say nothing about
    /// its peers. It ignores them, and is otherwise like [`Self::Unconfirmed`].
    Deaf,
    /// It misses much of the cluster, which may well go on. It gives only floating addresses, and
    /// applies no wildcard.
    Minority,
    /// The cluster does go on without it, so a floating address may have another service too.
    Behind,
    /// It has lost managers and workers alike, and knows only the floating addresses that it holds.
    CutOff,
}

impl Standing {
    /// The standing of the node `own`, to which the data paths of the `silent` nodes do not answer.
    #[must_use]
    pub fn of(
        own: NodeNumber,
        records: &RecordSet,
        silent: &BTreeSet<NodeNumber>,
        contact: Contact,
    ) -> Self {
        let is_silent = |node: &&NodeRecord| silent.contains(&node.number);
        let peers = records.nodes.values().filter(|node| !node.lost && node.number != own);
        let missed = peers.clone().filter(is_silent).count();
        let misses_workers = peers.clone().filter(is_silent).any(|node| !node.manager);
        let reached = peers.count() - missed;

        let managers = records.nodes.values().filter(|node| node.manager);
        let missed_managers = managers.clone().filter(is_silent).count();
        let misses_quorum = 2 * missed_managers > managers.count();

        // One of two nodes must outlive the other, and a cluster's only manager its workers.
        let is_alone = reached == 0 && missed > 1;
        let is_outnumbered =
            (is_alone && missed_managers > 0) || (misses_quorum && missed > reached);

        // Silent managers alone are what a lost quorum looks like.
        let is_apart = is_outnumbered && misses_workers;

        match contact {
            Contact::Managed if !is_alone => Self::Current,
            Contact::Managed if missed_managers > 0 => Self::Deaf,
            Contact::Behind if is_apart => Self::CutOff,
            Contact::Behind => Self::Behind,
            Contact::Unmanaged | Contact::Halted if is_apart && is_alone => Self::CutOff,
            Contact::Unmanaged | Contact::Halted if is_apart => Self::Minority,
            Contact::Halted => Self::Halted,
            Contact::Managed | Contact::Unmanaged => Self::Unconfirmed,
        }
    }
}
