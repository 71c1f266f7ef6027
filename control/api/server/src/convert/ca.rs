//! Converts the cluster's CA settings: a root certificate that the operator supplies, and external
//! CAs.

use http::Uri;
use mesh_api as api;
use mesh_control::model::ExternalCa;

use crate::{error::ApiError, node_api::OwnRoot};

const PROTOCOL: &str = "cfssl";
const SERVERS_MAX: usize = 8;
const URL_BYTES_MAX: usize = 2048;

/// Reads the root certificate and key that the operator gave with `--ca-cert` and `--ca-key`.
pub(crate) fn own_root(input: &api::CaConfig) -> Result<Option<OwnRoot>, ApiError> {
    match (input.signing_ca_cert.as_str(), input.signing_ca_key.as_str()) {
        ("", "") => Ok(None),
        ("", _) => Err(ApiError::bad_request("--ca-key needs --ca-cert")),
        (_, "") if input.external_cas.is_empty() => {
            Err(ApiError::bad_request("--ca-cert needs --ca-key or --external-ca"))
        }
        (cert, key) => Ok(Some(OwnRoot { cert: cert.into(), key: key.as_bytes().to_vec().into() })),
    }
}

/// The operator's root certificate for a new cluster, if any. `docker swarm init` has no
/// `--ca-cert`, so the root may also come from `--external-ca cacert=FILE`.
pub(super) fn first_root(input: &api::CaConfig) -> Result<Option<OwnRoot>, ApiError> {
    let own = own_root(input)?;
    if own.is_some() || input.external_cas.is_empty() {
        return Ok(own);
    }
    let named = input.external_cas.iter().find(|ca| !ca.ca_cert.is_empty()).ok_or_else(|| {
        ApiError::bad_request("--external-ca needs the root that it signs with: add cacert=FILE")
    })?;
    Ok(Some(OwnRoot { cert: named.ca_cert.clone(), key: Vec::new().into() }))
}

/// Converts the values of `--external-ca`. Their root certificates are not checked here: the daemon
/// validates them later, and fills in missing ones.
pub(super) fn external(input: &api::CaConfig) -> Result<Vec<ExternalCa>, ApiError> {
    let invalid =
        |reason: String| ApiError::bad_request(format!("invalid --external-ca: {reason}"));
    if input.external_cas.len() > SERVERS_MAX {
        return Err(invalid(format!("give at most {SERVERS_MAX}")));
    }
    let convert = |api::ExternalCa { protocol, url, options, ca_cert }: &api::ExternalCa| {
        if !protocol.eq_ignore_ascii_case(PROTOCOL) {
            return Err(invalid(format!("protocol `{protocol}`: use {PROTOCOL}")));
        }
        if let Some(option) = options.keys().next() {
            return Err(invalid(format!("option `{option}`: use protocol, url and cacert")));
        }
        let uri = url.parse::<Uri>().ok().filter(|uri| uri.scheme_str() == Some("https"));
        // Reject credentials in the URL, which `docker info` would show. Also reject an invalid
        // port, which `Uri` would treat as absent.
        let plain = uri.as_ref().and_then(Uri::authority).is_some_and(|authority| {
            !authority.as_str().contains('@')
                && (authority.as_str() == authority.host() || authority.port().is_some())
        });
        if !plain || url.len() > URL_BYTES_MAX {
            return Err(invalid("the url must be https://HOST[:PORT]/PATH".into()));
        }
        Ok(ExternalCa { url: url.clone(), root: ca_cert.clone() })
    };
    input.external_cas.iter().map(convert).collect()
}

pub(super) fn to_api(ca: &ExternalCa) -> api::ExternalCa {
    let ExternalCa { url, root: ca_cert } = ca.clone();
    api::ExternalCa { protocol: PROTOCOL.into(), url, ca_cert, options: api::Map::new() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_https_urls_are_accepted() {
        let is_accepted = |url: &str| {
            let external_cas = vec![to_api(&ExternalCa { url: url.into(), root: String::new() })];
            external(&api::CaConfig { external_cas, ..api::CaConfig::default() }).is_ok()
        };
        assert!(
            is_accepted("https://ca.test/sign") && is_accepted("https://[2001:db8::1]:8888/sign")
        );
        for bad in ["", "ca.test", "http://ca.test", "https://a:b@ca.test", "https://ca.test:99999"]
        {
            assert!(!is_accepted(bad), "{bad}");
        }
    }
}
