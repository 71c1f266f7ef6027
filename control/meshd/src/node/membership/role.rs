//! Promotes or demotes this node as the store says, while its tasks keep running. The same loop
//! triggers the [renewal](super::renewal) of its certificate.
//!
//! A promotion changes first the node's role in the store, then its certificate, and then raft's
//! set of voters. In a demotion, the managers sign a worker's certificate only after the node has
//! ceased to be a voter. So the node deletes its store only when no quorum depends on it.

use std::{
    sync::{Arc, Weak},
    time::{Duration, Instant, SystemTime},
};

use anyhow::{Context, Result, ensure};
use mesh_control::model::Role;
use mesh_driver::timer::sleep_aligned;
use mesh_executor::persist::may_block;
use mesh_types::error_chain;
use tokio::sync::watch;

use super::{
    manager_parts::{remove_store, spawn_loops, start_manager, start_raft},
    member::Member,
};
use crate::{
    identity::{self, Identity, Lock},
    node::{base::persist::Settings, manager::Manager},
    rpc::RpcServer,
    threads,
    tls::ServerTls,
};

/// The delay before a failed role change or renewal is retried.
const RETRY: Duration = Duration::from_millis(500);
/// The interval between checks of the certificate's age.
const CERTIFICATE_CHECK: Duration = Duration::from_secs(30);

/// The interval between checks that a manager's store is running.
const STORE_CHECK: Duration = Duration::from_secs(1);
/// The initial and the maximum delay between attempts to restart this manager's raft store.
const RESTART_DELAY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(15));
/// If the raft store has run for this long since its last restart, its next stop counts as a new
/// failure and resets the backoff.
const STABLE_RUN: Duration = Duration::from_secs(60);

/// Returns the reason why a manager's store has stopped, if it has.
fn stopped(manager: &Manager) -> Option<String> {
    let failed = manager.raft.leadership().borrow().stopped.clone();
    failed.or_else(|| manager.is_closed().then(|| "a recovery stopped it".to_owned()))
}

/// Restarts a manager's store whenever it stops, for example after a full disk or a raft failure.
/// The rest of the node keeps running meanwhile. Returns once the `Member` is dropped.
///
/// If this node is removed from the cluster, the loop also stops it from standing in raft
/// elections. Raft would not stop by itself, because no leader sends it the removal.
pub(super) async fn supervise_store(member: Weak<Member>) {
    let (mut pause, mut last_attempt, mut logged) =
        (RESTART_DELAY.0, None::<Instant>, String::new());
    loop {
        sleep_aligned(STORE_CHECK).await;
        let stopped = {
            let Some(member) = member.upgrade() else { return };
            // Recovering the cluster stops the raft store on purpose, while holding this lock. Take
            // the lock, so that such a stop is not mistaken for a failure.
            let _role = member.leaving.lock().await;
            let Some(manager) = member.manager() else { continue };
            manager.raft.set_electable(!member.is_removed());
            stopped(&manager)
        };
        let Some(reason) = stopped else { continue };
        if last_attempt.is_none_or(|last_attempt| last_attempt.elapsed() > STABLE_RUN) {
            (pause, logged) = (RESTART_DELAY.0, String::new());
            tracing::error!(reason, "the store of this manager stopped; restarting it");
        }
        tokio::time::sleep(pause).await;
        (pause, last_attempt) = ((pause * 2).min(RESTART_DELAY.1), Some(Instant::now()));
        let Some(member) = member.upgrade() else { return };
        match member.restart_store().await {
            Ok(()) => tracing::info!("the store of this manager is running again"),
            Err(error) => {
                let error = error_chain(&error);
                if logged != error {
                    tracing::warn!(error, "the store of this manager cannot start yet");
                }
                logged = error;
            }
        }
    }
}

/// Keeps this node's role (manager or worker) and certificate up to date, until the `Member` is
/// dropped.
pub(super) async fn run(member: Weak<Member>, mut settings: watch::Receiver<Arc<Settings>>) {
    // Make the first check soon, since a crash may have interrupted a change of role or
    // certificate.
    let mut delay = RETRY;
    loop {
        if let Ok(Err(_)) = tokio::time::timeout(delay, settings.changed()).await {
            return;
        }
        let Some(member) = member.upgrade() else { return };
        let result = member.reconcile_role().await;
        member.handler.contact.renewal(result.as_ref().err().map(error_chain));
        delay = match result {
            Ok(true) => RETRY,
            Ok(false) => CERTIFICATE_CHECK,
            Err(error) => {
                let error = error_chain(&error);
                if member.identity().expired(SystemTime::now()) {
                    tracing::error!(
                        error,
                        "this node's certificate has expired, so other nodes reject it; its tasks \
                         and their traffic continue with the last known state. Run `node rm \
                         --force` on a manager and `swarm leave --force` here, and join again"
                    );
                    CERTIFICATE_CHECK
                } else {
                    tracing::debug!(error, "cannot update the role or the certificate yet");
                    RETRY
                }
            }
        };
    }
}

