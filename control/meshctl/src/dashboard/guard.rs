//! Decides which requests the dashboard answers. This module does no IO.
//!
//! Listening on 127.0.0.1 is not enough protection: every local user can connect, and so can every
//! website in the operator's browser. Requests for data therefore need a secret token. The `Host`
//! header is also checked, to stop DNS rebinding.

use std::fmt;

use http::{HeaderMap, Method, Request, StatusCode, header};
use subtle::ConstantTimeEq as _;

use super::{assets::Asset, views::View};

/// The secret that the browser must send with each request for cluster data. It is valid until
/// `meshctl dashboard` exits.
pub(super) struct Token(String);

impl Token {
    pub(super) fn random() -> Self {
        Self(format!("{:032x}", rand::random::<u128>()))
    }

    fn is_in(&self, headers: &HeaderMap) -> bool {
        let value = headers.get(header::AUTHORIZATION);
        let token = value.and_then(|value| value.as_bytes().strip_prefix(b"Bearer "));
        token.is_some_and(|token| token.ct_eq(self.0.as_bytes()).into())
    }
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// How to respond to a request.
pub(super) enum Route {
    /// A static file of the web page. It contains no cluster data, so it needs no token.
    Asset(Asset),
    View(View),
    Refused(StatusCode, &'static str),
}

pub(super) fn route<B>(request: &Request<B>, token: &Token) -> Route {
    if !has_loopback_host(request) {
        return Route::Refused(StatusCode::FORBIDDEN, "the Host must be 127.0.0.1 or localhost");
    }
    if request.method() != Method::GET {
        return Route::Refused(StatusCode::METHOD_NOT_ALLOWED, "the dashboard is read-only");
    }
    let path = request.uri().path();
    if let Some(asset) = Asset::for_path(path) {
        return Route::Asset(asset);
    }
    if !token.is_in(request.headers()) {
        let message = "the token is missing or wrong: open the address that meshctl printed";
        return Route::Refused(StatusCode::UNAUTHORIZED, message);
    }
    View::for_path(path).map_or(Route::Refused(StatusCode::NOT_FOUND, "no such view"), Route::View)
}

/// Whether the `Host` header names the loopback interface. Any port is accepted, because the
/// browser may connect through an SSH tunnel with a different local port.
fn has_loopback_host<B>(request: &Request<B>) -> bool {
    let mut hosts = request.headers().get_all(header::HOST).iter().map(|host| host.to_str());
    let (Some(Ok(host)), None) = (hosts.next(), hosts.next()) else { return false };
    let (name, port) = host.split_once(':').unwrap_or((host, "80"));
    matches!(name, "127.0.0.1" | "localhost")
        && port.parse::<u16>().is_ok()
        && request.uri().authority().is_none()
}
