//! The engine's part in `meshctl trace`: switching between the normal BPF programs and a copy that
//! reports trace events.

use std::io;

use mesh_net_types::ids::EndpointId;

use super::{Engine, Lease, attach::open_netns};
use crate::{
    error::OpenError,
    netns::Netns,
    trace::{Tap, Traced},
};

impl Engine {
    /// Returns a closure that loads a copy of the BPF programs with tracing enabled. The verifier
    /// is slow, so run the closure on another thread in the node's namespace while reconciliation
    /// continues.
    pub fn load_traced(&self) -> impl FnOnce() -> Result<(Traced, Tap), OpenError> + Send + use<> {
        let load = self.bpf.load_traced();
        move || {
            let mut traced = load()?;
            let tap = Tap::new(&mut traced)?;
            Ok((traced, tap))
        }
    }

    /// Makes the next reconciliation attach the `traced` BPF programs, or the normal ones for
    /// `None`.
    ///
    /// # Errors
    /// Fails, and changes nothing, if the programs do not use this engine's maps.
    pub fn set_traced(&mut self, traced: Option<Traced>) -> io::Result<()> {
        self.bpf.set_traced(traced)
    }

    /// Whether the switch between the normal and the tracing BPF programs, requested by
    /// [`Engine::set_traced`], is still pending.
    #[must_use]
    pub fn is_swapping(&self) -> bool {
        self.bpf.swapping
    }

    /// Opens the task namespace that contains the interface of `endpoint`.
    #[must_use]
    pub fn namespace_of(&self, endpoint: EndpointId) -> Option<Netns> {
        let has = |lease: &&Lease| lease.interfaces.iter().any(|one| one.endpoint == endpoint);
        self.tasks.leases.iter().find(has).and_then(open_netns)
    }
}
