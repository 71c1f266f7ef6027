//! Validates a service's DNS settings: its tasks' servers, search list and options, and its
//! aliases.

use std::net::{IpAddr, Ipv4Addr};

use mesh_api as api;
use mesh_types::spec::DnsSpec;

use crate::error::ApiError;

/// The address of mesh's resolver in every task. Any other loopback address is the task's own.
const RESOLVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
/// The maximum number of name servers. Resolvers ignore any further ones (resolv.conf(5)).
const SERVERS_MAX: usize = 3;
/// The maximum number of search domains. Each adds a query for every name that is not found.
const SEARCH_MAX: usize = 6;
const OPTIONS_MAX: usize = 16;
/// The highest `ndots` that resolvers accept (resolv.conf(5)).
const NDOTS_MAX: u32 = 15;

/// `--dns`, `--dns-search` and `--dns-option`.
pub(super) fn config(dns_config: Option<api::DnsConfig>) -> Result<DnsSpec, ApiError> {
    let Some(api::DnsConfig { nameservers, search, options }) = dns_config else {
        return Ok(DnsSpec::default());
    };
    check_count("--dns (DNSConfig.Nameservers)", nameservers.len(), SERVERS_MAX)?;
    check_count("--dns-search (DNSConfig.Search)", search.len(), SEARCH_MAX)?;
    check_count("--dns-option (DNSConfig.Options)", options.len(), OPTIONS_MAX)?;
    let server = |text: &String| {
        let bad =
            |reason: &str| ApiError::bad_request(format!("DNSConfig: server `{text}` {reason}"));
        let ip: IpAddr = text.parse().map_err(|_| bad("is not an IP address"))?;
        if ip.is_unspecified() || ip.is_multicast() {
            return Err(bad("is not a valid server address"));
        }
        if ip.to_canonical() == RESOLVER {
            return Err(bad("is the loopback address of the resolver, which cannot ask itself"));
        }
        Ok(ip)
    };
    let servers = nameservers.iter().map(server).collect::<Result<_, _>>()?;
    let is_none = |domain: &String| domain == ".";
    if let Some(bad) = search.iter().find(|domain| !is_none(domain) && !is_domain(domain)) {
        return Err(ApiError::bad_request(format!(
            "DNSConfig: search domain `{bad}` is not a valid domain name: expected one like \
             corp.example, or `.` for none"
        )));
    }
    for option in &options {
        check_option(option)?;
    }
    // `.` means no search domains. Keep it unless real domains are given too, because an empty list
    // would mean the node's search domains.
    let has_domains = !search.iter().all(is_none);
    let search = search.into_iter().filter(|domain| !(has_domains && is_none(domain))).collect();
    Ok(DnsSpec { servers, search, options })
}

fn check_count(flag: &str, count: usize, max: usize) -> Result<(), ApiError> {
    if count <= max {
        return Ok(());
    }
    Err(ApiError::bad_request(format!("{flag}: got {count} values, but at most {max} are allowed")))
}

fn check_option(option: &str) -> Result<(), ApiError> {
    let is_word = !option.is_empty()
        && option.len() <= 64
        && option.bytes().all(|byte| byte.is_ascii_graphic() && !b"#;".contains(&byte));
    if !is_word {
        return Err(ApiError::bad_request(format!(
            "DNSConfig: option `{}` is not an option of resolv.conf(5): expected one like ndots:2",
            option.escape_debug()
        )));
    }
    let ndots = option.strip_prefix("ndots:");
    if ndots.is_some_and(|number| !number.parse().is_ok_and(|n: u32| n <= NDOTS_MAX)) {
        return Err(ApiError::bad_request(format!(
            "DNSConfig: option `{option}`: ndots must be a number from 0 to {NDOTS_MAX}"
        )));
    }
    Ok(())
}

/// Validates a network alias. Unlike a service's name, it may have several DNS labels and may begin
/// with `*.`.
pub(super) fn check_alias(alias: &str) -> Result<(), ApiError> {
    let domain = alias.strip_prefix("*.").unwrap_or(alias);
    if is_domain(domain) {
        return Ok(());
    }
    Err(ApiError::bad_request(format!(
        "Networks: alias `{}` is not a valid name: expected labels of letters, digits, `-` and \
         `_`, with dots between them, optionally prefixed with `*.`",
        alias.escape_debug()
    )))
}

fn is_domain(text: &str) -> bool {
    let name = text.strip_suffix('.').unwrap_or(text);
    let inner = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.bytes().all(inner)
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    // A DNS name has at most 253 characters (RFC 1035 section 2.3.4). 64 of them are reserved for
    // the suffix `.NETWORK`.
    name.len() <= 189 && name.split('.').all(is_label)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dns_config(servers: &[&str], search: &[&str], options: &[&str]) -> Option<api::DnsConfig> {
        let owned = |values: &[&str]| values.iter().map(|value| (*value).to_owned()).collect();
        Some(api::DnsConfig {
            nameservers: owned(servers),
            search: owned(search),
            options: owned(options),
        })
    }

    #[test]
    fn valid_dns_settings_are_stored() {
        assert_eq!(config(None).unwrap(), DnsSpec::default());
        let input = dns_config(
            &["10.0.0.9", "2001:db8::9"],
            &[".", "corp.example"],
            &["ndots:2", "rotate"],
        );
        let spec = config(input).unwrap();
        assert_eq!(spec.servers.len(), 2);
        assert_eq!(spec.search, ["corp.example"]);
        assert_eq!(config(dns_config(&[], &["."], &[])).unwrap().search, ["."]);
        assert_eq!(spec.options, ["ndots:2", "rotate"]);
    }

    #[test]
    fn invalid_dns_settings_are_refused_by_name() {
        let check = |input, part: &str| {
            let error = config(input).unwrap_err();
            assert!(error.message.contains(part), "{}", error.message);
        };
        check(dns_config(&["dns.example"], &[], &[]), "`dns.example`");
        check(dns_config(&["127.0.0.11"], &[], &[]), "loopback");
        check(dns_config(&["::ffff:127.0.0.11"], &[], &[]), "loopback");
        check(dns_config(&["0.0.0.0"], &[], &[]), "not a valid server address");
        check(dns_config(&["1.1.1.1"; 4], &[], &[]), "--dns");
        check(dns_config(&[], &["a b"], &[]), "`a b`");
        check(dns_config(&[], &["x"; 7], &[]), "--dns-search");
        check(dns_config(&[], &[], &["ndots:2\nnameserver 192.0.2.1"]), "\\n");
        check(dns_config(&[], &[], &["ndots:16"]), "0 to 15");
        check(dns_config(&[], &[], &["ndots:x"]), "0 to 15");
    }

    #[test]
    fn aliases_are_names() {
        let long = "a".repeat(190);
        for good in ["db", "db.main", "*.web", "a_b", "DB"] {
            check_alias(good).unwrap();
        }
        for bad in ["", "*", "*.", "a..b", "a.*.b", "-a", "a b", "a/b", &long] {
            assert!(check_alias(bad).is_err(), "{bad}");
        }
    }
}
