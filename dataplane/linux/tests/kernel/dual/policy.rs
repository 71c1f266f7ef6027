//! Tests network policy with real sockets, over IPv4 and IPv6. The test cluster has these tasks:
//!
//! | service | on node 1 | on node 2 |
//! |---|---|---|
//! | `web` | `a`, the only backend, which also has host ports | `b` |
//! | `api` | `c`, and `r` with an externally routed IPv6 address | |
//! | `db` | | `d` |
//!
//! Related scenarios share a cluster, because setting one up takes longer than running them.

mod changes;
mod connections;
mod counts;
mod lifecycle;
mod packets;
mod paths;
mod probe;
mod table;

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use mesh_linux::RawMap;
use mesh_net_types::{
    ids::ServiceId,
    net::Protocol::{Tcp, Udp},
    policy::{Direction, Mode, PolicyRecord, ResolvedRule, Rule, RulePeer, parse_rules},
    record::EndpointState,
    spec::PortSpec,
    traffic::Identity,
};

use self::{paths::Path, probe::Prober};
use super::{A, C, D, ipv6::add_routed};
use crate::{
    cluster::{self, Cluster, Encryption, OTHER, Overlay},
    family::Family::V6,
    host::ip,
    node::{INGRESS, WEB, endpoint},
};

const DB: ServiceId = ServiceId::from_bits(2);
const SERVICES: [(&str, ServiceId); 3] = [("web", WEB), ("api", OTHER), ("db", DB)];
/// The ids of the tasks `b` and `r`.
const B: u8 = 2;
const R: u8 = 5;

/// The ports on which all tasks, both nodes and the external host answer test connections.
const PORTS: [u16; 2] = [80, 81];
/// A port for a scenario's own server.
const SPARE: u16 = 82;
/// A port without a server.
const CLOSED: u16 = 83;
/// A server port that is higher than its clients' ports. It catches code that assumes that the
/// client has the higher port.
const HIGH: u16 = 50_051;
/// `web` publishes each of its ports at that port's number plus this offset. Its host ports
/// (`mode=host`) add [`HOST_OFFSET`] instead.
const PUBLISHED_OFFSET: u16 = 8000;
const HOST_OFFSET: u16 = 10;

/// Stands for a missing policy label, which allows all connections in that direction.
pub(crate) const OPEN: &str = "";
/// A service, its `mesh.allow-from` and its `mesh.allow-to`.
type Labels<'a> = (&'a str, &'a str, &'a str);
/// Labels that deny all inbound and outbound connections of every service.
const ISOLATED: [Labels; 3] = all("none", "none");

/// The same labels for every service.
const fn all<'a>(from: &'a str, to: &'a str) -> [Labels<'a>; 3] {
    [("web", from, to), ("api", from, to), ("db", from, to)]
}

fn identity(service: &str) -> Identity {
    Identity::of_service(SERVICES.iter().find(|it| it.0 == service).unwrap().1)
}

/// Builds the policy record that a manager would send for these labels. Any `stack=` rule resolves
/// to `api` and `db`.
pub(crate) fn record((service, from, to): Labels, mode: Mode) -> PolicyRecord {
    let resolve = |rule: Rule| {
        let workloads = match &rule.peer {
            RulePeer::Service(name) => [identity(name)].into(),
            RulePeer::Stack(_) => ["api", "db"].map(identity).into(),
            _ => [].into(),
        };
        ResolvedRule { rule, workloads }
    };
    let rules = |text: &str, direction| {
        let parse = || parse_rules(text, direction).unwrap().into_iter().map(resolve).collect();
        (text != OPEN).then(parse)
    };
    PolicyRecord {
        workload: identity(service),
        name: service.to_owned(),
        mode,
        inbound: rules(from, Direction::Inbound),
        outbound: rules(to, Direction::Outbound),
    }
}

