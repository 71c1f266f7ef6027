//! Parses JSON bodies, query parameters and filters. Malformed input is rejected here, with
//! Docker's messages.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, OnceLock},
    time::Duration,
};

use axum::{
    body::to_bytes,
    extract::{FromRequest, FromRequestParts, Query, Request},
    http::{HeaderMap, HeaderValue, StatusCode, header, request::Parts},
};
use bytes::Bytes;
use mesh_api::strip_nulls;
use mesh_image::Credentials;
use regex::Regex;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::{sync::OwnedSemaphorePermit, time::timeout};

use super::{error::ApiError, json_case};

/// How long a request's body may take to arrive.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// The maximum size of a request's body, in bytes: see [`super::routes::Rule::body`].
#[derive(Debug, Clone, Copy)]
pub(super) struct BodyLimit(pub(super) usize);

/// A request's JSON body, not interpreted yet.
#[derive(Debug)]
pub(super) struct Body(Bytes);

impl<S: Send + Sync> FromRequest<S> for Body {
    type Rejection = ApiError;

    async fn from_request(request: Request, _: &S) -> Result<Self, ApiError> {
        let content_type = request
            .headers()
            .get(header::CONTENT_TYPE)
            .map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned())
            .unwrap_or_default();
        let BodyLimit(limit) = request.extensions().get().copied().unwrap_or(BodyLimit(0));
        let too_large = || {
            ApiError::new(
                StatusCode::PAYLOAD_TOO_LARGE,
                format!("request body too large: at most {limit} bytes are accepted"),
            )
        };
        let announced = request
            .headers()
            .get(header::CONTENT_LENGTH)
            .and_then(|value| value.to_str().ok()?.parse::<u64>().ok());
        if announced.is_some_and(|length| length > limit as u64) {
            return Err(too_large());
        }
        let captured = request.extensions().get::<CapturedBody>().cloned();
        let bytes = timeout(BODY_TIMEOUT, to_bytes(request.into_body(), limit)).await;
        let timed_out = |_| {
            ApiError::new(
                StatusCode::REQUEST_TIMEOUT,
                format!("the request body did not arrive within {} s", BODY_TIMEOUT.as_secs()),
            )
        };
        // Report every read error as "too large". The only other cause is a broken connection, and
        // then no client reads the response.
        let bytes = bytes.map_err(timed_out)?.map_err(|_| too_large())?;
        let media = content_type.split(';').next().unwrap_or_default().trim();
        if !bytes.is_empty() && !media.eq_ignore_ascii_case("application/json") {
            return Err(ApiError::bad_request(format!(
                "unsupported Content-Type header ({content_type}): must be 'application/json'"
            )));
        }
        if let Some(CapturedBody(captured)) = captured {
            captured.get_or_init(|| Self(bytes.clone()));
        }
        Ok(Self(bytes))
    }
}

impl Body {
    /// Whether the client left out a body that is optional.
    pub(super) fn is_absent(&self) -> bool {
        matches!(self.0.trim_ascii(), b"" | b"null")
    }

    #[cfg(feature = "fuzz")]
    pub(super) fn from_bytes(bytes: &[u8]) -> Self {
        Self(Bytes::copy_from_slice(bytes))
    }

    /// The body as untyped JSON. An empty body is an empty object, as in Docker.
    pub(super) fn value(&self) -> Result<Value, ApiError> {
        if self.0.is_empty() {
            return Ok(Value::Object(serde_json::Map::new()));
        }
        let value: Value = serde_json::from_slice(&self.0)
            .map_err(|err| ApiError::bad_request(format!("invalid JSON: {err}")))?;
        if value.is_object() {
            Ok(value)
        } else {
            Err(ApiError::bad_request("invalid JSON: expected an object"))
        }
    }

    /// The body as a typed request. Unknown fields are ignored, as Docker does.
    pub(super) fn parse<T: DeserializeOwned>(&self) -> Result<T, ApiError> {
        typed(self.value()?)
    }
}

/// Deserializes a JSON value into a typed request, ignoring the case of its keys.
pub(super) fn typed<T: DeserializeOwned>(mut value: Value) -> Result<T, ApiError> {
    json_case::normalize_case::<T>(&mut value);
    strip_nulls(&mut value);
    serde_json::from_value(value)
        .map_err(|err| ApiError::bad_request(format!("invalid JSON: {err}")))
}

/// A request's query parameters.
#[derive(Debug)]
pub(super) struct Params(Vec<(String, String)>);

impl<S: Send + Sync> FromRequestParts<S> for Params {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        Query::try_from_uri(&parts.uri)
            .map(|Query(params)| Self(params))
            .map_err(|err| ApiError::bad_request(err.body_text()))
    }
}

impl Params {
    /// A parameter's text; empty if it is absent.
    pub(super) fn text(&self, name: &str) -> &str {
        self.0.iter().rfind(|(key, _)| key == name).map_or("", |(_, value)| value)
    }

