//! Detects problems on this node by polling once a second. Most checks only read state that the
//! node already has.
//!
//! Every change of a warning costs an entry in the raft log. To keep changes rare, a problem must
//! last for several polls before it becomes a warning, and the numbers in a warning's text are
//! refreshed only now and then.

mod active;
mod bandwidth;
mod conflict;
mod contact;
mod cpu;
mod default_routes;
mod finding;
mod lan_addresses;
mod machine;
mod paths;
mod port_room;
mod replication;
mod resolver_shares;
mod shims;
mod slow_exits;
mod sources;
mod stalls;
mod symptoms;
mod table_shares;
mod tasks;

use std::{path::Path, pin::pin, sync::Arc, time::Duration};

use mesh_control::{
    events::Action,
    model::{NodeDescription, Role},
    warnings::{Kind, NodeWarning, Own, listed},
};
use mesh_server::node_api::events::LocalEvents;
use tokio::{sync::watch, time::timeout};

pub(crate) use self::sources::Sources;
use self::{
    active::{ActiveFindings, Published},
    finding::Finding,
};
use crate::{
    gossip::update,
    node::base::{clock, list_file::ListFile, persist::WARNINGS},
};

/// The poll interval. Durations are counted in polls instead of by the clock, so that time in which
/// the daemon was suspended does not count.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The interval, in polls, at which unchanged warnings about peers are sent to the managers again.
const REPEAT_EVERY: u64 = 4;

/// The destinations of warnings.
pub(crate) struct WarningSinks {
    /// The node's name.
    pub(crate) name: String,
    /// Publishes the warnings to this node's API.
    pub(crate) own: watch::Sender<Vec<NodeWarning>>,
    /// Sends the warnings to the managers, as part of the node's description.
    pub(crate) description: watch::Sender<NodeDescription>,
    pub(crate) events: Arc<LocalEvents>,
}

/// The checks, with what they remember between polls.
pub(crate) struct Checks {
    stalls: stalls::Stalls,
    stalled: ActiveFindings,
    others: OtherChecks,
    /// The warnings of `others`. A stall ends with the daemon whose operation hangs.
    file: ListFile<Published>,
}

impl Checks {
    /// Begins with the former daemon's warnings, and publishes those.
    pub(crate) fn resume(state_dir: &Path, sinks: &WarningSinks) -> Self {
        let file = ListFile::read(state_dir.join(WARNINGS));
        let active = ActiveFindings::inherit(file.items());
        sinks.show(active.warnings(), 0);

        Self {
            stalls: stalls::Stalls::default(),
            stalled: ActiveFindings::default(),
            others: OtherChecks { active, ..OtherChecks::default() },
            file,
        }
    }

    /// Persists the warnings for the next daemon, if they have changed.
    pub(crate) fn persist(&mut self) {
        self.file.persist(self.others.active.published());
    }

    /// Polls for problems once. `poll` counts the polls, from 1.
    pub(crate) async fn poll(&mut self, sources: &Sources<'_>, sinks: &WarningSinks, poll: u64) {
        self.stalls.test_directories(sources.options, poll);

        // The other checks may wait for the very operation that hangs. Their warnings then stay.
        let before = self.others.active.warnings();
        let mut others = pin!(self.others.poll(sources, sinks, poll));
        loop {
            let polled = timeout(POLL_INTERVAL, &mut others).await;
            for (action, warning) in self.stalled.record(Vec::from_iter(stalls::poll())) {
                sinks.publish(sources, action, warning);
            }

            // A stall goes first, so that the limit on reported warnings never drops it.
            let mut warnings = self.stalled.warnings();
            warnings.extend_from_slice(polled.as_ref().unwrap_or(&before));
            sinks.show(warnings, poll);

            if polled.is_ok() {
                return;
            }
        }
    }
}

/// All checks but that for stalls.
#[derive(Default)]
struct OtherChecks {
    active: ActiveFindings,
    managers: contact::Managers,
    machine: machine::Machine,
    tasks: tasks::Tasks,
    shims: shims::Shims,
    slow_exits: slow_exits::SlowExits,
    cpu_limits: cpu::CpuLimits,
    symptoms: symptoms::Symptoms,
    lans: lan_addresses::Lans,
}

impl OtherChecks {
    async fn poll(
        &mut self,
        sources: &Sources<'_>,
        sinks: &WarningSinks,
        poll: u64,
    ) -> Vec<NodeWarning> {
        let Self {
            active,
            managers,
            machine,
            tasks,
            shims,
            slow_exits,
            cpu_limits,
            symptoms,
            lans,
        } = self;

        // The state of a node that autolock has locked already tells the operator what is wrong.
        // Its inherited warnings stay, since their checks begin only after the unlock.
        if sources.identity().is_locked() {
            return active.warnings();
        }

        let records = Arc::clone(&sources.records.borrow());
        let is_removed = sources.settings.borrow().removed;
        let (mut found, mut shared) = (Vec::new(), None);
        // The state of a removed node says enough too.
        if !is_removed {
            found.extend(managers.poll(sources, &records));
            found.extend(replication::poll(sources));
            found.extend(paths::silent(sources, &records));
            found.extend(paths::lossy(sources, &records));
            found.extend(paths::lossy_ports(sources, &records));
            found.extend(paths::uninformed(sources, &records));
            found.extend(machine.poll(sources, &records, poll).await);
            found.extend(tasks.poll(sources, &records, poll).await);
            found.extend(lans.poll(sources, &records, poll));
            found.extend(shims.poll(sources));
            slow_exits.report(sources, poll);
            found.extend(port_room::poll(sources));
            found.extend(bandwidth::poll(sources));
            found.extend(table_shares::poll(sources));
            found.extend(resolver_shares::poll(sources));
            found.extend(floating_failures(sources));
            found.extend(stuck_addresses(sources));
            found.extend(cpu_limits.poll(sources, poll).await);
            found.extend(symptoms.poll(sources, poll).await);
            found.extend(symptoms::ejected(sources, &records));
            if let Some((finding, address)) = conflict::poll(sources, &records) {
                // This machine has the same address as another node. That explains why peers do not
                // answer, so report only the conflict and drop the warnings about individual peers.
                found.retain(|it| it.warning.peer.is_none());
                found.push(finding);
                shared = Some(address);
            }
        }
        sinks
            .description
            .send_if_modified(|it| std::mem::replace(&mut it.conflict, shared) != shared);

        for (action, warning) in active.record(found) {
            sinks.publish(sources, action, warning);
        }
        active.warnings()
    }
}

