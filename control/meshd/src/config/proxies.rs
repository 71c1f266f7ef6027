//! Special handling for the HTTP proxy options. Their URLs may hold passwords, and they can also
//! come from standard environment variables such as `HTTP_PROXY`.

use std::env;

use mesh_image::ProxyUrl;

use super::{Setting, Source};
use crate::options::Options;

/// Returns an option's value for display, with any password masked.
pub(super) fn masked(key: &str, value: &str) -> String {
    match key {
        "http_proxy" | "https_proxy" => ProxyUrl::from(value).to_string(),
        _ => value.to_owned(),
    }
}

/// Fills in unset proxy options from `HTTP_PROXY` and the related environment variables. As in
/// Docker, the upper-case name takes precedence, and an empty variable is ignored.
///
/// These variables are often set for all services of a host. So an invalid value does not stop the
/// daemon, and only fails the image pulls that need the proxy. A SOCKS proxy is ignored.
pub(super) fn inherit(options: &mut Options, settings: &mut [Setting]) {
    let mut inherited = |key: &str| {
        let set = |name: String| Some((env::var(&name).ok().filter(|it| !it.is_empty())?, name));
        let (value, name) = set(key.to_uppercase()).or_else(|| set(key.to_owned()))?;
        let setting = settings.iter_mut().find(|it| it.key == key && it.value.is_none())?;
        setting.value = Some(masked(key, &value));
        (setting.source, setting.place) = (Source::Environment, Some(name));
        Some(value)
    };
    if let Some(url) = inherited("http_proxy") {
        options.http_proxy = Some(ProxyUrl::inherited(&url));
    }
    if let Some(url) = inherited("https_proxy") {
        options.https_proxy = Some(ProxyUrl::inherited(&url));
    }
    if let Some(hosts) = inherited("no_proxy") {
        options.no_proxy = Some(hosts);
    }
}
