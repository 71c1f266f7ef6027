//! Finds in the flows who calls a service and what it depends on. The cause of its clients' trouble
//! often lies with one of those.

use std::collections::BTreeMap;

use mesh_api::{Finding, Flow, FlowPeer, FlowPeerKind, Verdict};
use mesh_control::{model::Task, store::Store};
use mesh_types::ServiceId;

use super::{
    finding::{finding, note},
    policy,
    service::SERVICES_MAX,
    state::runs,
    tasks::{BACKENDS_MAX, InspectionReport},
};
use crate::{listed::listed, policy::workloads::Workloads};

/// A service, with up to [`SERVICES_MAX`] that call it and as many that it depends on.
#[derive(Debug)]
#[non_exhaustive]
pub struct Neighbourhood {
    service: ServiceId,
    /// The caller that the user named.
    from: Option<ServiceId>,
    callers: Vec<ServiceId>,
    /// The nearest come first.
    pub dependencies: Vec<Dependency>,
    /// Whether the service or that caller has traffic that is worth watching.
    pub is_in_use: bool,
}

/// A service that the checked one calls, directly or through others.
#[derive(Debug)]
#[non_exhaustive]
pub struct Dependency {
    client: ServiceId,
    client_name: String,
    pub server: ServiceId,
    /// The TCP port that is called, unless no connection to it has ever worked.
    pub port: Option<u16>,
}

impl Dependency {
    /// The problems of its tasks. They are only warnings, because the client may do without it.
    pub fn problems(&self, report: InspectionReport) -> impl Iterator<Item = Finding> {
        let problems = report.findings.into_iter().filter(|it| it.result >= Verdict::Warning);
        problems.map(|it| Finding {
            from: self.client_name.clone(),
            result: Verdict::Warning,
            ..it
        })
    }
}

fn service_of(peer: &FlowPeer) -> Option<ServiceId> {
    peer.id.parse().ok().filter(|_| peer.kind == FlowPeerKind::Service)
}

fn ends(flow: &Flow) -> Option<(ServiceId, ServiceId)> {
    service_of(&flow.source).zip(service_of(&flow.destination))
}

impl Neighbourhood {
    /// With `from`, other callers are left out.
    pub fn new(service: ServiceId, from: Option<ServiceId>, mut recent: Vec<&Flow>) -> Self {
        recent.sort_by(|a, b| b.rate.total_cmp(&a.rate));
        let (callers, dependencies) = (Vec::from_iter(from), Vec::new());
        let mut all = Self { service, from, callers, dependencies, is_in_use: false };
        let calls = Vec::from_iter(recent.iter().filter_map(|flow| Some((ends(flow)?, *flow))));
        let mut visited = 0;
        while let Some(client) = all.servers().get(visited).copied() {
            for &((_, server), flow) in calls.iter().filter(|(ends, _)| ends.0 == client) {
                if all.dependencies.len() < SERVICES_MAX && !all.servers().contains(&server) {
                    let has_worked = flow.connections > flow.refused + flow.denied;
                    let port = flow.port.filter(|_| has_worked && flow.protocol == "tcp");
                    let client_name = flow.source.name.clone();
                    all.dependencies.push(Dependency { client, client_name, server, port });
                }
            }
            visited += 1;
        }
        for ((client, _), _) in calls.iter().filter(|it| it.0.1 == service && from.is_none()) {
            if all.callers.len() < SERVICES_MAX && !all.callers.contains(client) {
                all.callers.push(*client);
            }
        }
        Self { is_in_use: recent.iter().any(|flow| all.has(flow)), ..all }
    }

    /// The service, and then its dependencies.
    pub fn servers(&self) -> Vec<ServiceId> {
        [self.service].into_iter().chain(self.dependencies.iter().map(|it| it.server)).collect()
    }

    /// The servers, and then the callers.
    pub fn services(&self) -> Vec<ServiceId> {
        let servers = self.servers();
        let callers = self.callers.iter().filter(|id| !servers.contains(id));
        servers.iter().chain(callers).copied().collect()
    }