    /// The values of a parameter that may be repeated, without the empty ones.
    pub(super) fn all(&self, name: &'static str) -> impl Iterator<Item = &str> {
        self.0.iter().filter(move |(key, value)| key == name && !value.is_empty()).map(|it| &*it.1)
    }

    /// Parses a port's number, if the parameter is present.
    pub(super) fn port(&self, name: &str) -> Result<Option<u16>, ApiError> {
        match self.text(name) {
            "" => Ok(None),
            text => text.parse().ok().filter(|port| *port > 0).map(Some).ok_or_else(|| {
                ApiError::bad_request(format!("{name} {text:?} is not a number from 1 to 65535"))
            }),
        }
    }

    /// Reads a boolean as Docker does: anything but empty, 0, no, false and none is true.
    pub(super) fn flag(&self, name: &str) -> bool {
        !matches!(
            self.text(name).trim().to_ascii_lowercase().as_str(),
            "" | "0" | "no" | "false" | "none"
        )
    }

    /// Parses the `version` parameter: the version of the object that the client last read. `kind`,
    /// such as `service`, is used in the error message.
    pub(super) fn version(&self, kind: &str) -> Result<u64, ApiError> {
        let text = self.text("version");
        text.parse().map_err(|_| {
            ApiError::bad_request(format!(
                "invalid {kind} version '{text}': strconv.ParseUint: parsing \"{text}\": invalid \
                 syntax"
            ))
        })
    }

    /// Parses the filters. Only the keys in `known` are allowed.
    pub(super) fn filters(&self, known: &[&str]) -> Result<Filters, ApiError> {
        Filters::parse(self.text("filters"), known)
    }
}

/// Whether `text` equals `wanted`, or matches it as an unanchored regular expression. Many of
/// Docker's name filters work this way.
pub(super) fn like(wanted: &str, text: &str) -> bool {
    wanted == text || Regex::new(wanted).is_ok_and(|wanted| wanted.is_match(text))
}

/// Whether the value of a boolean filter means true.
pub(super) fn is_true(value: &str) -> bool {
    ["1", "true"].contains(&value)
}

/// The filters of a list request. An item must match every key, and any one value of each key.
#[derive(Debug, Default)]
pub(super) struct Filters(BTreeMap<String, BTreeSet<String>>);

impl Filters {
    pub(super) fn parse(text: &str, known: &[&str]) -> Result<Self, ApiError> {
        if text.is_empty() {
            return Ok(Self::default());
        }
        let invalid = || ApiError::bad_request("invalid filter");
        let object: serde_json::Map<String, Value> =
            serde_json::from_str(text).map_err(|_| invalid())?;
        let mut filters = BTreeMap::new();
        for (key, values) in object {
            if !known.contains(&key.as_str()) {
                return Err(ApiError::bad_request(format!("invalid filter '{key}'")));
            }
            // Docker's CLI sends a filter's values as `{"value": true}`, and docker-py sends them
            // as a list.
            let values: BTreeSet<String> = match values {
                Value::Object(set) => set
                    .into_iter()
                    .filter(|(_, on)| *on != Value::Bool(false))
                    .map(|(v, _)| v)
                    .collect(),
                Value::Array(list) => list
                    .into_iter()
                    .map(|value| match value {
                        Value::String(text) => Ok(text),
                        Value::Bool(on) => Ok(on.to_string()),
                        Value::Number(number) => Ok(number.to_string()),
                        _ => Err(invalid()),
                    })
                    .collect::<Result<_, _>>()?,
                _ => return Err(invalid()),
            };
            if !values.is_empty() {
                filters.insert(key, values);
            }
        }
        Ok(Self(filters))
    }

    /// The values given for a key, or `None` if the key is not filtered.
    pub(super) fn values(&self, key: &str) -> Option<&BTreeSet<String>> {
        self.0.get(key)
    }

    /// Whether any value of the filter `key` satisfies `test`. Also true if the request has no such
    /// filter.
    pub(super) fn any(&self, key: &str, test: impl Fn(&str) -> bool) -> bool {
        self.values(key).is_none_or(|values| values.iter().any(|value| test(value)))
    }

    /// Whether `labels` satisfies the filters `label=key` and `label=key=value`. Every one must
    /// match, whereas other filters need only one matching value.
    pub(super) fn labels(&self, key: &str, labels: &BTreeMap<String, String>) -> bool {
        self.values(key).is_none_or(|values| {
            values.iter().all(|wanted| match wanted.split_once('=') {
                Some((name, value)) => labels.get(name).is_some_and(|actual| actual == value),
                None => labels.contains_key(wanted),
            })
        })
    }

    /// Whether `labels` has none of the labels that the filters `label!=key` and `label!=key=value`
    /// exclude.
    pub(super) fn no_labels(&self, key: &str, labels: &BTreeMap<String, String>) -> bool {
        self.values(key).is_none_or(|values| {
            !values.iter().any(|unwanted| match unwanted.split_once('=') {
                Some((name, value)) => labels.get(name).is_some_and(|actual| actual == value),
                None => labels.contains_key(unwanted),
            })
        })
    }

