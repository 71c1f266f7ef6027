//! Former names of exported items.

use std::collections::BTreeMap;

#[doc(hidden)]
#[allow(deprecated, reason = "these are the aliases")]
pub use crate::desired::{SealedKind, SealedLink};
use crate::{Change, Desired, PortKey, Ports, Tables, Underlay, ports::Claim};

impl Change {
    #[doc(hidden)]
    #[deprecated(note = "use `reassign_forms`")]
    pub fn share_room(&mut self, full: &Desired, tables: &mut Tables) {
        self.reassign_forms(full, tables);
    }
}

impl Ports {
    #[doc(hidden)]
    #[deprecated(note = "use `recheck_all`")]
    pub fn look_again(&mut self) {
        self.recheck_all();
    }

    #[doc(hidden)]
    #[deprecated(note = "use `pending`")]
    pub fn unsure(&self) -> &BTreeMap<PortKey, Claim> {
        self.pending()
    }
}

impl Underlay {
    #[doc(hidden)]
    #[deprecated(note = "use `is_l3_device`")]
    pub fn is_bare(&self) -> bool {
        self.is_l3_device()
    }
}
