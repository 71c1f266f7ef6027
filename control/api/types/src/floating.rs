//! `/mesh/addresses`.

use serde::{Deserialize, Serialize};

/// An entry of `GET /mesh/addresses`: a floating address that a service has leased.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct FloatingAddress {
    /// The address.
    pub address: String,
    /// The service's name.
    pub service: String,
    /// The names of the nodes that report holding the address. Normally there is one.
    pub nodes: Vec<String>,
}
