//! Lets a task with a bandwidth limit send what its program wrote before it exited. The network
//! namespace ends with the shim, and would take that data with it.

mod delivery;
mod kernel;

use std::time::{Duration, Instant};

use mesh_types::bandwidth::OUTBOUND_QUEUE;
use nix::net::if_::if_nametoindex;

use self::{
    delivery::{Delivery, Loss},
    kernel::Sampler,
};

const POLL_INTERVAL: Duration = Duration::from_millis(150);

/// The wait for the last data in the shim's network namespace.
pub(super) struct Flush {
    began: Instant,
    pub(super) next_poll: Instant,
    sampler: Sampler,
    delivery: Box<Delivery>,
}

impl Flush {
    /// Returns `None` if the namespace has no limit on sending.
    pub(super) fn begin() -> Option<Self> {
        let sampler = Sampler::new(if_nametoindex(OUTBOUND_QUEUE).ok()?);
        let delivery = Box::new(Delivery::new(&sampler.sample()));
        let began = Instant::now();

        Some(Self { began, next_poll: began + POLL_INTERVAL, sampler, delivery })
    }

    /// Whether all is sent, or the time is up.
    pub(super) fn poll(&mut self) -> bool {
        let now = Instant::now();
        if now < self.next_poll {
            return false;
        }
        self.next_poll = now + POLL_INTERVAL;

        self.delivery.update(self.began.elapsed(), &self.sampler.sample());
        self.delivery.is_over()
    }

    /// What is lost if the namespace ends now.
    pub(super) fn loss(&mut self) -> Loss {
        if !self.delivery.is_over() {
            self.delivery.update(self.began.elapsed(), &self.sampler.sample());
        }
        self.delivery.loss()
    }
}
