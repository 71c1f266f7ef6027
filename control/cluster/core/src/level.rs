//! The cluster's level: the release whose features the cluster may use.
//!
//! During an upgrade, managers of two releases apply the same log. The older one halts at a command
//! or an enum value that it does not know. Worse, it silently drops an unknown field, so that its
//! store diverges. So nothing new is written until [`Store::level`] has risen, which the leader
//! proposes once every node runs the new release ([`next`]). The level never falls. An operator can
//! hold it ([`Store::held_level`]) to keep the way back open. A node's own files, too, must
//! therefore stay readable by the last release until the level rises.
//!
//! Only two releases meet: [`Level::OWN`] and [`Level::OLDEST`]. A store below the oldest level can
//! be opened, but takes no write until it has risen. `store::replay` has what the entries of such a
//! store need.
//!
//! # Adding a field, a command or a value
//!
//! 1. Give a new field `#[serde(default)]`, with a default that means "as before".
//! 2. Refuse the feature with [`Store::check_current`] in [`Command::check`], and remove a new
//!    field from the reports of nodes before they are proposed.
//! 3. If [`Store::apply`] is to handle an existing command differently, even only in the text of a
//!    rejection, test [`Store::is_current`] there: all managers must switch at the same log entry.
//! 4. If stored objects must change, do that once, in the level's file of `store::migrate`.
//!
//! A new field in a record or in a call between nodes needs no level: an older node drops the
//! field, and requests all records again once it is upgraded. A new *value* would make the whole
//! message unreadable, so it must wait for the level. Nodes receive the cluster's level in the
//! response to each report.

mod number;

use std::collections::{BTreeMap, BTreeSet};

pub use mesh_types::spec::HOLD_LABEL;
use mesh_types::{NodeNumber, spec::holds_level};

pub use self::number::Level;
use crate::{
    command::{Command, Rejection},
    model::{Node, NodeDescription, Role},
    store::Store,
    warnings::listed,
};

const MANUAL: &str = "See /usr/share/doc/mesh/docs/upgrading.md";

impl Store {
    /// Whether the cluster has this build's level, so that what this release adds may be used.
    #[must_use]
    pub fn is_current(&self) -> bool {
        self.level >= Level::OWN
    }

    /// Refuses what this release adds until the store [is current](Self::is_current). `feature`
    /// names it, as in "the label mesh.volumes=any". This is not for [`Store::apply`].
    ///
    /// # Errors
    /// [`Rejection::Precondition`] names the nodes to upgrade, and the hold.
    pub fn check_current(&self, feature: &str) -> Result<(), Rejection> {
        if self.is_current() {
            return Ok(());
        }

        let present = self.nodes.values().filter(|node| !node.status.has_left());
        let old = present.filter(|node| node.description.level < Level::OWN);
        let mut names: Vec<&str> = old.map(Node::name).collect();
        names.sort_unstable();

        let mut steps = Vec::new();
        if !names.is_empty() {
            steps.push(format!("upgrade meshd on {}", listed(&names)));
        }
        if self.held_level().is_some() {
            steps.push("release the hold with `meshctl swarm update --hold-level=false`".into());
        }
        if steps.is_empty() {
            steps.push("try again in a few seconds, when all managers have answered".into());
        }

        Err(Rejection::Precondition(format!(
            "{feature} needs level {}, and the cluster has level {}: {}. {MANUAL}#mixed-versions",
            Level::OWN,
            self.level,
            steps.join(", and "),
        )))
    }

    /// The level that the cluster must not exceed, if an operator holds it.
    ///
    /// [`Store::apply`] does not enforce the hold: an older manager halts at a
    /// [`Command::RaiseLevel`] above its level, so the leader keeps that entry out of the log.
    #[must_use]
    pub fn held_level(&self) -> Option<Level> {
        let is_held = holds_level(&self.cluster.as_ref()?.spec.labels);
        is_held.then(|| self.required_level())
    }