    /// Fails with status 400 if the filter `key` has a value that `is_valid` rejects.
    pub(super) fn check(&self, key: &str, is_valid: impl Fn(&str) -> bool) -> Result<(), ApiError> {
        match self.values(key).into_iter().flatten().find(|value| !is_valid(value)) {
            Some(bad) => Err(ApiError::bad_request(format!("invalid filter '{key}={bad}'"))),
            None => Ok(()),
        }
    }

    /// Fails unless each value of the filter `key` is one that `is_true` accepts, or means false.
    /// More spellings of false are accepted than in Docker.
    pub(super) fn check_boolean(
        &self,
        key: &str,
        is_true: impl Fn(&str) -> bool,
    ) -> Result<(), ApiError> {
        const FALSE: [&str; 6] = ["0", "f", "false", "n", "no", "off"];

        let checked = self.check(key, |value| {
            is_true(value) || FALSE.iter().any(|word| word.eq_ignore_ascii_case(value))
        });
        checked.map_err(|error| ApiError::bad_request(error.message + ": use true or false"))
    }

    /// Fails if the filter `key` has a value that is not in `allowed`. The status is 500, as in
    /// Docker.
    pub(super) fn only(&self, key: &str, allowed: &[&str]) -> Result<(), ApiError> {
        let bad = self
            .values(key)
            .and_then(|values| values.iter().find(|value| !allowed.contains(&value.as_str())));
        match bad {
            Some(bad) => Err(ApiError::internal(format!("Invalid {key} filter: '{bad}'"))),
            None => Ok(()),
        }
    }
}

/// Whether a request is from any release of `meshctl`.
pub(crate) fn is_from_meshctl(headers: &HeaderMap) -> bool {
    headers.get("user-agent").is_some_and(|agent| agent.as_bytes().starts_with(b"meshctl/"))
}

/// A connection's slot in the connection limit. Each request carries a clone as an extension, so
/// that an upgraded connection can keep the slot after the response.
#[derive(Debug, Clone)]
pub(crate) struct ConnectionPermit {
    pub(crate) _permit: Arc<OwnedSemaphorePermit>,
}

/// Holds a request's JSON body for the audit record. It is filled only if the handler reads the
/// body, because the audit code never reads one itself.
#[derive(Debug, Clone, Default)]
pub(crate) struct CapturedBody(pub(crate) Arc<OnceLock<Body>>);

pub(crate) const REGISTRY_AUTH: &str = "x-registry-auth";

/// Reads the client's registry credentials from `X-Registry-Auth`.
pub(crate) fn credentials(headers: &HeaderMap) -> Result<Credentials, ApiError> {
    let header = headers.get(REGISTRY_AUTH).map_or(&[][..], HeaderValue::as_bytes);
    Credentials::from_header(header).map_err(|error| ApiError::bad_request(error.to_string()))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn both_forms_of_filters_mean_the_same() {
        for text in [r#"{"name":{"a":true,"b":true}}"#, r#"{"name":["a","b"]}"#] {
            let filters = Filters::parse(text, &["name"]).unwrap();
            assert!(filters.any("name", |name| name == "a"));
            assert!(!filters.any("name", |name| name == "c"));
            assert!(filters.any("id", |_| false));
        }
    }

    #[test]
    fn bad_filters_are_named() {
        let message = |text| Filters::parse(text, &["name"]).unwrap_err().message;
        assert_eq!(message("{"), "invalid filter");
        assert_eq!(message(r#"["name"]"#), "invalid filter");
        assert_eq!(message(r#"{"bogus":["x"]}"#), "invalid filter 'bogus'");
    }

    #[test]
    fn labels_match_by_key_or_by_value() {
        let labels = BTreeMap::from([("tier".to_owned(), "web".to_owned())]);
        let matches =
            |text: &str| Filters::parse(text, &["label"]).unwrap().labels("label", &labels);
        assert!(matches(r#"{"label":["tier"]}"#) && matches(r#"{"label":["tier=web"]}"#));
        assert!(!matches(r#"{"label":["tier=db"]}"#) && !matches(r#"{"label":["tier","x"]}"#));
    }

    #[test]
    fn names_are_expressions_as_in_docker() {
        assert!(like("^web", "web.1") && like("eb", "web.1") && like("web.1", "web.1"));
        assert!(!like("^eb", "web.1") && !like("(", "web.1") && like("(", "("));
    }

    #[test]
    fn null_is_absent() {
        let spec: mesh_api::NetworkCreate =
            typed(serde_json::json!({"Name": "a", "Labels": null, "IPAM": {"Config": null}}))
                .unwrap();
        assert_eq!(spec.name, "a");
    }

    proptest! {
        #[test]
        fn no_filter_text_panics(text in ".{0,80}") {
            let _ = Filters::parse(&text, &["name"]);
        }
    }
}
