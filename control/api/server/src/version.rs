//! The API version in a request's path, and which versions are supported.

use std::convert::Infallible;

use axum::{
    extract::{FromRequestParts, Request},
    http::{Extensions, StatusCode, Uri, request::Parts, uri::PathAndQuery},
    response::{IntoResponse as _, Response},
};
use mesh_api::{API_VERSION, MIN_API_VERSION};

use super::error::ApiError;

const MAX_API_VERSION: (u32, u32) = (1, 54);

/// The newest version that a client is offered. A task gets [`API_VERSION`], as the manual promises
/// for the read-only socket.
pub(crate) fn advertised(is_task: bool) -> (u32, u32) {
    if is_task { API_VERSION } else { MAX_API_VERSION }
}

/// The `NN` of a request's version `1.NN`. Without a version it is that of [`API_VERSION`], so that
/// an upgrade takes no field from a script.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Minor(pub(crate) u32);

impl Minor {
    pub(crate) fn of(extensions: &Extensions) -> Self {
        let version = extensions.get::<RequestedVersion>();
        let minor = version.and_then(|version| version.0.split('.').nth(1)?.parse().ok());

        Self(minor.unwrap_or(API_VERSION.1))
    }
}

impl<S: Send + Sync> FromRequestParts<S> for Minor {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        Ok(Self::of(&parts.extensions))
    }
}

/// The `/v1.NN` that a request's path began with.
#[derive(Debug, Clone)]
pub(crate) struct RequestedVersion(pub(crate) String);

/// Strips `/v1.NN` from the path. This must happen before routing, so it cannot be a layer of the
/// router.
pub(crate) fn strip_version(mut request: Request) -> Request {
    let path = request.uri().path();
    let Some((version, rest)) = split_version(path) else { return request };
    let requested = RequestedVersion(version.to_owned());
    let rest = match request.uri().query() {
        Some(query) => format!("{rest}?{query}"),
        None => rest.to_owned(),
    };
    let Ok(path_and_query) = PathAndQuery::try_from(rest) else { return request };
    let mut parts = request.uri().clone().into_parts();
    parts.path_and_query = Some(path_and_query);
    let Ok(uri) = Uri::from_parts(parts) else { return request };
    *request.uri_mut() = uri;
    request.extensions_mut().insert(requested);
    request
}

/// `/v1.51/info` → `("1.51", "/info")`. Any digits and dots are a version, as in Docker.
fn split_version(path: &str) -> Option<(&str, &str)> {
    let rest = path.strip_prefix("/v")?;
    let (version, _) = rest.split_once('/')?;
    let numeric = version.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    (numeric && !version.is_empty()).then(|| (version, &rest[version.len()..]))
}

/// Returns the error response if an API version is not supported.
pub(crate) fn refuse_version(version: &str) -> Option<Response> {
    let number = |text: &str| match text {
        "" => 0,
        // Treat a number that overflows as `u32::MAX`, so that the version is refused as too new.
        text => text.parse::<u32>().unwrap_or(u32::MAX),
    };
    let requested: Vec<u32> = version.split('.').map(number).collect();
    let known = |(major, minor): (u32, u32)| [major, minor];
    if requested[..] > known(MAX_API_VERSION)[..] {
        let (major, minor) = MAX_API_VERSION;
        return Some(
            ApiError::bad_request(format!(
                "client version {version} is too new. Maximum supported API version is \
                 {major}.{minor}"
            ))
            .into_response(),
        );
    }
    if requested[..] < known(MIN_API_VERSION)[..] {
        let (major, minor) = MIN_API_VERSION;
        // Plain text, as in Docker: such old clients do not understand JSON errors.
        let text = format!(
            "client version {version} is too old. Minimum supported API version is \
             {major}.{minor}, please upgrade your client to a newer version"
        );
        return Some((StatusCode::BAD_REQUEST, text).into_response());
    }
    None
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn versions_are_taken_off_the_path() {
        assert_eq!(split_version("/v1.51/info"), Some(("1.51", "/info")));
        assert_eq!(split_version("/v1.24/services/v1.2"), Some(("1.24", "/services/v1.2")));
        assert_eq!(split_version("/v1/info"), Some(("1", "/info")));
        for path in ["/info", "/version", "/v1.x/info", "/v1.51", "/v/x", "/"] {
            assert_eq!(split_version(path), None, "{path}");
        }
    }

    #[test]
    fn only_known_versions_pass() {
        assert!(refuse_version("1.24").is_none() && refuse_version("1.54").is_none());
        assert!(refuse_version("1.12").is_some() && refuse_version("1.55").is_some());
        for odd in ["1", "1.", ".", "1.54.1", "99999999999.1"] {
            assert!(refuse_version(odd).is_some(), "{odd}");
        }
    }

    proptest! {
        #[test]
        fn no_path_breaks_the_prefix(path in "/[ -~]{0,20}") {
            if let Some((version, rest)) = split_version(&path) {
                prop_assert!(rest.starts_with('/'));
                prop_assert_eq!(format!("/v{version}{rest}"), path);
            }
        }
    }
}
