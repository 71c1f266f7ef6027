//! Calls the provider: its discovery document, its keys, and the device flow (RFC 8628).

use std::{fmt::Display, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use http::{Request, Response, StatusCode, header, request::Builder};
use jsonwebtoken::jwk::Jwk;
use mesh_api::{DeviceCode, DevicePoll};
use mesh_control::model::LoginProvider;
use mesh_image::{HttpsClient, Proxies};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::Value;
use tokio::{task::spawn_blocking, time::timeout};

use crate::error::ApiError;

const TIMEOUT: Duration = Duration::from_secs(10);
const DEVICE_GRANT: &str = "urn:ietf:params:oauth:grant-type:device_code";
const DEFAULT_INTERVAL_SECS: u64 = 5;
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// A provider whose discovery document has been read.
pub(super) struct Provider {
    pub(super) settings: LoginProvider,
    client: HttpsClient,
    discovery: Discovery,
}

#[derive(Deserialize)]
struct Discovery {
    issuer: String,
    jwks_uri: String,
    token_endpoint: String,
    device_authorization_endpoint: Option<String>,
    #[serde(default)]
    token_endpoint_auth_methods_supported: Vec<String>,
}

#[derive(Deserialize)]
struct KeySet {
    keys: Vec<Value>,
}

#[derive(Deserialize)]
struct Authorization {
    device_code: String,
    user_code: String,
    verification_uri: String,
    verification_uri_complete: Option<String>,
    expires_in: u64,
    interval: Option<u64>,
}

#[derive(Deserialize)]
struct Tokens {
    id_token: Option<String>,
}

/// An error response of OAuth (RFC 6749, section 5.2).
#[derive(Deserialize)]
struct Refusal {
    #[serde(rename = "error")]
    code: String,
    error_description: Option<String>,
}

impl From<Refusal> for ApiError {
    fn from(Refusal { code, error_description }: Refusal) -> Self {
        let detail = error_description.map(|text| format!(" ({text})")).unwrap_or_default();
        let mut message = format!("the login provider refused: {code}{detail}");
        if code == "invalid_client" {
            message += "; check --client-id and --client-secret-file of `user provider set`";
        }
        Self::new(StatusCode::UNAUTHORIZED, message.replace(char::is_control, " "))
    }
}

impl Provider {
    pub(super) async fn discover(
        settings: LoginProvider,
        proxies: Proxies,
    ) -> Result<Self, ApiError> {
        let base = settings.issuer.trim_end_matches('/');
        let url = format!("{base}/.well-known/openid-configuration");

        let ca_pem = settings.ca_pem.clone();
        let client = spawn_blocking(move || HttpsClient::new(proxies, &ca_pem)).await;
        let client = client.map_err(|error| failed(&url, error))?;
        let client = client.map_err(|error| failed(&url, error))?;

        let discovery: Discovery = get(&client, &url).await?;
        if discovery.issuer != settings.issuer {
            let why = format!("its issuer is {:?}, which --issuer must equal", discovery.issuer);
            return Err(failed(&url, why));
        }
        Ok(Self { settings, client, discovery })
    }

    /// Fetches the keys. Logins are rare, so each does that: a new key then works at once, and a
    /// withdrawn one never does.
    pub(super) async fn keys(&self) -> Result<Vec<Jwk>, ApiError> {
        let set: KeySet = get(&self.client, &self.discovery.jwks_uri).await?;

        // A key of an unknown kind must not make the others unusable.
        Ok(set.keys.into_iter().filter_map(|key| serde_json::from_value(key).ok()).collect())
    }

    /// Begins a login and abandons it, so that the admin is the one who learns of a wrong setting.
    /// Returns the settings, with the place of the secret that the provider has accepted.
    pub(super) async fn try_client(mut self) -> Result<LoginProvider, ApiError> {
        // The form comes first, since Dex ignores the header and fails only later, in the browser.
        let methods = &self.discovery.token_endpoint_auth_methods_supported;
        self.settings.secret_in_form = !self.settings.client_secret.is_empty()
            && methods.iter().any(|method| method == "client_secret_post");

        let Err(error) = self.start().await else { return Ok(self.settings) };
        if !self.settings.secret_in_form || error.status != StatusCode::UNAUTHORIZED {
            return Err(error);
        }

        // A provider that offers both places may allow each client only one.
        self.settings.secret_in_form = false;
        match self.start().await {
            Ok(_) => Ok(self.settings),
            Err(second) if second.message == error.message => Err(error),
            Err(second) => Err(ApiError::bad_request(format!(
                "with client_secret_post, {}; with client_secret_basic, {}",
                error.message, second.message
            ))),
        }
    }

    pub(super) async fn start(&self) -> Result<DeviceCode, ApiError> {
        let Some(url) = &self.discovery.device_authorization_endpoint else {
            return Err(failed(&self.settings.issuer, "it offers no device flow: turn that on"));
        };
        let scope = Vec::from_iter(self.settings.scopes.iter().cloned()).join(" ");
        let started = self.post::<Authorization>(url, &[("scope", scope.as_str())]).await??;

        let mut code = DeviceCode::default();
        code.device_code = started.device_code;
        code.user_code = started.user_code;
        code.url = started.verification_uri_complete.unwrap_or(started.verification_uri);
        code.lifetime_secs = started.expires_in;
        code.interval_secs = started.interval.unwrap_or(DEFAULT_INTERVAL_SECS);
        Ok(code)
    }

    /// Returns only the ID token. Access and refresh tokens are dropped.
    pub(super) async fn poll(&self, device_code: &str) -> Result<DevicePoll, ApiError> {
        let fields = [("grant_type", DEVICE_GRANT), ("device_code", device_code)];

        let mut poll = DevicePoll::default();
        match self.post::<Tokens>(&self.discovery.token_endpoint, &fields).await? {
            Ok(Tokens { id_token: None }) => {
                let why = "the login provider sent no ID token: allow the scope `openid` there";
                return Err(ApiError::bad_request(why));
            }
            Ok(Tokens { id_token }) => poll.token = id_token,
            Err(refusal) => match refusal.code.as_str() {
                "authorization_pending" => {}
                "slow_down" => poll.slow_down = true,
                _ => return Err(refusal.into()),
            },
        }
        Ok(poll)
    }

    /// Posts a form as the cluster's client.
    async fn post<T: DeserializeOwned>(
        &self,
        url: &str,
        fields: &[(&str, &str)],
    ) -> Result<Result<T, Refusal>, ApiError> {
        let (request, form) = self.form(url, fields);
        let response = send(&self.client, url, request, form).await?;

        // Providers differ in the status of a refusal, so its body decides.
        if !response.status().is_server_error()
            && let Ok(refusal) = serde_json::from_slice::<Refusal>(response.body())
        {
            return Ok(Err(refusal));
        }
        parse(url, &response).map(Ok)
    }

    fn form(&self, url: &str, fields: &[(&str, &str)]) -> (Builder, String) {
        let id = escape(&self.settings.client_id);
        let secret = escape(&self.settings.client_secret);
        let mut request =
            Request::post(url).header(header::CONTENT_TYPE, "application/x-www-form-urlencoded");

        let mut form = vec![format!("client_id={id}")];
        form.extend(fields.iter().map(|(name, value)| format!("{name}={}", escape(value))));

        if !secret.is_empty() {
            if self.settings.secret_in_form {
                form.push(format!("client_secret={secret}"));
            } else {
                let credentials = STANDARD.encode(format!("{id}:{secret}"));
                request = request.header(header::AUTHORIZATION, format!("Basic {credentials}"));
            }
        }
        (request, form.join("&"))
    }
}

fn escape(text: &str) -> String {
    utf8_percent_encode(text, ESCAPED).to_string()
}

async fn get<T: DeserializeOwned>(client: &HttpsClient, url: &str) -> Result<T, ApiError> {
    let response = send(client, url, Request::get(url), String::new()).await?;
    parse(url, &response)
}

async fn send(
    client: &HttpsClient,
    url: &str,
    request: Builder,
    body: String,
) -> Result<Response<Bytes>, ApiError> {
    let request = request
        .header(header::ACCEPT, "application/json")
        .header(header::USER_AGENT, concat!("meshd/", env!("CARGO_PKG_VERSION")))
        .body(body)
        .map_err(|error| failed(url, error))?;

    match timeout(TIMEOUT, client.send(request)).await {
        Ok(response) => response.map_err(|error| failed(url, error)),
        Err(_) => Err(failed(url, format!("no answer within {} s", TIMEOUT.as_secs()))),
    }
}

fn parse<T: DeserializeOwned>(url: &str, response: &Response<Bytes>) -> Result<T, ApiError> {
    if !response.status().is_success() {
        return Err(failed(url, format!("it answered {}", response.status())));
    }
    serde_json::from_slice(response.body())
        .map_err(|error| failed(url, format!("its response is invalid: {error}")))
}

fn failed(url: &str, why: impl Display) -> ApiError {
    let message = format!(
        "cannot use the login provider at {url}: {why}. \
         See /usr/share/doc/mesh/docs/login.md#providers"
    );
    ApiError::new(StatusCode::BAD_GATEWAY, message)
}
