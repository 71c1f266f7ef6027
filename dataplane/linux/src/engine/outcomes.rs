//! Passes the counts in `OUTCOMES` to the [`Ejector`].

use std::{collections::BTreeMap, io, time::Duration};

use mesh_dataplane::eject::Ejector;
use mesh_ebpf_abi as abi;
use mesh_net_types::{
    EndpointId,
    load::{Answers, Outcomes},
};

use super::Engine;
use crate::{clock::monotonic_ns, codec};

impl Engine {
    /// Whether [`Self::poll_outcomes`] has anything to do.
    #[must_use]
    pub fn watches_outcomes(&self) -> bool {
        let mut services = self.progress.last.iter().flat_map(|desired| &desired.services);
        !self.backends.ejector.backends().is_empty() || services.any(|service| service.is_watched())
    }

    /// Reads the outcomes of the watched backends, and deletes those of others. Returns whether a
    /// backend was ejected or has returned, which takes effect at the next reconciliation.
    ///
    /// # Errors
    /// The map cannot be read or changed.
    pub fn poll_outcomes(&mut self) -> io::Result<bool> {
        let Some(desired) = &self.progress.last else { return Ok(false) };
        let entries = self.bpf.outcomes.dump(abi::OUTCOMES_CAPACITY as usize)?;
        let mut counts = BTreeMap::from_iter(entries.iter().filter_map(|(key, value)| {
            let (id, counts) = codec::outcomes(key, value)?;
            Some((EndpointId::new(id).ok()?, from_kernel(counts)))
        }));
        let before = self.backends.ejector.ejected();
        self.backends.ejector.poll(
            &desired.services,
            &mut counts,
            Duration::from_nanos(monotonic_ns()),
        );
        self.backends.ejector.count_open(|endpoint| self.bpf.load_of(endpoint.get()).0);
        for id in counts.keys() {
            self.bpf.outcomes.delete(&id.get().to_ne_bytes())?;
        }
        Ok(before != self.backends.ejector.ejected())
    }

    /// The watched backends, as of the last poll.
    #[must_use]
    pub fn ejector(&self) -> &Ejector {
        &self.backends.ejector
    }
}

/// The counts that depend on the time are left to the [`Ejector`].
fn from_kernel(counts: abi::Outcomes) -> Outcomes {
    let abi::Outcomes { requests, errors, delays_ns, by_delay, .. } = counts;
    let answers = Answers { requests, errors, delays_ns, by_delay, silent: 0 };

    let abi::Outcomes { connections, accepted, refused, reset, handshakes_ns, .. } = counts;
    Outcomes { connections, accepted, refused, reset, handshakes_ns, answers, unanswered: 0 }
}
