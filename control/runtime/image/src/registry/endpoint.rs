//! Registry endpoints: which URLs are tried for an image, whether their certificates are verified,
//! and whether they get credentials.

use std::net::IpAddr;

use http::{Uri, uri::Authority};
use ipnetwork::IpNetwork;

use super::{RegistryConfig, RegistryError};
use crate::DOCKER_IO;

/// The host that actually serves docker.io's images.
const DOCKER_IO_HOST: &str = "registry-1.docker.io";

/// A registry or mirror that may have the image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Endpoint {
    /// The base URL without a trailing slash, such as `https://registry.test:5000`. A mirror's URL
    /// may include a path.
    pub(super) base: String,
    /// The host and port by which users know the endpoint.
    pub(super) host: String,
    /// Whether its TLS certificate is verified.
    pub(super) verified: bool,
    /// Whether it is a mirror. Credentials are never sent to mirrors.
    pub(super) mirror: bool,
}

/// The validated settings for mirrors and insecure registries.
#[derive(Debug, Default)]
pub(super) struct Endpoints {
    mirrors: Vec<Endpoint>,
    insecure_hosts: Vec<String>,
    insecure_networks: Vec<IpNetwork>,
}

impl Endpoints {
    pub(super) fn new(config: &RegistryConfig) -> Result<Self, RegistryError> {
        let mut endpoints = Self::default();
        for entry in &config.insecure {
            match entry.parse::<IpNetwork>() {
                Ok(network) if entry.contains('/') => endpoints.insecure_networks.push(network),
                _ if entry.parse::<Authority>().is_ok() => {
                    endpoints.insecure_hosts.push(entry.clone());
                }
                _ => {
                    return Err(invalid_setting(
                        "insecure registry",
                        entry,
                        "must be HOST[:PORT] or a network",
                    ));
                }
            }
        }
        for mirror in &config.mirrors {
            let uri = mirror.parse::<Uri>().ok();
            let parts = uri.as_ref().and_then(|uri| Some((uri.scheme_str()?, uri.authority()?)));
            let Some(("http" | "https", authority)) = parts.filter(|_| !mirror.contains('?'))
            else {
                return Err(invalid_setting(
                    "registry mirror",
                    mirror,
                    "must be http[s]://HOST[:PORT][/PATH]",
                ));
            };
            if authority.as_str().contains('@') {
                return Err(invalid_setting("registry mirror", mirror, "must not contain a user"));
            }
            endpoints.mirrors.push(Endpoint {
                base: mirror.trim_end_matches('/').to_owned(),
                host: authority.to_string(),
                verified: !endpoints.is_insecure(authority.as_str()),
                mirror: true,
            });
        }
        Ok(endpoints)
    }

    /// The endpoints for images of `registry`, in the order in which to try them.
    pub(super) fn for_registry(&self, registry: &str) -> Vec<Endpoint> {
        let endpoint = |scheme: &str, host: &str, verified| Endpoint {
            base: format!("{scheme}://{host}"),
            host: registry.to_owned(),
            verified,
            mirror: false,
        };
        if registry == DOCKER_IO {
            let mirrors = self.mirrors.iter().cloned();
            return mirrors.chain([endpoint("https", DOCKER_IO_HOST, true)]).collect();
        }
        if self.is_insecure(registry) {
            // Try HTTPS first: unverified TLS is still better than no encryption.
            return vec![endpoint("https", registry, false), endpoint("http", registry, false)];
        }
        vec![endpoint("https", registry, true)]
    }

    /// Whether a registry needs no valid certificate, because it is listed as insecure or runs on
    /// this machine.
    fn is_insecure(&self, registry: &str) -> bool {
        let authority = registry.parse::<Authority>().ok();
        let host = authority.as_ref().map_or(registry, |authority| authority.host());
        let listed = |entry: &String| entry == registry || entry == host;
        if host == "localhost" || self.insecure_hosts.iter().any(listed) {
            return true;
        }
        let address = host.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>();
        address.is_ok_and(|address| {
            address.is_loopback() || self.insecure_networks.iter().any(|net| net.contains(address))
        })
    }
}

fn invalid_setting(what: &'static str, value: &str, why: &'static str) -> RegistryError {
    RegistryError::Setting { what, value: value.to_owned(), why: why.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bases(mirrors: &[&str], insecure: &[&str], registry: &str) -> Vec<String> {
        let owned = |list: &[&str]| list.iter().map(|entry| (*entry).to_owned()).collect();
        let config = RegistryConfig {
            mirrors: owned(mirrors),
            insecure: owned(insecure),
            ..Default::default()
        };
        let describe = |endpoint: Endpoint| {
            format!("{}{}", endpoint.base, if endpoint.verified { "" } else { " unverified" })
        };
        Endpoints::new(&config).unwrap().for_registry(registry).into_iter().map(describe).collect()
    }

    #[test]
    fn mirrors_are_asked_before_docker_io_and_for_nothing_else() {
        let mirrors = ["http://10.0.0.1:5000/", "https://mirror.test/hub"];
        assert_eq!(
            bases(&mirrors, &[], "docker.io"),
            ["http://10.0.0.1:5000", "https://mirror.test/hub", "https://registry-1.docker.io"]
        );
        assert_eq!(bases(&mirrors, &[], "registry.test"), ["https://registry.test"]);
    }

    #[test]
    fn only_listed_registries_and_this_machine_may_be_insecure() {
        let insecure = ["10.1.0.0/16", "a.test:5000", "b.test"];
        for registry in
            ["localhost:5000", "127.1.2.3", "[::1]:5000", "10.1.2.3:80", "a.test:5000", "b.test:1"]
        {
            let both =
                [format!("https://{registry} unverified"), format!("http://{registry} unverified")];
            assert_eq!(bases(&[], &insecure, registry), both);
        }
        for registry in ["10.2.0.1", "a.test", "localhost.test", "c.test"] {
            assert_eq!(bases(&[], &insecure, registry), [format!("https://{registry}")]);
        }
    }

    #[test]
    fn mistakes_in_the_settings_are_refused() {
        for (mirror, insecure) in [
            ("mirror.test", "a"),
            ("ftp://mirror.test", "a"),
            ("https://user:word@mirror.test", "a"),
            ("https://mirror.test", "http://a.test/"),
        ] {
            let (mirrors, insecure) = (vec![mirror.to_owned()], vec![insecure.to_owned()]);
            let config = RegistryConfig { mirrors, insecure, ..Default::default() };
            assert!(
                Endpoints::new(&config).is_err(),
                "{mirror} {insecure}",
                insecure = config.insecure[0]
            );
        }
    }
}
