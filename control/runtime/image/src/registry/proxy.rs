//! Decides which requests go through which proxy.
//!
//! The rules follow Go's `httpproxy`, because Docker users' settings rely on them. hyper-util's
//! matcher is not used: it follows curl, whose `NO_PROXY` supports neither ports nor
//! `*.example.com`, and it ignores a proxy URL that it cannot parse.

use std::{fmt, net::IpAddr};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use http::{HeaderValue, Uri};
use ipnetwork::IpNetwork;
use percent_encoding::percent_decode_str;

/// The proxies for registries, their token servers, and the hosts that they redirect to.
#[derive(Debug, Clone, Default)]
pub struct Proxies {
    /// The proxy for `http://` URLs.
    pub http: ProxyUrl,
    /// The proxy for `https://` URLs.
    pub https: ProxyUrl,
    /// The hosts that are reached directly, separated by commas.
    pub no_proxy: String,
}

/// The URL of a proxy, or no proxy if the text was empty.
///
/// Parsing never fails, because the message of a parse error would quote the URL, including its
/// password. Call [`Self::check`] to validate the URL. Neither `Display` nor `Debug` shows the user
/// name or the password.
#[derive(Debug, Clone, Default)]
pub struct ProxyUrl {
    parsed: Option<Result<Proxy, &'static str>>,
    /// Whether requests go directly, because this is a SOCKS proxy that was not set for meshd.
    is_ignored: bool,
}

/// A usable proxy.
#[derive(Debug, Clone)]
pub(super) struct Proxy {
    /// Its scheme, host and port.
    pub(super) uri: Uri,
    /// The value of `Proxy-Authorization`. It is marked as sensitive, which hides it from `Debug`.
    pub(super) authorization: Option<HeaderValue>,
}

impl Proxies {
    /// The proxy for a request, if it needs one.
    ///
    /// # Errors
    /// The message says why the proxy's URL cannot be used.
    pub(super) fn for_target(&self, target: &Uri) -> Result<Option<&Proxy>, String> {
        let (name, url) = match is_https(target) {
            true => ("HTTPS_PROXY", &self.https),
            false => ("HTTP_PROXY", &self.http),
        };
        match url.parsed.as_ref().filter(|_| !self.is_direct(target)) {
            None => Ok(None),
            Some(_) if url.is_ignored => Ok(None),
            Some(Ok(proxy)) => Ok(Some(proxy)),
            Some(Err(reason)) => {
                Err(format!("the proxy in meshd's {name} cannot be used: {reason}"))
            }
        }
    }

    fn is_direct(&self, target: &Uri) -> bool {
        let host = unbracketed(target.host().unwrap_or_default()).to_ascii_lowercase();
        let address = host.parse().ok().map(|address: IpAddr| address.to_canonical());
        if host == "localhost" || address.is_some_and(|address| address.is_loopback()) {
            return true;
        }
        let entries = self.no_proxy.to_ascii_lowercase();
        entries.split(',').any(|entry| excludes(entry.trim(), &host, address, port(target)))
    }
}

/// Whether one entry of `NO_PROXY` matches a host. Names are not resolved for this.
fn excludes(entry: &str, host: &str, address: Option<IpAddr>, port: u16) -> bool {
    if entry == "*" {
        return true;
    }
    if let Ok(network) = entry.parse::<IpNetwork>() {
        return address.is_some_and(|address| network.contains(address));
    }
    let name = match entry.rsplit_once(':').filter(|_| !entry.ends_with(']')) {
        Some((name, entry_port)) if entry_port.parse() == Ok(port) => name,
        Some(_) => return false,
        None => entry,
    };
    if address.is_some() {
        return unbracketed(name).parse().ok() == address;
    }
    match name.strip_prefix("*.").or_else(|| name.strip_prefix('.')) {
        Some(domain) => is_subdomain(host, domain),
        None => host == name || is_subdomain(host, name),
    }
}

fn is_subdomain(host: &str, domain: &str) -> bool {
    !domain.is_empty() && host.strip_suffix(domain).is_some_and(|rest| rest.ends_with('.'))
}

fn unbracketed(host: &str) -> &str {
    host.trim_start_matches('[').trim_end_matches(']')
}

pub(super) fn is_https(uri: &Uri) -> bool {
    uri.scheme_str() == Some("https")
}

pub(super) fn port(uri: &Uri) -> u16 {
    uri.port_u16().unwrap_or(if is_https(uri) { 443 } else { 80 })
}

