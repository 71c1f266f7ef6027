//! Deprecated aliases of renamed items.

use std::path::{Path, PathBuf};

#[doc(hidden)]
#[deprecated(note = "use `Secret`")]
pub type Payload = crate::Secret;

#[doc(hidden)]
#[deprecated(note = "use `SecretCreated`")]
pub type PayloadCreated = crate::SecretCreated;

#[doc(hidden)]
#[deprecated(note = "use `SecretSpec`")]
pub type PayloadSpec = crate::SecretSpec;

#[doc(hidden)]
#[deprecated(note = "use `TraceProgress`")]
pub type TraceNews = crate::TraceProgress;

#[doc(hidden)]
#[deprecated(note = "use `pending_detaches`")]
#[must_use]
pub fn kept_detaches(socket: &Path) -> PathBuf {
    crate::pending_detaches(socket)
}
