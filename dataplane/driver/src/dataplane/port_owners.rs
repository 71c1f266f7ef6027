//! Remembers across restarts which service or host program has each published port.

use mesh_linux::{Engine, PublishOn};

use super::state_file::{PORTS, PersistedPorts, StateFile, read_persisted};
use crate::Config;

#[derive(Debug)]
pub(super) struct PortOwners {
    pub(super) file: StateFile,
    /// What the file has, unless it is stale.
    saved: PersistedPorts,
    /// The setting that is in effect.
    pub(super) publish_on: PublishOn,
    /// See [`PersistedPorts::inherits_all`].
    inherited_all: bool,
    /// Whether the node will resume a membership. The file must then keep the owners of the
    /// services' ports, which this driver does not know.
    pub(super) awaits_cluster: bool,
}

impl PortOwners {
    pub(super) fn read(config: &Config) -> Self {
        let file = StateFile::new(config, PORTS);
        let saved: PersistedPorts = read_persisted(&file.path);

        let inherited_all = saved.inherits_all(config.chosen_publish_on.as_ref());
        let publish_on =
            if inherited_all { PublishOn::Assigned } else { config.engine.publish_on.clone() };

        Self { file, saved, publish_on, inherited_all, awaits_cluster: false }
    }

    pub(super) fn restore(&self, engine: &mut Engine) {
        engine.restore_ports(self.saved.ports.iter().cloned(), &self.saved.publish_on());
    }

    /// Writes the engine's ports to disk, if they have changed.
    pub(super) fn persist(&mut self, engine: &Engine) {
        let is_saved = !self.file.is_stale()
            && engine.ports().eq(&self.saved.ports)
            && self.saved.has_settings(&self.publish_on, self.inherited_all);
        if is_saved || self.awaits_cluster {
            return;
        }

        let ports = engine.ports().cloned().collect();
        let ports = PersistedPorts::new(self.publish_on.clone(), self.inherited_all, ports);
        self.file.write(&ports);
        self.saved = ports;
    }
}
