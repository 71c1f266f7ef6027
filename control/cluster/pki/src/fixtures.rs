//! Fixtures shared by the tests of connections between nodes.
#![expect(clippy::unwrap_used, reason = "only tests call this")]

use std::time::{Duration, SystemTime};

use mesh_control::model::Role;
use mesh_types::{ClusterId, NodeId, NodeNumber};

use crate::{
    self as pki, Root, Subject,
    identity::{Identity, Lock},
};

/// A test cluster's root CA, which issues node identities.
#[derive(Debug)]
pub struct Cluster {
    pub id: ClusterId,
    pub root: Root,
}

impl Cluster {
    pub fn new(id: u128) -> Self {
        let id = ClusterId::from_bits(id);
        Self { id, root: Root::generate(id, SystemTime::now()).unwrap() }
    }

    pub fn node(&self, n: u64, role: Role) -> Identity {
        self.node_since(n, role, SystemTime::now())
    }

    pub fn node_since(&self, n: u64, role: Role, since: SystemTime) -> Identity {
        let subject = Subject { node: NodeId::from_bits(u128::from(n)), role, cluster: self.id };
        let key_pem = pki::generate_key().unwrap();
        let public = pki::public_key(&key_pem).unwrap();
        let lifetime = Duration::from_secs(7200);
        Identity {
            node: subject.node,
            number: NodeNumber::new(n).unwrap(),
            voter: NodeNumber::new(n).unwrap(),
            spare_pem: Default::default(),
            cluster: self.id,
            role,
            ca_pem: self.root.cert_pem.clone(),
            cert_pem: self.root.sign(subject, &public, lifetime, since).unwrap(),
            key_pem,
            data_key: [n as u8; 32],
            lock: Lock::Off,
        }
    }

    pub fn digest(&self) -> [u8; 32] {
        self.root.digest().unwrap()
    }
}
