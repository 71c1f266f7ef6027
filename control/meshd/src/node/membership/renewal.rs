//! Renews this node's certificate. The loop in [`super::role`] drives this, because a change of
//! role needs a new certificate too.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use anyhow::Result;
use mesh_control::model::Role;
use mesh_executor::persist::may_block;

use super::member::Member;
use crate::{
    identity::{Identity, Lock},
    pki,
    rpc::messages::{ManagerAddress, RenewRequest, RenewResponse},
    tls::{ClientTls, Expect, ServerTls},
};

/// How long a manager may take to sign.
const SIGN_TIMEOUT: Duration = Duration::from_secs(5);

impl Member {
    /// Whether the certificate is old enough to renew, or the cluster now signs with a different
    /// root.
    pub(super) fn needs_renewal(&self, identity: &Identity) -> bool {
        let roots = self.settings.borrow().roots.clone();
        let signer = roots.last().and_then(|pem| pki::parse_pem(pem).ok());
        let signer = signer.map(|root| pki::digest(&root));
        let replaced = signer.is_some() && identity.roots().1 != signer;
        replaced || identity.renewal_due(SystemTime::now())
    }

    /// Generates a key and gets a certificate for it from a manager. The returned identity has the
    /// role that the store records for this node.
    ///
    /// The returned `Lock` holds the cluster's unlock key, if autolock is on. A node that was just
    /// promoted to manager must start using it.
    pub(super) async fn request_certificate(
        &self,
        identity: &Identity,
        managers: Vec<ManagerAddress>,
    ) -> Result<(Identity, Lock)> {
        let key_pem = pki::generate_key()?;
        let request = RenewRequest {
            public_key: pki::public_key(&key_pem)?.der().to_vec().into(),
            voter: (identity.role == Role::Manager).then_some(identity.voter),
            csr: Some(pki::request(&key_pem)?),
        };
        let mut answer: Result<RenewResponse> = Err(anyhow::anyhow!("there is no other manager"));
        // Ask the other managers to sign before asking this node, whose role may just have changed.
        // If it was demoted, its store is stale. If it was promoted, it is listed as a manager but
        // is not running as one yet.
        let (me, others): (Vec<_>, Vec<_>) =
            managers.into_iter().partition(|manager| manager.node == identity.node);
        for manager in others.into_iter().chain(me) {
            let expect = Expect::Node(manager.node);
            let call = self.client.ask(manager.address, expect, &request, SIGN_TIMEOUT);
            match call.await {
                Ok(signed) => {
                    answer = Ok(signed);
                    break;
                }
                Err(error) => answer = Err(error.into()),
            }
        }
        let answer = answer?;
        let new = Identity {
            role: answer.role,
            voter: answer.voter,
            cert_pem: answer.cert_pem,
            key_pem,
            ..Identity::clone(identity)
        };
        Ok((new.replacing(identity), answer.unlock_key.into()))
    }

    /// Adopts the root certificates that the managers trust. Do this before calling a manager,
    /// whose certificate may already come from a new root.
    pub(super) fn adopt_roots(&self, identity: Arc<Identity>) -> Result<Arc<Identity>> {
        let ca_pem = self.settings.borrow().roots.concat();
        if ca_pem.is_empty() || ca_pem == identity.ca_pem {
            return Ok(identity);
        }
        self.save_identity(Identity { ca_pem, ..Identity::clone(&identity) })?;
        tracing::info!("the roots that this node trusts have changed");
        Ok(self.identity())
    }

    /// Switches to the spare certificate, if only that is valid now: see [`Identity::valid_at`].
    pub(super) fn follow_clock(&self) -> Result<Arc<Identity>> {
        if let Some(valid) = self.identity().valid_at(SystemTime::now()) {
            tracing::warn!("a clock is or was wrong: this node switches to its other certificate");
            self.save_identity(valid)?;
        }
        Ok(self.identity())
    }

    /// Saves a new identity of the same role, and uses it for future connections.
    pub(super) fn save_identity(&self, new: Identity) -> Result<()> {
        may_block(|| new.save(&self.options.state_dir))?;
        self.use_identity(new)
    }

    /// Uses an identity for all future connections.
    pub(super) fn use_identity(&self, new: Identity) -> Result<()> {
        let server = ServerTls::new(&new)?;
        self.client.set_tls(ClientTls::member(&new)?);
        self.server.set_tls(server.clone());
        if let Some(parts) = self.parts().as_ref() {
            parts.server.set_tls(server);
        }
        self.identity.send_replace(Arc::new(new));
        Ok(())
    }
}
