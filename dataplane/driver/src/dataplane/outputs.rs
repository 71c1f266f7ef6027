//! What the driver publishes. [`Handle`](super::Handle) explains each value.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use mesh_dataplane::{
    Family,
    eject::BackendKey,
    floating::{election::Sites, routed::Offers},
    ports::Shortage,
};
use mesh_linux::{Balancer, Engine, HostRoutes, Report, SharedTable};
use mesh_net_types::{Mtu, Revision, TaskId, binding::NO_ROOM, load::Fault, traffic::Identity};
use tokio::sync::watch;

use super::{entrances::Entrances, held_ports, leases::Leases};
use crate::{channel::update, records::Generation};

/// How many network policy failures are reported as node warnings. The rest appear only in the log.
const POLICY_WARNINGS_MAX: usize = 8;

/// What the data plane has lately seen.
#[derive(Debug, Default)]
pub struct Activity {
    /// The uplink's name and index.
    pub uplink: (String, u32),
    /// The families in which the host has a default route.
    pub default_routes: BTreeSet<Family>,
    /// A number that changes whenever tasks send or receive packets.
    pub packets: u64,
    /// The backends that this node has ejected.
    pub ejected: Vec<(BackendKey, Fault)>,
    /// Whose ports do not fit into the maps. It is at least as new as the applied revision.
    pub port_shortages: Vec<Shortage>,
    /// See [`Engine::used_up_shares`].
    pub used_up_shares: Vec<(SharedTable, Identity)>,
    /// The tasks whose bandwidth limit is not in force, each with the reason.
    pub bandwidth_failures: Vec<(TaskId, String)>,
}

pub(super) struct Outputs {
    pub(super) applied: watch::Sender<Revision>,
    pub(super) applied_local: watch::Sender<Generation>,
    pub(super) host_routes: watch::Sender<HostRoutes>,
    pub(super) underlay_mtu: watch::Sender<Mtu>,
    pub(super) flows: watch::Sender<(u64, u64)>,
    pub(super) activity: watch::Sender<Activity>,
    pub(super) held_ports: watch::Sender<BTreeMap<String, String>>,
    pub(super) sites: watch::Sender<Option<Sites>>,
    pub(super) offers: watch::Sender<Option<Arc<Offers>>>,
    pub(super) entrances: watch::Sender<Entrances>,
    pub(super) advice: watch::Sender<Vec<String>>,
    pub(super) ipvs: watch::Sender<Option<String>>,
    pub(super) failure: watch::Sender<Option<String>>,
    pub(super) policy_failures: watch::Sender<Vec<String>>,
}

impl Outputs {
    pub(super) fn new() -> Self {
        Self {
            applied: watch::Sender::new(Revision::MIN),
            applied_local: watch::Sender::default(),
            host_routes: watch::Sender::default(),
            underlay_mtu: watch::Sender::new(Mtu::ETHERNET),
            flows: watch::Sender::default(),
            activity: watch::Sender::default(),
            held_ports: watch::Sender::default(),
            sites: watch::Sender::default(),
            offers: watch::Sender::default(),
            entrances: watch::Sender::default(),
            advice: watch::Sender::default(),
            ipvs: watch::Sender::default(),
            failure: watch::Sender::default(),
            policy_failures: watch::Sender::default(),
        }
    }

    pub(super) fn publish_failures(&self, report: &Report, engine: &Engine, leases: &Leases) {
        self.failure.send_replace(report.failures.first().map(|first| first.message.clone()));

        let warnings = report.policy_failures.iter().take(POLICY_WARNINGS_MAX);
        self.policy_failures.send_replace(warnings.cloned().collect());

        let mut unlimited = Vec::new();
        for (task, lease) in &leases.held {
            if let Some(why) = engine.limit_failures().get(&lease.netns) {
                unlimited.push((*task, why.clone()));
            }
        }
        self.activity.send_modify(|activity| activity.bandwidth_failures = unlimited);
    }

    /// Reports which published ports lack room, or were bound first by a local program. Logs each
    /// new conflict.
    pub(super) fn publish_held_ports(&self, engine: &Engine) {
        let shortages = engine.port_shortages().to_vec();
        self.activity.send_modify(|activity| activity.port_shortages = shortages);

        let held = held_ports::of(engine);
        for (port, program) in &held {
            if program != NO_ROOM && !self.held_ports.borrow().contains_key(port) {
                tracing::warn!(
                    reason = %format!("{program} had {port} first"),
                    "a published port does not answer on this node"
                );
            }
        }
        update(&self.held_ports, held);
    }

    /// Publishes which balancer is in use, if that changed.
    pub(super) fn publish_balancer(&self, engine: &Engine, ipvs_netns: &str) {
        let uses_ipvs = engine.balancer() == Balancer::Ipvs;
        if uses_ipvs && self.ipvs.borrow().is_none() {
            tracing::info!("IPVS balances published ports");
        }
        update(&self.ipvs, uses_ipvs.then(|| ipvs_netns.to_owned()));
    }
}
