//! A snapshot of the services and attached containers in the store, with their network policy
//! rules.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ipnetwork::IpNetwork;
use mesh_api::{FlowPeerKind as Kind, PolicyRule, WorkloadPolicy};
use mesh_control::{
    policy::{closing_networks, records},
    store::Store,
};
use mesh_types::{
    EndpointId, NetworkId, NodeId, Protocol,
    binding::Bindings,
    multicast,
    policy::{Direction, Mode, POLICY, PolicyRecord, ResolvedRule, RulePeer},
    record::NO_SERVICE,
    spec::PortSpec,
    task::{EndpointLease, InterfaceKind},
    traffic::Identity,
};

/// A protocol and a port number.
pub(crate) type Port = (Protocol, u16);

#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Workloads {
    by_identity: BTreeMap<Identity, Workload>,
    /// Indexes the workloads by kind and lower-case name. If an attached container is a backend of
    /// a service, its name maps to that service.
    by_name: BTreeMap<(Kind, String), Identity>,
    /// Each node's name and addresses, the advertised address first.
    pub(super) nodes: BTreeMap<NodeId, (String, [IpAddr; 2])>,
    /// The floating addresses.
    pub(crate) floating: BTreeSet<IpAddr>,
    /// The overlays that carry multicast.
    pub(crate) multicast: BTreeSet<NetworkId>,
    /// The names of the networks, in lower case.
    pub(super) networks: BTreeSet<String>,
}

/// What network policy applies to: a service, or an attached container that is not a backend of any
/// service.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Workload {
    pub(crate) identity: Identity,
    pub(crate) kind: Kind,
    pub(crate) name: String,
    pub stack: Option<String>,
    pub(crate) is_on_host_network: bool,
    pub(crate) networks: BTreeSet<NetworkId>,
    /// The nodes that run the workload's tasks.
    pub(crate) nodes: BTreeSet<NodeId>,
    pub(crate) endpoints: Vec<EndpointId>,
    /// The workload's VIPs, and its tasks' addresses on overlay networks.
    pub(crate) addresses: Vec<IpAddr>,
    /// The ranges for which the workload is its overlays' gateway.
    pub(crate) routes: Vec<IpNetwork>,
    /// The workload's published ports. A port with `mode=host` is paired with the one node on which
    /// it answers.
    pub(crate) ports: BTreeSet<(PortSpec, Option<NodeId>)>,
    /// The places to which a service restricts its ports.
    pub(crate) bindings: Bindings,
    /// The workload's policy rules. The default value allows all inbound and outbound connections.
    pub(crate) policy: PolicyRecord,
    /// The names of the workload's networks that have the label `mesh.policy=deny`.
    pub(crate) closed_by: Vec<String>,
    /// The directions in which a deployer's confinement bounds the workload's rules.
    pub(crate) confined: Vec<Direction>,
    /// The services for which this attached container is a backend. Each of a container's
    /// interfaces can serve a different service. Empty if the workload is itself a service.
    pub(crate) serves: Vec<Identity>,
}

impl Workloads {
    pub fn from_store(store: &Store) -> Self {
        let mut all = Self::default();
        let nodes = store.nodes.values().filter(|node| !node.status.has_left());
        all.nodes.extend(nodes.map(|it| (it.id, (it.name().into(), [it.address.ip(), it.vtep]))));
        all.networks.extend(store.networks.values().map(|it| it.spec.name.to_ascii_lowercase()));
        all.floating.extend(store.floating_addresses().map(|(address, _)| address));
        let multicast = store.networks.values().filter(|it| multicast::is_on(&it.spec.options));
        all.multicast.extend(multicast.map(|it| it.id));
        all.add_services(store);
        all.add_attachments(store);
        for (range, service) in store.routes() {
            let gateway = all.by_identity.get_mut(&Identity::of_service(service.id));
            gateway.into_iter().for_each(|it| it.routes.push(range));
        }
        let may_deny = store.networks.values().any(|it| it.spec.labels.contains_key(POLICY));
        // `closing_networks` scans all workloads, so cache its result for workloads with the same
        // networks.
        let mut cache = BTreeMap::new();
        for record in records(store) {
            let Some(workload) = all.by_identity.get_mut(&record.workload) else { continue };
            if may_deny {
                let names = cache.entry(workload.networks.clone());
                let names = names.or_insert_with(|| closing_networks(store, record.workload));
                workload.closed_by = names.clone();
            }
            workload.policy = record;
        }
        all
    }

