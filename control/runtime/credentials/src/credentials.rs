//! Credentials for a registry.

use std::fmt;

use base64::{
    Engine as _,
    engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig},
};
use serde_json::{Value, json};
use thiserror::Error;

use crate::{address, json::text};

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
#[error(
    "X-Registry-Auth is not a login in JSON and base64url, of at most 16 KiB: log in again, or \
     send an empty header for no login"
)]
pub struct CredentialsError;

/// Why some JSON is not a login. The error never quotes the input.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum LoginError {
    /// The login is a string or a list, for example.
    #[error("the login is not a JSON object")]
    NotObject,
    /// The field of this name has another type.
    #[error("`{0}` is not a string")]
    NotText(&'static str),
    /// The field `auth` cannot be decoded.
    #[error("`auth` is not USER:PASSWORD in base64")]
    Auth,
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

        Self::from_json(&decode_json(header)?).map_err(|_| CredentialsError)
    }

    /// Finds a registry's login in the header `X-Registry-Config`, which a build has. That is an
    /// object with a login for each address.
    ///
    /// # Errors
    /// [`CredentialsError`]. The logins of other registries cause none.
    pub fn from_build_header(header: &[u8], registry: &str) -> Result<Self, CredentialsError> {
        let all = match decode_json(header)? {
            Value::Null => return Ok(Self::Anonymous),
            Value::Object(all) => all,
            _ => return Err(CredentialsError),
        };

        for login in address::entries(&all, registry) {
            let login = Self::from_json(login).map_err(|_| CredentialsError)?;
            if login != Self::Anonymous {
                return Ok(login);
            }
        }
        Ok(Self::Anonymous)
    }

    /// Parses credentials from plain JSON, as in the body of a login request. As in Go, the names
    /// of fields may be in any case, and null counts as absent.
    ///
    /// # Errors
    /// [`LoginError`].
    pub fn from_json(json: &Value) -> Result<Self, LoginError> {
        let prefers_auth = text(json, "username")?.is_empty();
        Self::from_fields(json, prefers_auth)
    }

    /// Parses an entry of `auths` in `config.json`. Unlike a daemon, the Docker CLI prefers `auth`
    /// to `username` and `password`.
    ///
    /// # Errors
    /// [`LoginError`].
    pub fn from_config_entry(entry: &Value) -> Result<Self, LoginError> {
        Self::from_fields(entry, true)
    }

    fn from_fields(json: &Value, prefers_auth: bool) -> Result<Self, LoginError> {
        if !json.is_object() && !json.is_null() {
            return Err(LoginError::NotObject);
        }

        let token = text(json, "registrytoken")?;
        if !token.is_empty() {
            return Ok(Self::RegistryToken(token.to_owned()));
        }

        let token = text(json, "identitytoken")?;
        if !token.is_empty() {
            return Ok(Self::IdentityToken(token.to_owned()));
        }

        // The program `base64` wraps its lines, and Go's decoder skips the breaks.
        let auth = text(json, "auth")?.replace(['\r', '\n'], "");
        if auth.is_empty() || !prefers_auth {
            return Ok(Self::password(text(json, "username")?, text(json, "password")?));
        }

        let pair = decode(auth.as_bytes()).ok_or(LoginError::Auth)?;
        let pair = String::from_utf8(pair).map_err(|_| LoginError::Auth)?;
        let (user, password) = pair.split_once(':').ok_or(LoginError::Auth)?;
        Ok(Self::password(user, password.trim_matches('\0')))
    }

    /// A login with a password. If both are empty, which is how some helpers and files say "no
    /// login", it is [`Self::Anonymous`].
    #[must_use]
    pub fn password(user: &str, password: &str) -> Self {
        if user.is_empty() && password.is_empty() {
            return Self::Anonymous;
        }

        Self::Password { user: user.to_owned(), password: password.to_owned() }
    }

    /// Whether there is a password or a token. A user name alone proves nothing to a registry.
    #[must_use]
    pub fn has_secret(&self) -> bool {
        match self {
            Self::Anonymous => false,
            Self::Password { password: secret, .. }
            | Self::IdentityToken(secret)
            | Self::RegistryToken(secret) => !secret.is_empty(),
        }
    }

    /// The login's fields, as the Docker CLI spells them.
    #[must_use]
    pub fn to_json(&self) -> Value {
        match self {
            Self::Anonymous => json!({}),
            Self::Password { user, password } => json!({"username": user, "password": password}),
            Self::IdentityToken(token) => json!({"identitytoken": token}),
            Self::RegistryToken(token) => json!({"registrytoken": token}),
        }
    }

    /// The header `X-Registry-Auth`.
    #[must_use]
    pub fn to_header(&self) -> String {
        BASE64.encode(self.to_json().to_string())
    }
}

