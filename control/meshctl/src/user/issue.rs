//! The admin's part in issuing a user's certificate: requests it from a manager, and writes it to a
//! bundle (an archive that the user imports).

use std::{
    fs,
    io::{self, IsTerminal as _, Write as _},
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use mesh_api::{CertificateRequest, IssuedCertificate, REMOTE_API_PORT};

use super::{bundle::Bundle, certificate, to_the_second};
use crate::{
    client::Client,
    flags,
    host::{self, Transport, context, tls::Credentials},
    output::{note, print_line, warning},
    private_file,
};

#[derive(Debug, Args)]
pub(crate) struct BundleArgs {
    /// The bundle to write, or `-` for standard output [default: NAME.dockercontext]
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Certify the key of this request from `user request`; the bundle then holds no key
    #[arg(long, value_name = "FILE")]
    csr: Option<PathBuf>,
    /// The manager's address to put in the bundle [default: this manager]
    #[arg(long, value_name = "HOST[:PORT]", value_parser = url)]
    addr: Option<String>,
    /// The validity period of the certificate and of each renewal [default and maximum: 90d]
    #[arg(long, value_name = "DURATION", value_parser = flags::long_duration)]
    cert_expiry: Option<u64>,
}

fn url(addr: &str) -> Result<String, &'static str> {
    let parts = host::split(addr.strip_prefix("tcp://").unwrap_or(addr));
    let (name, port) = parts.ok_or("use HOST[:PORT], with an IPv6 address in brackets")?;
    Ok(host::tcp_url(&name, port.unwrap_or(REMOTE_API_PORT)))
}

impl BundleArgs {
    /// Writes the bundle file with which a user reaches the remote API. `issue_certificate` obtains
    /// the user's certificate from a manager.
    pub(super) async fn write(
        &self,
        client: &Client,
        user: &str,
        issue_certificate: impl AsyncFnOnce(CertificateRequest) -> Result<IssuedCertificate>,
    ) -> Result<()> {
        let default = || format!("{}.dockercontext", user.replace('/', "_")).into();
        let path = self.output.clone().unwrap_or_else(default);
        if path == Path::new("-") {
            ensure!(
                !io::stdout().is_terminal(),
                "a bundle is binary: write it to a file or a pipe"
            );
            let (bundle, _) = self.build(client, user, issue_certificate).await?;
            let written = io::stdout().write_all(&bundle).and_then(|()| io::stdout().flush());
            return written.context("cannot write the bundle");
        }
        // Create the file before asking the manager. Otherwise a bad path would fail only after the
        // certificate is issued, and the user would get no bundle.
        let name = path.display();
        let mut file = private_file::create(&path)
            .with_context(|| format!("cannot create {name} (--output names another file)"))?;
        let written =
            self.build(client, user, issue_certificate).await.and_then(|(bundle, expiry)| {
                let failed =
                    || format!("cannot write {name} (`user issue` creates another bundle)");
                file.write_all(&bundle).map(|()| expiry).with_context(failed)
            });
        let expiry = written.inspect_err(|_| drop(fs::remove_file(&path)))?;
        let import = match self.csr {
            Some(_) => "meshctl user import --key KEY",
            None => "docker context import",
        };
        note(format!("Wrote {name}, valid until {expiry}. On the user's machine, run:"));
        note(format!("    {import} CONTEXT {name}"));
        print_line(user)
    }

    /// Returns the bundle, and when its certificate expires.
    async fn build(
        &self,
        client: &Client,
        user: &str,
        issue_certificate: impl AsyncFnOnce(CertificateRequest) -> Result<IssuedCertificate>,
    ) -> Result<(Vec<u8>, String)> {
        let (csr, key) = if let Some(file) = &self.csr {
            (certificate::read_pem(file)?, String::new())
        } else {
            let key = certificate::generate_key()?;
            (certificate::signing_request(&key)?, key.serialize_pem())
        };
        ensure!(!csr.contains("PRIVATE KEY"), "--csr holds a private key: give only the request");
        let issued =
            issue_certificate(CertificateRequest { csr, expiry: self.cert_expiry }).await?;
        let url = match (&self.addr, &client.host().transport) {
            (Some(url), _) => url.clone(),
            (None, Transport::Tls { name, port, .. }) => host::tcp_url(name, *port),
            (None, _) => format!("tcp://{}", issued.addr),
        };
        if !issued.listening && self.addr.is_none() {
            warning(format!(
                "nothing listens at {url} until this manager has `api_addr`. \
                 See /usr/share/doc/mesh/docs/access.md#turn-it-on"
            ));
        }
        let credentials = Credentials { ca: issued.trust_root, cert: issued.certificate, key };
        let bundle = Bundle { meta: context::describe(user, &url), credentials };
        Ok((bundle.pack()?, to_the_second(&issued.expires_at)))
    }
}
