//! Former names of exported items.

use std::time::Duration;

use mesh_types::NodeNumber;

#[expect(deprecated, reason = "this name was exported at the root too")]
pub use crate::tables::Made;
use crate::{
    keys::{Keyring, Request},
    view::View,
};

impl Keyring {
    #[doc(hidden)]
    #[deprecated(note = "use `handle_request`")]
    pub fn asked(&mut self, now: Duration, token: u64, from: NodeNumber, request: Request) {
        self.handle_request(now, token, from, request);
    }
}

impl View {
    #[doc(hidden)]
    #[deprecated(note = "use `has_same_tables`")]
    pub fn says_the_same(&self, other: &Self) -> bool {
        self.has_same_tables(other)
    }
}