    /// The service's tasks, and up to [`BACKENDS_MAX`] of each neighbour.
    pub fn tasks<'a>(&self, store: &'a Store) -> impl Iterator<Item = &'a Task> {
        let some = |id| store.tasks.of(id).filter(|it| runs(it)).take(BACKENDS_MAX);
        store.tasks.of(self.service).chain(self.services().into_iter().skip(1).flat_map(some))
    }

    /// Each client with its server. The last pair stands for the clients of published ports.
    pub(super) fn calls(&self) -> impl Iterator<Item = (ServiceId, ServiceId)> {
        let inward = self.callers.iter().map(|client| (*client, self.service));
        let outward = self.dependencies.iter().map(|it| (it.client, it.server));
        inward.chain(outward).chain([(self.service, self.service)])
    }

    fn has(&self, flow: &Flow) -> bool {
        let is_dependency = |id| self.dependencies.iter().any(|it| it.server == id);
        let is_own = |id| self.from == Some(id) || self.service == id || is_dependency(id);
        service_of(&flow.source).is_some_and(is_own)
            || self.from.is_none() && service_of(&flow.destination) == Some(self.service)
    }

    /// Reports the real connections that were denied or refused between two readings of the flows.
    pub fn failed_flows(&self, store: &Store, before: &[Flow], after: &[Flow]) -> Vec<Finding> {
        let key =
            |it: &Flow| (it.source.clone(), it.destination.clone(), it.protocol.clone(), it.port);
        let before = before.iter().filter(|it| self.has(it));
        let before = BTreeMap::from_iter(before.map(|it| (key(it), it)));
        let workloads = Workloads::from_store(store);
        let report = |flow: &Flow| {
            let new = |count: fn(&Flow) -> u64| {
                count(flow).saturating_sub(before.get(&key(flow)).map_or(0, |it| count(it)))
            };
            let (port, refused) = (flow.port?, new(|it| it.refused));
            let all = new(|it| it.connections).max(refused);
            let is_denied = new(|it| it.denied) > 0;
            let detail = if is_denied {
                let port = (flow.protocol.parse().ok()?, port);
                let rule = ends(flow).and_then(|ends| policy::denial(&workloads, ends, port));
                let labels = flow.forbidden_by.iter();
                let labels = listed(labels.map(|it| format!("{}'s {}", it.workload, it.label)));
                let rule = rule.unwrap_or_else(|| format!("to allow them, add a rule to {labels}"));
                format!("network policy denies its connections: {rule}")
            } else if refused > 0 {
                format!(
                    "{refused} of its {all} new connections were refused: check that it calls the \
                     right address and port, and that the server listens there"
                )
            } else {
                return None;
            };
            let to = format!("{}:{port}/{}", flow.destination.name, flow.protocol);
            // A server without IPv6 refuses each client once, before that falls back to IPv4.
            let server = service_of(&flow.destination).and_then(|id| store.services.get(&id));
            let has_ipv6 = server.is_some_and(|it| it.vips.iter().any(|(_, vip)| vip.is_ipv6()));
            Some(match has_ipv6 && !is_denied && refused * 2 <= all + 1 {
                true => note("flow", (&flow.source.name, &to), &(detail + ", with IPv6 too")),
                false => finding("flow", (&flow.source.name, &to), Verdict::Warning, detail),
            })
        };
        after.iter().filter(|it| self.has(it)).filter_map(report).take(SERVICES_MAX).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flow(from: u128, to: u128, refused: u64) -> Flow {
        let [source, destination] = [from, to].map(|number| FlowPeer {
            kind: FlowPeerKind::Service,
            name: format!("s{number}"),
            id: ServiceId::from_bits(number).to_string(),
            ..FlowPeer::default()
        });
        let (protocol, port) = ("tcp".to_owned(), Some(80));
        Flow { source, destination, protocol, port, refused, ..Flow::default() }
    }

    #[test]
    fn dependencies_are_followed_and_only_their_new_refusals_count() {
        let before = [flow(1, 2, 7), flow(3, 4, 0), flow(2, 3, 0), flow(4, 3, 0), flow(1, 5, 0)];
        let near = Neighbourhood::new(ServiceId::from_bits(2), None, before.iter().collect());
        assert_eq!(near.services(), [2, 3, 4, 1].map(ServiceId::from_bits));
        let after = [flow(1, 2, 7), flow(3, 4, 2), flow(1, 5, 9)];
        let found = near.failed_flows(&Store::default(), &before, &after);
        assert_eq!(Vec::from_iter(found.iter().map(|it| &it.to)), ["s4:80/tcp"]);
    }
}
