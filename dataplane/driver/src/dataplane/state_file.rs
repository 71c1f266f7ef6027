//! The state files that the data plane's driver writes, so that a restarted daemon can continue
//! from them.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use mesh_dataplane::PublishedPort;
use mesh_files::{
    Replacement,
    stall::{SHORT_WAIT, Writer},
};
use mesh_linux::PublishOn;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{Config, Event};

/// The file that lists the plugged-in tasks and their interfaces.
pub(super) const LEASES: &str = "leases.json";
/// The file that records which service or host program has each published port. It must survive a
/// reboot.
pub(super) const PORTS: &str = "ports.json";
/// The file that has the holder of each outgoing address.
pub(super) const HOLDERS: &str = "holders.json";

/// The contents of [`PORTS`].
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PersistedPorts {
    /// The `publish_on` setting that was in effect. [`PublishOn::Assigned`] is stored as `All`.
    publish_on: PublishOn,
    /// Distinguishes [`PublishOn::All`] (true) from `Assigned` (false), because `publish_on` stores
    /// both as `All`. It is `None` in a file of release 0.2.
    #[serde(default)]
    at_routes: Option<bool>,
    /// Whether `publish_on = "all"` covers only addresses that are assigned to an interface. See
    /// [`Self::inherits_all`].
    #[serde(default)]
    inherited_all: bool,
    pub(super) ports: Vec<PublishedPort>,
}

impl PersistedPorts {
    pub(super) fn new(
        publish_on: PublishOn,
        inherited_all: bool,
        ports: Vec<PublishedPort>,
    ) -> Self {
        let at_routes = Some(publish_on == PublishOn::All);
        let publish_on =
            if publish_on == PublishOn::Assigned { PublishOn::All } else { publish_on };
        Self { publish_on, at_routes, inherited_all, ports }
    }

    /// Whether `publish_on` has been set to `all` ever since the node ran release 0.2.
    ///
    /// In that release, `all` covered only addresses that are assigned to an interface. The setting
    /// keeps that meaning, so that an upgrade does not expose ports on new addresses.
    pub(super) fn inherits_all(&self, chosen: Option<&PublishOn>) -> bool {
        let is_from_0_2 = self.publish_on == PublishOn::All && self.at_routes.is_none();
        chosen == Some(&PublishOn::All) && (self.inherited_all || is_from_0_2)
    }

    /// Whether the file already holds these settings in this release's format.
    pub(super) fn has_settings(&self, publish_on: &PublishOn, inherited_all: bool) -> bool {
        self.at_routes.is_some()
            && self.inherited_all == inherited_all
            && self.publish_on() == *publish_on
    }

    /// The `publish_on` setting that was in effect when the file was written.
    pub(super) fn publish_on(&self) -> PublishOn {
        match &self.publish_on {
            PublishOn::All if self.at_routes != Some(true) => PublishOn::Assigned,
            other => other.clone(),
        }
    }
}

/// The default applies when `ports.json` is missing. It publishes ports only on the uplink, as the
/// releases without that file did.
impl Default for PersistedPorts {
    fn default() -> Self {
        Self::new(PublishOn::Uplink, false, Vec::new())
    }
}

/// Reads a state file of the previous daemon, or returns the default if it is missing or damaged.
///
/// Losing a file interrupts traffic for a moment at most. The agent attaches every running task
/// again, and meshd checks again which ports host programs have bound.
pub(super) fn read_persisted<T: DeserializeOwned + Default>(path: &Path) -> T {
    let bytes = std::fs::read(path).unwrap_or_default();
    // The file is missing, or a power cut came before its contents reached the disk.
    if bytes.is_empty() {
        return T::default();
    }
    serde_json::from_slice(&bytes).unwrap_or_else(|error| {
        tracing::error!(path = %path.display(), %error, "cannot read a state file");
        T::default()
    })
}

