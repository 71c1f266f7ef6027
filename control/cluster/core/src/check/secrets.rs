//! Validation of a service's references to secrets and configs.

use std::path::{Path, PathBuf};

use mesh_types::{container::Mount, secret::SecretRef};

use super::{mounts, quoted};

/// All validation errors, one sentence each.
pub(super) fn faults(payloads: &[SecretRef], of_mounts: &[Mount]) -> Vec<String> {
    let mut faults: Vec<String> = payloads.iter().filter_map(fault).collect();
    if payloads.len() > mounts::MOUNTS_MAX {
        let count = payloads.len();
        faults.push(format!("{count} secrets and configs: give at most {}", mounts::MOUNTS_MAX));
        return faults;
    }
    // A target is a file, so no other target may lie below it. Paths compare by components, however
    // they are spelled, so a nested path sorts right after its ancestor.
    let good = payloads.iter().filter(|payload| fault(payload).is_none());
    let mut targets: Vec<(PathBuf, &SecretRef)> =
        good.map(|payload| (payload.path().into(), payload)).collect();
    targets.sort_by(|(one, _), (other, _)| one.cmp(other));
    for (path, SecretRef { kind, name, .. }) in &targets {
        let mut mounted = of_mounts.iter().map(|mount| &mount.target);
        if let Some(target) = mounted.find(|target| Path::new(target).starts_with(path)) {
            let (kind, target) = (kind.name(), quoted(target));
            faults.push(format!("{kind} {name}: something else is mounted at {target}"));
        }
    }
    for pair in targets.windows(2) {
        if let [(path, other), (below, payload)] = pair
            && below.starts_with(path)
        {
            faults.push(format!(
                "{} references '{}' and '{}' have a conflicting target: '{}'",
                payload.kind.name(),
                other.name,
                payload.name,
                payload.target
            ));
        }
    }
    faults
}

fn fault(payload: &SecretRef) -> Option<String> {
    let (kind, name) = (payload.kind.name(), &payload.name);
    if let Some(why) = mounts::target(&payload.path()) {
        return Some(format!("{kind} {name}: {why}"));
    }
    let mode = payload.mode;
    (mode > 0o777)
        .then(|| format!("{kind} {name}: invalid mode {mode:o}: give at most 777, like mode=0440"))
}

#[cfg(test)]
mod tests {
    use mesh_types::{SecretId, container::MountSource, secret::SecretKind};

    use super::*;

    fn payload(kind: SecretKind, target: &str) -> SecretRef {
        let (id, name) = (SecretId::from_bits(1), target.replace('/', "-"));
        SecretRef { kind, id, name, target: target.to_owned(), uid: 0, gid: 0, mode: 0o440 }
    }

    #[test]
    fn invalid_targets_and_modes_are_named() {
        use SecretKind::{Config, Secret};
        let source = MountSource::Tmpfs { size_bytes: None, mode: None, options: Vec::new() };
        let mount = Mount { target: "/etc/x/".into(), read_only: false, source };
        let fine = [payload(Secret, "a"), payload(Config, "a"), payload(Config, "/etc/x/y")];
        assert_eq!(faults(&fine, std::slice::from_ref(&mount)), Vec::<String>::new());
        let setuid = SecretRef { mode: 0o4444, ..payload(Secret, "a") };
        for (payloads, words) in [
            (vec![payload(Secret, "../x")], "secret ..-x: invalid mount path"),
            (vec![payload(Config, "proc/x")], "inside /proc"),
            (vec![payload(Config, "/")], "can't be '/'"),
            (vec![setuid], "invalid mode 4444"),
            (vec![payload(Config, "/etc/x")], "something else is mounted at `/etc/x/`"),
            (
                vec![payload(Secret, "a"), payload(Config, "/run/secrets/a")],
                "config references 'a' and '-run-secrets-a' have a conflicting target",
            ),
            (vec![payload(Config, "/etc//./x/")], "something else is mounted at `/etc/x/`"),
            (vec![payload(Config, "/etc")], "something else is mounted at `/etc/x/`"),
            (vec![payload(Config, "b//c"), payload(Config, "/b/./c/")], "conflicting target"),
            (
                vec![payload(Secret, "a/b"), payload(Secret, "a-b"), payload(Secret, "a")],
                "secret references 'a' and 'a-b' have a conflicting target: 'a/b'",
            ),
        ] {
            let said = faults(&payloads, std::slice::from_ref(&mount));
            assert!(said.len() == 1 && said[0].contains(words), "{said:?}");
        }
    }
}
