//! The former names of exported items.

use std::time::Duration;

#[doc(hidden)]
#[deprecated(note = "use `RecordCipher`")]
pub type Sealer = crate::RecordCipher;

#[doc(hidden)]
pub use crate::CipherError as SealError;

#[doc(hidden)]
#[deprecated(note = "use `transfer_time`")]
#[must_use]
pub fn carriage(bytes: usize) -> Duration {
    crate::transfer_time(bytes)
}

impl crate::CipherError {
    #[doc(hidden)]
    #[deprecated(note = "use `TooLong`")]
    #[allow(non_upper_case_globals, reason = "it stands in for a variant")]
    pub const Key: Self = Self::TooLong;
}
