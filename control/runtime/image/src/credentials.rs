//! Who asks a registry.

use std::fmt;

use base64::{
    Engine as _,
    engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig},
};
use serde::Deserialize;
use thiserror::Error;

/// Docker's clients pad it or not.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &base64::alphabet::URL_SAFE,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);
/// The tokens of large registries have 4 KiB.
const HEADER_BYTES_MAX: usize = 16 << 10;

/// What a registry is shown. Never printed.
#[derive(Clone, PartialEq, Eq, Default)]
pub enum Credentials {
    /// Nothing: enough for public images.
    #[default]
    Anonymous,
    /// A name and a password, or a token that is used like one.
    Password {
        /// The name.
        user: String,
        /// The password.
        password: String,
    },
    /// What `docker login` got from the registry instead of keeping a password.
    IdentityToken(String),
    /// A token that goes into each request as it is.
    RegistryToken(String),
}

/// A text that is no `X-Registry-Auth`. It does not say what was in it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("X-Registry-Auth is not JSON in base64url, of at most 16 KiB")]
pub struct CredentialsError;

/// What `docker login` left with a client, as it sends it.
#[derive(Deserialize, Default)]
#[serde(default)]
struct Sent {
    username: String,
    password: String,
    auth: String,
    identitytoken: String,
    registrytoken: String,
}

impl Credentials {
    /// Reads the header `X-Registry-Auth`. Clients without a login send an empty object, or
    /// nothing.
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
        let sent = serde_json::from_slice(&text).map_err(|_| CredentialsError)?;
        Self::from_sent(sent).ok_or(CredentialsError)
    }

    /// Reads the same as JSON: the body of a login.
    ///
    /// # Errors
    /// [`CredentialsError`].
    pub fn from_json(json: serde_json::Value) -> Result<Self, CredentialsError> {
        let sent = serde_json::from_value(json).map_err(|_| CredentialsError)?;
        Self::from_sent(sent).ok_or(CredentialsError)
    }

    fn from_sent(sent: Sent) -> Option<Self> {
        if !sent.registrytoken.is_empty() {
            return Some(Self::RegistryToken(sent.registrytoken));
        }
        if !sent.identitytoken.is_empty() {
            return Some(Self::IdentityToken(sent.identitytoken));
        }
        if !sent.username.is_empty() {
            return Some(Self::Password { user: sent.username, password: sent.password });
        }
        if sent.auth.is_empty() {
            return Some(Self::Anonymous);
        }
        // Name and password in one, as in Docker's configuration.
        let both = base64::prelude::BASE64_STANDARD.decode(sent.auth).ok()?;
        let both = String::from_utf8(both).ok()?;
        let (user, password) = both.split_once(':')?;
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

    fn sent(text: &str, padded: bool) -> Result<Credentials, CredentialsError> {
        let mut encoded = base64::prelude::BASE64_URL_SAFE_NO_PAD.encode(text);
        while padded && !encoded.len().is_multiple_of(4) {
            encoded.push('=');
        }
        Credentials::from_header(encoded.as_bytes())
    }

    #[test]
    fn a_login_is_read_as_clients_send_it() {
        let known = Credentials::Password { user: "me".into(), password: "s?>".into() };
        let login = r#"{"username":"me","password":"s?>","serveraddress":"registry.test"}"#;
        assert_eq!(sent(login, true).unwrap(), known);
        assert_eq!(sent(login, false).unwrap(), known);
        assert_eq!(sent(r#"{"auth":"bWU6cz8+"}"#, true).unwrap(), known);
        for nobody in ["", "{}", r#"{"username":""}"#] {
            assert_eq!(sent(nobody, true).unwrap(), Credentials::Anonymous);
        }
        let token = sent(r#"{"identitytoken":"t","username":"<token>"}"#, true).unwrap();
        assert_eq!(token, Credentials::IdentityToken("t".into()));
        assert_eq!(sent("no JSON", true), Err(CredentialsError));
        assert_eq!(sent(&format!("\"{}\"", "x".repeat(20_000)), true), Err(CredentialsError));
        assert!(!format!("{known:?}").contains("s?>"));
    }
}