/// Decodes base64 of either alphabet, since some libraries use the standard one for headers too.
fn decode(encoded: &[u8]) -> Option<Vec<u8>> {
    let url_safe = encoded.iter().map(|byte| match byte {
        b'+' => b'-',
        b'/' => b'_',
        other => *other,
    });

    BASE64.decode(Vec::from_iter(url_safe)).ok()
}

fn decode_json(header: &[u8]) -> Result<Value, CredentialsError> {
    // For no login, spotify/docker-client sends `null` without encoding it.
    if header.is_empty() || header == b"null" {
        return Ok(Value::Null);
    }

    let json = decode(header).ok_or(CredentialsError)?;
    serde_json::from_slice(&json).map_err(|_| CredentialsError)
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

    #[test]
    fn a_login_is_read_as_go_reads_it() {
        let expected = Credentials::Password { user: "me".into(), password: "???>>>".into() };
        for login in [
            r#"{"Username": "me", "Password": "???>>>", "ServerAddress": "a.test"}"#,
            r#"{"username": "me", "password": "???>>>", "auth": null, "identitytoken": null}"#,
        ] {
            assert_eq!(parse_encoded(login, true).as_ref(), Ok(&expected), "{login}");

            let standard = base64::prelude::BASE64_STANDARD.encode(login);
            assert_eq!(Credentials::from_header(standard.as_bytes()).as_ref(), Ok(&expected));
        }
        assert_eq!(Credentials::from_header(expected.to_header().as_bytes()), Ok(expected));

        let token = parse_encoded(r#"{"IdentityToken": "t"}"#, true);
        assert_eq!(token, Ok(Credentials::IdentityToken("t".into())));
        assert_eq!(parse_encoded("null", true), Ok(Credentials::Anonymous));
        assert_ne!(parse_encoded(r#"{"password": "p"}"#, true), Ok(Credentials::Anonymous));

        for damaged in ["[]", r#"{"Username": 1}"#, r#"{"auth": "?"}"#, r#"{"auth": "bWU="}"#] {
            assert_eq!(parse_encoded(damaged, true), Err(CredentialsError), "{damaged}");
        }
    }

    #[test]
    fn a_literal_null_is_no_login() {
        assert_eq!(Credentials::from_header(b"null"), Ok(Credentials::Anonymous));
        assert_eq!(Credentials::from_build_header(b"null", "a.test"), Ok(Credentials::Anonymous));
    }

    #[test]
    fn a_build_has_a_login_for_each_registry() {
        let all = json!({
            "https://index.docker.io/v1/": {"IdentityToken": "hub"},
            "https://a.test/v2/": {"identitytoken": "a", "username": null},
            "damaged.test": {"auth": "?"},
        });
        let header = BASE64.encode(all.to_string());
        let login = |registry| Credentials::from_build_header(header.as_bytes(), registry);

        assert_eq!(login("docker.io"), Ok(Credentials::IdentityToken("hub".into())));
        assert_eq!(login("a.test"), Ok(Credentials::IdentityToken("a".into())));
        assert_eq!(login("b.test"), Ok(Credentials::Anonymous));
        assert_eq!(login("damaged.test"), Err(CredentialsError));
        assert_eq!(Credentials::from_build_header(b"?", "a.test"), Err(CredentialsError));
    }
}
