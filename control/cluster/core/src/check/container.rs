//! Validation of a service's container settings.

use std::path::Path;

use mesh_types::{
    container::{CAPABILITIES, Container, DOCKER_SOCKETS, HostEntry, Mount, MountSource},
    resources::Limits,
    secret::SecretKind,
    spec::Runtime,
};

use super::{mounts, quoted, secrets};

/// The maximum length of a host name (RFC 1035).
const NAME_MAX: usize = 253;
/// The kernel reads at most this many bytes of a sysctl value at once.
const SYSCTL_MAX: usize = 4096;

/// The sysctls that are private to a container. An entry that ends with a dot is a prefix.
const SYSCTLS: &[&str] = &[
    "net.",
    "fs.mqueue.",
    "kernel.msgmax",
    "kernel.msgmnb",
    "kernel.msgmni",
    "kernel.sem",
    "kernel.shmall",
    "kernel.shmmax",
    "kernel.shmmni",
    "kernel.shm_rmid_forced",
];

/// The sysctls that mesh sets on a task's interfaces, and restores whenever they are changed.
const OWN_SYSCTLS: &[(&str, &str, &str)] =
    &[("ipv4", "rp_filter", "0"), ("ipv6", "accept_ra", "0")];

/// Refuses a mount at the path of Docker's socket, where the label `mesh.api` puts mesh's read-only
/// API socket. A bind mount of the host's Docker socket is allowed there, because the node replaces
/// that mount with the read-only socket.
fn api_socket_error(mount: &Mount) -> Option<String> {
    let is_socket = |path: &str| DOCKER_SOCKETS.map(Path::new).contains(&Path::new(path));
    let is_api = matches!(&mount.source, MountSource::Bind { path, .. } if is_socket(path));
    (is_socket(&mount.target) && !is_api).then(|| {
        format!(
            "the label mesh.api puts a socket at {}, where the service has another mount: remove \
             the mount or the label",
            mount.target
        )
    })
}

/// All validation errors, one sentence each.
pub(super) fn errors(container: &Container, runtime: Runtime, limits: &Limits) -> Vec<String> {
    // List every field, so that a new field does not compile until its validation is considered.
    let Container {
        user,
        groups,
        tty,
        stdin,
        read_only,
        init,
        hosts,
        node_names,
        cap_add,
        cap_drop,
        sysctls,
        ulimits,
        oom_score_adj,
        swap_bytes,
        swappiness,
        mounts,
        plain_volumes: _,
        deployer_dirs: _,
        secrets: secret_refs,
        health: _,
        privileges,
        host_access,
        reads_api,
        shared_image: _,
        tuning,
        shm_bytes: _,
        log: _,
        registry_auth: _,
        templates: _,
    } = container;
    let mut errors = Vec::new();
    if swap_bytes.is_some() && limits.amount.memory_bytes == 0 {
        errors.push(
            "--memory-swap requires --limit-memory: it sets the swap space that a task may use \
             beyond that limit"
                .to_owned(),
        );
    }
    if swap_bytes.is_some_and(|bytes| bytes < -1) {
        errors.push("invalid --memory-swap: give a size, or -1 for no limit".to_owned());
    }
    if swappiness.is_some_and(|swappiness| swappiness > 100) {
        errors.push("invalid --memory-swappiness: use 0 to 100".to_owned());
    }
    if runtime == Runtime::Process {
        let flags = [
            (user.is_some(), "--user"),
            (!groups.is_empty(), "--group"),
            (*tty, "--tty"),
            (*stdin, "an open standard input"),
            (*read_only, "--read-only"),
            (*init, "--init"),
            (!hosts.is_empty() || !node_names.is_empty(), "--host"),
            (!cap_add.is_empty(), "--cap-add"),
            (!cap_drop.is_empty(), "--cap-drop"),
            (!sysctls.is_empty(), "--sysctl"),
            (!ulimits.is_empty(), "--ulimit"),
            (*oom_score_adj != 0, "--oom-score-adj"),
            (*privileges != Default::default(), "--security-opt"),
            (host_access.privileged, "--privileged"),
            (!host_access.devices.is_empty(), "--device"),
            (*reads_api, "--label mesh.api"),
            (!mounts.is_empty(), "--mount"),
            (secret_refs.iter().any(|p| p.kind == SecretKind::Secret), "--secret"),
            (secret_refs.iter().any(|p| p.kind == SecretKind::Config), "--config"),
        ];
        let flags = flags.into_iter().filter(|(is_set, _)| *is_set);
        errors.extend(flags.map(|(_, flag)| {
            format!(
                "{flag} is for containers: a host program (mesh.runtime=process) runs as root with \
                 full access to the host; remove the flag, or run an image"
            )
        }));
        return errors;
    }
    errors.extend(host_access.validation_error());
    errors.extend(tuning.validation_error(limits));
    errors.extend(mounts::errors(mounts));
    errors.extend(mounts.iter().filter(|_| *reads_api).find_map(api_socket_error));
    errors.extend(secrets::errors(secret_refs, mounts));
    let names = user.iter().map(|user| ("user", user));
    for (field, name) in names.chain(groups.iter().map(|group| ("group", group))) {
        if name.is_empty() || name.contains(|c: char| c.is_control() || c.is_whitespace()) {
            errors.push(format!(
                "invalid {field} {}: give a name that the image defines, or a number",
                quoted(name)
            ));
        }
    }
    for name in cap_add.iter().chain(cap_drop) {
        let known = name.strip_prefix("CAP_").is_some_and(|name| CAPABILITIES.contains(&name));
        if !known && name != "ALL" {
            errors.push(format!(
                "invalid capability {}: unknown name; see capabilities(7)",
                quoted(name)
            ));
        }
    }
    errors.extend(hosts.iter().filter_map(host_entry_error));
    errors.extend(host_name_error(node_names));
    errors.extend(sysctls.iter().filter_map(|(name, value)| sysctl_error(name, value)));
    errors.extend(ulimits.iter().filter_map(|(name, limit)| limit.validation_error(name)));
    if !(-1000..=1000).contains(oom_score_adj) {
        errors.push(format!("invalid oom score adjustment {oom_score_adj}: use -1000 to 1000"));
    }
    errors
}

