//! Tests registries behind a proxy, and their certificates.

use std::net::TcpListener;

use mesh_image::Proxies;
use rcgen::{BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, date_time_ymd};

use super::*;
use crate::{
    mock_proxy::{LOGIN, Proxy},
    mock_registry::Response,
};

/// A self-signed server certificate with `CA:TRUE`, as `openssl req -x509` makes it.
fn self_signed() -> CertificateParams {
    let mut certificate = CertificateParams::new(["*.corp.test".to_owned()]).unwrap();
    certificate.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    certificate
}

/// A registry with the image `a:v1`, and a proxy for it.
async fn behind_a_proxy(certificate: &CertificateParams) -> (Server, Proxy) {
    let server = Server::start();
    push(&server, "v1", &[Layer::large("a")]);
    let proxy = Proxy::start(server.address, certificate).await;
    (server, proxy)
}

impl Node {
    /// A node that uses the proxy at `url` for HTTP and HTTPS, and trusts `certificate` for
    /// `registry.corp.test`.
    fn with_proxy(url: &str, certificate: &str) -> Self {
        let mut node = Self::new();
        let certs = node.directory.path().join("certs.d");
        fs::create_dir_all(certs.join("registry.corp.test")).unwrap();
        fs::write(certs.join("registry.corp.test/ca.crt"), certificate).unwrap();
        let config = RegistryConfig {
            proxies: Proxies { http: url.into(), https: url.into(), no_proxy: String::new() },
            insecure: vec!["plain.test:5000".to_owned()],
            certs_dir: Some(certs),
            pauses: Vec::new(),
            ..RegistryConfig::default()
        };
        node.registry = Registry::new(&config).unwrap();
        node
    }

    fn behind(proxy: &Proxy) -> Self {
        Self::with_proxy(&format!("{LOGIN}@{}", proxy.address), &proxy.certificate)
    }

    async fn pull_from(&self, host: &str) -> Result<Image, String> {
        let (name, native) = (format!("{host}/a:v1").parse().unwrap(), Platform::of_this_machine());
        let pull =
            self.store.pull(&self.registry, &name, &self.credentials, &native, &self.progress);
        pull.await.map_err(|error| format!("{error} {error:?}"))
    }
}

#[tokio::test]
async fn the_token_server_and_redirects_are_reached_by_tunnels_too() {
    let (server, proxy) = behind_a_proxy(&self_signed()).await;
    server.set_hook(|request, normal| {
        let challenge = r#"Bearer realm="https://auth.corp.test/token""#;
        Some(match request.header("host").unwrap() {
            "auth.corp.test" => Response::new(200, r#"{"token":"t"}"#),
            "cdn.corp.test" => normal,
            _ if request.header("authorization").is_none() => {
                Response::new(401, "").with_header("www-authenticate", challenge)
            }
            _ if request.path.contains("/blobs/") => {
                let elsewhere = format!("https://cdn.corp.test{}", request.path);
                Response::new(307, "").with_header("location", elsewhere)
            }
            _ => normal,
        })
    });
    Node::behind(&proxy).pull_from("registry.corp.test").await.unwrap();
    for host in ["registry", "auth", "cdn"] {
        assert!(proxy.has_received(&format!("CONNECT {host}.corp.test:443 ")), "{host}");
    }
    for request in server.requests() {
        assert!(request.path.starts_with('/'), "{request:?}");
        assert_eq!(request.header("proxy-authorization"), None, "the registry got the password");
    }
}

#[tokio::test]
async fn plain_http_is_forwarded_and_loopback_is_not() {
    let (server, proxy) = behind_a_proxy(&self_signed()).await;
    Node::behind(&proxy).pull(&server, "a:v1").await.unwrap();
    assert!(!proxy.has_received(""));

    let node = Node::behind(&proxy);
    node.pull_from("plain.test:5000").await.unwrap();
    assert!(proxy.has_received("GET http://plain.test:5000/v2/a/blobs/"));
    server.accept_pushes(|_| None);
    let name = "plain.test:5000/a:v1".parse().unwrap();
    node.store.push(&node.registry, &name, &node.credentials, &node.progress).await.unwrap();
    assert!(proxy.has_received("PUT http://plain.test:5000/upload?digest="));
}

#[tokio::test]
async fn a_failing_proxy_is_named_without_its_password() {
    let (_server, proxy) = behind_a_proxy(&self_signed()).await;
    let at = proxy.address;
    // Nothing listens on this port, because the listener is dropped at once.
    let down = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let both = &["registry.corp.test", "plain.test:5000"][..];
    for (url, hosts, expected) in [
        (format!("{LOGIN}@{down}"), both, format!("xxxxx:xxxxx@{down}: Connection refused")),
        (at.to_string(), both, format!("proxy http://{at} requires a user name and password")),
        (format!("you:hunter2@{at}"), both, "refuses the user name or password".to_owned()),
        (format!("socks5://{LOGIN}@{at}"), both, "SOCKS is not supported".to_owned()),
        (format!("{LOGIN}@{at}"), &["a.test:444"], "403 Forbidden when asked for a.test".into()),
    ] {
        let node = Node::with_proxy(&url, &proxy.certificate);
        for host in hosts {
            let error = node.pull_from(host).await.unwrap_err();
            assert!(
                error.contains(&expected) && !error.contains("hunter2"),
                "{url}, {host}: {error}"
            );
        }
    }
}

#[tokio::test]
async fn a_self_signed_certificate_must_match_and_be_valid() {
    let changed = |change: fn(&mut CertificateParams)| {
        let mut certificate = self_signed();
        change(&mut certificate);
        certificate
    };
    let for_clients = |params: &mut CertificateParams| {
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    };
    for (certificate, expected) in [
        (changed(|params| params.not_after = date_time_ymd(2001, 1, 1)), "Expired"),
        (changed(|params| params.not_before = date_time_ymd(3001, 1, 1)), "NotValidYet"),
        (changed(|params| params.subject_alt_names.clear()), "not valid for name"),
        (changed(for_clients), "InvalidPurpose"),
    ] {
        let (server, proxy) = behind_a_proxy(&certificate).await;
        let error = Node::behind(&proxy).pull_from("registry.corp.test").await.unwrap_err();
        assert!(
            error.contains("its certificate is not trusted") && error.contains(expected),
            "{error}"
        );
        assert_eq!(server.requests(), []);
    }
    let (_server, proxy) = behind_a_proxy(&self_signed()).await;
    let (_server, other) = behind_a_proxy(&self_signed()).await;
    let url = format!("{LOGIN}@{}", proxy.address);
    let with_another = Node::with_proxy(&url, &other.certificate);
    // Both pulls must fail. The first node trusts the wrong certificate. The second trusts the
    // right one only for `registry.corp.test`, but pulls from `other.corp.test`.
    for (node, host) in [(with_another, "registry"), (Node::behind(&proxy), "other")] {
        let error = node.pull_from(&format!("{host}.corp.test")).await.unwrap_err();
        assert!(error.contains("put that certificate into"), "{error}");
    }
}
