//! The former names of exported items.

use crate::SecretError;
#[doc(hidden)]
pub use crate::SecretSource as PayloadSource;

#[doc(hidden)]
#[deprecated(note = "use `SecretError`")]
pub type PayloadError = SecretError;
