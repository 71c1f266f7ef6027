//! Facts about this machine, read once at startup.

use std::fs;

use mesh_control::{level::Level, model::NodeDescription};
use mesh_executor::{apparmor, cgroup::Hierarchies};
use mesh_server::node_api::EngineFacts;
use mesh_types::{record::GossipPort, spec::Runtime};

use crate::{node::network::host_networks, options::Options};

/// Reads the machine's facts. A fact that cannot be read is left empty, since none is essential.
#[must_use]
pub(crate) fn read(options: &Options, version: &str) -> EngineFacts {
    let uname = nix::sys::utsname::uname().ok();
    let uname_field = |part: fn(&nix::sys::utsname::UtsName) -> &std::ffi::OsStr| {
        uname.as_ref().map(|u| part(u).to_string_lossy().into_owned()).unwrap_or_default()
    };
    let cgroups = Hierarchies::observe(&options.cgroup()).unwrap_or_default();
    let proxies = options.proxies();
    EngineFacts {
        hostname: options.node_name.clone().unwrap_or_else(|| uname_field(|u| u.nodename())),
        version: version.to_owned(),
        kernel: uname_field(|u| u.release()),
        architecture: uname_field(|u| u.machine()),
        operating_system: os_release("PRETTY_NAME").unwrap_or_else(|| "Linux".to_owned()),
        os_version: os_release("VERSION_ID").unwrap_or_default(),
        cpus: std::thread::available_parallelism().map_or(1, usize::from),
        memory_bytes: crate::node::base::memory_bytes().unwrap_or_default(),
        state_dir: options.state_dir.display().to_string(),
        advice: Vec::new(),
        ipvs_netns: None,
        warnings: Vec::new(),
        security: security(),
        can_limit: cgroups.can_limit(),
        has_cpusets: cgroups.has_cpusets(),
        cgroup_version: cgroups.version(),
        cluster: options.cluster(),
        labels: options.labels(),
        log_driver: options.log_driver.clone(),
        registry_mirrors: options.registry_mirrors.0.clone(),
        insecure_registries: options.insecure_registries.0.clone(),
        http_proxy: proxies.http.to_string(),
        https_proxy: proxies.https.to_string(),
        no_proxy: proxies.no_proxy,
    }
}

/// Builds the description of this node that the managers store, from the facts about its host and
/// from the daemon's options.
#[must_use]
pub(crate) fn describe(facts: &EngineFacts, options: &Options) -> NodeDescription {
    NodeDescription {
        hostname: facts.hostname.clone(),
        architecture: facts.architecture.clone(),
        os: "linux".to_owned(),
        engine_version: facts.version.clone(),
        nano_cpus: facts.cpus as u64 * 1_000_000_000,
        memory_bytes: facts.memory_bytes,
        dns_servers: host_networks::dns_servers(),
        esp_port: Some(options.esp_port),
        gossip_port: GossipPort(options.gossip_port),
        level: Level::OWN,
        ipv6: mesh_linux::has_ipv6(),
        runtimes: [Runtime::Process, Runtime::Oci].map(|runtime| runtime.name().to_owned()).into(),
        engine_labels: facts.labels.clone(),
        generic: options.generic_resources.clone(),
        allowed_access: options.allowed_access(),
        ..NodeDescription::default()
    }
}

/// Loads the containers' AppArmor profile. Returns the default security options, in the format of
/// `docker info`.
fn security() -> Vec<String> {
    let mut options = Vec::new();

    if apparmor::is_enabled() {
        if let Err(error) = apparmor::load() {
            tracing::error!(%error, "containers cannot start without their AppArmor profile");
        }
        options.push("name=apparmor".to_owned());
    }

    options.push("name=seccomp,profile=builtin".to_owned());
    options
}

/// Reads a value from os-release(5).
fn os_release(name: &str) -> Option<String> {
    let text = fs::read_to_string("/etc/os-release").ok()?;
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='))?;
    Some(value.trim_matches('"').to_owned())
}
