//! A client of CFSSL's `sign` endpoint, the protocol of external CAs.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, Result, anyhow, bail};
use bytes::Bytes;
use http::{Request, Uri, header};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use serde_json::Value;
use tokio::{net::TcpStream, task::JoinSet, time::timeout};
use tokio_rustls::TlsConnector;

use crate::pki;

/// How long the external CA may take to sign. It must be less than the 5 s for which the requesting
/// node waits.
const SIGN_TIMEOUT: Duration = Duration::from_secs(4);
const ANSWER_BYTES_MAX: usize = 64 << 10;

/// Requests a certificate from the server and returns it as PEM. The caller must verify it.
pub(crate) async fn sign(url: &str, tls: Arc<ClientConfig>, request: &Value) -> Result<String> {
    let answer = timeout(SIGN_TIMEOUT, post(url.parse()?, tls, request)).await;
    answer.map_err(|_| anyhow!("no answer within {SIGN_TIMEOUT:?}"))?
}

async fn post(uri: Uri, tls: Arc<ClientConfig>, request: &Value) -> Result<String> {
    let authority = uri.authority().context("the URL has no host")?;
    let host = authority.host().trim_matches(['[', ']']);
    let stream = TcpStream::connect((host, authority.port_u16().unwrap_or(443))).await?;
    let stream = TlsConnector::from(tls).connect(ServerName::try_from(host.to_owned())?, stream);
    let stream = stream.await.context("TLS, with the root as the only trusted certificate")?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    // Drive the connection in a `JoinSet`, so that it is closed when this function returns or is
    // cancelled.
    let mut driver = JoinSet::new();
    driver.spawn(connection);
    let request = Request::post(uri.path_and_query().map_or("/", |path| path.as_str()))
        .header(header::HOST, authority.as_str())
        .header(header::CONTENT_TYPE, "application/json")
        .body(Full::new(Bytes::from(request.to_string())))?;
    let (head, body) = sender.send_request(request).await?.into_parts();
    let body =
        Limited::new(body, ANSWER_BYTES_MAX).collect().await.map_err(|error| anyhow!(error))?;
    let answer: Value = serde_json::from_slice(&body.to_bytes()).unwrap_or_default();
    match answer["result"]["certificate"].as_str() {
        Some(cert) if head.status.is_success() => Ok(pki::to_pem(&pki::parse_pem(cert)?)),
        _ => {
            let why = answer["errors"][0]["message"].as_str();
            let why = why.unwrap_or("no certificate; the usual path is /api/v1/cfssl/sign");
            bail!("{}: {why:.200}", head.status)
        }
    }
}