fn host_entry_error(entry: &HostEntry) -> Option<String> {
    if entry.names.is_empty() {
        return Some(format!("invalid host {}: it has no name, write NAME:IP", entry.address));
    }
    host_name_error(&entry.names)
}

fn host_name_error(names: &[String]) -> Option<String> {
    let is_forbidden = |c: char| c.is_control() || c.is_whitespace() || c == '#';
    let bad =
        |name: &&String| name.is_empty() || name.len() > NAME_MAX || name.contains(is_forbidden);
    let name = quoted(names.iter().find(bad)?);
    Some(format!(
        "invalid host {name}: a name must have 1 to {NAME_MAX} characters, and no whitespace or `#`"
    ))
}

fn sysctl_error(name: &str, value: &str) -> Option<String> {
    let is_name_char = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == '-';
    let part = |part: &str| !part.is_empty() && part.chars().all(is_name_char);
    if !name.split('.').all(part) {
        return Some(format!(
            "invalid sysctl {}: write it with dots, like net.core.somaxconn=1024",
            quoted(name)
        ));
    }
    let own =
        |allowed: &&str| *allowed == name || (allowed.ends_with('.') && name.starts_with(*allowed));
    if !SYSCTLS.iter().any(own) {
        return Some(format!(
            "sysctl {name} applies to the whole machine, not to a container: set it on the nodes \
             (sysctl.d(5)); only net.*, fs.mqueue.*, kernel.msg*, kernel.sem and kernel.shm* can \
             be set per container"
        ));
    }
    if value.is_empty() || value.len() > SYSCTL_MAX || value.contains(|c: char| c.is_control()) {
        return Some(format!("invalid value {} of sysctl {name}", quoted(value)));
    }
    let mut parts = name.split('.');
    let family = parts.next().and(parts.next()).unwrap_or_default();
    let interface = parts.next().filter(|part| *part == "conf").and(parts.next())?;
    let setting = parts.next()?;
    let is_managed = |own: &&(&str, &str, &str)| (own.0, own.1) == (family, setting);
    let (_, _, required) = OWN_SYSCTLS.iter().find(is_managed)?;
    // Loose mode only asks for some route to the source, so the data plane works with it.
    let is_loose = (interface, setting, value.trim()) == ("all", "rp_filter", "2");
    (!["lo", "default"].contains(&interface) && value.trim() != *required && !is_loose).then(|| {
        format!(
            "sysctl {name} cannot be {}: the cluster's network needs {required} on the interfaces \
             of tasks, and would restore that value",
            quoted(value)
        )
    })
}