    fn add_services(&mut self, store: &Store) {
        for service in store.services.values().filter(|service| !service.removing) {
            let spec = &service.spec;
            let is_confined = |direction: &Direction| {
                service.confinements.values().any(|it| it.rules(*direction).is_some())
            };
            let mut workload = Workload {
                confined: Direction::BOTH.into_iter().filter(is_confined).collect(),
                identity: Identity::of_service(service.id),
                kind: Kind::Service,
                name: spec.name.clone(),
                stack: spec.stack().map(str::to_owned),
                is_on_host_network: spec.task.host_network,
                networks: spec.networks.iter().map(|joined| joined.network).collect(),
                addresses: service.vips.iter().map(|(_, vip)| *vip).collect(),
                ports: service.ports.iter().map(|port| (*port, None)).collect(),
                bindings: service.bindings(),
                ..Workload::default()
            };
            for task in store.tasks.of(service.id).filter(|task| !task.status.state.is_final()) {
                let Some(node) = task.node else { continue };
                task.leases.iter().for_each(|lease| workload.add_interface(node, lease));
                workload.ports.extend(task.host_ports.iter().map(|port| (*port, Some(node))));
            }
            self.insert(workload);
        }
    }

    fn add_attachments(&mut self, store: &Store) {
        for attachment in store.attachments.values() {
            let (spec, node) = (&attachment.spec, attachment.node);
            let own = Identity::of_task(NO_SERVICE, attachment.id);
            let served = spec.interfaces.iter().map(|it| attachment.services.get(&it.ifname));
            let owners: Vec<_> =
                served.map(|it| it.map_or(own, |id| Identity::of_service(*id))).collect();
            // If the container is a backend of any services, the first service's policy also covers
            // the container's default-route interface (`gw0`) and its host ports.
            let gateway = owners.iter().copied().find(|it| *it != own).unwrap_or(own);
            self.by_name.insert((Kind::Attachment, spec.name.to_ascii_lowercase()), gateway);
            if owners.contains(&own) {
                let (kind, name) = (Kind::Attachment, spec.name.clone());
                let serves = owners.iter().copied().filter(|it| *it != own).collect();
                self.insert(Workload { identity: own, kind, name, serves, ..Workload::default() });
            }
            for (index, lease) in attachment.leases.iter().enumerate() {
                if let Some(owner) = self.by_identity.get_mut(owners.get(index).unwrap_or(&gateway))
                {
                    owner.add_interface(node, lease);
                }
            }
            if let Some(owner) = self.by_identity.get_mut(&gateway) {
                owner.ports.extend(spec.ports().into_iter().map(|port| (port, Some(node))));
            }
        }
    }

    pub(crate) fn insert(&mut self, workload: Workload) {
        self.by_name.insert((workload.kind, workload.name.to_ascii_lowercase()), workload.identity);
        self.by_identity.insert(workload.identity, workload);
    }

    pub fn iter(&self) -> impl Iterator<Item = &Workload> {
        self.by_identity.values()
    }

    pub(crate) fn get(&self, identity: Identity) -> Option<&Workload> {
        self.by_identity.get(&identity)
    }

    /// Finds the workload whose policy rules apply to `identity`. Usually that is the workload
    /// itself. An attached container without rules follows the first service that uses it as a
    /// backend and has rules.
    pub(super) fn rule_owner(&self, identity: Identity) -> Option<&Workload> {
        let own = self.get(identity)?;
        let served = own.serves.iter().filter_map(|service| self.get(*service));
        std::iter::once(own).chain(served).find(|it| it.mode().is_some()).or(Some(own))
    }

    pub(super) fn named(&self, kind: Kind, name: &str) -> Option<&Workload> {
        self.get(*self.by_name.get(&(kind, name.to_ascii_lowercase()))?)
    }

    /// Resolves a service name as a policy rule in `stack` would: first within that stack, then as
    /// a full name.
    pub(super) fn service(&self, name: &str, stack: Option<&str>) -> Option<&Workload> {
        let own = stack.and_then(|stack| self.named(Kind::Service, &format!("{stack}_{name}")));
        own.filter(|it| it.stack.as_deref() == stack).or_else(|| self.named(Kind::Service, name))
    }

