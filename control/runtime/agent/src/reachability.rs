//! Reports to the core whether managers are reachable to replace ended tasks.

use std::time::Duration;

use tokio::{
    sync::{mpsc, watch},
    time::timeout,
};

use super::{Input, core::Managers};

/// After this long without a session with a manager, the node restarts its ended tasks itself.
pub(super) const UNREACHABLE_AFTER: Duration = Duration::from_secs(5);

/// Runs [`report_reachability`] whenever the node is in a cluster.
pub(super) async fn report_while_member(
    mut member: watch::Receiver<bool>,
    managed: watch::Receiver<bool>,
    inputs: mpsc::WeakUnboundedSender<Input>,
) {
    while member.wait_for(|member| *member).await.is_ok() {
        tokio::select! {
            () = report_reachability(managed.clone(), inputs.clone()) => return,
            changed = member.changed() => if changed.is_err() { return },
        }
    }
}

/// Reports to the core whether managers are reachable. `Lost` and `Reachable` are reported
/// immediately, and `Unreachable` after a delay. After a join, the managers count as `Lost` until
/// one answers.
async fn report_reachability(
    mut managed: watch::Receiver<bool>,
    inputs: mpsc::WeakUnboundedSender<Input>,
) {
    let report = |managers| match inputs.upgrade() {
        Some(inputs) => inputs.send(Input::Managers(managers)).is_ok(),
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
