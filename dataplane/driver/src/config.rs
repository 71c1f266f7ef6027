//! The settings that stay the same while a node runs.

use std::{
    net::{IpAddr, SocketAddr},
    path::PathBuf,
};

use mesh_linux::{Balancer, EngineConfig, MapSizes, PublishOn};
use mesh_net_types::{NodeNumber, record::NodeRecord, subnets::NODE_LOCAL_RANGE};
use mesh_paths::probe::Limits;

use crate::event::{self, Event};

/// What encrypts a node's overlay packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BackendChoice {
    /// The packet process, or the kernel if that cannot start.
    Auto,
    /// The packet process.
    User,
    /// The kernel's XFRM.
    Kernel,
}

/// A node's settings. Begin with [`Config::new`], and change what you need.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Config {
    /// The node's number, address and ports, which must be those of its record, and what else
    /// shapes the kernel's state.
    pub engine: EngineConfig,
    /// An existing directory, from which a restarted program takes over.
    pub state_dir: PathBuf,
    /// `publish_on` as an operator has set it, if at all. With a state directory of release 0.2,
    /// `all` keeps the narrower meaning that it had there.
    pub chosen_publish_on: Option<PublishOn>,
    /// What balances published ports.
    pub balancer: Balancer,
    /// What encrypts.
    pub encryption_backend: BackendChoice,
    /// Whether the node is behind a NAT that admits no connections. XFRM cannot serve it then.
    pub outbound_only: bool,
    /// The program's own UDP ports, from which no encrypted packet may leave.
    pub reserved_ports: Vec<u16>,
    /// The Mbit/s that this node relays for each peer. 0 means no limit.
    pub relay_rate_limit: u32,
    /// How many nodes probe each node. All nodes must agree.
    pub probe_limits: Limits,
    /// Gets each event, on the thread that has caused it. It must not block.
    pub on_event: fn(Event<'_>),
}

impl Config {
    /// The settings of a node whose tunnels end at the local address `vtep`. BPF objects are pinned
    /// in `pin_dir`, where a bpffs is mounted if there is none. No two nodes may share a directory.
    #[must_use]
    pub fn new(node: NodeNumber, vtep: IpAddr, state_dir: PathBuf, pin_dir: PathBuf) -> Self {
        let engine = EngineConfig {
            node,
            vtep,
            uplink: None,
            publish_on: PublishOn::All,
            pin_dir,
            ipvs_netns: "mesh-lb".to_owned(),
            vxlan_port: 4789,
            esp_port: NodeRecord::ESP_PORT,
            via_device: false,
            copy_dscp: false,
            encrypt_in_bpf: true,
            force_clsact: false,
            gateway_range: NODE_LOCAL_RANGE,
            maps: MapSizes::default(),
        };

        Self {
            engine,
            state_dir,
            chosen_publish_on: None,
            balancer: Balancer::Ebpf,
            encryption_backend: BackendChoice::Auto,
            outbound_only: false,
            reserved_ports: Vec::new(),
            relay_rate_limit: 0,
            probe_limits: Limits::DEFAULT,
            on_event: event::log,
        }
    }

    /// The engine's settings, without encryption in BPF where it cannot be used. The kernel's
    /// verifier takes long to check that code.
    pub(crate) fn engine_to_load(&self) -> EngineConfig {
        let mut engine = self.engine.clone();
        if self.encryption_backend == BackendChoice::Kernel || engine.vtep.is_ipv6() {
            engine.encrypt_in_bpf = false;
        }
        engine
    }

    /// Where encrypted packets arrive.
    pub(crate) fn esp(&self) -> SocketAddr {
        SocketAddr::new(self.engine.vtep, self.engine.esp_port)
    }
}
