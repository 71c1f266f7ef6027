//! All that the desired state is computed from.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use mesh_dataplane::{
    Attachment, EncryptedLink, Input, Options, Ports, Underlay, egress::Holding, eject::BackendKey,
    layer2::Layer2,
};
use mesh_net_types::{ids::NodeNumber, net::Mtu, record::RecordSet};

/// What the caller has learned about the paths to other nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Peers {
    pub(super) withdrawn: BTreeSet<NodeNumber>,
    pub(super) withdrawn_encrypted: BTreeSet<NodeNumber>,
    pub(super) path_mtu: BTreeMap<NodeNumber, Mtu>,
    pub(super) clear_path_mtu: BTreeMap<NodeNumber, Mtu>,
    pub(super) holders: Holding,
}

/// All inputs of the desired state.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Inputs {
    pub(super) node: NodeNumber,
    pub(super) records: Arc<RecordSet>,
    pub(super) underlay: Underlay,
    pub(super) attachments: Vec<Attachment>,
    pub(super) peers: Peers,
    pub(super) ejected: BTreeSet<BackendKey>,
    pub(super) last_resorts: BTreeSet<BackendKey>,
    pub(super) encrypted_link: Option<EncryptedLink>,
    pub(super) ports: Arc<Ports>,
    pub(super) ipvs_link: Option<u32>,
    pub(super) options: Options,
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
            withdrawn_encrypted: &self.peers.withdrawn_encrypted,
            encrypted_link: self.encrypted_link.as_ref(),
            path_mtu: &self.peers.path_mtu,
            clear_path_mtu: &self.peers.clear_path_mtu,
            ports: &self.ports,
            options: &self.options,
            ipvs: self.ipvs_link,
            layer2: &self.layer2,
            holders: &self.peers.holders,
        }
    }
}
