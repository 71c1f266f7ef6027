//! Converts a service's container settings between the API's form and the store's. This module
//! rejects only values that the store's types cannot represent.
//! [`mesh_control::command::Command::check`] does the remaining validation later.

use std::{collections::BTreeSet, net::IpAddr};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use mesh_api as api;
use mesh_types::{
    container::{Container, HOST_GATEWAY, HostEntry, Privileges, Ulimit},
    seccomp::Profile,
};

use super::{mounts, secrets};
use crate::error::ApiError;

/// Converts a container spec to the store's form.
pub(super) fn container(
    input: &api::ContainerSpec,
    resources: Option<&api::ResourceRequirements>,
) -> Result<Container, ApiError> {
    let ulimits = input.ulimits.iter().map(ulimit).collect::<Result<_, _>>()?;
    let oom_score_adj = i32::try_from(input.oom_score_adj).map_err(|_| {
        let value = input.oom_score_adj;
        invalid(format!("invalid oom score adjustment {value}: use -1000 to 1000"))
    })?;
    let (hosts, node_names) = hosts(&input.hosts)?;
    Ok(Container {
        user: (!input.user.is_empty()).then(|| input.user.clone()),
        groups: input.groups.clone(),
        tty: input.tty,
        stdin: input.open_stdin,
        read_only: input.read_only,
        init: input.init.unwrap_or_default(),
        hosts,
        node_names,
        cap_add: capabilities(&input.capability_add),
        cap_drop: capabilities(&input.capability_drop),
        sysctls: input.sysctls.clone(),
        ulimits,
        oom_score_adj,
        mounts: mounts::mounts(&input.mounts)?,
        secrets: secrets::references(input)?,
        swap_bytes: resources.and_then(|input| input.swap_bytes),
        swappiness: swappiness(resources.and_then(|input| input.memory_swappiness))?,
        privileges: input.privileges.as_ref().map(privileges).transpose()?.unwrap_or_default(),
        ..Container::default()
    })
}

/// The inverse of [`container`]. Fills in only the fields that this module handles.
pub(crate) fn spec(container: &Container) -> api::ContainerSpec {
    let limit = |value: Option<u64>| value.map_or(-1, |v| i64::try_from(v).unwrap_or(i64::MAX));
    let (secrets, configs) = secrets::lists(&container.secrets);
    let gateway_hosts = container.node_names.iter().map(|name| format!("{HOST_GATEWAY} {name}"));
    api::ContainerSpec {
        user: container.user.clone().unwrap_or_default(),
        groups: container.groups.clone(),
        tty: container.tty,
        open_stdin: container.stdin,
        read_only: container.read_only,
        init: container.init.then_some(true),
        hosts: container.hosts.iter().map(line).chain(gateway_hosts).collect(),
        capability_add: container.cap_add.iter().cloned().collect(),
        capability_drop: container.cap_drop.iter().cloned().collect(),
        sysctls: container.sysctls.clone(),
        ulimits: container
            .ulimits
            .iter()
            .map(|(name, ulimit)| api::Ulimit {
                name: name.clone(),
                hard: limit(ulimit.hard),
                soft: limit(ulimit.soft),
            })
            .collect(),
        oom_score_adj: container.oom_score_adj.into(),
        mounts: mounts::spec(&container.mounts),
        secrets,
        configs,
        privileges: privileges_to_api(&container.privileges),
        ..api::ContainerSpec::default()
    }
}

fn invalid(message: String) -> ApiError {
    ApiError::bad_request(format!("ContainerSpec: {message}"))
}

/// Converts the memory swappiness. As in Docker, -1 means the node's default.
pub(super) fn swappiness(input: Option<i64>) -> Result<Option<u8>, ApiError> {
    match input {
        None | Some(-1) => Ok(None),
        Some(value) => u8::try_from(value).map(Some).map_err(|_| {
            invalid(format!(
                "invalid memory swappiness {value}: use 0 to 100, or -1 for the node's default"
            ))
        }),
    }
}

