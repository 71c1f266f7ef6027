//! Validation of a service's mounts.

use std::{collections::BTreeSet, path::Path};

use mesh_types::{
    container::{Mount, MountSource},
    volume::volume_error,
};

use super::quoted;

/// The longest path that the kernel accepts (`PATH_MAX`, less the trailing NUL).
const PATH_MAX: usize = 4095;
/// The maximum number of mounts of one task. More would be a mistake, and would slow down every
/// start of the task.
pub(super) const MOUNTS_MAX: usize = 256;

/// All validation errors, one sentence each.
pub(super) fn errors(mounts: &[Mount]) -> Vec<String> {
    let mut errors: Vec<String> = mounts.iter().filter_map(mount_error).collect();
    if mounts.len() > MOUNTS_MAX {
        errors.push(format!("{} mounts: use at most {MOUNTS_MAX}", mounts.len()));
    }
    let mut targets = BTreeSet::new();
    for Mount { target, .. } in mounts {
        if !targets.insert(target.trim_end_matches('/')) {
            errors.push(format!(
                "duplicate mount point {}: each mount needs its own target",
                quoted(target)
            ));
        }
    }
    errors
}

fn mount_error(mount: &Mount) -> Option<String> {
    let (kind, reason) = match &mount.source {
        MountSource::Bind { path, propagation, .. } => {
            ("bind", bind_error(path, propagation.as_deref()))
        }
        MountSource::Volume { name, subpath, driver, options, .. } => {
            let driver = driver.as_deref().unwrap_or_default();
            // A templated name can be validated only on the task's node, where it is expanded.
            let name = name.as_deref().filter(|name| !name.contains("{{"));
            let reason = volume_error(name, driver, options)
                .or_else(|| subpath.as_deref().and_then(subpath_error))
                .or_else(|| {
                    let useless = mount.read_only
                        && matches!(mount.source, MountSource::Volume { name: None, .. });
                    useless.then(|| {
                        "must not set ReadOnly mode when using anonymous volumes: give a source"
                            .to_owned()
                    })
                });
            ("volume", reason)
        }
        MountSource::Tmpfs { mode, options, .. } => ("tmpfs", tmpfs_error(*mode, options)),
    };
    let reason = target_error(&mount.target).or(reason)?;
    Some(format!("invalid mount config for type {kind:?}: {reason}"))
}

/// Returns an error message if `target` is not a valid path to mount at.
pub(super) fn target_error(target: &str) -> Option<String> {
    let quoted_path = quoted(target);
    // Find the first path component, in order to refuse `/` and anything in `/proc`. A mount in
    // `/proc` could cover the files that the kernel provides there, and so undermine the
    // container's confinement.
    let components = Path::new(target).components();
    let mut names = components.filter(|part| matches!(part, std::path::Component::Normal(_)));
    let first = names.next().map(|part| part.as_os_str().to_owned());
    if target.contains("{{") {
        None
    } else if target.is_empty() {
        Some("field Target must not be empty".to_owned())
    } else if !target.starts_with('/') {
        Some(format!("invalid mount path {quoted_path}: mount path must be absolute"))
    } else if target.contains('\0') || target.len() > PATH_MAX {
        Some(format!("invalid mount path {quoted_path}: it is not a valid path"))
    } else if target.split('/').any(|part| part == "..") {
        Some(format!("invalid mount path {quoted_path}: must not contain `..`"))
    } else if first.is_none() {
        Some("invalid specification: destination can't be '/'".to_owned())
    } else if first.is_some_and(|first| first == "proc") {
        Some(format!("{quoted_path} cannot be mounted because it is inside /proc"))
    } else {
        None
    }
}

fn bind_error(path: &str, propagation: Option<&str>) -> Option<String> {
    const KNOWN: [&str; 6] = ["private", "rprivate", "shared", "rshared", "slave", "rslave"];
    let quoted_path = quoted(path);
    if path.is_empty() {
        Some("field Source must not be empty".to_owned())
    } else if !path.starts_with('/') && !path.starts_with("{{") {
        Some(format!("invalid mount path {quoted_path}: mount path must be absolute"))
    } else if path.contains('\0') || path.len() > PATH_MAX {
        Some(format!("invalid mount path {quoted_path}: it is not a valid path"))
    } else {
        let invalid = propagation.filter(|word| !KNOWN.contains(word))?;
        Some(format!("invalid propagation mode {}: use {}", quoted(invalid), KNOWN.join(", ")))
    }
}

