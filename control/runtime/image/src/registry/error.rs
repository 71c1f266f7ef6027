//! Registry errors, with messages written for the user who typed the image's name.

use std::{error::Error, time::Duration};

use http::StatusCode;
use rustls::{CertificateError, InvalidMessage, OtherError};
use serde::Deserialize;
use thiserror::Error;

use super::manifest::ManifestError;
use crate::{Digest, Platform};

/// The most characters of a registry's own error message that are passed on.
const MESSAGE_MAX: usize = 300;

/// What can go wrong with a registry.
#[derive(Debug, Error)]
pub enum RegistryError {
    /// A setting is invalid.
    #[error("{what} `{value}` {why}")]
    Setting {
        /// Which setting.
        what: &'static str,
        /// Its value.
        value: String,
        /// What is wrong with the value.
        why: String,
    },
    /// No connection could be established.
    #[error("cannot reach registry {host}: {reason}")]
    Unreachable {
        /// The registry.
        host: String,
        /// The underlying error.
        reason: String,
    },
    /// The connection broke or timed out.
    #[error("registry {host} stopped responding: {reason}")]
    Broken {
        /// The registry.
        host: String,
        /// The underlying error.
        reason: String,
    },
    /// 401 or 403 on a read. The message is Docker's.
    #[error(
        "pull access denied for {name}, repository does not exist or may require 'docker login \
         {host}': {said}"
    )]
    Denied {
        /// The repository.
        name: String,
        /// The registry.
        host: String,
        /// The registry's error message.
        said: String,
    },
    /// 401 or 403 on a push.
    #[error(
        "push access denied for {name}, repository does not exist or may require 'docker login \
         {host}': {said}"
    )]
    Closed {
        /// The repository.
        name: String,
        /// The registry.
        host: String,
        /// The registry's error message.
        said: String,
    },
    /// A login with a wrong user name or password. The message is Docker's.
    #[error("login attempt to https://{host}/v2/ failed: unauthorized: {said}")]
    Login {
        /// The registry.
        host: String,
        /// The registry's error message.
        said: String,
    },
    /// 404: the registry does not have the image or blob.
    #[error("{name} not found in registry {host}: {said}")]
    NotFound {
        /// The requested image.
        name: String,
        /// The registry.
        host: String,
        /// The registry's error message.
        said: String,
    },
    /// 429: the registry's rate limit was reached.
    #[error(
        "toomanyrequests: registry {host} is rate-limiting pulls: {said}; wait{}, or log in for a \
         higher limit", .wait.map_or(String::new(), |wait| format!(" {} s", wait.as_secs()))
    )]
    TooMany {
        /// The registry.
        host: String,
        /// The registry's error message.
        said: String,
        /// How long to wait before retrying, from `Retry-After`.
        wait: Option<Duration>,
    },
    /// Any other unsuccessful status.
    #[error(
        "registry {host} answered {status} to {path}: {said}{}",
        .wait.map_or(String::new(), |wait| format!("; try again in {} s", wait.as_secs()))
    )]
    Status {
        /// The registry.
        host: String,
        /// The status of the response.
        status: StatusCode,
        /// The path of the request.
        path: String,
        /// The registry's error message.
        said: String,
        /// How long to wait before retrying, from `Retry-After`.
        wait: Option<Duration>,
    },
    /// The response is malformed or otherwise unusable.
    #[error("registry {host} sent an unusable response: {reason}")]
    Answer {
        /// The registry.
        host: String,
        /// What is wrong with it.
        reason: String,
    },
    /// The content does not match its digest.
    #[error("registry {host} sent content that does not match {wanted}: push the image again")]
    Digest {
        /// The registry.
        host: String,
        /// The requested digest.
        wanted: Digest,
    },
    /// The image exists, but its manifest cannot be used.
    #[error("{name} cannot be used: {source}")]
    Manifest {
        /// The image.
        name: String,
        /// What is wrong with the manifest.
        source: ManifestError,
    },
    /// The image is not available for the requested platform.
    #[error("{name} is not available for {wanted}, only for {}", list(.offered))]
    Platform {
        /// The image.
        name: String,
        /// The requested platform.
        wanted: Platform,
        /// The platforms that the image was built for.
        offered: Vec<Platform>,
    },
}

impl RegistryError {
    /// Whether the same request may succeed if it is retried shortly.
    pub(super) fn is_transient(&self) -> bool {
        match self {
            Self::Broken { .. } | Self::TooMany { .. } => true,
            Self::Status { status, .. } => {
                status.is_server_error() || *status == StatusCode::REQUEST_TIMEOUT
            }
            _ => false,
        }
    }