fn privileges(input: &api::Privileges) -> Result<Privileges, ApiError> {
    let seccomp = input.seccomp.clone().unwrap_or_default();
    let profile = match (seccomp.mode.as_str(), seccomp.profile.is_empty()) {
        ("" | "default" | "unconfined", true) => None,
        ("custom", false) => Some(profile(&seccomp.profile)?),
        (mode, _) => {
            return Err(invalid(format!(
                "invalid Privileges.Seccomp with mode `{mode}`: use default or unconfined, or \
                 custom with a profile"
            )));
        }
    };
    let apparmor = input.app_armor.clone().unwrap_or_default();
    // The profile's name is passed to the kernel inside a line of text, so it must have no spaces
    // or control characters.
    let is_name =
        |name: &str| name.len() <= 255 && name.bytes().all(|byte| byte.is_ascii_graphic());
    let own_profile = match (apparmor.mode.as_str(), apparmor.profile.as_str()) {
        ("" | "default" | "disabled", "") => None,
        ("custom", name) if !name.is_empty() && is_name(name) => Some(name.to_owned()),
        (mode, name) => {
            return Err(invalid(format!(
                "invalid Privileges.AppArmor with mode `{mode}` and profile `{name}`: use default \
                 or disabled, or custom with the name of a profile"
            )));
        }
    };
    Ok(Privileges {
        no_new_privileges: input.no_new_privileges,
        seccomp_unconfined: seccomp.mode == "unconfined",
        seccomp_profile: profile,
        apparmor_unconfined: apparmor.mode == "disabled",
        apparmor_profile: own_profile,
    })
}

/// Decodes a seccomp profile from base64, validates it, and returns its JSON.
fn profile(encoded: &str) -> Result<String, ApiError> {
    let invalid_profile = |reason: String| invalid(format!("invalid seccomp profile: {reason}"));
    let bytes =
        BASE64_STANDARD.decode(encoded).map_err(|error| invalid_profile(error.to_string()))?;
    let text = String::from_utf8(bytes).map_err(|error| invalid_profile(error.to_string()))?;
    let profile: Profile =
        serde_json::from_str(&text).map_err(|error| invalid_profile(error.to_string()))?;
    profile.check().map_err(invalid_profile)?;
    Ok(text)
}

fn privileges_to_api(privileges: &Privileges) -> Option<api::Privileges> {
    if *privileges == Privileges::default() {
        return None;
    }
    let seccomp = |mode: &str, profile: &str| {
        let profile = BASE64_STANDARD.encode(profile);
        Some(api::SeccompOptions { mode: mode.to_owned(), profile })
    };
    let apparmor = |mode: &str, profile: &str| {
        Some(api::AppArmorOptions { mode: mode.to_owned(), profile: profile.to_owned() })
    };
    Some(api::Privileges {
        seccomp: match &privileges.seccomp_profile {
            _ if privileges.seccomp_unconfined => seccomp("unconfined", ""),
            Some(profile) => seccomp("custom", profile),
            None => None,
        },
        app_armor: match &privileges.apparmor_profile {
            _ if privileges.apparmor_unconfined => apparmor("disabled", ""),
            Some(name) => apparmor("custom", name),
            None => None,
        },
        no_new_privileges: privileges.no_new_privileges,
    })
}

/// Parses extra hosts, each a line of hosts(5) without a comment. Returns two lists: the entries
/// with an IP address, and the names mapped to `host-gateway`. That keyword stands for the task's
/// node.
fn hosts(lines: &[String]) -> Result<(Vec<HostEntry>, Vec<String>), ApiError> {
    let (mut entries, mut node_names) = (Vec::new(), Vec::new());
    for line in lines {
        let mut fields = line.split_whitespace();
        let address = fields.next().unwrap_or_default();
        let names: Vec<String> = fields.map(str::to_owned).collect();
        match address.parse::<IpAddr>() {
            Ok(address) => entries.push(HostEntry { address, names }),
            Err(_) if address == HOST_GATEWAY && !names.is_empty() => node_names.extend(names),
            Err(_) => {
                return Err(invalid(format!(
                    "invalid host `{line}`: write an address and its names, like `10.0.0.9 db`"
                )));
            }
        }
    }
    Ok((entries, node_names))
}

fn line(entry: &HostEntry) -> String {
    format!("{} {}", entry.address, entry.names.join(" "))
}

