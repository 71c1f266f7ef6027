//! The interface to a node's attached network namespaces.

use std::sync::Arc;

use async_trait::async_trait;
use mesh_api::{Attach, Attached, AttachmentKey};
use mesh_types::bandwidth::Bandwidth;

use crate::error::ApiError;

/// Connects network namespaces to the cluster's networks. Only a node that is in a cluster provides
/// it.
#[async_trait]
pub trait Attachments: Send + Sync {
    /// Creates an interface in a namespace, and returns once it carries traffic and DNS names
    /// resolve.
    ///
    /// # Errors
    /// 503 if no manager responds, 507 if no address is free. A failed attempt leaves nothing
    /// behind.
    async fn attach(self: Arc<Self>, request: Attach) -> Result<Attached, ApiError>;

    /// Like [`Attachments::attach`], and limits the namespace's bandwidth while it has the
    /// interface.
    ///
    /// # Errors
    /// Those of [`Attachments::attach`].
    async fn attach_limited(
        self: Arc<Self>,
        _request: Attach,
        _limit: Bandwidth,
    ) -> Result<Attached, ApiError> {
        Err(ApiError::bad_request("this node cannot limit bandwidth"))
    }

    /// Removes an interface, even if no manager is reachable. A missing interface is not an error.
    ///
    /// # Errors
    /// After an error the interface is still attached.
    async fn detach(self: Arc<Self>, key: AttachmentKey) -> Result<(), ApiError>;

    /// Checks that an attached interface is still configured as it was created, and returns it.
    ///
    /// # Errors
    /// 404 if the interface is not attached, 409 if it was changed.
    async fn check(&self, key: AttachmentKey) -> Result<Attached, ApiError>;

    /// Checks that an interface could be attached to `network` now. If `service` is given, also
    /// checks that the interface could become one of its backends.
    ///
    /// # Errors
    /// Those of [`Attachments::attach`].
    async fn ready(&self, network: String, service: Option<String>) -> Result<(), ApiError>;

    /// Lists all attached interfaces.
    fn list(&self) -> Vec<Attached>;
}
