//! CNI errors: a code and a message.

use serde_json::{Value, json};

/// CNI error codes. The CNI specification defines those below 100 (section 5, "Error").
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Code {
    Version = 1,
    Unsupported = 2,
    UnknownContainer = 3,
    Environment = 4,
    Io = 5,
    Decode = 6,
    Config = 7,
    TryAgain = 11,
    /// STATUS found that an ADD would fail.
    Unavailable = 50,
    /// The kernel or one of the operator's hook programs refused the operation.
    Failed = 100,
    /// An address, a port or a name is taken, or CHECK found a mismatch.
    Conflict = 101,
    /// No free address is left to give to the container.
    Full = 102,
}

impl Code {
    pub(crate) fn error(self, message: impl Into<String>) -> Failure {
        Failure { code: self, message: message.into() }
    }
}

/// Why a call failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Failure {
    pub(crate) code: Code,
    pub(crate) message: String,
}

impl Failure {
    /// Formats the error. The whole text is in `msg`, because some runtimes do not show `details`.
    pub(crate) fn to_json(&self, version: &str) -> Value {
        json!({"cniVersion": version, "code": self.code as u8, "msg": self.message})
    }
}