    /// Limits `wanted` to what the hold and the nodes' releases allow. A node that is down counts,
    /// because it may return with its release.
    #[must_use]
    pub fn allowed_level(&self, wanted: Level) -> Level {
        let present = self.nodes.values().filter(|node| !node.status.has_left());
        let limits = present.map(|node| node.description.level).chain(self.held_level());

        limits.fold(wanted, Level::min).max(self.required_level())
    }

    /// The level that a node's release must have.
    fn required_level(&self) -> Level {
        self.level.max(Level::OLDEST)
    }

    /// Whether a node's release cannot take part in this cluster.
    pub(crate) fn is_too_old(&self, node: &NodeDescription) -> bool {
        node.level < self.required_level()
    }

    /// Says why nodes that are [too old](Self::is_too_old) cannot take part, and what to do.
    /// `nodes` names them.
    pub(crate) fn too_old_message(&self, nodes: &str) -> String {
        let required = self.required_level();
        format!(
            "the meshd of {nodes} is too old: this cluster needs release 0.{required} or later. \
             Upgrade meshd there, or `meshctl node rm` a member that is gone for good. {MANUAL}"
        )
    }

    /// Refuses the join or the session of a node whose release cannot take part in this cluster.
    ///
    /// # Errors
    /// [`Rejection::Precondition`] names the node and the remedy.
    pub fn check_node_level(&self, node: &NodeDescription) -> Result<(), Rejection> {
        if self.is_too_old(node) {
            let name = format!("node {}", node.hostname);
            return Err(Rejection::Precondition(self.too_old_message(&name)));
        }
        Ok(())
    }

    /// Whether the store still has the level of a release that this build does not run beside.
    #[must_use]
    pub fn is_below_oldest(&self) -> bool {
        self.level < Level::OLDEST
    }

    /// Refuses all writes but a rise while the store is below [`Level::OLDEST`]. A manager of that
    /// store's release would misread them.
    ///
    /// # Errors
    /// [`Rejection::Precondition`] names the remedy.
    pub fn check_writable(&self, command: &Command) -> Result<(), Rejection> {
        if !self.is_below_oldest() || matches!(command, Command::RaiseLevel(_)) {
            return Ok(());
        }

        // A leader of the last release obeys a hold at any level.
        let hold = match self.held_level() {
            Some(_) => {
                ", and release the hold with `meshctl swarm update --hold-level=false` there"
            }
            None => "",
        };
        Err(Rejection::Precondition(format!(
            "the cluster has the level of release 0.{}, and this meshd changes nothing until most \
             managers run 0.{} or later: upgrade and start them{hold}. {MANUAL}#from-04-or-earlier",
            self.level,
            Level::OLDEST,
        )))
    }
}

/// The level that the cluster can be raised to, if any.
///
/// `members` maps raft's voters and learners to the levels that they reported to this leader.
/// Levels reported to an earlier leader are not used, because they may be stale. Below
/// [`Level::OLDEST`] it has only the voters.
#[must_use]
pub fn next(store: &Store, members: &BTreeMap<NodeNumber, Level>) -> Option<Level> {
    // Such a store takes no writes, so it could not even remove a manager that is gone. A majority
    // is enough to go on, and an older manager halts at this entry until it is upgraded.
    if store.is_below_oldest() {
        let upgraded = members.values().filter(|level| **level >= Level::OLDEST).count();
        return (2 * upgraded > members.len()).then_some(Level::OLDEST);
    }

    // The leader asks in every round, and nearly always the store is at this level.
    if store.level >= Level::OWN {
        return None;
    }

    // A manager that has yet to join or leave raft may be of either release.
    let managers = store.nodes.values().filter(|node| node.spec.role == Role::Manager);
    let managers: BTreeSet<NodeNumber> = managers.map(Node::voter).collect();
    if !members.keys().eq(&managers) {
        return None;
    }

    let common = members.values().copied().fold(store.allowed_level(Level::OWN), Level::min);
    (common > store.level).then_some(common)
}

#[cfg(test)]
#[path = "level_tests.rs"]
mod tests;
