//! Lends the registry client's transport, with its proxies and its trust in private CAs, to the
//! daemon's other requests to servers outside the cluster.

use std::{error::Error, io};

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Limited};

use super::{
    HttpClient,
    certs::Certs,
    client,
    connect::Connector,
    error::innermost,
    full_body,
    proxy::{Proxies, is_https},
    tls,
};

const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// A client for small documents. It speaks only HTTPS, and follows no redirect.
#[derive(Debug)]
pub struct HttpsClient(HttpClient);

impl HttpsClient {
    /// Creates a client that trusts `ca_pem` and the system's CAs, which it reads from the disk.
    ///
    /// # Errors
    /// TLS cannot be configured.
    pub fn new(proxies: Proxies, ca_pem: &str) -> io::Result<Self> {
        let tls = tls::verified(&Certs::trusting(ca_pem)).map_err(|error| root_cause(&error))?;
        Ok(Self(client(&Connector::new(proxies, tls.clone()), tls)))
    }

    /// Sends a request, and reads its response. The caller must limit the time.
    ///
    /// # Errors
    /// The URL is not `https://`, the connection fails, or the response exceeds 1 MiB.
    pub async fn send(&self, request: Request<String>) -> io::Result<Response<Bytes>> {
        if !is_https(request.uri()) {
            return Err(io::Error::other("the URL does not begin with https://"));
        }

        let response = self.0.request(request.map(full_body)).await;
        let (head, body) = response.map_err(|error| root_cause(&error))?.into_parts();

        let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await;
        Ok(Response::from_parts(head, body.map_err(io::Error::other)?.to_bytes()))
    }
}

fn root_cause(error: &(dyn Error + 'static)) -> io::Error {
    io::Error::other(innermost(error).to_string())
}
