//! What network policy needs of a service after its removal.

use mesh_types::{ServiceId, spec::Labels};
use serde::{Deserialize, Serialize};

/// A removed service that still has tasks or attachments. They keep the service's policy rules, and
/// other services' rules still match them. So a stopping task stays protected, and keeps its
/// allowed connections.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedService {
    pub id: ServiceId,
    /// A new service may have the same name.
    pub name: String,
    pub stack: Option<String>,
    pub labels: Labels,
    /// See [`super::Service::has_policy`].
    pub has_policy: bool,
}
