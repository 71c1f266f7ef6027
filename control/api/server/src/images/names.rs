//! Parses the names and platforms of images in a request.

use mesh_image::{Platform, Reference};

use crate::{error::ApiError, request::Params};

pub(super) fn reference(text: &str) -> Result<Reference, ApiError> {
    let invalid = |error| ApiError::bad_request(format!("invalid reference format: {error}"));
    text.parse().map_err(invalid)
}

/// A name to give to an image. `repository` may include the tag.
pub(super) fn tag(repository: &str, tag: &str) -> Result<Reference, ApiError> {
    let colon = if tag.is_empty() { "" } else { ":" };
    let name = reference(&format!("{repository}{colon}{tag}"))?;
    if name.digest().is_some() {
        return Err(ApiError::bad_request("refusing to create a tag with a digest reference"));
    }
    Ok(name)
}

pub(super) fn platform(params: &Params) -> Result<Platform, ApiError> {
    match params.text("platform") {
        "" => Ok(Platform::of_this_machine()),
        text => text.parse().map_err(|error| ApiError::bad_request(format!("{error}"))),
    }
}
