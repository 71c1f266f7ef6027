//! Issues certificates: with the root's key, or through the external CAs of that root.

use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, anyhow, ensure};
use mesh_control::{
    model::{Cluster, ExternalCa, Role},
    schedule::utc,
};
use mesh_types::{ClusterId, NodeId};
use rand::seq::SliceRandom as _;
use serde_json::{Value, json};

use crate::{
    cfssl,
    identity::Identity,
    node::base::clock,
    pki::{self, PublicKey, Root, Subject},
    rpc::{RpcError, RpcErrorKind},
    tls,
};

/// The signing profile with which an external CA is asked to cross-sign a new root.
const CROSS_PROFILE: &str = "CA";

/// A root, and the means to sign with it.
pub(super) struct Signer<'a> {
    pub(crate) root: &'a Root,
    pub(super) external: &'a [ExternalCa],
    /// This manager's identity. It is presented if an external CA asks for a client certificate.
    pub(crate) caller: Option<&'a Identity>,
}

/// A node's public key and its signing request in PEM.
pub(crate) type Applicant<'a> = (&'a PublicKey, Option<&'a str>);

/// Returns the time for a new certificate, unless this machine's clock is known to be behind.
/// `own` is the identity of the manager that signs, if it has one.
pub(crate) fn now(own: Option<&Identity>) -> Result<SystemTime> {
    /// The beginning of 2025. No release is older.
    const EARLIEST: Duration = Duration::from_secs(1_735_689_600);
    let now = SystemTime::now();
    let is_behind = now < SystemTime::UNIX_EPOCH + EARLIEST
        || own.is_some_and(|own| own.valid_only_from(now).is_some());
    ensure!(
        !is_behind,
        "this node issues no certificate, because its clock is behind, at {}: set the clock",
        utc(clock::epoch_ms(now))
    );
    Ok(now)
}

/// Returns the root that currently signs: the new one during a rotation.
pub(crate) fn signing_root(cluster: &Cluster) -> Root {
    let (cert, key) = match &cluster.ca_rotation {
        Some(next) => (&next.cert_pem, &next.key_pem),
        None => (&cluster.ca_cert_pem, &cluster.ca_key_pem),
    };
    Root { cert_pem: cert.clone(), key_pem: key.clone().into() }
}

/// Issues a node's certificate. While the root CA is being rotated, the result also contains the
/// new root, cross-signed by the old one.
pub(crate) async fn sign(
    cluster: &Cluster,
    (node, role): (NodeId, Role),
    applicant: Applicant<'_>,
    caller: Option<&Identity>,
) -> Result<String, RpcError> {
    let signer =
        Signer { root: &signing_root(cluster), external: &cluster.spec.external_cas, caller };
    let lifetime = Duration::from_secs(cluster.spec.certificate_secs);
    let leaf = signer.leaf(Subject { node, role, cluster: cluster.id }, applicant, lifetime).await;
    let leaf = leaf.map_err(|error| {
        let error = mesh_types::error_chain(&error);
        tracing::warn!(%node, error, "cannot issue a node's certificate");
        RpcError::new(RpcErrorKind::Unavailable, error)
    })?;
    Ok(leaf + cluster.ca_rotation.as_ref().map_or("", |next| &next.cross_pem))
}

impl Signer<'_> {
    fn urls(&self) -> Vec<&str> {
        let own = self.external.iter().filter(|ca| ca.root == self.root.cert_pem);
        own.map(|ca| ca.url.as_str()).collect()
    }

    pub(super) async fn leaf(
        &self,
        subject: Subject,
        (key, csr): Applicant<'_>,
        lifetime: Duration,
    ) -> Result<String> {
        if self.urls().is_empty() && !self.root.key_pem.is_empty() {
            return Ok(self.root.sign(subject, key, lifetime, now(self.caller)?)?);
        }
        let csr = csr.context("this cluster has an external CA: upgrade the node's meshd")?;
        let node = subject.node.to_string();
        let names = [json!({"O": subject.cluster.to_string(), "OU": pki::unit(subject.role)})];
        let request = json!({
            "certificate_request": csr,
            "hosts": [node],
            "subject": {"CN": node, "names": names},
        });
        self.ask(&request, |cert| check(self.root, cert, subject, key)).await
    }

    /// Signs the root that is to replace this one.
    pub(super) async fn cross(&self, next: &Root, cluster: ClusterId) -> Result<String> {
        if !self.root.key_pem.is_empty() {
            return Ok(self.root.cross_sign(next, cluster, now(self.caller)?)?);
        }
        ensure!(
            !next.key_pem.is_empty(),
            "the managers have the key of neither root: run `swarm ca --rotate` alone first"
        );
        let request = json!({"certificate_request": next.request()?, "profile": CROSS_PROFILE});
        self.ask(&request, |_| Ok(())).await
    }

    async fn ask(&self, request: &Value, check: impl Fn(&str) -> Result<()>) -> Result<String> {
        let tls = tls::web_client(&self.root.cert_pem, self.caller)?;
        let mut urls = self.urls();
        // Try the CAs in random order, so that one hung server does not come first and cause a
        // timeout on every retry.
        urls.shuffle(&mut rand::rng());
        let mut last_error =
            anyhow!("the managers do not have the root's key: give an --external-ca");
        for url in urls {
            let cert = cfssl::sign(url, tls.clone(), request).await;
            match cert.and_then(|cert| check(&cert).map(|()| cert)) {
                Ok(cert) => return Ok(cert),
                Err(error) => last_error = error.context(format!("--external-ca {url}")),
            }
        }
        Err(last_error)
    }
}

/// Validates a certificate that an external CA issued. The signing request came from the node and
/// is not trusted, and the CA may have copied names or the CA flag from it.
fn check(root: &Root, cert: &str, subject: Subject, key: &PublicKey) -> Result<()> {
    tls::accepts(&root.cert_pem, cert, subject.cluster)
        .context("it must sign with the root, for `server auth` and `client auth`")?;
    let cert = pki::parse_pem(cert)?;
    let matches = pki::subject(&cert)? == subject && PublicKey::of(&cert)? == *key;
    ensure!(matches, "its certificate does not match the node's names and key");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures;

    #[test]
    fn only_the_certificate_that_was_asked_for_is_passed_on() {
        let (ours, other) = (fixtures::Cluster::new(1), fixtures::Cluster::new(1));
        let worker = ours.node(2, Role::Worker);
        let (subject, key) = (worker.subject(), pki::public_key(&worker.key_pem).unwrap());
        let signed = |root: &Root, subject| {
            root.sign(subject, &key, pki::SHORTEST_LIFE, SystemTime::now()).unwrap()
        };
        check(&ours.root, &signed(&ours.root, subject), subject, &key).unwrap();
        for wrong in [
            signed(&other.root, subject),
            signed(&ours.root, Subject { role: Role::Manager, ..subject }),
            ours.node(2, Role::Worker).cert_pem,
        ] {
            assert!(check(&ours.root, &wrong, subject, &key).is_err());
        }
    }
}
