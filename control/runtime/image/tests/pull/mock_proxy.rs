//! A mock proxy on loopback. It forwards every request to one mock registry, whichever host the
//! request names. So tests can use registry names that are neither loopback nor known to DNS.

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex},
};

use rcgen::{CertificateParams, KeyPair};
use rustls::ServerConfig;
use rustls_pki_types::PrivatePkcs8KeyDer;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional},
    net::{TcpListener, TcpStream},
};
use tokio_rustls::TlsAcceptor;

/// The user name and password that the proxy requires. `AUTHORIZATION` is the matching header line,
/// in lower case.
pub(crate) const LOGIN: &str = "me:hunter2";
const AUTHORIZATION: &str = "\r\nproxy-authorization: basic bwu6ahvudgvymg==\r\n";
/// tinyproxy's response to a wrong password.
const WRONG_LOGIN: &str = "HTTP/1.0 401 Unauthorized\r\nServer: tinyproxy/1.11.1\r\n\
    WWW-Authenticate: Basic realm=\"Tinyproxy\"\r\nConnection: close\r\n\r\n";

#[derive(Clone)]
pub(crate) struct Proxy {
    pub(crate) address: SocketAddr,
    /// The TLS certificate (PEM) that clients see when they reach the mock registry through a
    /// `CONNECT` tunnel.
    pub(crate) certificate: String,
    registry: SocketAddr,
    tls: TlsAcceptor,
    requests: Arc<Mutex<Vec<String>>>,
}

impl Proxy {
    /// Starts the proxy. It terminates TLS on behalf of the mock registry, with a self-signed
    /// certificate. Like squid, it allows `CONNECT` only to port 443.
    pub(crate) async fn start(registry: SocketAddr, certificate: &CertificateParams) -> Self {
        let key = KeyPair::generate().unwrap();
        let certificate = certificate.self_signed(&key).unwrap();
        let key = PrivatePkcs8KeyDer::from(key.serialize_der());
        #[expect(deprecated, reason = "`ring` is our only crypto provider: see deny.toml")]
        let provider = rustls::crypto::ring::default_provider();
        let tls = ServerConfig::builder_with_provider(Arc::new(provider));
        let tls = tls.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
        let tls = tls.with_single_cert(vec![certificate.der().clone()], key.into()).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let proxy = Self {
            address: listener.local_addr().unwrap(),
            certificate: certificate.pem(),
            registry,
            tls: Arc::new(tls).into(),
            requests: Arc::default(),
        };
        let this = proxy.clone();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(this.clone().serve(client));
            }
        });
        proxy
    }

    /// Whether the proxy has received a request whose first line begins with `start`.
    pub(crate) fn has_received(&self, start: &str) -> bool {
        self.requests.lock().unwrap().iter().any(|head| head.starts_with(start))
    }

    async fn serve(self, mut client: TcpStream) -> std::io::Result<()> {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            head.push(client.read_u8().await?.into());
        }
        self.requests.lock().unwrap().push(head.clone());
        let refusal = |status| format!("HTTP/1.1 {status} X\r\ncontent-length: 0\r\n\r\n");
        let is_tunnel = head.starts_with("CONNECT ");
        if !head.to_lowercase().contains(AUTHORIZATION) {
            if head.to_lowercase().contains("proxy-authorization") {
                return client.write_all(WRONG_LOGIN.as_bytes()).await;
            }
            return client.write_all(refusal(407).as_bytes()).await;
        }
        if is_tunnel && !head.contains(":443 HTTP/1.1\r\n") {
            return client.write_all(refusal(403).as_bytes()).await;
        }
        let mut registry = TcpStream::connect(self.registry).await?;
        if is_tunnel {
            client.write_all(b"HTTP/1.0 200 Connection established\r\n\r\n").await?;
            let mut client = self.tls.accept(client).await?;
            copy_bidirectional(&mut client, &mut registry).await.map(drop)
        } else {
            registry.write_all(head.as_bytes()).await?;
            forward_once(client, registry).await
        }
    }
}

/// Forwards one request's body to the registry, and relays the response without its `Connection:
/// close`. Then imitates tinyproxy: it closes the connection without warning when the next request
/// arrives.
async fn forward_once(mut client: TcpStream, mut registry: TcpStream) -> std::io::Result<()> {
    const CLOSE: &[u8] = b"connection: close\r\n";
    let mut response = Vec::new();
    let ((mut body, _), (mut from_registry, mut to_registry)) = (client.split(), registry.split());
    tokio::select! {
        read = from_registry.read_to_end(&mut response) => read.map(drop)?,
        copied = tokio::io::copy(&mut body, &mut to_registry) => return copied.map(drop),
    }
    if let Some(at) = response.windows(CLOSE.len()).position(|line| line == CLOSE) {
        response.drain(at..at + CLOSE.len());
    }
    client.write_all(&response).await?;
    client.read_u8().await.map(drop)
}
