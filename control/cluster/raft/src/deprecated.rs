//! The former names of exported items.

use std::time::Duration;

#[doc(hidden)]
#[deprecated(note = "use `RecordCipher`")]
pub type Sealer = crate::RecordCipher;

#[doc(hidden)]
#[deprecated(note = "use `CipherError`")]
pub type SealError = crate::CipherError;

#[doc(hidden)]
#[deprecated(note = "use `transfer_time`")]
#[must_use]
pub fn carriage(bytes: usize) -> Duration {
    crate::transfer_time(bytes)
}
