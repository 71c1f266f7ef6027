//! What all other groups share: clocks, errors, the state on disk, and running external programs.

pub(super) mod calls;
pub(super) mod clock;
pub(super) mod contact;
pub(super) mod damaged;
pub(super) mod error;
pub(super) mod persist;
pub(super) mod program;
