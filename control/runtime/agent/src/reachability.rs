//! Reports to the core whether managers are reachable to replace ended tasks.

use std::time::Duration;

use tokio::{
    sync::{mpsc, watch},
    time::timeout,
};

use super::{Input, core::Managers};

/// Without a session for this long, the node restarts its tasks itself.
pub(super) const ALONE_AFTER: Duration = Duration::from_secs(5);

/// Runs [`report_reachability`] anew for each membership.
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

/// Reports to the core whether managers are reachable: `Lost` and `There` immediately, `Away` after
/// a delay. They count as lost from the join until a manager answers.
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
        let back = timeout(ALONE_AFTER, managed.wait_for(|managed| *managed));
        match back.await.map(|back| back.is_ok()) {
            Ok(true) => {}
            Ok(false) => return,
            Err(_) => {
                tracing::info!("no manager decides: tasks that end are started again here");
                if !report(Managers::Away) || managed.wait_for(|managed| *managed).await.is_err() {
                    return;
                }
                tracing::info!("managers decide again about tasks that end");
            }
        }
        if !report(Managers::There) || managed.wait_for(|managed| !managed).await.is_err() {
            return;
        }
    }
}
