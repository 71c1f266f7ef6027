//! Fills in the settings that a create request omits, from the image or from Docker's defaults.
//! `docker inspect` shows the result.

use std::{collections::BTreeSet, path::Path};

use mesh_api as api;
use mesh_image::Image;

/// Docker's default size of `/dev/shm`.
const SHM_BYTES: u64 = 64 << 20;

pub(super) fn apply_image(input: &mut api::ContainerCreate, image: &Image) {
    let config = image.config.oci.config().clone().unwrap_or_default();
    // The image's `CMD` holds arguments for the image's entry point, so it is not used if the
    // request has its own entry point.
    if input.entrypoint.as_ref().is_none_or(Vec::is_empty) {
        input.cmd = input.cmd.take().filter(|cmd| !cmd.is_empty()).or_else(|| config.cmd().clone());
        input.entrypoint = input.entrypoint.take().or_else(|| config.entrypoint().clone());
    }
    if let Some(entrypoint) = input.entrypoint.as_mut().filter(|args| **args == [""]) {
        entrypoint.clear();
    }
    let key = |entry: &str| entry.split('=').next().unwrap_or_default().to_owned();
    let own: BTreeSet<String> = input.env.iter().map(|entry| key(entry)).collect();
    input.env.extend(config.env().iter().flatten().filter(|it| !own.contains(&key(it))).cloned());
    for (key, value) in config.labels().iter().flatten() {
        input.labels.entry(key.clone()).or_insert_with(|| value.clone());
    }
    let member = |key: &String| (key.clone(), api::Map::new());
    input.exposed_ports.extend(config.exposed_ports().iter().flatten().map(member));
    input.volumes.extend(config.volumes().iter().flatten().map(member));
    fill_in(&mut input.user, config.user().as_deref().unwrap_or_default());
    if let Some(dir) = config.working_dir().as_ref().filter(|dir| !dir.is_empty()) {
        fill_in(&mut input.working_dir, &Path::new("/").join(dir).to_string_lossy());
    }
}

pub(super) fn apply_engine(host: &mut api::HostSettings) {
    fill_in(&mut host.restart_policy.name, "no");
    fill_in(&mut host.ipc_mode, "private");
    fill_in(&mut host.cgroupns_mode, "private");
    fill_in(&mut host.runtime, "oci");
    host.memory_swappiness.take_if(|swappiness| *swappiness == -1);
    host.pids_limit.take_if(|limit| *limit <= 0);
    if host.shm_size == 0 {
        host.shm_size = SHM_BYTES;
    }
}

fn fill_in(field: &mut String, default: &str) {
    if field.is_empty() {
        field.push_str(default);
    }
}
