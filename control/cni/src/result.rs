//! The result of ADD: the preceding plugins' result, extended by this plugin's interface.

use mesh_api::Attached;
use serde_json::{Map, Value, json};

use crate::{
    call::Dns,
    failure::{Code, Failure},
};

/// The address at which every container reaches its node's DNS resolver.
const RESOLVER: &str = "127.0.0.11";

/// Builds the result of ADD.
///
/// The result omits `gw0`, the extra interface that carries the container's default route. That
/// interface belongs to no single network, and runtimes would report its addresses as the
/// container's.
///
/// The result names no gateway, because a network's gateway address routes nothing. It also omits
/// the default route, which can change when the container joins or leaves other networks.
pub(crate) fn for_add(
    version: &str,
    prev_result: Map<String, Value>,
    attached: &Attached,
    dns: &Dns,
) -> Value {
    let mut result = Value::Object(prev_result);
    let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
    let (mut interfaces, mut ips) = (list(&result["interfaces"]), list(&result["ips"]));
    let sandbox = attached.netns.to_string_lossy();
    let mut interface =
        json!({"name": attached.key.interface, "mac": attached.mac, "sandbox": sandbox});
    if version >= "1.1.0" && attached.mtu > 0 {
        interface["mtu"] = attached.mtu.into();
    }
    for address in addresses(attached) {
        let mut ip = json!({"address": address, "interface": interfaces.len()});
        if version < "1.0.0" {
            ip["version"] = if address.contains(':') { "6" } else { "4" }.into();
        }
        ips.push(ip);
    }
    interfaces.push(interface);
    let merged = |key: &str, values: Vec<String>| {
        let mut all: Vec<Value> = values.into_iter().map(Value::from).collect();
        let prev_result = list(&result["dns"][key]).into_iter();
        all.extend(prev_result.filter(|value| !all.contains(value)).collect::<Vec<_>>());
        all
    };
    let mut options = dns.options.clone().unwrap_or_default();
    if !options.iter().any(|option| option.starts_with("ndots:")) {
        // With `ndots:0`, a name without a dot is first queried without the search list. Tasks get
        // the same option.
        options.push("ndots:0".into());
    }
    let mut dns_result = json!({
        "nameservers": merged("nameservers", vec![RESOLVER.into()]),
        "search": merged("search", dns.search.clone().unwrap_or_default()),
        "options": merged("options", options),
    });
    if let Some(domain) = dns.domain.as_deref().or(result["dns"]["domain"].as_str()) {
        dns_result["domain"] = domain.into();
    }
    result["cniVersion"] = version.into();
    result["interfaces"] = interfaces.into();
    result["ips"] = ips.into();
    result["dns"] = dns_result;
    result
}

fn addresses(attached: &Attached) -> impl Iterator<Item = &str> {
    std::iter::once(attached.address.as_str()).chain(attached.address6.as_deref())
}

/// Checks that the runtime's `prevResult` contains the addresses that the daemon reports.
pub(crate) fn check(prev_result: &Map<String, Value>, attached: &Attached) -> Result<(), Failure> {
    let ips =
        prev_result.get("ips").and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default();
    let is_missing = |address: &&str| ips.iter().all(|ip| ip["address"] != *address);
    let Some(missing) = addresses(attached).find(is_missing) else { return Ok(()) };
    Err(Code::Conflict.error(format!(
        "{} of container {} has {missing}, which prevResult lacks: detach it, and attach it again",
        attached.key.interface, attached.key.container
    )))
}
