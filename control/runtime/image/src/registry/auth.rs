//! Registry authentication. A 401 response names the required scheme in `WWW-Authenticate`.

use base64::{Engine as _, prelude::BASE64_STANDARD};
use http::{HeaderMap, HeaderValue, header::WWW_AUTHENTICATE};
use http_auth::parser::ChallengeParser;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;

use crate::Credentials;

/// The authentication scheme that a registry requires.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Challenge {
    /// A user name and password with each request.
    Basic,
    /// A token, which a token server issues in exchange for credentials, or anonymously.
    Bearer {
        /// The URL of the token server.
        realm: String,
        /// Which registry the token is for.
        service: String,
        /// The access that the token must grant, if the registry specifies it.
        scope: Option<String>,
    },
}

impl Challenge {
    /// Returns the strongest supported challenge in a response's headers.
    pub(super) fn from_headers(headers: &HeaderMap) -> Option<Self> {
        let headers = headers.get_all(WWW_AUTHENTICATE).iter();
        let headers = headers.filter_map(|header| header.to_str().ok());
        let challenges = headers.flat_map(ChallengeParser::new).filter_map(Result::ok);
        let mut basic = None;
        for challenge in challenges {
            if challenge.scheme.eq_ignore_ascii_case("basic") {
                basic = Some(Self::Basic);
            }
            let value = |name: &str| {
                let mut params = challenge.params.iter();
                params
                    .find(|(key, _)| key.eq_ignore_ascii_case(name))
                    .map(|(_, v)| v.to_unescaped())
            };
            if let Some(realm) =
                value("realm").filter(|_| challenge.scheme.eq_ignore_ascii_case("bearer"))
            {
                let (service, scope) = (value("service").unwrap_or_default(), value("scope"));
                return Some(Self::Bearer { realm, service, scope });
            }
        }
        basic
    }
}

/// A request to the token server: a POST if there is a `form`, otherwise a GET.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct TokenRequest {
    pub(super) uri: String,
    pub(super) form: Option<String>,
    pub(super) authorization: Option<HeaderValue>,
}

impl TokenRequest {
    pub(super) fn new(realm: &str, service: &str, scope: &str, credentials: &Credentials) -> Self {
        let encoded = |text| utf8_percent_encode(text, NON_ALPHANUMERIC).to_string();
        let mut query = format!("service={}", encoded(service));
        if !scope.is_empty() {
            query += &format!("&scope={}", encoded(scope));
        }
        if let Credentials::IdentityToken(token) = credentials {
            let token = encoded(token);
            let form =
                format!("grant_type=refresh_token&client_id=mesh&refresh_token={token}&{query}");
            return Self { uri: realm.to_owned(), form: Some(form), authorization: None };
        }
        let separator = if realm.contains('?') { '&' } else { '?' };
        let uri = format!("{realm}{separator}{query}");
        Self { uri, form: None, authorization: basic(credentials) }
    }
}

/// The token server's response. Docker calls the token `token`, and OAuth calls it `access_token`.
#[derive(Deserialize)]
pub(super) struct TokenResponse {
    token: Option<String>,
    access_token: Option<String>,
}

impl TokenResponse {
    pub(super) fn header(self) -> Option<HeaderValue> {
        let tokens = [self.token, self.access_token].into_iter().flatten();
        tokens.into_iter().find(|token| !token.is_empty()).and_then(|token| bearer(&token))
    }
}

pub(super) fn bearer(token: &str) -> Option<HeaderValue> {
    secret(format!("Bearer {token}"))
}

pub(super) fn basic(credentials: &Credentials) -> Option<HeaderValue> {
    let Credentials::Password { user, password } = credentials else { return None };
    secret(format!("Basic {}", BASE64_STANDARD.encode(format!("{user}:{password}"))))
}

fn secret(text: String) -> Option<HeaderValue> {
    let mut header = HeaderValue::try_from(text).ok()?;
    header.set_sensitive(true);
    Some(header)
}

/// Parses a `WWW-Authenticate` header, and builds the token request that it asks for.
#[cfg(any(test, feature = "fuzz"))]
pub(crate) fn fuzz(header: &[u8]) {
    let header = HeaderValue::from_bytes(header).map(|header| (WWW_AUTHENTICATE, header));
    let challenge = Challenge::from_headers(&header.into_iter().collect());
    if let Some(Challenge::Bearer { realm, service, scope }) = challenge {
        let scope = scope.unwrap_or_default();
        TokenRequest::new(&realm, &service, &scope, &Credentials::Anonymous);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn challenge(headers: &[&'static str]) -> Option<Challenge> {
        let headers = headers.iter().map(|v| (WWW_AUTHENTICATE, HeaderValue::from_static(v)));
        Challenge::from_headers(&headers.collect())
    }

    #[test]
    fn a_token_is_preferred_to_a_password() {
        let docker_io = r#"Bearer realm="https://auth.docker.io/token",service="registry.docker.io",scope="repository:a/b:pull,push""#;
        let expected = Challenge::Bearer {
            realm: "https://auth.docker.io/token".to_owned(),
            service: "registry.docker.io".to_owned(),
            scope: Some("repository:a/b:pull,push".to_owned()),
        };
        assert_eq!(challenge(&["Basic realm=\"x\"", docker_io]), Some(expected));
        assert_eq!(challenge(&["basic realm=\"x\""]), Some(Challenge::Basic));
        assert_eq!(challenge(&["Negotiate"]), None);
        assert_eq!(challenge(&["Bearer service=\"no realm\""]), None);
    }

    #[test]
    fn a_token_request_carries_the_credentials() {
        let build = |credentials| {
            TokenRequest::new("https://a.test/t", "my registry", "repository:a:pull", &credentials)
        };
        let request = build(Credentials::Anonymous);
        assert_eq!(
            request.uri,
            "https://a.test/t?service=my%20registry&scope=repository%3Aa%3Apull"
        );
        assert_eq!((request.form, request.authorization), (None, None));
        let (user, password) = ("Aladdin".to_owned(), "open sesame".to_owned());
        let request = build(Credentials::Password { user, password });
        assert_eq!(request.authorization.unwrap(), "Basic QWxhZGRpbjpvcGVuIHNlc2FtZQ==");
        let request = build(Credentials::IdentityToken("a&b".to_owned()));
        assert_eq!(request.uri, "https://a.test/t");
        assert!(request.form.unwrap().contains("refresh_token=a%26b&"));
    }
}
