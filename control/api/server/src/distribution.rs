//! `/distribution`: resolves an image's name in its registry.

use axum::{
    Json,
    extract::{Path, State},
    http::{HeaderMap, StatusCode},
};
use mesh_image::{Reference, RegistryError};
use mesh_types::image_id::ImageId;
use serde_json::{Value, json};

use super::{error::ApiError, request::credentials, shared::Shared};

/// `GET /distribution/{image}/json`.
pub(super) async fn inspect(
    State(node_api): State<Shared>,
    Path(path): Path<String>,
    headers: HeaderMap,
) -> Result<Json<Value>, ApiError> {
    let name = path.strip_suffix("/json").unwrap_or(&path);
    let is_id = match ImageId::parse(name) {
        Some(ImageId::Prefixed(_)) => true,
        Some(ImageId::Bare(digits)) => {
            node_api.images().find(digits).is_some_and(|image| image.id.hex().starts_with(digits))
        }
        None => false,
    };
    if is_id {
        return Err(ApiError::not_found(format!("`{name}` is an id, which no registry resolves")));
    }
    let reference = name.parse::<Reference>();
    let reference =
        reference.map_err(|error| ApiError::bad_request(format!("image `{name}`: {error}")))?;
    let credentials = credentials(&headers)?;
    let resolved = node_api.registry().resolve(&reference, &credentials).await?;
    let platforms: Vec<Value> = resolved
        .platforms
        .iter()
        .map(|platform| {
            let mut view = json!({"architecture": platform.architecture, "os": platform.os});
            if let Some(variant) = &platform.variant {
                view["variant"] = json!(variant);
            }
            view
        })
        .collect();
    Ok(Json(json!({
        "Descriptor": {
            "mediaType": resolved.media_type,
            "digest": resolved.digest.to_string(),
            "size": resolved.size,
        },
        "Platforms": platforms,
    })))
}

impl From<RegistryError> for ApiError {
    fn from(error: RegistryError) -> Self {
        let status = match &error {
            RegistryError::Denied { .. } => StatusCode::UNAUTHORIZED,
            RegistryError::NotFound { .. } => StatusCode::NOT_FOUND,
            RegistryError::TooMany { .. } => StatusCode::TOO_MANY_REQUESTS,
            RegistryError::Unreachable { .. } => StatusCode::BAD_GATEWAY,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self::new(status, error.to_string())
    }
}
