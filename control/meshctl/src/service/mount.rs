//! The flags `--mount`, `--mount-add` and `--mount-rm`, which accept the same `key=value` fields as
//! in the Docker CLI.

use anyhow::{Context, Result};
use clap::Args;
use mesh_api::{BindOptions, DriverConfig, Mount, TmpfsOptions, VolumeOptions};
use serde_json::{Value, json};

use super::{
    resources::bytes,
    spec::{list, object},
};

/// Changes to the mounts of an existing service.
#[derive(Debug, Default, Args)]
pub(super) struct MountChangeArgs {
    /// Add a mount, as in `service create --mount`; replaces any with the same target (may be
    /// repeated)
    #[arg(long, value_parser = parse, value_name = "MOUNT")]
    mount_add: Vec<Mount>,
    /// Remove the mount at a path (may be repeated)
    #[arg(long, value_name = "TARGET")]
    mount_rm: Vec<String>,
}

impl MountChangeArgs {
    /// Applies the flags to a spec.
    pub(super) fn apply(&self, spec: &mut Value) -> Result<()> {
        if self.mount_add.is_empty() && self.mount_rm.is_empty() {
            return Ok(());
        }
        let mounts = list(object(spec, &["TaskTemplate", "ContainerSpec"])?, "Mounts")?;
        let is_at = |mount: &Value, target: &str| mount["Target"].as_str() == Some(target);
        mounts.retain(|mount| !self.mount_rm.iter().any(|target| is_at(mount, target)));
        for add in &self.mount_add {
            mounts.retain(|mount| !is_at(mount, &add.target));
            mounts.push(serde_json::to_value(add).context("cannot encode a mount")?);
        }
        if mounts.is_empty() {
            object(spec, &["TaskTemplate", "ContainerSpec"])?.insert("Mounts".into(), json!(null));
        }
        Ok(())
    }
}

/// Parses a mount such as `type=volume,source=data,target=/data`.
pub(super) fn parse(text: &str) -> Result<Mount, String> {
    let mut mount = Mount { kind: "volume".into(), ..Mount::default() };
    let (mut bind, mut volume, mut tmpfs) =
        (BindOptions::default(), VolumeOptions::default(), TmpfsOptions::default());
    let mut driver = DriverConfig::default();
    for field in fields(text)? {
        let (key, value) = match field.split_once('=') {
            Some((key, value)) => (key.trim().to_ascii_lowercase(), value),
            None => (field.trim().to_ascii_lowercase(), "true"),
        };
        let has_no_value = !field.contains('=');
        let switches = ["readonly", "ro", "volume-nocopy", "bind-nonrecursive", "bind-create-src"];
        if has_no_value && !switches.contains(&key.as_str()) {
            return Err(format!("invalid field `{field}`: it must be a key=value pair"));
        }
        match key.as_str() {
            "type" => mount.kind = value.to_ascii_lowercase(),
            "source" | "src" => mount.source = source(value),
            "target" | "dst" | "destination" => mount.target = value.to_owned(),
            "readonly" | "ro" => mount.read_only = parse_bool(&key, value)?,
            "consistency" => mount.consistency = value.to_ascii_lowercase(),
            "bind-propagation" => bind.propagation = value.to_ascii_lowercase(),
            "bind-nonrecursive" => bind.non_recursive = parse_bool(&key, value)?,
            "bind-create-src" => bind.create_mountpoint = parse_bool(&key, value)?,
            "bind-recursive" => match value {
                "enabled" => {}
                "disabled" => bind.non_recursive = true,
                "writable" => bind.read_only_non_recursive = true,
                "readonly" => bind.read_only_force_recursive = true,
                _ => {
                    return Err(format!(
                        "invalid value for {key}: `{value}`: use enabled, disabled, writable or \
                         readonly"
                    ));
                }
            },
            "volume-nocopy" => volume.no_copy = parse_bool(&key, value)?,
            "volume-subpath" => volume.subpath = value.to_owned(),
            "volume-label" => volume.labels.extend([pair(value)]),
            "volume-driver" => driver.name = value.to_owned(),
            "volume-opt" => driver.options.extend([pair(value)]),
            "tmpfs-size" => tmpfs.size_bytes = bytes(value)?,
            "tmpfs-mode" => {
                tmpfs.mode = u32::from_str_radix(value, 8).map_err(|_| {
                    format!("invalid value for {key}: `{value}`: use an octal mode, like 1777")
                })?;
            }
            "image-subpath" => return Err("mesh does not support image mounts yet".to_owned()),
            _ => return Err(format!("unexpected key `{key}` in `{field}`")),
        }
    }
    if mount.target.is_empty() {
        return Err("target is required: add target=/PATH".to_owned());
    }
    let others = [
        ("bind", bind != BindOptions::default()),
        ("volume", volume != VolumeOptions::default() || driver != DriverConfig::default()),
        ("tmpfs", tmpfs != TmpfsOptions::default()),
    ];
    if let Some((other, _)) = others.iter().find(|(kind, is_set)| *is_set && *kind != mount.kind) {
        let kind = &mount.kind;
        return Err(format!("cannot mix '{other}-*' options with mount type '{kind}'"));
    }
    if bind.read_only_non_recursive && !mount.read_only {
        return Err("bind-recursive=writable requires readonly".to_owned());
    }
    if bind.read_only_force_recursive && !mount.read_only {
        return Err("bind-recursive=readonly requires readonly".to_owned());
    }
    volume.driver_config = (driver != DriverConfig::default()).then_some(driver);
    mount.bind_options = (bind != BindOptions::default()).then_some(bind);
    mount.volume_options = (volume != VolumeOptions::default()).then_some(volume);
    mount.tmpfs_options = (tmpfs != TmpfsOptions::default()).then_some(tmpfs);
    Ok(mount)
}

