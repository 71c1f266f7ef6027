//! Lets a command wait until the nodes have released the floating addresses that it needs.

use std::time::Duration;

use mesh_control::command::Command;
use tokio::time::{Instant, sleep};

use crate::{
    error::ApiError,
    shared::{Shared, read},
};

/// A node that has not reported by then is down or stuck. The store's refusal names it.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(crate) async fn await_release(node_api: &Shared, command: &Command) -> Result<(), ApiError> {
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    while read(node_api, |store| store.awaits_release(command))? && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