/// The two-node cluster with the services `web`, `api` and `db`, laid out as in the module's
/// documentation.
struct Site {
    prober: Prober,
    cluster: Cluster,
}

impl Site {
    fn new(name: &str) -> Self {
        Self::with_modes(name, [cluster::Mode::default(); 2])
    }

    fn over(name: &str, encryption: Encryption) -> Self {
        Self::with_modes(name, [cluster::Mode { encryption, ..Default::default() }; 2])
    }

    fn with_modes(name: &str, modes: [cluster::Mode; 2]) -> Self {
        let mut cluster = Cluster::new(name, &modes).with_ipv6(Overlay::DualStack);
        let ports = |offset: u16| {
            let both = |target: u16| {
                [Tcp, Udp].map(|protocol| PortSpec { protocol, target, published: target + offset })
            };
            [PORTS[0], PORTS[1], SPARE, CLOSED, HIGH].map(both).concat()
        };
        cluster.published().ports = ports(PUBLISHED_OFFSET);
        for (task, on, id, service) in
            [("a", 1, A, WEB), ("b", 2, B, WEB), ("c", 1, C, OTHER), ("d", 2, D, DB)]
        {
            cluster.plug_as(task, on, cluster.interfaces(id.into(), service == WEB), service);
        }
        cluster.set_state("b", EndpointState::Starting);
        let gw0 = cluster.records_mut().endpoints.get_mut(&(INGRESS, endpoint(101))).unwrap();
        gw0.host_ports = ports(HOST_OFFSET);
        add_routed(&mut cluster);
        let site = Self { prober: Prober::new(&cluster), cluster };
        site.route_via(2);
        site
    }

    /// Chooses the node to which the router sends packets for the IPv6 address of the task `r`.
    fn route_via(&self, node: u64) {
        let router = self.cluster.netns("router");
        ip(&format!("-n {router} route replace {}/64 via {}", V6.task(0), V6.node(node)));
    }

    /// Replaces all network policies. This takes effect in the next reconciliation round.
    fn stage(&mut self, records: impl IntoIterator<Item = PolicyRecord>) {
        let keyed = records.into_iter().map(|record| (record.workload, Arc::new(record)));
        self.cluster.records_mut().policies = keyed.collect();
    }

    /// Replaces all policies on both nodes.
    fn apply(&mut self, labels: &[Labels], mode: Mode) {
        println!("{mode:?}: {labels:?}");
        self.stage(labels.iter().map(|labels| record(*labels, mode)));
        self.cluster.settle();
    }

    fn enforce(&mut self, labels: &[Labels]) {
        self.apply(labels, Mode::Enforce);
    }

    /// See [`Prober::check`].
    #[track_caller]
    fn check(&self, paths: &[Path]) -> usize {
        self.prober.check(&self.cluster, paths)
    }

    fn map(&self, node: u64, name: &str) -> RawMap {
        RawMap::open(&self.cluster.pin(node, name)).unwrap()
    }

    /// Removes all entries of a map on both nodes.
    fn empty(&self, name: &str) {
        for map in [1, 2].map(|node| self.map(node, name)) {
            map.dump(100_000).unwrap().iter().for_each(|(key, _)| map.delete(key).unwrap());
        }
    }

    /// Starts each scenario without rules, and continues after a failure to report all of them.
    fn run(mut self, scenarios: &[Scenario]) {
        let mut failed = Vec::new();
        for (name, scenario) in scenarios {
            println!("--- {name}");
            self.enforce(&[]);
            if catch_unwind(AssertUnwindSafe(|| scenario(&mut self))).is_err() {
                println!("{}", self.cluster.report());
                failed.push(name);
            }
        }
        assert!(failed.is_empty(), "these scenarios failed: {failed:?}");
    }
}

type Scenario = (&'static str, fn(&mut Site));

/// Pairs each scenario with its name.
macro_rules! named {
    ($($name:ident),* $(,)?) => { &[$((stringify!($name), $name)),*] };
}
use named;
