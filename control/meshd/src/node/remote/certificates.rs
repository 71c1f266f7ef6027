//! Signs the certificates of users, and those of the listener.

use std::{
    collections::HashMap,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::{Duration, SystemTime},
};

use anyhow::{Context as _, Result};
use mesh_api::REMOTE_API_PORT;
use mesh_control::{
    model::{Cluster, User, UserCertificate},
    store::Store,
};
use mesh_server::{ApiError, users::Issuer};
use rustls::ServerConfig;
use rustls_pki_types::ServerName;

use crate::{
    node::{Node, clock, signer::signing_root},
    pki::{self, PkiError, Root},
    tls::remote_api::{self, SERVER_LIFE},
};

/// An external CA may trust every client with a certificate from its root. A viewer could then
/// obtain a manager's certificate from it.
pub(in crate::node) const NO_EXTERNAL_CA: &str = "a cluster cannot have both users and an \
    external CA: remove one of them, or connect through ssh://. \
    See /usr/share/doc/mesh/docs/access.md#certificates";
const CONFIGS_MAX: usize = 64;

fn own_root(cluster: &Cluster) -> Result<Root, ApiError> {
    let root = signing_root(cluster);
    if cluster.spec.external_cas.iter().any(|ca| ca.root == root.cert_pem) {
        return Err(ApiError::bad_request(NO_EXTERNAL_CA));
    }
    Ok(root)
}

fn unsigned(error: PkiError) -> ApiError {
    ApiError::internal(error.to_string())
}

impl Issuer for Node {
    fn issue(
        &self,
        cluster: &Cluster,
        name: &str,
        csr: &str,
        life: Duration,
    ) -> Result<UserCertificate, ApiError> {
        let key = pki::user::requested_key(csr).ok_or_else(|| {
            ApiError::bad_request(
                "--csr is not a signing request (PEM) for an ECDSA P-256 key: make one with \
                 `meshctl user request`",
            )
        })?;
        let root = own_root(cluster)?;
        root.sign_user((name, cluster.id), &key, life, SystemTime::now()).map_err(unsigned)
    }

    fn renew(
        &self,
        cluster: &Cluster,
        User { name, certificates, .. }: &User,
        held: &str,
    ) -> Result<([u8; 32], UserCertificate), ApiError> {
        let mut valid = certificates.iter().filter(|it| it.expires_ms > clock::wall_ms());
        let held = pki::parse_pem(held).ok();
        let Some(held) = held.filter(|held| valid.any(|it| it.digest == pki::digest(held))) else {
            return Err(ApiError::bad_request(format!(
                "this is not a valid certificate of user {name}: send the one of this connection"
            )));
        };
        let root = own_root(cluster)?;
        let next = root.renew_user((name, cluster.id), &held, certificates, SystemTime::now());
        Ok((pki::digest(&held), next.map_err(unsigned)?))
    }

    fn endpoint(&self) -> (String, bool) {
        let options = &self.machine.options;
        let port = options.api_addr.map_or(REMOTE_API_PORT, |address| address.port());
        let bound = options.api_addr.map(|address| address.ip()).filter(|ip| !ip.is_unspecified());
        let own = bound.or_else(|| Some(self.member().ok()?.settings.borrow().address.ip()));
        let host = options.api_names.0.first().cloned().or(own.map(|ip| ip.to_string()));
        let host = host.unwrap_or_else(|| self.machine.facts.hostname.clone());
        let addr = match host.parse() {
            Ok(ip) => SocketAddr::new(ip, port).to_string(),
            Err(_) => format!("{host}:{port}"),
        };
        (addr, options.api_addr.is_some())
    }
}

/// The listener's TLS configurations. Each address that clients dial gets its own certificate, so
/// a new address works at once, and a certificate does not disclose the host's other networks.
#[derive(Default)]
pub(super) struct ServerConfigs(HashMap<Inputs, (SystemTime, Arc<ServerConfig>)>);

/// What a configuration is made from.
#[derive(PartialEq, Eq, Hash)]
struct Inputs {
    addresses: [IpAddr; 2],
    roots: Vec<String>,
}

impl ServerConfigs {
    /// Returns the configuration for a connection to the address `local`.
    pub(super) fn get(&mut self, node: &Node, local: IpAddr) -> Result<Arc<ServerConfig>> {
        let (member, manager) = node.manager()?;
        let (root, former) = manager.raft.read(roots)?;
        let inputs = Inputs {
            addresses: [local, member.settings.borrow().address.ip()],
            roots: former.iter().chain([&root]).map(|root| root.cert_pem.clone()).collect(),
        };
        self.0.retain(|_, (made, _)| made.elapsed().is_ok_and(|age| age < SERVER_LIFE / 2));
        if let Some((_, config)) = self.0.get(&inputs) {
            return Ok(Arc::clone(config));
        }
        let mut names = node.machine.options.api_names.0.clone();
        names.extend(inputs.addresses.map(|address| address.to_string()));
        names.push(node.machine.facts.hostname.clone());
        names.extend(local.is_loopback().then(|| "localhost".to_owned()));
        // A node's name need not be a valid host name.
        names.retain(|name| ServerName::try_from(name.as_str()).is_ok());
        names.dedup();
        let now = SystemTime::now();
        let config = remote_api::server((&root, &former), member.identity().cluster, names, now)?;
        if self.0.len() >= CONFIGS_MAX {
            self.0.clear();
        }
        self.0.insert(inputs, (now, Arc::clone(&config)));
        Ok(config)
    }
}

/// The root that signs, and the earlier roots that bundles may trust, newest first.
fn roots(store: &Store) -> Result<(Root, Vec<Root>)> {
    let cluster = store.cluster.as_ref().context("this manager has not received the store yet")?;
    let outgoing = cluster.ca_rotation.iter().map(|_| (&cluster.ca_cert_pem, &cluster.ca_key_pem));
    let retired = store.retired_roots.iter().map(|root| (&root.cert_pem, &root.key_pem));
    let former = outgoing.chain(retired).filter(|(_, key)| !key.is_empty());
    let root = |(cert, key): (&String, &String)| Root {
        cert_pem: cert.clone(),
        key_pem: key.clone().into(),
    };
    Ok((own_root(cluster)?, former.map(root).collect()))
}
