//! The engine's part in a trace: which copy of the programs its rounds attach.

use std::io;

use mesh_types::ids::EndpointId;

use super::{Engine, Lease, attach::alive};
use crate::{
    error::OpenError,
    netns::Netns,
    trace::{Tap, Traced},
};

impl Engine {
    /// The loading of a traced copy of the programs that are in use. It takes the verifier's time,
    /// so it is for another thread of this namespace: rounds go on meanwhile.
    pub fn load_traced(&self) -> impl FnOnce() -> Result<(Traced, Tap), OpenError> + Send + use<> {
        let load = self.bpf.load_traced(self.config.maps);
        move || {
            let mut traced = load()?;
            let tap = Tap::of(&mut traced)?;
            Ok((traced, tap))
        }
    }

    /// Has the next round attach these programs; with `None`, the usual ones again.
    ///
    /// # Errors
    /// They do not work on this engine's maps, and are not taken.
    pub fn set_traced(&mut self, traced: Option<Traced>) -> io::Result<()> {
        self.bpf.set_traced(traced)
    }

    /// Whether a round has yet to do what [`Engine::set_traced`] asked for.
    #[must_use]
    pub fn is_swapping(&self) -> bool {
        self.bpf.swapping
    }

    /// The attached namespace that has this interface.
    #[must_use]
    pub fn namespace_of(&self, endpoint: EndpointId) -> Option<Netns> {
        let has = |lease: &&Lease| lease.interfaces.iter().any(|one| one.endpoint == endpoint);
        self.leases.iter().find(has).and_then(alive)
    }
}
