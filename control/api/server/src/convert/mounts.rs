//! Converts mounts between the API's form and the store's. This module rejects only values that the
//! store's types cannot represent. [`mesh_control::command::Command::check`] does the remaining
//! validation later.

use mesh_api as api;
use mesh_types::container::{Mount, MountSource};

use crate::error::ApiError;

/// Converts mounts to the store's form.
pub(super) fn mounts(input: &[api::Mount]) -> Result<Vec<Mount>, ApiError> {
    input.iter().map(mount).collect()
}

/// Converts mounts to the API's form.
pub(super) fn spec(mounts: &[Mount]) -> Vec<api::Mount> {
    mounts.iter().map(to_api).collect()
}

fn mount(input: &api::Mount) -> Result<Mount, ApiError> {
    let kind = match input.kind.as_str() {
        "" => "volume",
        kind => kind,
    };
    let invalid = |reason: &str| {
        ApiError::bad_request(format!("invalid mount config for type \"{kind}\": {reason}"))
    };
    let source = match kind {
        "bind" => bind(input).map_err(invalid)?,
        "volume" => volume(input),
        "tmpfs" => tmpfs(input).map_err(|reason| invalid(&reason))?,
        "npipe" => return Err(invalid("named pipes are for Windows: use bind, volume or tmpfs")),
        "cluster" | "image" => {
            return Err(ApiError::not_implemented(format!("--mount type={kind} (Mounts.Type)")));
        }
        _ => return Err(invalid("mount type unknown: use bind, volume or tmpfs")),
    };
    let others = [
        ("bind", input.bind_options.is_some(), "BindOptions"),
        ("volume", input.volume_options.is_some(), "VolumeOptions"),
        ("tmpfs", input.tmpfs_options.is_some(), "TmpfsOptions"),
    ];
    if let Some((_, _, field)) = others.iter().find(|(owner, is_set, _)| *owner != kind && *is_set)
    {
        return Err(invalid(&format!("field {field} must not be specified")));
    }
    // Consistency applies only to file sharing on a Mac. It is ignored, as in Docker on Linux.
    if !["", "default", "consistent", "cached", "delegated"].contains(&input.consistency.as_str()) {
        return Err(invalid("Consistency must be default, consistent, cached or delegated"));
    }
    Ok(Mount { target: input.target.clone(), read_only: input.read_only, source })
}

fn bind(input: &api::Mount) -> Result<MountSource, &'static str> {
    let options = input.bind_options.clone().unwrap_or_default();
    // Read-only mounts are already recursive by default, so `ReadOnlyForceRecursive` is only
    // checked for contradictions.
    if options.read_only_force_recursive {
        if !input.read_only {
            return Err("ReadOnlyForceRecursive requires ReadOnly");
        }
        if options.read_only_non_recursive {
            return Err("ReadOnlyForceRecursive and ReadOnlyNonRecursive contradict each other");
        }
    }
    Ok(MountSource::Bind {
        path: input.source.clone(),
        propagation: (!options.propagation.is_empty()).then_some(options.propagation),
        non_recursive: options.non_recursive,
        writable_below: options.read_only_non_recursive,
        create: options.create_mountpoint,
    })
}

fn volume(input: &api::Mount) -> MountSource {
    let options = input.volume_options.clone().unwrap_or_default();
    let driver = options.driver_config.unwrap_or_default();
    let text = |text: String| (!text.is_empty()).then_some(text);
    MountSource::Volume {
        name: text(input.source.clone()),
        no_copy: options.no_copy,
        subpath: text(options.subpath),
        driver: text(driver.name),
        options: driver.options,
        labels: options.labels,
    }
}

fn tmpfs(input: &api::Mount) -> Result<MountSource, String> {
    if !input.source.is_empty() {
        return Err("field Source must not be specified".to_owned());
    }
    let options = input.tmpfs_options.clone().unwrap_or_default();
    let size_bytes = u64::try_from(options.size_bytes)
        .map_err(|_| format!("invalid size {}: give 0 or more bytes", options.size_bytes))?;
    let option = |parts: &Vec<String>| match parts.as_slice() {
        [name] => Ok(name.clone()),
        [name, value] => Ok(format!("{name}={value}")),
        _ => Err(format!("invalid option {parts:?}: give a name, or a name and its value")),
    };
    Ok(MountSource::Tmpfs {
        size_bytes: (size_bytes > 0).then_some(size_bytes),
        mode: (options.mode > 0).then_some(options.mode),
        options: options.options.iter().map(option).collect::<Result<_, _>>()?,
    })
}