impl ProxyUrl {
    /// The proxy of a variable such as `HTTPS_PROXY`, which is often set for all programs of a
    /// host. A SOCKS proxy is ignored there, as it was before meshd knew of proxies.
    #[must_use]
    pub fn inherited(text: &str) -> Self {
        let scheme = text.trim().split_once("://").map(|(scheme, _)| scheme.to_ascii_lowercase());
        Self { is_ignored: scheme.is_some_and(|it| it.starts_with("socks")), ..Self::from(text) }
    }

    /// Whether requests go directly although a proxy is named: see [`Self::inherited`].
    #[must_use]
    pub fn is_ignored(&self) -> bool {
        self.is_ignored
    }

    /// Checks that the URL can be used.
    ///
    /// # Errors
    /// The reason, which quotes no part of the URL.
    pub fn check(&self) -> Result<(), &'static str> {
        match self.parsed {
            Some(Err(reason)) => Err(reason),
            _ => Ok(()),
        }
    }
}

impl From<&str> for ProxyUrl {
    fn from(text: &str) -> Self {
        let parsed = Some(text.trim()).filter(|text| !text.is_empty()).map(Proxy::parse);
        Self { parsed, is_ignored: false }
    }
}

impl fmt::Display for ProxyUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.parsed {
            None => Ok(()),
            Some(Ok(proxy)) => write!(f, "{proxy}"),
            // Any part of an invalid URL may be a password, so none is shown.
            Some(Err(reason)) => write!(f, "unusable: {reason}"),
        }
    }
}

impl Proxy {
    fn parse(text: &str) -> Result<Self, &'static str> {
        const BAD_FORMAT: &str = "it must be http[s]://[USER:PASSWORD@]HOST[:PORT]";
        let (scheme, rest) = text.split_once("://").unwrap_or(("http", text));
        let scheme = scheme.to_ascii_lowercase();
        match &*scheme {
            "http" | "https" => {}
            socks if socks.starts_with("socks") => {
                return Err("SOCKS is not supported: give an http:// or https:// proxy");
            }
            _ => return Err(BAD_FORMAT),
        }
        // The last `@` ends the password, which may itself contain an unescaped `@`.
        let (login, rest) = rest.rsplit_once('@').map_or((None, rest), |(a, b)| (Some(a), b));
        let authority = rest.split('/').next().unwrap_or_default();
        let uri: Uri = format!("{scheme}://{authority}").parse().map_err(|_| BAD_FORMAT)?;
        // `Uri` accepts any text as a port. So rebuild the authority from the host and the numeric
        // port, and check that it equals the input.
        let host = uri.host().unwrap_or_default();
        let plain = uri.port_u16().map_or(host.to_owned(), |port| format!("{host}:{port}"));
        if host.is_empty() || plain != authority {
            return Err(BAD_FORMAT);
        }
        let authorization = login.map(basic).transpose().map_err(|_| BAD_FORMAT)?;
        Ok(Self { uri, authorization })
    }
}

fn basic(login: &str) -> Result<HeaderValue, http::header::InvalidHeaderValue> {
    let mut secret: Vec<u8> = percent_decode_str(login).collect();
    secret.extend((!login.contains(':')).then_some(b':'));
    let mut header = HeaderValue::try_from(format!("Basic {}", BASE64_STANDARD.encode(secret)))?;
    header.set_sensitive(true);
    Ok(header)
}

impl fmt::Display for Proxy {
    /// Prints the proxy's URL, with the user name and password masked as in `docker info`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let login = if self.authorization.is_some() { "xxxxx:xxxxx@" } else { "" };
        let authority = self.uri.authority().map_or("", |authority| authority.as_str());
        write!(f, "{}://{login}{authority}", self.uri.scheme_str().unwrap_or_default())
    }
}

