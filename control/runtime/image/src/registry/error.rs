//! Why a registry did not give what was asked for, in sentences for whoever typed the name.

use std::{error::Error, time::Duration};

use http::StatusCode;
use rustls::{CertificateError, InvalidMessage, OtherError};
use serde::Deserialize;
use thiserror::Error;

use super::manifest::ManifestError;
use crate::{Digest, Platform};

/// Characters of a registry's own words that are passed on.
const MESSAGE_MAX: usize = 300;

/// What can go wrong with a registry.
#[derive(Debug, Error)]
pub enum RegistryError {
    /// The settings have a mistake.
    #[error("{what} `{value}` {why}")]
    Setting {
        /// Which setting.
        what: &'static str,
        /// Its value.
        value: String,
        /// What it should be.
        why: String,
    },
    /// There is no connection.
    #[error("cannot reach registry {host}: {reason}")]
    Unreachable {
        /// The registry.
        host: String,
        /// In the system's words.
        reason: String,
    },
    /// A connection broke, or nothing came for too long.
    #[error("registry {host} stopped in the middle: {reason}")]
    Broken {
        /// The registry.
        host: String,
        /// In the system's words.
        reason: String,
    },
    /// 401 or 403. The words are Docker's.
    #[error(
        "pull access denied for {name}, repository does not exist or may require 'docker login \
         {host}': {said}"
    )]
    Denied {
        /// The repository.
        name: String,
        /// The registry.
        host: String,
        /// What the registry said.
        said: String,
    },
    /// The same, when somebody wanted to write there.
    #[error(
        "push access denied for {name}, repository does not exist or may require 'docker login \
         {host}': {said}"
    )]
    Closed {
        /// The repository.
        name: String,
        /// The registry.
        host: String,
        /// What the registry said.
        said: String,
    },
    /// A login with a wrong name or password. The words are Docker's.
    #[error("login attempt to https://{host}/v2/ failed: unauthorized: {said}")]
    Login {
        /// The registry.
        host: String,
        /// What the registry said.
        said: String,
    },
    /// 404.
    #[error("{name} not found in registry {host}: {said}")]
    NotFound {
        /// What was asked for.
        name: String,
        /// The registry.
        host: String,
        /// What the registry said.
        said: String,
    },
    /// 429.
    #[error(
        "toomanyrequests: registry {host} lets no more pulls through for now: {said}; wait{}, or \
         log in for a higher limit", .wait.map_or(String::new(), |wait| format!(" {} s", wait.as_secs()))
    )]
    TooMany {
        /// The registry.
        host: String,
        /// What the registry said.
        said: String,
        /// When it may be asked again.
        wait: Option<Duration>,
    },
    /// Any other answer that does not help.
    #[error("registry {host} answered {status} to {path}: {said}")]
    Status {
        /// The registry.
        host: String,
        /// Its answer.
        status: StatusCode,
        /// The question.
        path: String,
        /// What it said.
        said: String,
    },
    /// An answer that makes no sense.
    #[error("registry {host} gave an answer that cannot be used: {reason}")]
    Answer {
        /// The registry.
        host: String,
        /// What is wrong with it.
        reason: String,
    },
    /// The content is not what its digest says.
    #[error("registry {host} sent something else than {wanted}: push the image again")]
    Digest {
        /// The registry.
        host: String,
        /// What was asked for.
        wanted: Digest,
    },
    /// There is such an image, but nothing of it can be used.
    #[error("{name} cannot be used: {source}")]
    Manifest {
        /// The image.
        name: String,
        /// Why.
        source: ManifestError,
    },
    /// The image was built for other machines.
    #[error("{name} is not there for {wanted}, only for {}", list(.offered))]
    Platform {
        /// The image.
        name: String,
        /// What it should run on.
        wanted: Platform,
        /// What it was built for.
        offered: Vec<Platform>,
    },
}

impl RegistryError {
    /// Whether the same question may have an answer in a moment.
    pub(super) fn passes(&self) -> bool {
        match self {
            Self::Broken { .. } => true,
            Self::Status { status, .. } => status.is_server_error(),
            _ => false,
        }
    }

    /// Whether the registry spoke, so that another way to it would not help.
    pub(super) fn is_answer(&self) -> bool {
        !matches!(self, Self::Unreachable { .. } | Self::Broken { .. })
    }

    /// One error of two addresses, `before` being that of the one asked first. Both are named. What
    /// one said is worth more than that the other could not be reached.
    pub(super) fn beside(self, before: Self) -> Self {
        let (mut worse, other) = if before.is_answer() { (before, self) } else { (self, before) };
        match &mut worse {
            Self::Unreachable { reason: why, .. }
            | Self::Broken { reason: why, .. }
            | Self::Answer { reason: why, .. }
            | Self::Denied { said: why, .. }
            | Self::Closed { said: why, .. }
            | Self::Login { said: why, .. }
            | Self::NotFound { said: why, .. }
            | Self::TooMany { said: why, .. }
            | Self::Status { said: why, .. } => *why = format!("{why}; {other}"),
            // Those of mistakes in settings and images, whoever has them.
            Self::Setting { .. }
            | Self::Digest { .. }
            | Self::Manifest { .. }
            | Self::Platform { .. } => {}
        }
        worse
    }
}