fn to_api(mount: &Mount) -> api::Mount {
    let (target, read_only) = (mount.target.clone(), mount.read_only);
    let base = api::Mount { target, read_only, ..api::Mount::default() };
    match mount.source.clone() {
        MountSource::Bind { path, propagation, non_recursive, writable_below, create } => {
            let options = api::BindOptions {
                propagation: propagation.unwrap_or_default(),
                non_recursive,
                create_mountpoint: create,
                read_only_non_recursive: writable_below,
                read_only_force_recursive: false,
            };
            let bind_options = (options != api::BindOptions::default()).then_some(options);
            api::Mount { kind: "bind".into(), source: path, bind_options, ..base }
        }
        MountSource::Volume { name, no_copy, subpath, driver, options, labels } => {
            let driver = api::DriverConfig { name: driver.unwrap_or_default(), options };
            let options = api::VolumeOptions {
                no_copy,
                labels,
                subpath: subpath.unwrap_or_default(),
                driver_config: (driver != api::DriverConfig::default()).then_some(driver),
            };
            let volume_options = (options != api::VolumeOptions::default()).then_some(options);
            let source = name.unwrap_or_default();
            api::Mount { kind: "volume".into(), source, volume_options, ..base }
        }
        MountSource::Tmpfs { size_bytes, mode, options } => {
            let split = |option: &String| option.splitn(2, '=').map(str::to_owned).collect();
            let options = api::TmpfsOptions {
                size_bytes: size_bytes.map_or(0, |size| i64::try_from(size).unwrap_or(i64::MAX)),
                mode: mode.unwrap_or_default(),
                options: options.iter().map(split).collect(),
            };
            let tmpfs_options = (options != api::TmpfsOptions::default()).then_some(options);
            api::Mount { kind: "tmpfs".into(), tmpfs_options, ..base }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn read(value: Value) -> Result<Mount, ApiError> {
        mount(&serde_json::from_value(value).unwrap())
    }

    #[test]
    fn every_option_round_trips() {
        let all = [
            json!({"Type": "bind", "Source": "/a", "Target": "/b", "ReadOnly": true,
                "BindOptions": {"Propagation": "rslave", "NonRecursive": true,
                    "CreateMountpoint": true, "ReadOnlyNonRecursive": true}}),
            json!({"Type": "volume", "Source": "data", "Target": "/b",
                "VolumeOptions": {"NoCopy": true, "Labels": {"a": "1"}, "Subpath": "x",
                    "DriverConfig": {"Name": "local", "Options": {"type": "tmpfs"}}}}),
            json!({"Type": "tmpfs", "Target": "/b", "TmpfsOptions":
                {"SizeBytes": 4096, "Mode": 448, "Options": [["exec"], ["uid", "5"]]}}),
            json!({"Type": "volume", "Target": "/b"}),
        ];
        for value in all {
            let view = serde_json::to_value(to_api(&read(value.clone()).unwrap())).unwrap();
            assert_eq!(view, value);
        }
    }

    #[test]
    fn unsupported_mounts_are_refused_by_name() {
        let cases = [
            (json!({"Type": "npipe"}), 400, "Windows"),
            (json!({"Type": "image", "Source": "nginx"}), 501, "type=image"),
            (json!({"Type": "cluster"}), 501, "type=cluster"),
            (json!({"Type": "x"}), 400, "mount type unknown"),
            (json!({"Type": "bind", "TmpfsOptions": {}}), 400, "TmpfsOptions must not"),
            (json!({"Type": "tmpfs", "Source": "x"}), 400, "Source must not"),
            (json!({"Type": "tmpfs", "TmpfsOptions": {"SizeBytes": -1}}), 400, "size -1"),
            (
                json!({"Type": "bind", "BindOptions": {"ReadOnlyForceRecursive": true}}),
                400,
                "requires ReadOnly",
            ),
        ];
        for (value, status, expected) in cases {
            let error = read(value).unwrap_err();
            assert!(error.status == status && error.message.contains(expected), "{error}");
        }
    }
}