    pub(crate) fn at_address(&self, address: IpAddr) -> Option<&Workload> {
        self.iter().find(|it| it.addresses.contains(&address))
    }

    /// The service that has a route to an address.
    pub(crate) fn gateway_to(&self, address: IpAddr) -> Option<&Workload> {
        self.iter().find(|it| it.routes.iter().any(|it| it.contains(address)))
    }

    /// The service through which `workload` reaches an address on one of its overlays.
    pub(crate) fn gateway(&self, workload: Identity, address: IpAddr) -> Option<&Workload> {
        let gateway = self.gateway_to(address)?;
        let is_shared = !self.get(workload)?.networks.is_disjoint(&gateway.networks);
        (is_shared && gateway.identity != workload).then_some(gateway)
    }

    /// The workload that answers at a published port of a node, with its target port. Of services
    /// that share the port, it is the one that names the `called` address.
    pub(crate) fn publisher(
        &self,
        (node, called): (NodeId, IpAddr),
        port: Port,
    ) -> Option<(&Workload, Port)> {
        let publishers = self.iter().filter_map(|workload| {
            let (spec, _) = workload.ports.iter().find(|(spec, only)| {
                (spec.protocol, spec.published) == port && only.is_none_or(|only| only == node)
            })?;
            Some((workload, *spec))
        });
        let (workload, spec) = publishers
            .min_by_key(|(workload, spec)| workload.bindings.is_elsewhere(*spec, called))?;
        Some((workload, (spec.protocol, spec.target)))
    }

    /// Returns the selector that a policy rule of `owner` would use to name `peer`. Returns `None`
    /// if the peer's name would instead resolve to another service in the owner's stack.
    pub(super) fn rule_peer(&self, owner: &Workload, peer: &Workload) -> Option<RulePeer> {
        if peer.kind == Kind::Attachment {
            return Some(RulePeer::Container(peer.name.clone()));
        }
        let selects_peer = |name: &&str| {
            self.service(name, owner.stack.as_deref())
                .is_some_and(|it| it.identity == peer.identity)
        };
        let name = peer.short_name().into_iter().chain([peer.name.as_str()]).find(selects_peer)?;
        Some(RulePeer::Service(name.to_owned()))
    }
}

impl Workload {
    fn add_interface(&mut self, node: NodeId, lease: &EndpointLease) {
        self.nodes.insert(node);
        self.endpoints.push(lease.endpoint);
        if matches!(lease.kind, InterfaceKind::Overlay { .. }) {
            self.networks.extend(lease.kind.network());
            self.addresses.extend(lease.addresses().map(|address| address.ip()));
        }
    }

    /// The service's name in its stack's Compose file.
    pub(super) fn short_name(&self) -> Option<&str> {
        self.name.strip_prefix(self.stack.as_deref()?)?.strip_prefix('_')
    }

    /// Whether the rules are enforced or only audited; `None` if neither inbound nor outbound
    /// connections are restricted.
    pub(super) fn mode(&self) -> Option<Mode> {
        let PolicyRecord { mode, inbound, outbound, .. } = &self.policy;
        (inbound.is_some() || outbound.is_some()).then_some(*mode)
    }

    /// The target ports behind the workload's published ports.
    pub(super) fn targets(&self) -> impl Iterator<Item = Port> {
        self.ports.iter().map(|(spec, _)| (spec.protocol, spec.target))
    }

    pub fn describe(&self) -> WorkloadPolicy {
        let describe = |ResolvedRule { rule, workloads }: &ResolvedRule| {
            use RulePeer::{Container, Label, Service, Stack};
            let selects = matches!(rule.peer, Service(_) | Stack(_) | Label(..) | Container(_));
            PolicyRule { rule: rule.to_string(), selects: selects.then_some(workloads.len()) }
        };
        let [inbound, outbound] =
            Direction::BOTH.map(|it| Some(self.policy.rules(it)?.iter().map(describe).collect()));
        WorkloadPolicy {
            name: self.name.clone(),
            kind: self.kind,
            stack: self.stack.clone().unwrap_or_default(),
            mode: self.mode().map_or("open".to_owned(), |mode| mode.to_string()),
            inbound,
            outbound,
            closed_by: self.closed_by.clone(),
        }
    }
}
