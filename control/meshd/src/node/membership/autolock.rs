//! Autolock: a manager stores its keys encrypted with the cluster's unlock key, and waits for that
//! key after a restart.
//!
//! A locked manager is a [`Member`] without a store and without TLS. Its data plane, resolver and
//! agent keep their last known state, as on any node that reaches no manager.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use anyhow::Result;
use mesh_types::error_chain;
use tokio::{task::block_in_place, time::timeout};

use super::{manager_parts, member::Member};
use crate::{
    identity::{Identity, Lock},
    node::manager::Manager,
    rpc::RpcServer,
    threads,
    tls::ServerTls,
};

/// How long to wait before retrying a failed rewrite of the keys on disk. It is also the interval
/// for checking whether a stopped raft store has restarted.
const RETRY: Duration = Duration::from_secs(5);

impl Member {
    /// Starts the components that could not run while the keys were locked, such as the RPC server
    /// and raft.
    pub(crate) async fn start_unlocked(&self, identity: Identity) -> Result<()> {
        let _role = self.leaving.lock().await;
        let settings = Arc::clone(&self.settings.borrow());
        let (address, handler) = (settings.address, Arc::clone(&self.handler));
        let listening = settings.listening(address.port());
        let server = RpcServer::bind_with_raft(
            threads::raft(),
            listening,
            ServerTls::new(&identity)?,
            handler,
        )
        .await?;
        let raft = manager_parts::start_raft(&self.options, &identity, address, &self.client, true)
            .await?;
        *self.parts() = Some(manager_parts::start_manager(
            &self.handler,
            &self.client,
            Manager::new(raft),
            server,
        ));
        self.use_identity(identity)
    }

    /// Waits until this manager has a quorum, or until `limit` has elapsed.
    pub(crate) async fn await_quorum(&self, limit: Duration) {
        if let Some(mut leadership) = self.manager().map(|manager| manager.raft.leadership()) {
            let _ = timeout(limit, leadership.wait_for(|now| now.has_quorum)).await;
        }
    }

    /// Rewrites this manager's private keys on disk, encrypted with the cluster's current unlock
    /// key. If autolock is off, they are written unencrypted.
    pub(crate) async fn follow_unlock_key(&self) -> Result<()> {
        let Some(manager) = self.manager() else { return Ok(()) };
        let change = || {
            let key = manager.raft.read(|store| Some(store.cluster.as_ref()?.unlock_key));
            key.map(Lock::from).filter(|lock| *lock != self.identity().lock)
        };
        if change().is_none() {
            return Ok(());
        }
        // Wait until the store is current. While the raft log is being replayed, the store may show
        // an outdated unlock key, or none. This manager's keys on disk would then be rewritten with
        // the wrong protection.
        manager.raft.read_barrier().await?;
        let leaving = self.leaving.lock().await;
        let Some(lock) = change().filter(|_| !*leaving && !manager.is_closed()) else {
            return Ok(());
        };
        let state = if lock == Lock::Off { "off" } else { "on" };
        let new = Identity { lock, ..Identity::clone(&self.identity()) };
        block_in_place(|| new.save(&self.options.state_dir))?;
        self.identity.send_replace(Arc::new(new));
        tracing::info!(state, "rewrote this manager's keys after autolock changed");
        Ok(())
    }
}

/// Rewrites this manager's keys on disk whenever the cluster's unlock key changes. Runs until the
/// `Member` is dropped.
pub(super) async fn run(member: Weak<Member>) {
    loop {
        let Some(member) = member.upgrade() else { return };
        let (mut identity, revisions) = {
            // A promotion or demotion replaces the node's identity and starts or stops its raft
            // store, both under this lock. Hold it, so that the two subscriptions belong to the
            // same role.
            let _role = member.leaving.lock().await;
            (member.identity.subscribe(), member.manager().map(|manager| manager.raft.watch()))
        };
        let result = member.follow_unlock_key().await;
        drop(member);
        match (result, revisions) {
            (Err(error), _) => {
                tracing::warn!(
                    error = error_chain(&error),
                    "cannot persist a change of autolock yet"
                );
                tokio::time::sleep(RETRY).await;
            }
            (Ok(()), None) => drop(identity.changed().await),
            (Ok(()), Some(mut revisions)) => tokio::select! {
                _ = identity.changed() => {}
                _ = timeout(RETRY, revisions.changed()) => {}
            },
        }
    }
}
