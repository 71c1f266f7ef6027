//! Former names of exported items.

use anyhow::Result;

use crate::SyntheticNode;

#[doc(hidden)]
#[deprecated(note = "use `SyntheticNode`")]
pub type Crowd = SyntheticNode;

impl SyntheticNode {
    #[doc(hidden)]
    #[deprecated(note = "use `without_data_plane`")]
    pub fn bare(name: &str) -> Result<Self> {
        Self::without_data_plane(name)
    }
}
