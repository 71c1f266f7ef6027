//! Derives the data plane's settings from the daemon's options and the node's membership.

use std::net::IpAddr;

use mesh_control::model::GatewayRange;
use mesh_driver::{BackendChoice, Config};
use mesh_linux::{Balancer, PublishOn};
use mesh_paths::probe::Limits;
use mesh_types::NodeNumber;

use super::{map_sizes, metrics};
use crate::{
    node::base::persist::Settings,
    options::{self, Options},
};

/// The node number that the data plane uses while the node is in no cluster.
pub(crate) const STANDALONE_NODE: NodeNumber = NodeNumber::MIN;

/// The settings of a cluster member that the data plane needs.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Facts {
    /// The node's number.
    pub(crate) node: NodeNumber,
    /// The node's tunnel endpoint.
    pub(crate) vtep: IpAddr,
    /// VXLAN's UDP port.
    pub(crate) vxlan_port: u16,
    /// The address range of the tasks' gateway interfaces (`gw0`).
    pub(crate) gateway_range: GatewayRange,
    /// Whether published ports answer on all interfaces, rather than only the uplink, when
    /// `publish_on` is not set.
    pub(crate) publishes_everywhere: bool,
    /// Whether published ports also answer at local addresses that are assigned to no interface,
    /// such as the addresses of `local` routes.
    pub(crate) publishes_at_routes: bool,
}

impl Facts {
    pub(crate) fn new(node: NodeNumber, settings: &Settings) -> Self {
        Self {
            node,
            vtep: settings.local_vtep(),
            vxlan_port: settings.data_path_port,
            gateway_range: settings.gateway_range,
            publishes_everywhere: settings.publishes_everywhere,
            publishes_at_routes: settings.publishes_at_routes,
        }
    }

    /// Placeholder values for a node without settings. They suffice for a teardown, which finds
    /// kernel objects by their BPF pins and their names.
    pub(crate) fn unknown() -> Self {
        Self {
            node: STANDALONE_NODE,
            vtep: IpAddr::from([0, 0, 0, 0]),
            vxlan_port: 0,
            gateway_range: GatewayRange::default(),
            publishes_everywhere: true,
            publishes_at_routes: true,
        }
    }
}

/// The settings outside a cluster.
pub(crate) fn standalone(options: &Options) -> Config {
    let mut config = member(options, Facts::unknown());
    config.engine = config.engine.without_cluster();
    // IPVS balances only the published ports of services.
    config.balancer = Balancer::Ebpf;
    config
}

/// The settings in a cluster.
pub(crate) fn member(options: &Options, facts: Facts) -> Config {
    let mut config =
        Config::new(facts.node, facts.vtep, options.state_dir.clone(), options.pin_dir.clone());

    let default_publish_on = match (facts.publishes_everywhere, facts.publishes_at_routes) {
        (true, true) => PublishOn::All,
        (true, false) => PublishOn::Assigned,
        (false, _) => PublishOn::Uplink,
    };

    let engine = &mut config.engine;
    engine.uplink = options.uplink.clone();
    engine.publish_on = options.publish_on.clone().unwrap_or(default_publish_on);
    engine.ipvs_netns = options.ipvs_netns.clone();
    engine.vxlan_port = facts.vxlan_port;
    engine.esp_port = options.esp_port;
    engine.via_device = options.vxlan_via_device;
    engine.copy_dscp = options.copy_dscp;
    engine.encrypt_in_bpf = options.encrypt_in_bpf;
    engine.gateway_range = facts.gateway_range.subnet();
    engine.maps = map_sizes::of(options);

    config.chosen_publish_on = options.publish_on.clone();
    config.balancer = match options.balancer {
        options::Balancer::Ebpf => Balancer::Ebpf,
        options::Balancer::Ipvs => Balancer::Ipvs,
    };
    config.encryption_backend = match options.encryption_backend {
        options::BackendChoice::Auto => BackendChoice::Auto,
        options::BackendChoice::User => BackendChoice::User,
        options::BackendChoice::Kernel => BackendChoice::Kernel,
    };
    config.relay_rate_limit = options.relay_rate_limit;
    config.probe_limits = limits(options);
    config.on_event = metrics::on_event;
    config
}

/// Returns how many nodes probe each node's data path. Tests set `--fault-watchers` to make a small
/// cluster probe as a large one does, with only a few watchers per node.
fn limits(options: &Options) -> Limits {
    match options.fault_watchers {
        0 => Limits::DEFAULT,
        watchers => Limits { peers: 0, watchers, quorum: Limits::DEFAULT.quorum.min(watchers) },
    }
}