#[cfg(test)]
mod tests {
    use mesh_types::container::Ulimit;

    use super::*;

    fn errors_with(change: impl FnOnce(&mut Container)) -> String {
        let mut container = Container::default();
        change(&mut container);
        errors(&container, Runtime::Oci, &Limits::default()).join("; ")
    }

    #[test]
    fn only_namespaced_sysctls_are_accepted() {
        let sysctl = |name: &str, value: &str| {
            errors_with(|c| drop(c.sysctls.insert(name.to_owned(), value.to_owned())))
        };
        for (name, value) in [
            ("net.core.somaxconn", "1024"),
            ("net.ipv4.ip_local_port_range", "1024 65000"),
            ("net.ipv4.conf.all.arp_ignore", "1"),
            ("net.ipv4.conf.all.rp_filter", "2"),
            ("net.ipv6.conf.all.disable_ipv6", "1"),
            ("net.ipv6.conf.lo.disable_ipv6", "0"),
            ("kernel.shmmax", "1"),
            ("fs.mqueue.msg_max", "20"),
        ] {
            assert_eq!(sysctl(name, value), "", "{name}");
        }
        for (name, value, expected) in [
            ("vm.max_map_count", "262144", "whole machine"),
            ("kernel.shm", "1", "whole machine"),
            ("kernel.core_pattern", "|/x", "whole machine"),
            ("net/../kernel/core_pattern", "|/x", "with dots"),
            ("net..core", "1", "with dots"),
            ("net.core.somaxconn", "", "invalid value"),
            ("net.ipv4.conf.all.rp_filter", "1", "needs 0"),
        ] {
            let message = sysctl(name, value);
            assert!(message.contains(expected), "{name}: {message}");
        }
    }

    #[test]
    fn invalid_container_settings_are_named() {
        let text = |text: &str| text.to_owned();
        let host = |names: &[&str]| HostEntry {
            address: std::net::IpAddr::from([10, 0, 0, 9]),
            names: names.iter().map(|name| text(name)).collect(),
        };
        let ulimit = |soft, hard| Ulimit { soft, hard };
        assert_eq!(errors_with(|c| c.user = Some(text("app:log"))), "");
        assert!(errors_with(|c| c.user = Some(text("a b"))).contains("invalid user `a b`"));
        assert!(errors_with(|c| c.groups.push(text(""))).contains("invalid group ``"));
        assert_eq!(errors_with(|c| c.cap_add.extend([text("ALL"), text("CAP_BPF")])), "");
        assert!(errors_with(|c| c.cap_drop.extend([text("CAP_FOO")])).contains("`CAP_FOO`"));
        assert_eq!(errors_with(|c| c.hosts.push(host(&["db", "db.test"]))), "");
        assert!(errors_with(|c| c.node_names.push("a#b".into())).contains("`a#b`"));
        assert!(errors_with(|c| c.hosts.push(host(&[]))).contains("no name"));
        assert!(errors_with(|c| c.hosts.push(host(&["a\nb"]))).contains("`a\\nb`"));
        let set = |c: &mut Container, name, limit| c.ulimits.extend([(text(name), limit)]);
        assert_eq!(errors_with(|c| set(c, "nofile", ulimit(Some(1), None))), "");
        assert_eq!(errors_with(|c| set(c, "core", ulimit(Some(0), Some(0)))), "");
        assert!(errors_with(|c| set(c, "files", ulimit(None, None))).contains("use core, cpu"));
        assert!(errors_with(|c| set(c, "core", ulimit(None, Some(1)))).contains("above the hard"));
        assert!(errors_with(|c| c.swap_bytes = Some(1)).contains("--limit-memory"));
        assert!(errors_with(|c| c.swappiness = Some(101)).contains("0 to 100"));
        assert!(errors_with(|c| c.oom_score_adj = 1001).contains("-1000 to 1000"));
    }

    #[test]
    fn host_programs_reject_container_settings() {
        let container = Container { read_only: true, init: true, ..Container::default() };
        let message = errors(&container, Runtime::Process, &Limits::default());
        assert!(
            message.len() == 2 && message[0].starts_with("--read-only is for containers"),
            "{message:?}"
        );
        let container = Container { templates: true, ..Container::default() };
        assert!(errors(&container, Runtime::Process, &Limits::default()).is_empty());
    }
}