/// Fuzzes the proxy settings, by parsing `text` both as a proxy's URL and as `NO_PROXY`.
#[cfg(any(test, feature = "fuzz"))]
pub(crate) fn fuzz(text: &str) {
    let proxies = Proxies { https: text.into(), no_proxy: text.to_owned(), ..Proxies::default() };
    for target in ["https://registry.test:5000", "https://[fd00::1]"] {
        drop(proxies.for_target(&Uri::from_static(target)));
    }
    let printed = proxies.https.to_string();
    if proxies.https.check().is_ok() {
        assert_eq!(ProxyUrl::from(&*printed).to_string(), printed, "the printed form parses back");
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn only_an_inherited_socks_proxy_is_ignored() {
        let route = |https: ProxyUrl| {
            let proxies = Proxies { https, ..Proxies::default() };
            proxies.for_target(&Uri::from_static("https://r.test")).map(|it| it.is_some()).ok()
        };
        assert_eq!(route(ProxyUrl::inherited("SOCKS5h://p.test")), Some(false));
        assert_eq!(route(ProxyUrl::inherited("socks.test:3128")), Some(true));
        assert_eq!(route(ProxyUrl::inherited("ftp://p.test")), None);
        assert_eq!(route("socks5://p.test".into()), None);
    }

    fn proxy_of(no_proxy: &str, target: &str) -> Option<String> {
        let (http, https) = ("plain:80".into(), "https://tls".into());
        let proxies = Proxies { http, https, no_proxy: no_proxy.to_owned() };
        proxies.for_target(&target.parse().unwrap()).unwrap().map(Proxy::to_string)
    }

    #[test]
    fn each_scheme_has_its_proxy_and_loopback_has_none() {
        assert_eq!(proxy_of("", "http://a.test").unwrap(), "http://plain:80");
        assert_eq!(proxy_of(",, ,.", "https://a.test.").unwrap(), "https://tls");
        for local in ["https://LocalHost:5000", "http://127.1.2.3", "https://[::1]:1"] {
            assert_eq!(proxy_of("", local), None, "{local}");
        }
        let only_plain = Proxies { http: "plain".into(), ..Proxies::default() };
        assert!(only_plain.for_target(&Uri::from_static("https://a.test")).unwrap().is_none());
    }

    #[test]
    fn no_proxy_follows_go() {
        for (entry, direct, proxied) in [
            ("a.test", &["a.test", "b.a.test:1", "A.TEST"][..], &["ba.test", "a.test.org"][..]),
            (".a.test", &["b.a.test"], &["a.test"]),
            ("*.A.test", &["c.b.a.test"], &["a.test"]),
            ("a.test:5000", &["a.test:5000", "b.a.test:5000"], &["a.test", "a.test:500"]),
            ("a.test:443", &["a.test"], &["a.test:80"]),
            ("b.test, 10.1.0.0/16", &["10.1.2.3:9", "b.test"], &["10.2.0.1", "a.test"]),
            ("10.1.2.3", &["10.1.2.3:9"], &["10.1.2.30", "110.1.2.3"]),
            ("10.1.2.3:9", &["10.1.2.3:9"], &["10.1.2.3"]),
            (".2.3", &[], &["10.1.2.3"]),
            ("fd00::1", &["[fd00:0::1]:9"], &["[fd00::2]"]),
            ("[fd00::1]:9", &["[fd00::1]:9"], &["[fd00::1]"]),
            ("fd00::/8", &["[fd12::1]"], &["10.1.2.3"]),
            ("a.test,*", &["b.test", "10.1.2.3"], &[]),
        ] {
            let is_direct = |host: &&str| proxy_of(entry, &format!("https://{host}")).is_none();
            assert!(direct.iter().all(is_direct), "{entry}: {direct:?}");
            assert!(!proxied.iter().any(is_direct), "{entry}: {proxied:?}");
        }
    }

    #[test]
    fn a_login_is_decoded_and_masked() {
        for url in ["Aladdin:open%20sesame@p.test:3128", "HTTP://Aladdin:open sesame@p.test:3128/"]
        {
            let proxy = Proxy::parse(url).unwrap();
            assert_eq!(proxy.to_string(), "http://xxxxx:xxxxx@p.test:3128");
            assert_eq!(proxy.authorization.unwrap(), "Basic QWxhZGRpbjpvcGVuIHNlc2FtZQ==");
        }
        for url in ["me:secret", "http://", "ftp://p.test", "p.test:70000", "socks5://p.test"] {
            assert!(ProxyUrl::from(url).check().is_err(), "{url}");
        }
    }

    proptest! {
        #[test]
        fn a_password_is_never_shown(
            scheme in "(|http://|https://|socks5://|x)",
            around in "[ -~]{0,6}",
            host in "[ -?A-~]{0,9}"
        ) {
            let url = ProxyUrl::from(&*format!("{scheme}me:{around}hunter2{around}@{host}"));
            let printed = format!("{url} {url:?}");
            prop_assert!(!printed.contains("hunter2") && !printed.contains("Basic "), "{}", printed);
        }
    }
}