/// A file in the state directory.
#[derive(Debug)]
pub(super) struct StateFile {
    pub(super) path: PathBuf,
    has_failed: Arc<AtomicBool>,
    is_synced: bool,
    writer: Writer,
    on_event: fn(Event<'_>),
}

impl StateFile {
    pub(super) fn new(config: &Config, name: &str) -> Self {
        let path = config.state_dir.join(name);
        let writer = Writer::default();
        Self {
            path,
            has_failed: Arc::default(),
            is_synced: true,
            writer,
            on_event: config.on_event,
        }
    }

    /// Lets writes return without waiting for the disk.
    pub(super) fn unsynced(self) -> Self {
        Self { is_synced: false, ..self }
    }

    /// Whether the last write that ended has failed. The next tick then writes again.
    pub(super) fn is_stale(&self) -> bool {
        self.has_failed.load(Ordering::Relaxed)
    }

    /// Does not wait for a stalled disk, because the kernel must still follow the cluster.
    pub(super) fn write(&mut self, value: &impl Serialize) {
        let bytes = serde_json::to_vec(value).map_err(io::Error::from);
        let path = self.path.clone();
        let is_synced = self.is_synced;
        let report = self.reporter();

        let started = self.writer.run(SHORT_WAIT, move || {
            let mut replacement = Replacement::of(&path);
            if !is_synced {
                replacement = replacement.unsynced();
            }
            // The write reports its own result, since that may come after the wait.
            report(bytes.and_then(|bytes| replacement.write(&bytes)));
            Ok(())
        });

        if let Some(Err(error)) = started {
            self.reporter()(Err(error));
        }
    }

    fn reporter(&self) -> impl FnOnce(io::Result<()>) + Send + use<> {
        let path = self.path.clone();
        let has_failed = Arc::clone(&self.has_failed);
        let on_event = self.on_event;

        move |result: io::Result<()>| {
            has_failed.store(result.is_err(), Ordering::Relaxed);
            on_event(Event::Write { path: &path, result: &result });
        }
    }
}

#[cfg(test)]
#[path = "../../../../tests/frozen/files.rs"]
mod frozen;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ports_of_each_release_answer_where_they_did() {
        let files = frozen::of_manager(PORTS);
        assert!(files.len() >= 5);

        for (release, bytes) in files {
            let persisted: PersistedPorts = serde_json::from_slice(&bytes).expect(release);
            let expected = match release {
                "0.1-to-0.5" => PublishOn::Uplink,
                "0.2" => PublishOn::Assigned,
                _ => PublishOn::All,
            };

            assert_eq!(persisted.publish_on(), expected, "{release}");
            assert!(persisted.ports.iter().any(|port| port.port == 8080), "{release}");
        }
    }

    #[test]
    fn a_port_stored_without_its_exposure_answers_on_ipv4_alone() {
        let service = serde_json::to_string(&mesh_net_types::ids::ServiceId::from_bits(1)).unwrap();
        let port =
            format!(r#"{{"protocol":"tcp","port":80,"service":{service},"answers":"outside"}}"#);
        let port: PublishedPort = serde_json::from_str(&port).unwrap();
        assert_eq!(port.opening(), (mesh_dataplane::Answers::Outside, Default::default()));
    }

    #[test]
    fn only_an_all_that_was_set_before_the_upgrade_keeps_its_old_meaning() {
        let all = Some(&PublishOn::All);
        let old: PersistedPorts =
            serde_json::from_str(r#"{"publish_on":"all","ports":[]}"#).unwrap();
        assert!(old.inherits_all(all) && !old.inherits_all(None));
        assert!(!old.has_settings(&PublishOn::Assigned, false), "the upgrade must be recorded");
        let upgraded = |inherited| PersistedPorts::new(PublishOn::Assigned, inherited, Vec::new());
        assert!(upgraded(true).inherits_all(all));
        assert!(!upgraded(false).inherits_all(all) && !PersistedPorts::default().inherits_all(all));
    }
}
