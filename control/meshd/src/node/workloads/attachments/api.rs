//! Serves the API's requests for attachments, and gives their errors an HTTP status.

use std::sync::Arc;

use async_trait::async_trait;
use http::StatusCode;
use mesh_api::{self as api, Attach, AttachmentKey};
use mesh_control::command::Rejection;
use mesh_server::{ApiError, node_api::attachments::Attachments};
use mesh_types::bandwidth::Bandwidth;

use super::{Attached, AttachmentsRequest, Record, error::AttachError, managers::ManagerError};

/// Runs `work` to completion, even if the requesting client disconnects.
async fn run_to_completion<T: Send + 'static>(
    work: impl Future<Output = Result<T, AttachError>> + Send + 'static,
) -> Result<T, ApiError> {
    Ok(tokio::spawn(work).await.map_err(|error| ApiError::internal(error.to_string()))??)
}

#[async_trait]
impl Attachments for Attached {
    async fn attach(self: Arc<Self>, request: Attach) -> Result<api::Attached, ApiError> {
        self.attach_limited(request, Bandwidth::default()).await
    }

    async fn attach_limited(
        self: Arc<Self>,
        request: Attach,
        limit: Bandwidth,
    ) -> Result<api::Attached, ApiError> {
        run_to_completion(async move { self.add(request, limit).await }).await
    }

    async fn detach(self: Arc<Self>, key: AttachmentKey) -> Result<(), ApiError> {
        run_to_completion(async move { self.remove(key).await }).await
    }

    async fn check(&self, key: AttachmentKey) -> Result<api::Attached, ApiError> {
        let _guard = self.lock_container(&key.container).await;
        Ok(self.verify(&key).await?)
    }

    async fn ready(&self, network: String, service: Option<String>) -> Result<(), ApiError> {
        Ok(self.managers.ask(&AttachmentsRequest::Ready { network, service }).await.map(drop)?)
    }

    fn list(&self) -> Vec<api::Attached> {
        self.all.lock().values().flat_map(Record::api_interfaces).collect()
    }
}

impl From<AttachError> for ApiError {
    fn from(error: AttachError) -> Self {
        match error {
            AttachError::Invalid(why) => Self::bad_request(why),
            AttachError::Conflict(why) => Self::conflict(why),
            AttachError::NotFound(why) => Self::not_found(why),
            AttachError::NoNamespace(why) => Self::new(StatusCode::GONE, why),
            AttachError::Failed(why) => Self::internal(why),
            AttachError::Managers(why) => why.into(),
            AttachError::Leaving => Self::not_in_swarm(),
        }
    }
}

impl From<ManagerError> for ApiError {
    fn from(why: ManagerError) -> Self {
        let status = match &why {
            ManagerError::Rejected(Rejection::Exhausted(_)) => StatusCode::INSUFFICIENT_STORAGE,
            ManagerError::Rejected(rejection) => Self::from(rejection.clone()).status,
            ManagerError::Unknown(_) | ManagerError::Unavailable(_) => {
                StatusCode::SERVICE_UNAVAILABLE
            }
        };
        Self::new(status, why.to_string())
    }
}
