//! Former names of exported items.

use std::time::Duration;

use crate::trace::TraceStep;

impl TraceStep {
    #[doc(hidden)]
    #[deprecated(note = "use `timeout`")]
    pub const fn patience(&self) -> Duration {
        self.timeout()
    }
}