fn list(platforms: &[Platform]) -> String {
    let names: Vec<_> = platforms.iter().map(Platform::to_string).collect();
    if names.is_empty() { "no platform at all".to_owned() } else { names.join(", ") }
}

/// The innermost cause, which says the most: "Connection refused" rather than "client error".
pub(super) fn cause(error: &(dyn Error + 'static)) -> String {
    let innermost = innermost(error);
    let certificate = match innermost.downcast_ref() {
        Some(rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType)) => {
            return "it does not speak HTTPS; list the registry as insecure to do without"
                .to_owned();
        }
        Some(rustls::Error::InvalidCertificate(certificate)) => certificate,
        _ => return innermost.to_string(),
    };
    // The library's word stays, for those who search for it.
    let (why, remedy) = match certificate {
        CertificateError::UnknownIssuer => (
            "its CA is unknown (UnknownIssuer)".to_owned(),
            "put that CA's certificate into `registry_certs_dir`",
        ),
        CertificateError::Other(other) if is_ca_used_as_server(other) => (
            "it is a CA's, which a server may not use as its own (CaUsedAsEndEntity)".to_owned(),
            "give the registry one with CA:FALSE and put its issuer's into `registry_certs_dir`",
        ),
        other => (other.to_string(), "give the registry a valid one"),
    };
    format!(
        "its certificate is not trusted: {why}; {remedy}, or list the registry in \
         `insecure_registries`"
    )
}

/// The last of an error's sources. `io::Error::source` skips the error that it wraps.
fn innermost<'a>(error: &'a (dyn Error + 'static)) -> &'a (dyn Error + 'static) {
    let wrapped = error.downcast_ref().and_then(std::io::Error::get_ref);
    match wrapped {
        Some(wrapped) => innermost(wrapped),
        None => error.source().map_or(error, innermost),
    }
}

/// Decides by text: rustls passes this error of its verifier on without exporting its type.
fn is_ca_used_as_server(error: &OtherError) -> bool {
    error.to_string().contains("CaUsedAsEndEntity")
}

/// What a registry says in the body of an error, made short; its status if it says nothing.
pub(super) fn said(status: StatusCode, body: &[u8]) -> String {
    #[derive(Deserialize)]
    struct Errors {
        errors: Vec<One>,
    }
    #[derive(Deserialize)]
    struct One {
        #[serde(default)]
        code: String,
        #[serde(default)]
        message: String,
    }
    let errors = serde_json::from_slice::<Errors>(body).ok();
    let said = errors.and_then(|errors| errors.errors.into_iter().next()).map(|one| {
        let code = one.code.to_lowercase().replace('_', " ");
        let message: String =
            one.message.chars().filter(|c| !c.is_control()).take(MESSAGE_MAX).collect();
        // Most messages are the code in other letters, or begin with it.
        match message.to_lowercase().starts_with(&code) {
            true => message,
            false if message.is_empty() => code,
            false => format!("{code}: {message}"),
        }
    });
    said.unwrap_or_else(|| status.to_string())
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    #[test]
    fn the_remedy_is_in_the_cause() {
        // As tokio-rustls and hyper-rustls wrap it.
        let cause = |error: rustls::Error| cause(&io::Error::other(io::Error::other(error)));
        let of_ca = OtherError(std::sync::Arc::new(io::Error::other("CaUsedAsEndEntity")));
        for (why, remedy) in [
            (
                CertificateError::UnknownIssuer,
                "put that CA's certificate into `registry_certs_dir`",
            ),
            (CertificateError::Other(of_ca), "one with CA:FALSE"),
            (CertificateError::Expired, "Expired; give the registry a valid one"),
        ] {
            let said = cause(why.into());
            assert!(said.starts_with("its certificate is not trusted: "), "{said}");
            assert!(said.contains(remedy), "{said}");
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
            dead("docker.io").beside(dead("mirror:5000")).to_string(),
            "cannot reach registry docker.io: Connection refused; \
             cannot reach registry mirror:5000: Connection refused"
        );
        let empty = RegistryError::NotFound {
            name: "a:1".to_owned(),
            host: "mirror:5000".to_owned(),
            said: "manifest unknown".to_owned(),
        };
        let both = dead("docker.io").beside(empty);
        assert!(both.is_answer(), "{both}");
        assert_eq!(
            both.to_string(),
            "a:1 not found in registry mirror:5000: manifest unknown; \
             cannot reach registry docker.io: Connection refused"
        );
    }

    #[test]
    fn registries_speak_for_themselves() {
        let body =
            br#"{"errors":[{"code":"MANIFEST_UNKNOWN","message":"manifest\u001b unknown"}]}"#;
        assert_eq!(said(StatusCode::NOT_FOUND, body), "manifest unknown");
        let body = br#"{"errors":[{"code":"DENIED","message":"requested access is denied"}]}"#;
        assert_eq!(said(StatusCode::NOT_FOUND, body), "denied: requested access is denied");
        let body = br#"{"errors":[{"code":"NAME_UNKNOWN"}]}"#;
        assert_eq!(said(StatusCode::NOT_FOUND, body), "name unknown");
        assert_eq!(said(StatusCode::NOT_FOUND, b"<html>"), "404 Not Found");
        assert_eq!(said(StatusCode::NOT_FOUND, br#"{"errors":[]}"#), "404 Not Found");
    }
}