    /// How long the registry has asked its client to wait.
    pub(super) fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::TooMany { wait, .. } | Self::Status { wait, .. } => *wait,
            _ => None,
        }
    }

    /// Formats the error without its remedy, for a request that is about to be retried.
    pub(super) fn brief(&self) -> String {
        match self {
            Self::TooMany { host, .. } => {
                format!("registry {host} answered {}", StatusCode::TOO_MANY_REQUESTS)
            }
            Self::Status { host, status, .. } => format!("registry {host} answered {status}"),
            other => other.to_string(),
        }
    }

    /// Whether the registry responded at all. If it did, retrying over plain HTTP instead of HTTPS
    /// would not help.
    pub(super) fn is_response(&self) -> bool {
        !matches!(self, Self::Unreachable { .. } | Self::Broken { .. })
    }

    /// Merges the errors from two addresses of a registry, such as a mirror and docker.io, into one
    /// error with both messages.
    ///
    /// `before` comes from the address that was tried first. The variant of the result decides
    /// whether the request is retried. It normally comes from `self`. It comes from `before` in two
    /// cases:
    ///
    /// - `before` is an error response, and `self` is a connection failure or a permanent error
    ///   response.
    /// - `before` is transient, and `self` is `Unreachable`. That way a busy mirror is still
    ///   retried in a network that cannot reach docker.io.
    pub(super) fn merge(self, before: Self) -> Self {
        let is_busy = self.is_response() && self.is_transient();
        let is_only_retryable = before.is_transient() && matches!(self, Self::Unreachable { .. });
        let prefers_before = (before.is_response() && !is_busy) || is_only_retryable;
        let (mut primary, other) = if prefers_before { (before, self) } else { (self, before) };
        match &mut primary {
            Self::Unreachable { reason: text, .. }
            | Self::Broken { reason: text, .. }
            | Self::Answer { reason: text, .. }
            | Self::Denied { said: text, .. }
            | Self::Closed { said: text, .. }
            | Self::Login { said: text, .. }
            | Self::NotFound { said: text, .. }
            | Self::TooMany { said: text, .. }
            | Self::Status { said: text, .. } => *text = format!("{text}; {other}"),
            // These errors would be the same at any address or mirror of the registry, so `other`
            // is not appended.
            Self::Setting { .. }
            | Self::Digest { .. }
            | Self::Manifest { .. }
            | Self::Platform { .. } => {}
        }
        primary
    }
}

fn list(platforms: &[Platform]) -> String {
    let names: Vec<_> = platforms.iter().map(Platform::to_string).collect();
    if names.is_empty() { "no platform at all".to_owned() } else { names.join(", ") }
}

/// Describes the innermost cause, which is the most informative: "Connection refused" rather than
/// "client error".
pub(super) fn cause(error: &(dyn Error + 'static)) -> String {
    let innermost = innermost(error);
    let certificate = match innermost.downcast_ref() {
        Some(rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType)) => {
            return "it does not speak HTTPS; list the registry as insecure to use HTTP".to_owned();
        }
        Some(rustls::Error::InvalidCertificate(certificate)) => certificate,
        _ => return innermost.to_string(),
    };
    // The message includes rustls's name for the error, so that users can search for it.
    let (reason, remedy) = match certificate {
        CertificateError::UnknownIssuer => (
            "its CA is unknown (UnknownIssuer)".to_owned(),
            "put that CA's certificate into `registry_certs_dir`",
        ),
        CertificateError::Other(other) if is_ca_used_as_server(other) => (
            "it has CA:TRUE, and is not among the registry's own (CaUsedAsEndEntity)".to_owned(),
            "put that certificate into `registry_certs_dir`, as HOST[:PORT]/ca.crt",
        ),
        other => (other.to_string(), "give the registry a valid certificate"),
    };
    format!(
        "its certificate is not trusted: {reason}; {remedy}, or list the registry in \
         `insecure_registries`"
    )
}

