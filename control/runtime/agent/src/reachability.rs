//! Tells the agent's `Core` whether a manager is reachable. Managers normally replace ended tasks;
//! without one, the node restarts them itself.

use std::time::Duration;

use tokio::{sync::watch, time::timeout};

use super::{
    core::Managers,
    input::{self, Input},
};

/// After this long without a session with a manager, the node restarts its ended tasks itself.
pub(super) const UNREACHABLE_AFTER: Duration = Duration::from_secs(5);

/// Runs [`report_reachability`] whenever the node is in a cluster.
pub(super) async fn report_while_member(
    mut member: watch::Receiver<bool>,
    managed: watch::Receiver<bool>,
    inputs: input::WeakSender,
) {
    while member.wait_for(|member| *member).await.is_ok() {
        tokio::select! {
            () = report_reachability(managed.clone(), inputs.clone()) => return,
            changed = member.changed() => if changed.is_err() { return },
        }
    }
}

/// Tells the agent's `Core` whether the node has a session with a manager.
///
/// It reports `Lost` as soon as the session ends, `Unreachable` if there is still none after
/// `UNREACHABLE_AFTER`, and `Reachable` as soon as there is one. A node that has just joined starts
/// with `Lost`.
async fn report_reachability(mut managed: watch::Receiver<bool>, inputs: input::WeakSender) {
    let report = |managers| match inputs.upgrade() {
        Some(inputs) => inputs.send(Input::Managers(managers)),
        None => false,
    };
    loop {
        if !report(Managers::Lost) {
            return;
        }
        let reconnected = timeout(UNREACHABLE_AFTER, managed.wait_for(|managed| *managed));
        match reconnected.await.map(|reconnected| reconnected.is_ok()) {
            Ok(true) => {}
            Ok(false) => return,
            Err(_) => {
                tracing::info!(
                    "no manager is reachable: this node now restarts ended tasks itself"
                );
                if !report(Managers::Unreachable)
                    || managed.wait_for(|managed| *managed).await.is_err()
                {
                    return;
                }
                tracing::info!("a manager is reachable again: the managers decide about restarts");
            }
        }
        if !report(Managers::Reachable) || managed.wait_for(|managed| !managed).await.is_err() {
            return;
        }
    }
}