fn subpath_error(subpath: &str) -> Option<String> {
    let outside = subpath.starts_with('/') || subpath.split('/').any(|part| part == "..");
    let invalid = subpath.is_empty() || subpath.contains('\0') || subpath.len() > PATH_MAX;
    (outside || invalid)
        .then(|| format!("invalid subpath {}: must be a path inside the volume", quoted(subpath)))
}

fn tmpfs_error(mode: Option<u32>, options: &[String]) -> Option<String> {
    /// The accepted flags of mount(8). `VALUES` lists the options of tmpfs(5) that take a value.
    const FLAGS: [&str; 12] = [
        "ro", "rw", "nosuid", "suid", "nodev", "dev", "noexec", "exec", "noatime", "atime", "sync",
        "async",
    ];
    const VALUES: [&str; 7] = ["size", "mode", "uid", "gid", "nr_inodes", "nr_blocks", "mpol"];
    if let Some(mode) = mode.filter(|mode| *mode > 0o7777) {
        return Some(format!("invalid mode {mode:o}: must be at most 7777"));
    }
    let known = |option: &&String| match option.split_once('=') {
        Some((name, value)) => VALUES.contains(&name) && !value.contains([',', '\0']),
        None => FLAGS.contains(&option.as_str()),
    };
    let invalid = options.iter().find(|option| !known(option))?;
    Some(format!(
        "invalid option {}: use a tmpfs option, such as uid=1000 or exec",
        quoted(invalid)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tmpfs(target: &str, options: &[&str]) -> Mount {
        let options = options.iter().map(|option| (*option).to_owned()).collect();
        let source = MountSource::Tmpfs { size_bytes: None, mode: Some(0o700), options };
        Mount { target: target.into(), read_only: false, source }
    }

    fn bind(path: &str, propagation: &str) -> Mount {
        let source = MountSource::Bind {
            path: path.into(),
            propagation: Some(propagation.into()),
            non_recursive: false,
            writable_below: false,
            create: false,
        };
        Mount { target: "/x".into(), read_only: true, source }
    }

    fn volume(name: Option<&str>, subpath: Option<&str>) -> Mount {
        let source = MountSource::Volume {
            name: name.map(str::to_owned),
            no_copy: false,
            subpath: subpath.map(str::to_owned),
            driver: None,
            options: Default::default(),
            labels: Default::default(),
        };
        Mount { target: "/x".into(), read_only: true, source }
    }

    #[test]
    fn invalid_mounts_are_named() {
        let cases = [
            (tmpfs("x", &[]), "must be absolute"),
            (tmpfs("", &[]), "Target"),
            (tmpfs("//./", &[]), "can't be '/'"),
            (tmpfs("/a/../proc/x", &[]), "`..`"),
            (tmpfs("//proc/sys", &[]), "inside /proc"),
            (tmpfs("/x", &["colour=red"]), "`colour=red`"),
            (tmpfs("/x", &["uid=1,size=9"]), "`uid=1,size=9`"),
            (bind("x", "rprivate"), "must be absolute"),
            (bind("", "rprivate"), "Source"),
            (bind("/x", "loud"), "`loud`"),
            (volume(Some("a/b"), None), "absolute path"),
            (volume(None, None), "anonymous"),
            (volume(Some("ab"), Some("../etc")), "inside the volume"),
            (volume(Some("ab"), Some("/etc")), "inside the volume"),
        ];
        for (mount, expected) in cases {
            let messages = errors(std::slice::from_ref(&mount));
            assert!(
                messages.len() == 1 && messages[0].contains(expected),
                "{mount:?}: {messages:?}"
            );
        }
        let twice = errors(&[tmpfs("/x", &[]), tmpfs("/x/", &[])]);
        assert!(twice.len() == 1 && twice[0].contains("duplicate mount point"), "{twice:?}");
    }

    #[test]
    fn values_that_docker_accepts_are_valid() {
        let mounts = [
            volume(Some("data-{{.Task.Slot}}"), Some("a/b")),
            Mount { target: "/srv/x".into(), ..bind("/srv", "rslave") },
            tmpfs("/tmp", &["exec", "uid=5", "size=50%"]),
        ];
        assert_eq!(errors(&mounts), Vec::<String>::new());
    }
}