/// Returns the last error in the chain of sources. An `io::Error` is unwrapped explicitly, because
/// its `source` skips the error that it wraps.
pub(super) fn innermost<'a>(error: &'a (dyn Error + 'static)) -> &'a (dyn Error + 'static) {
    let wrapped = error.downcast_ref().and_then(std::io::Error::get_ref);
    match wrapped {
        Some(wrapped) => innermost(wrapped),
        None => error.source().map_or(error, innermost),
    }
}

/// Whether the server presented a CA certificate as its own.
///
/// Decides by text: rustls passes on this error from its certificate verifier, but does not export
/// the error's type.
fn is_ca_used_as_server(error: &OtherError) -> bool {
    error.to_string().contains("CaUsedAsEndEntity")
}

/// Extracts a short message from the body of an error response. Falls back to the status.
pub(super) fn error_message(status: StatusCode, body: &[u8]) -> String {
    #[derive(Deserialize)]
    struct Errors {
        errors: Vec<Entry>,
    }
    #[derive(Deserialize)]
    struct Entry {
        #[serde(default)]
        code: String,
        #[serde(default)]
        message: String,
    }
    let errors = serde_json::from_slice::<Errors>(body).ok();
    let summary = errors.and_then(|errors| errors.errors.into_iter().next()).map(|entry| {
        let code = entry.code.to_lowercase().replace('_', " ");
        let message: String =
            entry.message.chars().filter(|c| !c.is_control()).take(MESSAGE_MAX).collect();
        // Most messages already begin with the error code, apart from capitalisation. Prepend the
        // code only to the other messages.
        match message.to_lowercase().starts_with(&code) {
            true => message,
            false if message.is_empty() => code,
            false => format!("{code}: {message}"),
        }
    });
    summary.unwrap_or_else(|| status.to_string())
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    #[test]
    fn the_remedy_is_in_the_cause() {
        // Wrap the error in two `io::Error`s, as tokio-rustls and hyper-rustls do.
        let cause = |error: rustls::Error| cause(&io::Error::other(io::Error::other(error)));
        let ca_as_server = OtherError(std::sync::Arc::new(io::Error::other("CaUsedAsEndEntity")));
        for (error, remedy) in [
            (
                CertificateError::UnknownIssuer,
                "put that CA's certificate into `registry_certs_dir`",
            ),
            (CertificateError::Other(ca_as_server), "put that certificate"),
            (CertificateError::Expired, "Expired; give the registry a valid certificate"),
        ] {
            let message = cause(error.into());
            assert!(message.starts_with("its certificate is not trusted: "), "{message}");
            assert!(message.contains(remedy), "{message}");
        }
        assert!(cause(InvalidMessage::InvalidContentType.into()).contains("does not speak HTTPS"));
    }

    #[test]
    fn a_mirror_is_named_beside_its_registry() {
        let dead = |host: &str| RegistryError::Unreachable {
            host: host.to_owned(),
            reason: "Connection refused".to_owned(),
        };
        assert_eq!(
            dead("docker.io").merge(dead("mirror:5000")).to_string(),
            "cannot reach registry docker.io: Connection refused; \
             cannot reach registry mirror:5000: Connection refused"
        );
        let empty = RegistryError::NotFound {
            name: "a:1".to_owned(),
            host: "mirror:5000".to_owned(),
            said: "manifest unknown".to_owned(),
        };
        let both = dead("docker.io").merge(empty);
        assert!(both.is_response(), "{both}");
        assert_eq!(
            both.to_string(),
            "a:1 not found in registry mirror:5000: manifest unknown; \
             cannot reach registry docker.io: Connection refused"
        );
    }

    #[test]
    fn a_busy_registry_is_retried_although_its_mirror_lacks_the_image() {
        let (name, host, said) = (String::new(), String::new(), String::new());
        let busy = RegistryError::TooMany { host: host.clone(), said: said.clone(), wait: None };
        assert!(busy.merge(RegistryError::NotFound { name, host, said }).is_transient());
    }

    #[test]
    fn a_broken_mirror_is_retried_although_its_registry_is_unreachable() {
        let (host, reason) = (String::new(), String::new());
        let dead = RegistryError::Unreachable { host: host.clone(), reason: reason.clone() };
        assert!(dead.merge(RegistryError::Broken { host, reason }).is_transient());
    }

    #[test]
    fn a_registrys_error_message_is_passed_on() {
        let body =
            br#"{"errors":[{"code":"MANIFEST_UNKNOWN","message":"manifest\u001b unknown"}]}"#;
        assert_eq!(error_message(StatusCode::NOT_FOUND, body), "manifest unknown");
        let body = br#"{"errors":[{"code":"DENIED","message":"requested access is denied"}]}"#;
        assert_eq!(
            error_message(StatusCode::NOT_FOUND, body),
            "denied: requested access is denied"
        );
        let body = br#"{"errors":[{"code":"NAME_UNKNOWN"}]}"#;
        assert_eq!(error_message(StatusCode::NOT_FOUND, body), "name unknown");
        assert_eq!(error_message(StatusCode::NOT_FOUND, b"<html>"), "404 Not Found");
        assert_eq!(error_message(StatusCode::NOT_FOUND, br#"{"errors":[]}"#), "404 Not Found");
    }
}
