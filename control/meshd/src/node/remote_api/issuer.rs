//! Signs the certificates of users for the API.

use std::{
    net::SocketAddr,
    time::{Duration, SystemTime},
};

use mesh_api::REMOTE_API_PORT;
use mesh_control::model::{Cluster, User, UserCertificate};
use mesh_server::{ApiError, node_api::users::Issuer};

use super::certificates::{NO_EXTERNAL_CA, own_root};
use crate::{
    node::{base::clock, manager::signer, state::Node},
    pki::{self, PkiError},
};

fn signing_failed(error: PkiError) -> ApiError {
    ApiError::internal(error.to_string())
}

impl Issuer for Node {
    fn issue(
        &self,
        cluster: &Cluster,
        name: &str,
        csr: &str,
        lifetime: Duration,
    ) -> Result<UserCertificate, ApiError> {
        let key = pki::user::requested_key(csr).ok_or_else(|| {
            ApiError::bad_request(
                "--csr is not a signing request (PEM) for an ECDSA P-256 key: create one with \
                 `meshctl user request`",
            )
        })?;
        let root = own_root(cluster).ok_or_else(|| ApiError::bad_request(NO_EXTERNAL_CA))?;
        root.sign_user((name, cluster.id), &key, lifetime, self.signing_time()?)
            .map_err(signing_failed)
    }

    fn renew(
        &self,
        cluster: &Cluster,
        User { name, certificates, .. }: &User,
        current: &str,
    ) -> Result<([u8; 32], UserCertificate), ApiError> {
        let mut valid = certificates.iter().filter(|it| it.expires_ms > clock::wall_ms());
        let current = pki::parse_pem(current).ok();
        let Some(current) =
            current.filter(|current| valid.any(|it| it.digest == pki::digest(current)))
        else {
            return Err(ApiError::bad_request(format!(
                "this is not a valid certificate of user {name}: send the certificate that this \
                 connection uses"
            )));
        };
        let root = own_root(cluster).ok_or_else(|| ApiError::bad_request(NO_EXTERNAL_CA))?;
        let next =
            root.renew_user((name, cluster.id), &current, certificates, self.signing_time()?);
        Ok((pki::digest(&current), next.map_err(signing_failed)?))
    }

    fn endpoint(&self) -> (String, bool) {
        let options = &self.machine.options;
        let port = options.api_addr.map_or(REMOTE_API_PORT, |address| address.port());
        let bound = options.api_addr.map(|address| address.ip()).filter(|ip| !ip.is_unspecified());
        let own = bound.or_else(|| Some(self.member().ok()?.settings.borrow().address.ip()));
        let host = options.api_names.0.first().cloned().or(own.map(|ip| ip.to_string()));
        let host = host.unwrap_or_else(|| self.machine.facts.hostname.clone());
        let addr = match host.parse() {
            Ok(ip) => SocketAddr::new(ip, port).to_string(),
            Err(_) => format!("{host}:{port}"),
        };
        (addr, options.api_addr.is_some())
    }
}

impl Node {
    fn signing_time(&self) -> Result<SystemTime, ApiError> {
        let now = signer::now(Some(&self.member()?.identity()));
        now.map_err(|error| ApiError::unavailable(error.to_string()))
    }
}
