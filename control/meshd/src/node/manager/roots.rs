//! Chooses the cluster's root certificate: a new one, or the operator's. A root is tested before it
//! is used, since one that nodes do not accept would cut them all off.

use std::time::SystemTime;

use anyhow::{Context as _, ensure};
use mesh_control::model::{CaRotation, Cluster, ExternalCa, Role};
use mesh_server::node_api::{NextRoot, OwnRoot};
use mesh_types::{ClusterId, NodeId, error_chain};

use super::signer::{Signer, signing_root};
use crate::{
    identity::Identity,
    node::base::error::{MembershipError, failed},
    pki::{self, PkiError, Root, Subject},
    tls,
};

fn test_subject(cluster: ClusterId) -> Subject {
    Subject { node: NodeId::from_bits(1), role: Role::Worker, cluster }
}

/// Signs a test certificate for a node, and discards its key.
fn test_certificate(root: &Root, cluster: ClusterId, now: SystemTime) -> Result<String, PkiError> {
    root.sign(
        test_subject(cluster),
        &pki::public_key(&pki::generate_key()?)?,
        pki::SHORTEST_LIFE,
        now,
    )
}

/// Returns a root CA for the cluster. If the operator supplied one (`own`), it is imported and
/// checked by signing a test certificate. Otherwise a new one is generated.
pub(crate) fn first(
    cluster: ClusterId,
    own: Option<&OwnRoot>,
    now: SystemTime,
) -> Result<Root, MembershipError> {
    let Some(own) = own else { return Root::generate(cluster, now).map_err(failed) };
    let checked = Root::import(&own.cert, own.key.bytes(), now).and_then(|root| {
        if root.key_pem.is_empty() {
            // Without its private key, the root cannot sign the test certificate below. External
            // CAs sign for such a root, and they are tested separately.
            return Ok(root);
        }
        let accepted =
            tls::accepts(&root.cert_pem, &test_certificate(&root, cluster, now)?, cluster);
        accepted.context("nodes would not accept certificates that --ca-cert signs").map(|()| root)
    });
    checked.map_err(|error| MembershipError::Invalid(error_chain(&error)))
}

/// See [`mesh_server::NodeApi::next_root`].
pub(crate) async fn next(
    cluster: &Cluster,
    root: NextRoot,
    external: &mut Vec<ExternalCa>,
    caller: &Identity,
) -> Result<Option<CaRotation>, MembershipError> {
    let now = || super::signer::now(Some(caller)).map_err(failed);
    let new = match root {
        NextRoot::Same => signing_root(cluster),
        NextRoot::New => first(cluster.id, None, now()?)?,
        NextRoot::Own(own) => first(cluster.id, Some(&own), now()?)?,
    };
    let change = change(cluster, new, external, Some(caller)).await;
    change.map_err(|error| MembershipError::Invalid(error_chain(&error)))
}

async fn change(
    cluster: &Cluster,
    new: Root,
    external: &mut Vec<ExternalCa>,
    caller: Option<&Identity>,
) -> anyhow::Result<Option<CaRotation>> {
    let key_pem = pki::generate_key()?;
    let (key, csr) = (pki::public_key(&key_pem)?, pki::request(&key_pem)?);
    let (subject, applicant) = (test_subject(cluster.id), (&key, Some(csr.as_str())));
    // Clients resend the cluster's existing external CAs with each update. Drop the resent CAs that
    // sign for another root, because the loop below requires every CA to sign for the new root.
    external.retain(|ca| ca.root == new.cert_pem || !cluster.spec.external_cas.contains(ca));
    for ca in external.iter_mut() {
        let same = ca.root.is_empty()
            || pki::parse_pem(&ca.root).ok() == pki::parse_pem(&new.cert_pem).ok();
        ensure!(same, "--external-ca {}: its cacert is not the root that signs", ca.url);
        ca.root.clone_from(&new.cert_pem);
        let signer_for_ca = Signer { root: &new, external: std::slice::from_ref(ca), caller };
        signer_for_ca.leaf(subject, applicant, pki::SHORTEST_LIFE).await?;
    }
    // Also keep the external CAs that sign for the cluster's other root certificates. They are
    // still needed if the rotation to `new` fails to start, or if another rotation replaces it.
    let needed = |ca: &&ExternalCa| ca.root != new.cert_pem && cluster.roots().contains(&&*ca.root);
    external.extend(cluster.spec.external_cas.iter().filter(needed).cloned());
    let signer = Signer { root: &new, external, caller };
    let leaf = signer.leaf(subject, applicant, pki::SHORTEST_LIFE).await?;
    let current = signing_root(cluster);
    if current.cert_pem == new.cert_pem && current.key_pem.is_empty() == new.key_pem.is_empty() {
        return Ok(None);
    }
    let old =
        Root { cert_pem: cluster.ca_cert_pem.clone(), key_pem: cluster.ca_key_pem.clone().into() };
    // Refuse a new root CA whose certificates also validate against the old root. Nodes could not
    // tell which root signed their own certificate, so the rotation would never end.
    ensure!(
        tls::accepts(&old.cert_pem, &leaf, cluster.id).is_err(),
        "--ca-cert has the name and key of the current root: give a root with a new key"
    );
    let signer = Signer { root: &old, external: &cluster.spec.external_cas, caller };
    let cross_pem = signer.cross(&new, cluster.id).await?;
    tls::accepts(&old.cert_pem, &(leaf + &cross_pem), cluster.id).context(
        "the current root cannot vouch for the new one (an external CA needs the profile `CA`)",
    )?;
    Ok(Some(CaRotation {
        id: new.digest()?,
        cross_pem,
        cert_pem: new.cert_pem,
        key_pem: new.key_pem.to_string(),
        replaces: old.cert_pem,
        started_ms: 0,
    }))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_root_that_cannot_work_is_refused_with_the_reason() {
        let (id, now) = (ClusterId::from_bits(1), SystemTime::now());
        let import = |cert: &str, key: &str| {
            first(
                id,
                Some(&OwnRoot { cert: cert.into(), key: key.as_bytes().to_vec().into() }),
                now,
            )
        };
        let good = Root::generate(id, now).unwrap();
        let old = Root::generate(id, now - Duration::from_secs(7200 * 24 * 3600)).unwrap();
        let both = format!("{}{}", *good.key_pem, good.cert_pem).replace('\n', "\r\n");
        assert_eq!(import(&both, &both).unwrap().cert_pem, good.cert_pem, "nodes get no key");
        for (cert, key, expected) in [
            ("text", good.key_pem.as_str(), "not a certificate"),
            (&good.cert_pem.repeat(2), &good.key_pem, "2 certificates"),
            (&test_certificate(&good, id, now).unwrap(), &good.key_pem, "not a CA"),
            (&old.cert_pem, &old.key_pem, "another year"),
            (&good.cert_pem, "text", "PKCS #8"),
            (&good.cert_pem, &old.key_pem, "not the key of"),
        ] {
            let error = import(cert, key).unwrap_err();
            let is_refused =
                matches!(&error, MembershipError::Invalid(why) if why.contains(expected));
            assert!(is_refused, "{expected}: {error}");
        }
    }
}
