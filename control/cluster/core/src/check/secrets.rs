//! Validation of a service's references to secrets and configs.

use std::path::{Path, PathBuf};

use mesh_types::{container::Mount, secret::SecretRef};

use super::{mounts, quoted};

/// All validation errors, one sentence each.
pub(super) fn errors(references: &[SecretRef], mounts: &[Mount]) -> Vec<String> {
    let mut errors: Vec<String> = references.iter().filter_map(reference_error).collect();
    if references.len() > mounts::MOUNTS_MAX {
        let count = references.len();
        errors.push(format!("{count} secrets and configs: use at most {}", mounts::MOUNTS_MAX));
        return errors;
    }
    // Each secret or config is mounted as a file, so nothing else may be mounted below its path.
    // Sort the paths to find such conflicts: `Path` compares by components, so a nested path comes
    // right after its ancestor however it is spelled.
    let valid = references.iter().filter(|reference| reference_error(reference).is_none());
    let mut targets: Vec<(PathBuf, &SecretRef)> =
        valid.map(|reference| (reference.path().into(), reference)).collect();
    targets.sort_by(|(one, _), (other, _)| one.cmp(other));
    for (path, SecretRef { kind, name, .. }) in &targets {
        let mut mounted = mounts.iter().map(|mount| &mount.target);
        if let Some(target) = mounted.find(|target| Path::new(target).starts_with(path)) {
            let (kind, target) = (kind.name(), quoted(target));
            errors.push(format!("{kind} {name}: something else is mounted at {target}"));
        }
    }
    for pair in targets.windows(2) {
        if let [(path, other), (nested, reference)] = pair
            && nested.starts_with(path)
        {
            errors.push(format!(
                "{} references '{}' and '{}' have a conflicting target: '{}'",
                reference.kind.name(),
                other.name,
                reference.name,
                reference.target
            ));
        }
    }
    errors
}

fn reference_error(reference: &SecretRef) -> Option<String> {
    let (kind, name) = (reference.kind.name(), &reference.name);
    if let Some(reason) = mounts::target_error(&reference.path()) {
        return Some(format!("{kind} {name}: {reason}"));
    }
    let mode = reference.mode;
    (mode > 0o777).then(|| {
        format!("{kind} {name}: invalid mode {mode:o}: must be at most 777, such as mode=0440")
    })
}

#[cfg(test)]
mod tests {
    use mesh_types::{SecretId, container::MountSource, secret::SecretKind};

    use super::*;

    fn reference(kind: SecretKind, target: &str) -> SecretRef {
        let (id, name) = (SecretId::from_bits(1), target.replace('/', "-"));
        SecretRef { kind, id, name, target: target.to_owned(), uid: 0, gid: 0, mode: 0o440 }
    }

    #[test]
    fn invalid_targets_and_modes_are_named() {
        use SecretKind::{Config, Secret};
        let source = MountSource::Tmpfs { size_bytes: None, mode: None, options: Vec::new() };
        let mount = Mount { target: "/etc/x/".into(), read_only: false, source };
        let valid = [reference(Secret, "a"), reference(Config, "a"), reference(Config, "/etc/x/y")];
        assert_eq!(errors(&valid, std::slice::from_ref(&mount)), Vec::<String>::new());
        let setuid = SecretRef { mode: 0o4444, ..reference(Secret, "a") };
        for (references, expected) in [
            (vec![reference(Secret, "../x")], "secret ..-x: invalid mount path"),
            (vec![reference(Config, "proc/x")], "inside /proc"),
            (vec![reference(Config, "/")], "can't be '/'"),
            (vec![setuid], "invalid mode 4444"),
            (vec![reference(Config, "/etc/x")], "something else is mounted at `/etc/x/`"),
            (
                vec![reference(Secret, "a"), reference(Config, "/run/secrets/a")],
                "config references 'a' and '-run-secrets-a' have a conflicting target",
            ),
            (vec![reference(Config, "/etc//./x/")], "something else is mounted at `/etc/x/`"),
            (vec![reference(Config, "/etc")], "something else is mounted at `/etc/x/`"),
            (vec![reference(Config, "b//c"), reference(Config, "/b/./c/")], "conflicting target"),
            (
                vec![reference(Secret, "a/b"), reference(Secret, "a-b"), reference(Secret, "a")],
                "secret references 'a' and 'a-b' have a conflicting target: 'a/b'",
            ),
        ] {
            let messages = errors(&references, std::slice::from_ref(&mount));
            assert!(messages.len() == 1 && messages[0].contains(expected), "{messages:?}");
        }
    }
}
