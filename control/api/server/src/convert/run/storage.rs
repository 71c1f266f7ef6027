//! Converts `--volume`, `--tmpfs` and `--volumes-from` to the form of `--mount`.

use std::{collections::BTreeSet, path::PathBuf};

use mesh_api as api;
use mesh_types::template::quoted;

use super::Context;
use crate::error::ApiError;

impl Context {
    /// Adds another container's bind mounts and volumes, for `--volumes-from`. `mode` is `ro` or
    /// `rw`.
    pub(crate) fn inherit(
        &mut self,
        mounts: Vec<api::MountPoint>,
        mode: &str,
    ) -> Result<(), ApiError> {
        if !["ro", "rw"].contains(&mode) {
            let message = format!("invalid mode {} of --volumes-from: use ro or rw", quoted(mode));
            return Err(ApiError::bad_request(message));
        }
        for point in mounts {
            let mount = match point.kind.as_str() {
                "bind" => bind(&point.source, &point.destination, &point.propagation),
                "volume" => volume(&point.name, &point.destination, "", true),
                _ => continue,
            };
            self.inherited.push(api::Mount { read_only: !point.rw || mode == "ro", ..mount });
        }
        Ok(())
    }
}

/// Returns all mounts that a request asks for. If several have the same target path, an explicit
/// mount wins over `--volumes-from`, which wins over an anonymous volume.
pub(super) fn mounts(
    input: &api::ContainerCreate,
    inherited: Vec<api::Mount>,
) -> Result<Vec<api::Mount>, ApiError> {
    let host = &input.host_config;
    let mut all = host.mounts.clone();
    for text in &host.binds {
        all.push(parse_volume(text, &host.volume_driver).map_err(|reason| {
            ApiError::bad_request(format!(
                "invalid volume specification {}: {reason}",
                quoted(text)
            ))
        })?);
    }
    all.extend(host.tmpfs.iter().map(|(target, options)| tmpfs(target, options)));
    let mut taken: BTreeSet<_> = all.iter().map(|mount| PathBuf::from(&mount.target)).collect();
    let anonymous = input.volumes.keys().map(|path| volume("", path, &host.volume_driver, false));
    let others = inherited.into_iter().rev().chain(anonymous);
    all.extend(others.filter(|mount| taken.insert(PathBuf::from(&mount.target))));
    Ok(all)
}

/// Parses the value of `--volume`.
fn parse_volume(text: &str, driver: &str) -> Result<api::Mount, String> {
    let (source, target, options) = match text.split(':').collect::<Vec<_>>()[..] {
        [target] => ("", target, ""),
        [source, target] if !source.is_empty() => (source, target, ""),
        [source, target, options] if !source.is_empty() => (source, target, options),
        _ => return Err("use [SOURCE:]TARGET[:OPTIONS]".to_owned()),
    };
    let is_bind = source.starts_with('/');
    let (mut access, mut propagation, mut copy) = (None, None, None);
    for option in options.split_terminator(',') {
        let setting = match option {
            "ro" | "rw" => &mut access,
            "private" | "rprivate" | "shared" | "rshared" | "slave" | "rslave" if is_bind => {
                &mut propagation
            }
            "nocopy" if !is_bind => &mut copy,
            // These options are ignored. `z` and `Z` relabel files for SELinux, and do nothing in
            // Docker either when SELinux is off. The other three apply only to macOS.
            "z" | "Z" | "consistent" | "cached" | "delegated" => continue,
            _ => return Err(format!("invalid mode {}", quoted(option))),
        };
        if let Some(other) = setting.replace(option) {
            return Err(format!("use either {other} or {option}"));
        }
    }
    let mount = if is_bind {
        bind(source, target, propagation.unwrap_or_default())
    } else {
        volume(source, target, driver, copy.is_some())
    };
    Ok(api::Mount { read_only: access == Some("ro"), ..mount })
}

fn plain(kind: &str, source: &str, target: &str) -> api::Mount {
    let [kind, source, target] = [kind, source, target].map(str::to_owned);
    api::Mount { kind, source, target, ..api::Mount::default() }
}

fn bind(source: &str, target: &str, propagation: &str) -> api::Mount {
    let options = api::BindOptions {
        propagation: propagation.to_owned(),
        // Unlike `--mount`, `--volume` creates a missing directory.
        create_mountpoint: true,
        ..api::BindOptions::default()
    };
    api::Mount { bind_options: Some(options), ..plain("bind", source, target) }
}

fn volume(name: &str, target: &str, driver: &str, no_copy: bool) -> api::Mount {
    let driver_config = Some(api::DriverConfig { name: driver.into(), options: api::Map::new() });
    let options = api::VolumeOptions { no_copy, driver_config, ..api::VolumeOptions::default() };
    api::Mount { volume_options: Some(options), ..plain("volume", name, target) }
}

fn tmpfs(target: &str, options: &str) -> api::Mount {
    let options = options.split_terminator(',').filter(|option| *option != "defaults");
    let options = options.map(|option| vec![option.to_owned()]).collect();
    let options = api::TmpfsOptions { options, ..api::TmpfsOptions::default() };
    api::Mount { tmpfs_options: Some(options), ..plain("tmpfs", "", target) }
}
