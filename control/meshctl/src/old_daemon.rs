//! Refuses settings that a daemon of an earlier release would accept and then ignore.

use std::cmp::Reverse;

use anyhow::{Result, anyhow};
use mesh_api::{NetworkCreate, Status};
use mesh_types::{label_levels::first_level, policy::POLICY};

use crate::client::Client;

/// A setting that not every release supports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Setting {
    /// The feature level of the first release that supports it.
    level: u8,
    /// Completes the error message "this daemon is too old …".
    pub(crate) purpose: &'static str,
}

/// A setting that needs release 0.3.
pub(crate) fn level_3(purpose: &'static str) -> Setting {
    Setting { level: 3, purpose }
}

/// A setting that needs release 0.4.
pub(crate) fn level_4(purpose: &'static str) -> Setting {
    Setting { level: 4, purpose }
}

/// A setting that needs release 0.5.
pub(crate) fn level_5(purpose: &'static str) -> Setting {
    Setting { level: 5, purpose }
}

/// Finds the service label that needs the newest daemon.
pub(crate) fn label<'a>(keys: impl IntoIterator<Item = &'a String>) -> Option<Setting> {
    let levels = keys.into_iter().filter_map(|key| first_level(key));
    let (level, purpose) = levels.min_by_key(|(level, _)| Reverse(*level))?;
    Some(Setting { level, purpose })
}

/// A daemon of an earlier release ignores the network label `mesh.policy`.
pub(crate) fn networks<'a>(all: impl IntoIterator<Item = &'a NetworkCreate>) -> Option<Setting> {
    let keys = all.into_iter().flat_map(|network| network.labels.keys());
    label(keys.filter(|key| key.as_str() == POLICY))
}

/// A daemon of an earlier release ignores `--publish-ipv6`.
pub(crate) fn publish_ipv6(flag: Option<bool>) -> Option<Setting> {
    flag.and(Some(level_3("for --publish-ipv6")))
}

/// Fails if `setting` is `Some` and the daemon's release is too old to support it.
pub(crate) async fn check(client: &Client, setting: Option<Setting>) -> Result<()> {
    refusal(client, setting).await?.map_or(Ok(()), |why| Err(anyhow!(why)))
}

/// Says why the daemon cannot have `setting`, if its release is too old.
pub(crate) async fn refusal(client: &Client, setting: Option<Setting>) -> Result<Option<String>> {
    let Some(Setting { level, purpose }) = setting else { return Ok(None) };
    let status: Status = client.get("/mesh/status").await?;
    let is_old = status.daemon_level < level;
    Ok(is_old.then(|| format!("this daemon is too old {purpose}: upgrade meshd")))
}
