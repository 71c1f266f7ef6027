//! The former names of exported items.

use std::{io, path::PathBuf};

use crate::{TaskMetadata, contract::TaskDir, journal::Journal};

#[doc(hidden)]
#[deprecated(note = "use `TaskMetadata`")]
pub type About = TaskMetadata;

impl Journal {
    #[doc(hidden)]
    #[deprecated(note = "use `persist`")]
    pub fn keep(
        &mut self,
        change: &[u8],
        snapshot: impl FnOnce() -> io::Result<Vec<u8>>,
    ) -> io::Result<()> {
        self.persist(change, snapshot)
    }
}

impl TaskDir {
    #[doc(hidden)]
    #[deprecated(note = "use `secrets`")]
    #[must_use]
    pub fn given(&self) -> PathBuf {
        self.secrets()
    }
}
