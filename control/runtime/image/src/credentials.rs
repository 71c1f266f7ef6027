//! Credentials for a registry.

use std::fmt;

use base64::{
    Engine as _,
    engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig},
};
use serde::Deserialize;
use thiserror::Error;

/// The base64 variant of `X-Registry-Auth`. Padding is optional, because some Docker clients send
/// it and others do not.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &base64::alphabet::URL_SAFE,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);
/// The size limit of `X-Registry-Auth`. It leaves room for the tokens of large registries, which
/// are about 4 KiB.
const HEADER_BYTES_MAX: usize = 16 << 10;

/// How a client authenticates to a registry. Passwords and tokens are never printed.
#[derive(Clone, PartialEq, Eq, Default)]
pub enum Credentials {
    /// No credentials, which is enough for public images.
    #[default]
    Anonymous,
    /// A user name with a password, or with a token that serves as one.
    Password {
        /// The user name.
        user: String,
        /// The password.
        password: String,
    },
    /// The refresh token that `docker login` received from the registry, and stores in place of the
    /// password.
    IdentityToken(String),
    /// A bearer token that is sent unchanged with each request.
    RegistryToken(String),
}

/// The input is not a valid `X-Registry-Auth` value. The error never quotes the input.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("X-Registry-Auth is not JSON in base64url, of at most 16 KiB")]
pub struct CredentialsError;

/// The credentials that `docker login` stored, in the form in which a client sends them.
#[derive(Deserialize, Default)]
#[serde(default)]
struct AuthConfig {
    username: String,
    password: String,
    auth: String,
    identitytoken: String,
    registrytoken: String,
}

impl Credentials {
    /// Parses the header `X-Registry-Auth`. Clients that are not logged in send an empty object or
    /// an empty header.
    ///
    /// # Errors
    /// [`CredentialsError`].
    pub fn from_header(header: &[u8]) -> Result<Self, CredentialsError> {
        if header.len() > HEADER_BYTES_MAX {
            return Err(CredentialsError);
        }
        let text = BASE64.decode(header).map_err(|_| CredentialsError)?;
        if text.is_empty() {
            return Ok(Self::Anonymous);
        }
        let config = serde_json::from_slice(&text).map_err(|_| CredentialsError)?;
        Self::from_auth_config(config).ok_or(CredentialsError)
    }

    /// Parses credentials from plain JSON, as in the body of a login request.
    ///
    /// # Errors
    /// [`CredentialsError`].
    pub fn from_json(json: serde_json::Value) -> Result<Self, CredentialsError> {
        let config = serde_json::from_value(json).map_err(|_| CredentialsError)?;
        Self::from_auth_config(config).ok_or(CredentialsError)
    }

    fn from_auth_config(config: AuthConfig) -> Option<Self> {
        if !config.registrytoken.is_empty() {
            return Some(Self::RegistryToken(config.registrytoken));
        }
        if !config.identitytoken.is_empty() {
            return Some(Self::IdentityToken(config.identitytoken));
        }
        if !config.username.is_empty() {
            return Some(Self::Password { user: config.username, password: config.password });
        }
        if config.auth.is_empty() {
            return Some(Self::Anonymous);
        }
        // `auth` is `user:password` in base64, as in Docker's configuration file.
        let pair = base64::prelude::BASE64_STANDARD.decode(config.auth).ok()?;
        let pair = String::from_utf8(pair).ok()?;
        let (user, password) = pair.split_once(':')?;
        Some(Self::Password { user: user.to_owned(), password: password.to_owned() })
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Anonymous => f.write_str("Anonymous"),
            Self::Password { user, .. } => write!(f, "Password of {user}"),
            Self::IdentityToken(_) => f.write_str("IdentityToken"),
            Self::RegistryToken(_) => f.write_str("RegistryToken"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_encoded(text: &str, padded: bool) -> Result<Credentials, CredentialsError> {
        let mut encoded = base64::prelude::BASE64_URL_SAFE_NO_PAD.encode(text);
        while padded && !encoded.len().is_multiple_of(4) {
            encoded.push('=');
        }
        Credentials::from_header(encoded.as_bytes())
    }

    #[test]
    fn a_login_is_read_as_clients_send_it() {
        let expected = Credentials::Password { user: "me".into(), password: "s?>".into() };
        let login = r#"{"username":"me","password":"s?>","serveraddress":"registry.test"}"#;
        assert_eq!(parse_encoded(login, true).unwrap(), expected);
        assert_eq!(parse_encoded(login, false).unwrap(), expected);
        assert_eq!(parse_encoded(r#"{"auth":"bWU6cz8+"}"#, true).unwrap(), expected);
        for anonymous in ["", "{}", r#"{"username":""}"#] {
            assert_eq!(parse_encoded(anonymous, true).unwrap(), Credentials::Anonymous);
        }
        let token = parse_encoded(r#"{"identitytoken":"t","username":"<token>"}"#, true).unwrap();
        assert_eq!(token, Credentials::IdentityToken("t".into()));
        assert_eq!(parse_encoded("no JSON", true), Err(CredentialsError));
        assert_eq!(
            parse_encoded(&format!("\"{}\"", "x".repeat(20_000)), true),
            Err(CredentialsError)
        );
        assert!(!format!("{expected:?}").contains("s?>"));
    }
}
