//! Signs the server certificates of the remote API.

use std::{collections::HashMap, net::IpAddr, sync::Arc, time::SystemTime};

use anyhow::{Context as _, Result};
use mesh_control::{model::Cluster, store::Store};
use rustls::ServerConfig;
use rustls_pki_types::ServerName;

use crate::{
    node::{manager::signer::signing_root, state::Node},
    pki::Root,
    tls::remote_api::{self, SERVER_LIFE},
};

/// The error for combining users with an external CA. Such a CA may trust every client that has a
/// certificate from its root, so a user with the viewer role could obtain a manager's certificate
/// from it.
pub(in crate::node) const NO_EXTERNAL_CA: &str = "a cluster cannot have both users and an \
    external CA: remove one of them, or connect through ssh://. \
    See /usr/share/doc/mesh/docs/access.md#certificates";
const CONFIGS_MAX: usize = 64;

/// The root CA that currently signs certificates, or `None` if an external CA signs on its behalf.
pub(super) fn own_root(cluster: &Cluster) -> Option<Root> {
    let root = signing_root(cluster);
    cluster.spec.external_cas.iter().all(|ca| ca.root != root.cert_pem).then_some(root)
}

/// The listener's TLS configurations. Each address that clients dial gets its own certificate, so
/// a new address works at once, and a certificate does not disclose the host's other networks.
#[derive(Default)]
pub(super) struct ServerConfigs {
    /// Whether clients come to log in, and so need no certificate.
    is_for_login: bool,
    configs: HashMap<Inputs, (SystemTime, Arc<ServerConfig>)>,
}

/// What a configuration is made from.
#[derive(PartialEq, Eq, Hash)]
struct Inputs {
    addresses: [IpAddr; 2],
    roots: Vec<String>,
}

impl ServerConfigs {
    pub(super) fn for_login() -> Self {
        Self { is_for_login: true, ..Self::default() }
    }

    /// Returns the TLS configuration for a client that connected to this host's address `local`.
    pub(super) fn get(&mut self, node: &Node, local: IpAddr) -> Result<Arc<ServerConfig>> {
        let (member, manager) = node.manager()?;
        let (root, former) = manager.raft.read(roots)?;
        let inputs = Inputs {
            addresses: [local, member.settings.borrow().address.ip()],
            roots: former.iter().chain([&root]).map(|root| root.cert_pem.clone()).collect(),
        };
        self.configs
            .retain(|_, (created, _)| created.elapsed().is_ok_and(|age| age < SERVER_LIFE / 2));
        if let Some((_, config)) = self.configs.get(&inputs) {
            return Ok(Arc::clone(config));
        }
        let mut names = node.machine.options.api_names.0.clone();
        names.extend(inputs.addresses.map(|address| address.to_string()));
        names.push(node.machine.facts.hostname.clone());
        names.extend(local.is_loopback().then(|| "localhost".to_owned()));
        // Drop the names that are not valid host names, since a node may have such a name.
        names.retain(|name| ServerName::try_from(name.as_str()).is_ok());
        names.dedup();
        let now = SystemTime::now();
        let configure =
            if self.is_for_login { remote_api::login_server } else { remote_api::server };
        let config = configure((&root, former.as_slice()), member.identity().cluster, names, now)?;
        if self.configs.len() >= CONFIGS_MAX {
            self.configs.clear();
        }
        self.configs.insert(inputs, (now, Arc::clone(&config)));
        Ok(config)
    }
}

/// The root CA that currently signs, and the earlier roots that users' client bundles may still
/// trust, newest first.
fn roots(store: &Store) -> Result<(Root, Vec<Root>)> {
    let cluster = store.cluster.as_ref().context("this manager has not received the store yet")?;
    let outgoing = cluster.ca_rotation.iter().map(|_| (&cluster.ca_cert_pem, &cluster.ca_key_pem));
    let retired = store.retired_roots.iter().map(|root| (&root.cert_pem, &root.key_pem));
    let former = outgoing.chain(retired).filter(|(_, key)| !key.is_empty());
    let root = |(cert, key): (&String, &String)| Root {
        cert_pem: cert.clone(),
        key_pem: key.clone().into(),
    };
    Ok((own_root(cluster).context(NO_EXTERNAL_CA)?, former.map(root).collect()))
}
