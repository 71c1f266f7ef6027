//! Tests the resolution of devices and CDI names.

use super::*;

const GPUS: &str = "---
cdiVersion: 0.7.0
kind: example.com/gpu
containerEdits:
  env: [DRIVER=1]
  mounts:
  hooks:
  - {hookName: createContainer, path: /bin/true}
devices:
- name: 0
  containerEdits:
    additionalGids: [0, 44]
    deviceNodes:
    - {path: /dev/gpu0, hostPath: /dev/zero, permissions: r, fileMode: 0640}
- name: '1'
  containerEdits:
    deviceNodes:
    - {path: /dev/gpu1, type: c, major: 195, minor: 1}
- name: rdt
  containerEdits: {intelRdt: {closID: a}}
";
const OTHER: &str = r#"{"kind": "example.com/gpu",
    "devices": [{"name": "0", "containerEdits": {"env": ["DRIVER=2"]}}]}"#;

/// Resolves devices on a node whose CDI directories `etc` and `run` have these files.
fn resolved(
    devices: &[&str],
    files: &[(&str, &str)],
) -> Result<(ContainerSpec, Vec<String>), String> {
    let root = tempfile::tempdir().unwrap();
    for (path, text) in files {
        let path = root.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }
    let (mut container, mut env) = (ContainerSpec::default(), vec!["DRIVER=0".to_owned()]);
    container.host_access.devices = devices.iter().map(|text| text.parse().unwrap()).collect();
    resolve(&mut container, &mut env, &["etc", "run"].map(|dir| root.path().join(dir)))?;
    Ok((container, env))
}

#[test]
fn a_directory_grants_its_devices_except_the_nodes_terminals() {
    let files = resolved(&["/dev:r"], &[]).unwrap().0.grants.files;
    assert_eq!(Ok(files[Path::new("/dev/null")].rule()), "c 1:3 r".parse());
    assert!(!files.keys().any(|path| path.starts_with("/dev/pts") || path.ends_with("stdin")));
}

#[test]
fn cdi_device_edits_and_file_edits_apply_once() {
    let names = ["example.com/gpu=0", "example.com/gpu=1", "example.com/gpu=0"];
    let (container, env) = resolved(&names, &[("etc/a.yaml", GPUS), ("etc/b.json", "{")]).unwrap();
    assert_eq!(env, ["DRIVER=1"]);
    assert_eq!(container.groups, ["44"]);
    assert_eq!(container.grants.hooks.len(), 1);
    let files: Vec<_> =
        container.grants.files.values().map(|file| (file.rule(), file.mode)).collect();
    let rule = |text: &str| text.parse::<DeviceRule>().unwrap();
    assert_eq!(files, [(rule("c 1:5 r"), 0o640), (rule("c 195:1 rwm"), 0o666)]);
}

#[test]
fn a_later_cdi_directory_wins() {
    let files = [("etc/a.yaml", GPUS), ("run/a.json", OTHER)];
    assert_eq!(resolved(&["example.com/gpu=0"], &files).unwrap().1, ["DRIVER=2"]);
}

#[test]
fn errors_name_what_is_wrong() {
    let files = [("etc/a.yaml", GPUS), ("etc/b.json", OTHER), ("run/c.yaml", "a: &a 1\nb: *a")];
    for (device, expected) in [
        ("/dev/nosuch", "cannot find device /dev/nosuch"),
        ("/proc/version", "is not a device"),
        ("/dev/null:/null", "use a path in /dev"),
        ("example.com/gpu=0", "is defined in both"),
        ("example.com/gpu=9", "c.yaml: line 2: aliases"),
        ("example.com/gpu=rdt", "intelRdt"),
    ] {
        let error = resolved(&[device], &files).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn a_byte_order_mark_and_null_lists_are_ignored() {
    let json = OTHER.replace(r#""env""#, r#""hooks": null, "env""#);
    for (file, text, env) in [("etc/a.json", &*json, "DRIVER=2"), ("etc/a.yaml", GPUS, "DRIVER=1")]
    {
        let text = format!("\u{feff}{text}");
        assert_eq!(resolved(&["example.com/gpu=0"], &[(file, &text)]).unwrap().1, [env]);
    }
}
