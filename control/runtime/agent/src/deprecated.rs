//! The former names of exported items.

#[doc(hidden)]
pub use crate::SecretSource as PayloadSource;

#[doc(hidden)]
pub use crate::SecretError as PayloadError;
