//! `/distribution`: resolves an image's name among the shared images, or in its registry.

use axum::{
    Json,
    extract::{Path, State},
    http::{HeaderMap, StatusCode},
};
use mesh_control::model::GrantKind;
use mesh_image::{Reference, RegistryError};
use mesh_types::image_id::ImageId;
use serde_json::{Value, json};

use super::{
    access::Access,
    error::ApiError,
    request::credentials,
    shared::{Shared, manager, read},
    shared_images,
};

/// `GET /distribution/{image}/json`.
pub(super) async fn inspect(
    State(node_api): State<Shared>,
    access: Access,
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
    let grant = GrantKind::Image.of(&reference.familiar_name());
    let is_allowed = access.is_admin() || access.user().is_some_and(|it| it.rights.allow(&grant));
    if is_allowed
        && manager(&node_api).is_some()
        && let Ok(Some(shared)) =
            read(&node_api, |it| shared_images::names::lookup(it, &reference).cloned())
    {
        let (media_type, image) = ("application/vnd.oci.image.config.v1+json", shared.image);
        return Ok(Json(json!({
            "Descriptor": {"mediaType": media_type, "digest": image.id, "size": 0},
            "Platforms": [{"architecture": image.platform.architecture, "os": image.platform.os}],
            "Shared": true,
        })));
    }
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