/// Normalizes capability names, because Docker treats `net_admin` and `CAP_NET_ADMIN` as the same.
fn capabilities(input: &[String]) -> BTreeSet<String> {
    let name = |name: &String| {
        let name = name.trim().to_ascii_uppercase();
        if name == "ALL" || name.starts_with("CAP_") { name } else { format!("CAP_{name}") }
    };
    input.iter().map(name).collect()
}

fn ulimit(input: &api::Ulimit) -> Result<(String, Ulimit), ApiError> {
    let limit = |value: i64| match value {
        -1 => Ok(None),
        value => u64::try_from(value).map(Some).map_err(|_| {
            invalid(format!("invalid ulimit {}={value}: use -1 for no limit", input.name))
        }),
    };
    Ok((input.name.clone(), Ulimit { soft: limit(input.soft)?, hard: limit(input.hard)? }))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn convert(json: Value) -> Result<Container, ApiError> {
        container(&serde_json::from_value(json).unwrap(), None)
    }

    #[test]
    fn a_round_trip_changes_nothing() {
        let profile = BASE64_STANDARD.encode(r#"{"defaultAction":"SCMP_ACT_ALLOW"}"#);
        let json = json!({
            "User": "app:log", "Groups": ["video"], "ReadOnly": true, "Init": true, "TTY": true,
            "OpenStdin": true, "Hosts": ["10.0.0.9 db db.test", "fd00::1 six", "host-gateway me"],
            "Sysctls": {"net.core.somaxconn": "1024"}, "CapabilityAdd": ["CAP_NET_ADMIN"],
            "CapabilityDrop": ["ALL"], "OomScoreAdj": -5,
            "Ulimits": [{"Name": "core", "Hard": -1, "Soft": 0}],
            "Privileges": {"NoNewPrivileges": true, "AppArmor": {"Mode": "disabled"},
                "Seccomp": {"Mode": "custom", "Profile": profile}},
        });
        let stored = convert(json.clone()).unwrap();
        assert_eq!(stored.ulimits["core"], Ulimit { soft: Some(0), hard: None });
        assert_eq!(stored.hosts[0].names, ["db", "db.test"]);
        assert_eq!(serde_json::to_value(spec(&stored)).unwrap(), json);
        let own = json!({"Privileges": {"AppArmor": {"Mode": "custom", "Profile": "mine"}}});
        assert_eq!(serde_json::to_value(spec(&convert(own.clone()).unwrap())).unwrap(), own);
        assert!(convert(json!({"Init": false, "Hosts": [], "User": ""})).unwrap().is_default());
    }

    #[test]
    fn capabilities_have_one_spelling() {
        let stored = convert(json!({"CapabilityAdd": ["net_admin", "all", "CAP_CHOWN"]})).unwrap();
        assert_eq!(Vec::from_iter(stored.cap_add), ["ALL", "CAP_CHOWN", "CAP_NET_ADMIN"]);
    }

    #[test]
    fn unsupported_values_are_refused_by_name() {
        for (json, status, expected) in [
            (json!({"Hosts": ["db:10.0.0.9"]}), 400, "`db:10.0.0.9`"),
            (json!({"Hosts": ["host-gateway"]}), 400, "`host-gateway`"),
            (json!({"Ulimits": [{"Name": "core", "Soft": -2}]}), 400, "core=-2"),
            (json!({"Privileges": {"Seccomp": {"Mode": "custom"}}}), 400, "with a profile"),
            (
                json!({"Privileges": {"Seccomp": {"Mode": "custom", "Profile": "e30="}}}),
                400,
                "defaultAction",
            ),
            (json!({"Privileges": {"AppArmor": {"Mode": "x"}}}), 400, "default or disabled"),
            (
                json!({"Privileges": {"AppArmor": {"Mode": "custom", "Profile": "a b"}}}),
                400,
                "profile `a b`",
            ),
            (json!({"OomScoreAdj": 5_000_000_000_i64}), 400, "5000000000"),
        ] {
            let err = convert(json).unwrap_err();
            assert!(err.status == status && err.message.contains(expected), "{}", err.message);
        }
    }
}
