//! Gathers all that the desired state is computed from.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use mesh_dataplane::{
    Attachment, EncryptedLink, Input, NetnsId, Options, Ports, Underlay, eject::BackendKey,
    layer2::Layer2,
};
use mesh_types::{ids::NodeNumber, net::Mtu, record::RecordSet};

use super::Engine;
use crate::{bpf::BpfPath, netns::Netns};

/// What the caller has learned about the paths to other nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Peers {
    withdrawn: BTreeSet<NodeNumber>,
    withdrawn_encrypted: BTreeSet<NodeNumber>,
    path_mtu: BTreeMap<NodeNumber, Mtu>,
    clear_path_mtu: BTreeMap<NodeNumber, Mtu>,
}

/// All inputs of the desired state.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Inputs {
    node: NodeNumber,
    records: Arc<RecordSet>,
    pub(super) underlay: Underlay,
    attachments: Vec<Attachment>,
    peers: Peers,
    ejected: BTreeSet<BackendKey>,
    pub(super) last_resorts: BTreeSet<BackendKey>,
    encrypted_link: Option<EncryptedLink>,
    ports: Arc<Ports>,
    ipvs_link: Option<u32>,
    options: Options,
    pub(super) layer2: Layer2,
}

impl Inputs {
    pub(super) fn borrowed(&self) -> Input<'_> {
        Input {
            node: self.node,
            records: &self.records,
            underlay: &self.underlay,
            attachments: &self.attachments,
            withdrawn: &self.peers.withdrawn,
            ejected: &self.ejected,
            last_resorts: &self.last_resorts,
            withdrawn_sealed: &self.peers.withdrawn_encrypted,
            sealed: self.encrypted_link.as_ref(),
            path_mtu: &self.peers.path_mtu,
            clear_path_mtu: &self.peers.clear_path_mtu,
            ports: &self.ports,
            options: &self.options,
            ipvs: self.ipvs_link,
            layer2: &self.layer2,
        }
    }
}

impl Engine {
    /// Sets the nodes whose endpoints get no new flows, from the next reconciliation on.
    pub fn set_withdrawn(&mut self, nodes: BTreeSet<NodeNumber>) {
        self.peers.withdrawn = nodes;
    }

    /// Like [`Engine::set_withdrawn`], for endpoints on encrypted networks: sets the nodes that
    /// encrypted packets do not reach.
    pub fn set_withdrawn_encrypted(&mut self, nodes: BTreeSet<NodeNumber>) {
        self.peers.withdrawn_encrypted = nodes;
    }

    /// Sets the path MTU to each node for encrypted traffic, as the size of the largest inner IP
    /// packet. It takes effect at the next reconciliation. An unlisted node gets the encrypted
    /// link's MTU.
    pub fn set_path_mtu(&mut self, path_mtu: BTreeMap<NodeNumber, Mtu>) {
        self.peers.path_mtu = path_mtu;
    }

    /// Like [`Engine::set_path_mtu`], for unencrypted traffic.
    pub fn set_clear_path_mtu(&mut self, path_mtu: BTreeMap<NodeNumber, Mtu>) {
        self.peers.clear_path_mtu = path_mtu;
    }

    pub(super) fn inputs(&mut self, tasks: &BTreeMap<NetnsId, Netns>) -> Result<Inputs, String> {
        let underlay = self.underlay()?;
        self.ports.follow(self.config.node, &self.records, &underlay);
        self.ports.check_owners(&self.bpf, &underlay);

        Ok(Inputs {
            node: self.config.node,
            records: Arc::clone(&self.records),
            underlay,
            attachments: self.tasks.attachments(tasks),
            peers: self.peers.clone(),
            ejected: self.backends.ejector.ejected(),
            last_resorts: self.backends.due_last_resorts(),
            encrypted_link: self.encryption.link.clone(),
            ports: Arc::clone(&self.ports.owners),
            ipvs_link: self.balancing.ipvs_link,
            layer2: self.layer2(),
            options: Options {
                vxlan_port: self.config.vxlan_port,
                awaited_vxlan_port: self.awaited_vxlan_port,
                esp_port: self.config.esp_port,
                // During an upgrade, the BPF programs of releases 1 and 2 read the same `CONFIG`
                // map until they are replaced. They would write IPv4 outer headers even on an IPv6
                // underlay, so let the VXLAN device encapsulate meanwhile.
                via_device: self.config.via_device
                    || (self.config.vtep.is_ipv6() && self.is_migrating()),
                copy_dscp: self.config.copy_dscp,
                encrypt_in_bpf: *self.bpf.path() == BpfPath::On,
                change_type: self.host.features.change_type,
                policy_routing: self.host.policy_routing.clone(),
                gateway_range: self.config.gateway_range,
            },
        })
    }
}
