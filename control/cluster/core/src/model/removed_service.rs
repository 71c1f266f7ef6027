//! The data that is kept about a removed service, so that network policy still applies to its
//! remaining tasks.

use std::collections::BTreeSet;

use mesh_types::{Revision, ServiceId, spec::Labels};
use serde::{Deserialize, Serialize};

/// A removed service that still has tasks or attachments. They keep the service's policy rules, and
/// other services' rules still match them. So a stopping task stays protected, and keeps its
/// allowed connections.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedService {
    pub id: ServiceId,
    /// The service's name. A service that was created since may have the same name.
    pub name: String,
    pub stack: Option<String>,
    pub labels: Labels,
    /// See [`super::Service::has_policy`].
    pub has_policy: bool,
    /// See [`super::Service::abandoned`]. The removal of a deployer's service sets it too.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub abandoned: Option<Revision>,
    /// See [`super::Service::unselected`].
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub unselected: BTreeSet<(String, String)>,
    /// See [`super::Service::confinements`].
    #[serde(default, skip_serializing_if = "super::Confinements::is_empty")]
    pub confinements: super::Confinements,
}
