//! Credentials for a registry.

use std::fmt;

use base64::{
    Engine as _,
    engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig},
};
use serde_json::{Map, Value, json};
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
#[error(
    "X-Registry-Auth is not a login in JSON and base64url, of at most 16 KiB: log in again, or \
     send an empty header for no login"
)]
pub struct CredentialsError;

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

        Self::from_json(&decode_json(header)?)
    }

    /// Finds a registry's login in the header `X-Registry-Config`, which a build has. That is an
    /// object with a login for each address.
    ///
    /// # Errors
    /// [`CredentialsError`]. The logins of other registries cause none.
    pub fn from_build_header(header: &[u8], registry: &str) -> Result<Self, CredentialsError> {
        let all = decode_json(header)?;
        let Some(all) = object(&all)? else { return Ok(Self::Anonymous) };

        let mut found = Vec::from_iter(all.iter().filter(|(url, _)| is_for(url, registry)));
        found.sort_by_key(|(url, _)| *url != registry);

        for (_, login) in found {
            let login = Self::from_json(login)?;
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
    /// [`CredentialsError`].
    pub fn from_json(json: &Value) -> Result<Self, CredentialsError> {
        let Some(fields) = object(json)? else { return Ok(Self::Anonymous) };

        let token = text(fields, "registrytoken")?;
        if !token.is_empty() {
            return Ok(Self::RegistryToken(token.to_owned()));
        }

        let token = text(fields, "identitytoken")?;
        if !token.is_empty() {
            return Ok(Self::IdentityToken(token.to_owned()));
        }

        let user = text(fields, "username")?;
        let auth = text(fields, "auth")?;
        if !user.is_empty() || auth.is_empty() {
            return Ok(Self::password(user, text(fields, "password")?));
        }

        // `auth` is `user:password` in base64, as in Docker's configuration file.
        let pair = String::from_utf8(decode(auth.as_bytes())?).map_err(|_| CredentialsError)?;
        let (user, password) = pair.split_once(':').ok_or(CredentialsError)?;
        Ok(Self::password(user, password))
    }

    /// The header `X-Registry-Auth`, as the Docker CLI spells it.
    #[must_use]
    pub fn to_header(&self) -> String {
        let json = match self {
            Self::Anonymous => json!({}),
            Self::Password { user, password } => json!({"username": user, "password": password}),
            Self::IdentityToken(token) => json!({"identitytoken": token}),
            Self::RegistryToken(token) => json!({"registrytoken": token}),
        };

        BASE64.encode(json.to_string())
    }

    fn password(user: &str, password: &str) -> Self {
        if user.is_empty() && password.is_empty() {
            return Self::Anonymous;
        }

        Self::Password { user: user.to_owned(), password: password.to_owned() }
    }
}

/// Decodes base64 of either alphabet, since some libraries use the standard one for headers too.
fn decode(encoded: &[u8]) -> Result<Vec<u8>, CredentialsError> {
    let url_safe = encoded.iter().map(|byte| match byte {
        b'+' => b'-',
        b'/' => b'_',
        other => *other,
    });

    BASE64.decode(Vec::from_iter(url_safe)).map_err(|_| CredentialsError)
}

fn decode_json(header: &[u8]) -> Result<Value, CredentialsError> {
    if header.is_empty() {
        return Ok(Value::Null);
    }

    serde_json::from_slice(&decode(header)?).map_err(|_| CredentialsError)
}

fn object(json: &Value) -> Result<Option<&Map<String, Value>>, CredentialsError> {
    match json {
        Value::Null => Ok(None),
        Value::Object(fields) => Ok(Some(fields)),
        _ => Err(CredentialsError),
    }
}

/// A string, which is empty if the field is absent.
fn text<'a>(fields: &'a Map<String, Value>, name: &str) -> Result<&'a str, CredentialsError> {
    let found =
        fields.iter().find(|(key, value)| key.eq_ignore_ascii_case(name) && !value.is_null());
    found.map_or(Some(""), |(_, value)| value.as_str()).ok_or(CredentialsError)
}

/// Whether an address, which may be a URL, is that of a registry.
fn is_for(address: &str, registry: &str) -> bool {
    let rest = address.split_once("://").map_or(address, |(_, rest)| rest);

    match rest.split('/').next().unwrap_or_default() {
        "index.docker.io" => registry == crate::DOCKER_IO,
        host => host == registry,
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
