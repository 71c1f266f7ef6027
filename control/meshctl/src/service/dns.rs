//! The DNS flags of `service update`.

use std::net::IpAddr;

use anyhow::Result;
use clap::Args;
use serde_json::{Value, json};

use super::spec::{list, object};

#[derive(Debug, Args)]
pub(super) struct DnsArgs {
    /// Add a DNS server for names outside the cluster (may be repeated)
    #[arg(long, value_name = "IP")]
    dns_add: Vec<IpAddr>,
    /// Remove a DNS server for names outside the cluster (may be repeated)
    #[arg(long, value_name = "IP")]
    dns_rm: Vec<IpAddr>,
    /// Add a DNS search domain (may be repeated)
    #[arg(long, value_name = "DOMAIN")]
    dns_search_add: Vec<String>,
    /// Remove a DNS search domain (may be repeated)
    #[arg(long, value_name = "DOMAIN")]
    dns_search_rm: Vec<String>,
    /// Add a resolv.conf option, like ndots:2 (may be repeated)
    #[arg(long, value_name = "OPTION")]
    dns_option_add: Vec<String>,
    /// Remove a resolv.conf option (may be repeated)
    #[arg(long, value_name = "OPTION")]
    dns_option_rm: Vec<String>,
}

impl DnsArgs {
    pub(super) fn apply(&self, spec: &mut Value) -> Result<()> {
        let texts = |servers: &[IpAddr]| servers.iter().map(ToString::to_string).collect();
        let (dns_add, dns_rm): (Vec<_>, Vec<_>) = (texts(&self.dns_add), texts(&self.dns_rm));
        for (key, add, remove) in [
            ("Nameservers", &dns_add, &dns_rm),
            ("Search", &self.dns_search_add, &self.dns_search_rm),
            ("Options", &self.dns_option_add, &self.dns_option_rm),
        ] {
            if add.is_empty() && remove.is_empty() {
                continue;
            }
            let config = object(spec, &["TaskTemplate", "ContainerSpec", "DNSConfig"])?;
            let list = list(config, key)?;
            let is_among = |entry: &Value, texts: &[String]| texts.iter().any(|text| entry == text);
            list.retain(|entry| !is_among(entry, remove));
            for text in add {
                if !list.iter().any(|entry| entry == text) {
                    list.push(json!(text));
                }
            }
        }
        Ok(())
    }
}