/// Makes a mount's source absolute if it is `.` or starts with `./`, as the Docker CLI does.
fn source(text: &str) -> String {
    let is_relative = text == "." || text.starts_with("./");
    let absolute = is_relative.then(|| std::path::absolute(text).ok()).flatten();
    absolute.map_or_else(|| text.to_owned(), |path| path.to_string_lossy().into_owned())
}

fn pair(text: &str) -> (String, String) {
    let (key, value) = text.split_once('=').unwrap_or((text, ""));
    (key.to_owned(), value.to_owned())
}

fn parse_bool(key: &str, value: &str) -> Result<bool, String> {
    match value.to_ascii_lowercase().as_str() {
        "1" | "t" | "true" => Ok(true),
        "0" | "f" | "false" => Ok(false),
        _ => Err(format!("invalid value for {key}: `{value}`: use true or false")),
    }
}

/// Splits one line of CSV. A quoted field may contain commas, and a doubled quote in it stands for
/// one quote.
fn fields(text: &str) -> Result<Vec<String>, String> {
    let (mut all, mut rest) = (Vec::new(), text);
    loop {
        let Some(quoted) = rest.strip_prefix('"') else {
            let (field, more) = rest.split_once(',').map_or((rest, None), |(f, r)| (f, Some(r)));
            if field.contains('"') {
                return Err(format!("stray quote in `{field}`: quote the whole field"));
            }
            all.push(field.to_owned());
            match more {
                Some(more) => rest = more,
                None => return Ok(all),
            }
            continue;
        };
        let mut field = String::new();
        let mut parts = quoted;
        let after = loop {
            let (part, more) = parts.split_once('"').ok_or("a quote is not closed")?;
            field.push_str(part);
            match more.strip_prefix('"') {
                Some(more) => {
                    field.push('"');
                    parts = more;
                }
                None => break more,
            }
        };
        all.push(field);
        match after.strip_prefix(',') {
            Some(more) => rest = more,
            None if after.is_empty() => return Ok(all),
            None => return Err(format!("`{after}` follows a quote: put a comma there")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> Value {
        serde_json::to_value(parse(text).unwrap()).unwrap()
    }

    #[test]
    fn all_keys_of_the_stock_cli_are_known() {
        assert_eq!(
            parsed("src=data,dst=/data,ro"),
            json!({"Type": "volume", "Source": "data", "Target": "/data", "ReadOnly": true})
        );
        assert_eq!(
            parsed(
                "type=volume,target=/d,volume-nocopy,volume-label=a=1,volume-driver=local,\
                 volume-opt=type=nfs,\"volume-opt=o=addr=1.2.3.4,ro\",volume-subpath=x"
            ),
            json!({"Type": "volume", "Target": "/d", "VolumeOptions": {"NoCopy": true,
                "Labels": {"a": "1"}, "Subpath": "x", "DriverConfig": {"Name": "local",
                    "Options": {"type": "nfs", "o": "addr=1.2.3.4,ro"}}}})
        );
        assert_eq!(
            parsed(
                "type=bind,source=/a,destination=/b,readonly=true,bind-propagation=rslave,\
                 bind-recursive=writable,bind-create-src"
            ),
            json!({"Type": "bind", "Source": "/a", "Target": "/b", "ReadOnly": true,
                "BindOptions": {"Propagation": "rslave", "CreateMountpoint": true,
                    "ReadOnlyNonRecursive": true}})
        );
        assert_eq!(
            parsed("type=tmpfs,target=/t,tmpfs-size=1m,tmpfs-mode=700"),
            json!({"Type": "tmpfs", "Target": "/t",
                "TmpfsOptions": {"SizeBytes": 1 << 20, "Mode": 0o700}})
        );
    }

    #[test]
    fn errors_explain_the_fix() {
        for (text, fragment) in [
            ("src=data", "target is required"),
            ("target=/a,loud", "key=value"),
            ("target=/a,colour=red", "unexpected key"),
            ("type=bind,src=/a,target=/a,volume-nocopy", "cannot mix 'volume-*'"),
            ("volume-nocopy,type=tmpfs,target=/a", "cannot mix 'volume-*'"),
            ("target=/a,ro=maybe", "true or false"),
            ("type=tmpfs,target=/a,tmpfs-mode=rwx", "1777"),
            ("type=bind,src=/a,target=/a,bind-recursive=writable", "readonly"),
            ("target=/a,\"volume-label=x", "not closed"),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.contains(fragment), "{text}: {error}");
        }
        assert_eq!(fields("a,\"b,\"\"c\"\"\",d").unwrap(), ["a", "b,\"c\"", "d"]);
    }

    #[test]
    fn mounts_are_added_and_removed_by_target() {
        let args = |add: &[&str], rm: &[&str]| MountChangeArgs {
            mount_add: add.iter().map(|text| parse(text).unwrap()).collect(),
            mount_rm: rm.iter().map(|text| (*text).to_owned()).collect(),
        };
        let mut spec = json!({"TaskTemplate": {"ContainerSpec": {"Mounts": null}}});
        args(&["src=a1,target=/a", "src=b1,target=/b"], &[]).apply(&mut spec).unwrap();
        args(&["src=a2,target=/a"], &["/b"]).apply(&mut spec).unwrap();
        let mounts = &spec["TaskTemplate"]["ContainerSpec"]["Mounts"];
        assert_eq!(*mounts, json!([{"Type": "volume", "Source": "a2", "Target": "/a"}]));
    }
}
