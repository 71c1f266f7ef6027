//! Keeps the [`ArpFilter`] in step with the routed addresses that this node serves.

use std::{
    collections::BTreeSet,
    net::IpAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::Result;
use mesh_linux::floating::ArpFilter;
use mesh_types::error_chain;
use tokio::{sync::watch, task::spawn_blocking, time::timeout};

/// How often the table is checked, since a firewall may flush it.
const CHECK: Duration = Duration::from_secs(5);
/// The same without addresses, since a firewall may bring back a copy that it has saved.
const IDLE_CHECK: Duration = Duration::from_secs(60);

/// The last daemon's table stays while `served` is `None`.
pub(super) async fn run(
    pin_dir: PathBuf,
    mut served: watch::Receiver<Option<BTreeSet<IpAddr>>>,
    failure: watch::Sender<Option<String>>,
) {
    let mut filter = None;
    let mut is_needed = false;

    loop {
        let pause = if is_needed { CHECK } else { IDLE_CHECK };
        if let Ok(Err(_closed)) = timeout(pause, served.changed()).await {
            return;
        }

        let Some(addresses) = served.borrow_and_update().clone() else { continue };
        is_needed = !addresses.is_empty();

        let hidden = hide(&pin_dir, filter.take(), addresses).await;
        failure.send_replace(hidden.as_ref().err().map(error_chain));
        if is_needed {
            filter = hidden.ok();
        }
    }
}

pub(super) async fn hide(
    pin_dir: &Path,
    filter: Option<ArpFilter>,
    addresses: BTreeSet<IpAddr>,
) -> Result<ArpFilter> {
    let pin_dir = pin_dir.to_owned();
    let work = move || -> Result<ArpFilter> {
        let mut filter = filter.map_or_else(|| ArpFilter::open(&pin_dir), Ok)?;
        filter.hide(&addresses)?;
        Ok(filter)
    };
    spawn_blocking(work).await?
}
