//! A level's number, and the levels that this build knows by name.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A numbered set of features, which a release supports or a cluster may use. Release 0.N has
/// level N.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Level(pub(super) u8);

impl Level {
    /// The level of an empty store, and of stored data that names none.
    pub const FIRST: Self = Self(1);
    /// The level of the last release, which is the oldest that this build runs beside.
    pub const OLDEST: Self = Self(Self::OWN.0 - 1);
    /// The level of this build.
    pub const OWN: Self = Self(6);

    #[must_use]
    pub const fn get(self) -> u8 {
        self.0
    }
}

impl From<u8> for Level {
    fn from(level: u8) -> Self {
        Self(level)
    }
}

impl Default for Level {
    fn default() -> Self {
        Self::FIRST
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}
