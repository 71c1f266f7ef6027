//! One slot of a service's table.

use mesh_net_types::{balance::Weight, ids::EndpointId};

/// One entry of a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Slot(u64);

impl Slot {
    /// The bit position of the weight. The endpoint id is in the bits below it.
    pub const WEIGHT_SHIFT: u32 = 48;

    pub(super) fn unweighted(endpoint: EndpointId) -> Self {
        Self(endpoint.get())
    }

    pub(super) fn weighted((endpoint, weight): (EndpointId, Weight)) -> Self {
        Self(u64::from(weight.get()) << Self::WEIGHT_SHIFT | endpoint.get())
    }

    /// The value as it is stored in `MAGLEV`.
    #[must_use]
    pub const fn bits(self) -> u64 {
        self.0
    }
}
