//! The former names of exported items.

use crate::{Digest, Retention, Store, StoreError};

#[doc(hidden)]
#[deprecated(note = "use `Retention`")]
pub type Keep = Retention;

impl Store {
    #[doc(hidden)]
    #[deprecated(note = "use `pin`")]
    pub async fn keep(&self, id: Digest) -> Result<(), StoreError> {
        self.pin(id).await
    }
}