impl Member {
    /// Promotes or demotes this node to match the list of managers, and renews its certificate if
    /// that is due. Returns whether a promotion is still to come, because the node has only just
    /// given up the store of its earlier voter number.
    async fn reconcile_role(&self) -> Result<bool> {
        let leaving = self.leaving.lock().await;
        if *leaving || self.identity().is_locked() {
            return Ok(false);
        }
        let identity = self.follow_clock()?;
        let managers = self.settings.borrow().managers.clone();
        let listed = managers.iter().find(|manager| manager.node == identity.node);
        let role_matches = match identity.role {
            Role::Manager => listed.is_some_and(|me| me.number == identity.voter),
            Role::Worker => listed.is_none(),
        };
        let identity = self.adopt_roots(identity)?;
        let stale = self.needs_renewal(&identity);
        if managers.is_empty() || (role_matches && !stale) {
            return Ok(false);
        }
        let is_listed = listed.is_some();
        let (new, lock) = self.request_certificate(&identity, managers).await?;
        match (identity.role, new.role) {
            (Role::Worker, Role::Manager) => self.promote(Identity { lock, ..new }).await,
            (Role::Manager, Role::Worker) => self.demote(new).await,
            _ => {
                ensure!(stale, "the signing manager does not know of the role change yet");
                self.save_identity(new)?;
                tracing::info!(node = %identity.node, "the certificate is renewed");
                self.follow_clock().map(drop)
            }
        }?;
        Ok(is_listed && self.identity().role == Role::Worker)
    }

    /// Restarts a manager's store if it has stopped.
    async fn restart_store(&self) -> Result<()> {
        let leaving = self.leaving.lock().await;
        let Some(old) = self.manager().filter(|_| !*leaving) else { return Ok(()) };
        if stopped(&old).is_none() {
            return Ok(());
        }
        // Closing makes the nodes that have a session with this manager switch to other managers.
        old.close();
        old.raft.shutdown().await;
        self.reopen_store().await
    }

    /// Reopens this manager's raft store from disk, and restarts the loops that use it. The
    /// previous instance must have been shut down.
    pub(super) async fn reopen_store(&self) -> Result<()> {
        let (identity, address) = (self.identity(), self.settings.borrow().address);
        let raft = start_raft(&self.options, &identity, address, &self.client, true).await;
        let manager = Manager::new(raft?);
        if let Some(parts) = self.parts().as_mut() {
            parts.run.abort();
            parts.run = spawn_loops(&self.handler, &self.client, &manager);
            parts.manager = manager;
        }
        Ok(())
    }

    async fn promote(&self, new: Identity) -> Result<()> {
        let new = Identity { data_key: identity::fresh_data_key()?, ..new };
        let (address, listening) = {
            let settings = self.settings.borrow();
            (settings.address, settings.listening(settings.address.port()))
        };
        // A crash during an earlier demotion may have left a store on disk. Its encryption key is
        // gone, so delete it.
        may_block(|| remove_store(&self.options))?;
        let handler = Arc::clone(&self.handler);
        let server =
            RpcServer::bind_with_raft(threads::raft(), listening, ServerTls::new(&new)?, handler)
                .await?;
        let client = self.client.clone();
        let raft = start_raft(&self.options, &new, address, &client, false).await?;
        // Save the identity only now that the store exists on disk, since a manager without a store
        // refuses to start.
        if let Err(error) = may_block(|| new.save(&self.options.state_dir)) {
            raft.shutdown().await;
            return Err(error).context("persisting the manager's identity");
        }
        self.use_identity(new)?;
        *self.parts() = Some(start_manager(&self.handler, &client, Manager::new(raft), server));
        tracing::info!(node = %self.identity().node, "this node is now a manager");
        Ok(())
    }

    async fn demote(&self, new: Identity) -> Result<()> {
        // Generate a new data key, because a worker's identity is saved unencrypted even with
        // autolock. If a crash left the raft store on disk, anyone could otherwise read the old key
        // and decrypt the store.
        let new = Identity { data_key: identity::fresh_data_key()?, lock: Lock::Off, ..new };
        may_block(|| new.save(&self.options.state_dir))?;
        self.handler.set_manager(None);
        let parts = self.parts().take();
        self.use_identity(new)?;
        if let Some(parts) = parts {
            parts.manager.raft.shutdown().await;
        }
        may_block(|| remove_store(&self.options))?;
        tracing::info!(node = %self.identity().node, "this node is now a worker");
        Ok(())
    }
}