fn floating_failures(sources: &Sources<'_>) -> impl Iterator<Item = Finding> + use<> {
    let own = sources.floating.status.borrow().failure.clone();
    let own = own.map(|why| ("kernel", format!("cannot hold floating addresses: {why}")));
    let hook = sources.address_hooks.borrow().clone();
    let hook = hook.map(|why| ("hook", format!("{why}; it is called again until it succeeds")));
    let all = own.into_iter().chain(hook);
    all.map(|(detail, text)| Finding::new(Kind::FloatingAddress, 1, detail, &text))
}

/// The floating addresses that this node should have handed over.
fn stuck_addresses(sources: &Sources<'_>) -> Vec<Finding> {
    /// A better node would have taken them by then.
    const POLLS: u64 = 7;

    let mut found = Vec::new();
    for (reason, addresses) in &sources.floating.status.borrow().stuck {
        let addresses = Vec::from_iter(addresses.iter().map(ToString::to_string));
        let addresses = listed(&addresses);
        let text =
            format!("keeps floating address {addresses} for lack of a better node, but {reason}");
        found.push(Finding::new(Kind::FloatingAddress, POLLS, reason, &text));
    }

    for (detail, text) in sources.floating.status.borrow().routed.problems() {
        found.push(Finding::new(Kind::FloatingAddress, POLLS, detail, &text));
    }

    for (detail, text) in sources.floating.outgoing.problems() {
        found.push(Finding::new(Kind::FloatingAddress, POLLS, detail, &text));
    }

    for router in &sources.floating.status.borrow().silent_routers {
        let text = format!(
            "its router {router} has stopped answering its pings, so clients behind that router \
             may not reach it, and floating addresses prefer other nodes; check the filters of \
             the router and the switch, or restart meshd if pings are now dropped on purpose"
        );
        found.push(Finding::new(Kind::FloatingAddress, 1, router, &text).until_restart());
    }
    found
}

/// Updates `reported`, and returns whether to send it to the managers.
///
/// The managers drop warnings about a peer that is down, so warnings about peers are resent
/// periodically, in case the peer is back. This is cheap, since the managers write only changes.
fn report(reported: &mut Vec<NodeWarning>, warnings: &[NodeWarning], poll: u64) -> bool {
    let now = warnings.iter().filter(|it| is_reported(it)).take(NodeWarning::MAX);
    let before = std::mem::replace(reported, now.cloned().collect());
    let is_due = poll.is_multiple_of(REPEAT_EVERY) && reported.iter().any(|it| it.peer.is_some());
    is_due || before != *reported
}

/// Whether a warning is sent to the managers. The only exception is the warning that this node has
/// no session with a manager: by the time it could be delivered, it would no longer be true.
fn is_reported(warning: &NodeWarning) -> bool {
    warning.kind != Kind::NoSession.name()
}

impl WarningSinks {
    fn show(&self, warnings: Vec<NodeWarning>, poll: u64) {
        self.description.send_if_modified(|it| report(&mut it.warnings, &warnings, poll));
        update(&self.own, warnings);
    }

    fn publish(&self, sources: &Sources<'_>, action: Action, warning: NodeWarning) {
        let (kind, reason) = (&warning.kind, &warning.text);
        match action {
            Action::Remove => tracing::info!(kind, reason, "a warning has ended"),
            Action::Create | Action::Update => tracing::warn!(kind, reason, "a warning"),
        }
        let identity = sources.identity();
        // A warning that is reported to the managers becomes a cluster event. A manager's event
        // stream includes cluster events, so a local event would show the warning twice there.
        if identity.role == Role::Manager && is_reported(&warning) {
            return;
        }
        let own = Own { node: identity.node, name: &self.name, warnings: &[warning], advice: &[] };
        for warning in own.to_warnings() {
            let event = warning.event(action, clock::wall_ms());
            self.events.record(event.kind.name(), action.name(), event.id, event.attributes);
        }
    }
}

#[cfg(test)]
mod tests {
    use mesh_types::NodeId;

    use super::*;

    #[test]
    fn only_a_warning_about_a_peer_is_repeated() {
        let sent = |finding: Finding| -> Vec<u64> {
            let (mut reported, warnings) = (Vec::new(), [finding.warning]);
            (1..=9).filter(|poll| report(&mut reported, &warnings, *poll)).collect()
        };
        let clock = Finding::new(Kind::Clock, 1, "", "ahead");
        assert_eq!(sent(clock.clone()), [1]);
        assert_eq!(sent(clock.with_peer(NodeId::from_bits(2))), [1, 4, 8]);
    }
}
