//! Warns at `docker run` if the host's firewall will cut the container off.

use std::{sync::Arc, time::Duration};

use ipnetwork::IpNetwork;
use mesh_linux::{Missing, obstacles, rules_generation};
use tokio::{
    sync::Mutex,
    task::spawn_blocking,
    time::{Instant, timeout},
};

/// How long a result holds while nftables is unchanged. `iptables-legacy` reports no changes.
const FRESH: Duration = Duration::from_secs(60);
/// How long reading the rules may delay a container. Some hosts have tens of thousands.
const CHECK_TIMEOUT: Duration = Duration::from_millis(500);

/// The last check. Reading the rules runs programs, which would slow down every `docker run`.
#[derive(Default)]
pub(super) struct Firewall(Arc<Mutex<Option<Checked>>>);

struct Checked {
    at: Instant,
    generation: Option<u32>,
    subnets: Vec<IpNetwork>,
    warnings: Vec<String>,
}

impl Firewall {
    /// One warning for each firewall that drops packets from these subnets.
    pub(super) async fn warnings(&self, subnets: Vec<IpNetwork>) -> Vec<String> {
        if subnets.is_empty() {
            return Vec::new();
        }
        let check = async {
            let (mut last, generation) =
                (Arc::clone(&self.0).lock_owned().await, rules_generation());
            let is_current = |it: &&Checked| {
                (it.generation, &it.subnets) == (generation, &subnets) && it.at.elapsed() < FRESH
            };
            if let Some(last) = last.as_ref().filter(is_current) {
                return last.warnings.clone();
            }
            let read = spawn_blocking(move || {
                let warning = |Missing { what, remedy }| format!("{what}: {remedy}");
                let warnings = obstacles(&subnets).into_iter().map(warning).collect();
                let checked = Checked { at: Instant::now(), generation, subnets, warnings };
                last.insert(checked).warnings.clone()
            });
            read.await.unwrap_or_default()
        };
        timeout(CHECK_TIMEOUT, check).await.unwrap_or_default()
    }
}
