//! The former names of exported items.

use mesh_types::task::TaskStatus;

use crate::Container;

impl Container {
    #[doc(hidden)]
    #[deprecated(note = "use `is_changed_by`")]
    #[must_use]
    pub fn is_news(&self, run: u64, status: &TaskStatus) -> bool {
        self.is_changed_by(run, status)
    }
}
