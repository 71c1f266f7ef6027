//! The former names of exported items.

use crate::{VolumeError, Volumes};

impl Volumes {
    #[doc(hidden)]
    #[deprecated(note = "use `retain_users`")]
    pub fn keep_users(&self, exists: impl Fn(&str) -> bool) -> Result<(), VolumeError> {
        self.retain_users(exists)
    }
}
