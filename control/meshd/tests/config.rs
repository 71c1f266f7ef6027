//! Tests `meshd config` as a program: the precedence of sources, and the error messages. Also
//! checks that the files in `dist/` match this meshd.
#![allow(clippy::unwrap_used, reason = "helpers of tests fail by panicking")]

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
};

use serde_json::Value;

/// A temporary file, which is deleted on drop.
struct File(PathBuf);

impl File {
    fn new(name: &str, text: &str) -> Self {
        let path = env::temp_dir().join(format!("meshd-{}-{name}.toml", std::process::id()));
        fs::write(&path, text).unwrap();
        Self(path)
    }
}

impl Drop for File {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

/// Runs meshd, and returns its exit status, standard output and standard error.
fn meshd(args: &[&str], variables: &[(&str, &str)]) -> (Option<i32>, String, String) {
    let mut meshd = Command::new(env!("CARGO_BIN_EXE_meshd"));
    let variables = variables.iter().copied();
    let output = meshd.args(args).env_clear().envs(variables).output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (output.status.code(), text(output.stdout), text(output.stderr))
}

/// Returns a key's value, its kind of source, and where it was set (such as a file's line), as
/// `config check` reports them.
fn setting(settings: &Value, key: &str) -> (String, String, String) {
    let found = settings.as_array().unwrap().iter().find(|s| s["key"] == key).unwrap();
    let text = |field: &str| found[field].as_str().unwrap_or("-").to_owned();
    (text("value"), text("source"), text("where"))
}

#[test]
fn flags_override_variables_which_override_the_file() {
    let text = "dns_ttl = 1\ndns_rate_limit = 1\nconntrack_entries = 2048\n\
                vxlan_via_device = true\nnode_name = 'file'\n";
    let file = File::new("precedence", text);
    let path = file.0.to_str().unwrap();
    let variables = [("MESH_DNS_TTL", "2"), ("MESH_DNS_RATE_LIMIT", "2"), ("MESH_CONFIG", path)];
    let args =
        ["config", "check", "--format", "json", "--dns-ttl", "3", "--vxlan-via-device=false"];
    let (status, out, err) = meshd(&args, &variables);
    assert_eq!(status, Some(0), "{err}");
    let settings: Value = serde_json::from_str(&out).unwrap();
    let owned = |value: &str, source: &str, place: &str| {
        (value.to_owned(), source.to_owned(), place.to_owned())
    };
    assert_eq!(setting(&settings, "dns_ttl"), owned("3", "flag", "--dns-ttl"));
    let expected = owned("2", "environment", "MESH_DNS_RATE_LIMIT");
    assert_eq!(setting(&settings, "dns_rate_limit"), expected);
    assert_eq!(setting(&settings, "node_name"), owned("file", "file", &format!("{path}:5")));
    let expected = owned("false", "flag", "--vxlan-via-device");
    assert_eq!(setting(&settings, "vxlan_via_device"), expected);
    assert_eq!(setting(&settings, "state_dir"), owned("/var/lib/mesh", "default", "-"));
    assert_eq!(setting(&settings, "uplink"), owned("-", "default", "-"));
    // The default table output must also show the file and line. This time the file is given as an
    // argument.
    let (_, out, _) = meshd(&["config", "check", path], &[]);
    let row = out.lines().find(|line| line.starts_with("conntrack_entries ")).unwrap();
    let cells: Vec<_> = row.split_whitespace().collect();
    assert_eq!(cells, ["conntrack_entries", "2048", &format!("{path}:3")]);
}

#[test]
fn proxies_come_from_the_usual_variables_last_and_show_no_password() {
    let file = File::new("proxies", "http_proxy = 'http://me:secret@file:1'\n");
    let path = file.0.to_str().unwrap();
    let variables = [
        ("HTTP_PROXY", "upper:1"),
        ("HTTPS_PROXY", ""),
        ("https_proxy", "me:secret@lower:2"),
        ("NO_PROXY", "upper.test"),
        ("no_proxy", "lower.test"),
    ];
    let (status, out, err) = meshd(&["config", "check", path, "--format", "json"], &variables);
    assert_eq!(status, Some(0), "{err}");
    let settings: Value = serde_json::from_str(&out).unwrap();
    for (key, value, place) in [
        ("http_proxy", "http://xxxxx:xxxxx@file:1", &*format!("{path}:1")),
        ("https_proxy", "http://xxxxx:xxxxx@lower:2", "https_proxy"),
        ("no_proxy", "upper.test", "NO_PROXY"),
    ] {
        let (found, _, found_at) = setting(&settings, key);
        assert_eq!((&*found, &*found_at), (value, place));
    }
    // An invalid proxy is fatal in `MESH_HTTPS_PROXY`, but not in the generic `HTTPS_PROXY`.
    for (args, variable, expected) in [
        (&["config", "check", "/dev/null"][..], "MESH_HTTPS_PROXY", 1),
        (&["config", "check", "/dev/null"], "HTTPS_PROXY", 0),
        (&["--help"], "MESH_HTTPS_PROXY", 0),
    ] {
        let (status, out, err) = meshd(args, &[(variable, "socks5://me:hunter2@p.test")]);
        let output = out + &err;
        assert!(status == Some(expected) && !output.contains("hunter2"), "{output}");
        assert!(args == ["--help"] || output.contains("SOCKS is not supported"), "{output}");
    }
}

#[test]
fn ports_can_be_published_on_prefixes_of_both_families() {
    let args = ["config", "check", "/dev/null", "--publish-on", "192.0.2.0/24,2001:db8::/64"];
    let (status, _, err) = meshd(&args, &[]);
    assert_eq!(status, Some(0), "{err}");
}

#[test]
fn an_empty_proxy_overrides_the_usual_variable() {
    let file = File::new("no-proxy", "https_proxy = ''\n");
    let args = ["config", "check", file.0.to_str().unwrap(), "--format", "json"];
    let (status, out, err) = meshd(&args, &[("HTTPS_PROXY", "socks5://p.test")]);
    assert_eq!(status, Some(0), "{err}");
    assert!(!out.contains("SOCKS") && !out.contains("HTTPS_PROXY"), "{out}");
}

#[test]
fn errors_are_reported_and_the_daemon_does_not_start() {
    let file = File::new("mistakes", "dns_tll = 5\nconntrack_entries = 1\n");
    let path = file.0.to_str().unwrap();
    let range = "invalid value '1': 1 is not in 1024..=16777216";
    let expected = format!(
        "meshd: {path}:1: `dns_tll`: no such key; did you mean `dns_ttl`?\n\
         meshd: {path}:2: `conntrack_entries`: {range}\n"
    );
    for args in [&["config", "check", path][..], &["--config", path]] {
        let (status, out, err) = meshd(args, &[]);
        assert_eq!((status, &*out, &*err), (Some(1), "", &*expected));
    }
    let (status, _, err) = meshd(&["--config", "/nonexistent.toml"], &[]);
    assert_eq!(status, Some(1));
    assert!(err.contains("cannot read the configuration /nonexistent.toml"), "{err}");
    // When a flag conflicts with the file, the error must say where the offending option was set.
    let file = File::new("families", "advertise_addr = '10.0.0.1'\n");
    let args = ["config", "check", file.0.to_str().unwrap(), "--data-path-addr", "fd00::1"];
    let (status, _, err) = meshd(&args, &[]);
    assert_eq!(status, Some(1));
    assert!(err.starts_with("meshd: --data-path-addr: `data_path_addr`: "), "{err}");
    let args = ["config", "check", "/dev/null", "--socket-group", "no-such-group"];
    let (status, _, err) = meshd(&args, &[]);
    assert!(status == Some(1) && err.contains("no group `no-such-group`"), "{err}");
}

/// On a system without `/etc/group`, the default settings must work, and an explicit
/// `--socket-group` must be refused. The test uses `config check`, which looks up the group as the
/// daemon does.
#[test]
fn a_root_without_etc_group_has_no_groups() {
    let check = |flags: &[&str]| {
        let script = r#"mount -t tmpfs empty /etc && exec "$0" config check /dev/null "$@""#;
        let args = ["--mount", "sh", "-c", script, env!("CARGO_BIN_EXE_meshd")];
        let output = Command::new("unshare").args(args).args(flags).output().unwrap();
        (output.status.code(), String::from_utf8(output.stderr).unwrap())
    };
    let (status, err) = check(&[]);
    assert_eq!(status, Some(0), "{err}");
    let (status, err) = check(&["--socket-group", "admins"]);
    assert!(status == Some(1) && err.contains("no group `admins`"), "{err}");
}

fn dist(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../dist").join(name)
}

/// meshd must know every flag that `meshd.service` passes to it. If systemd is installed,
/// `systemd-analyze verify` must also accept the unit without a warning.
#[test]
fn the_systemd_unit_is_valid() {
    let unit = fs::read_to_string(dist("meshd.service")).unwrap();
    let start = unit.lines().find_map(|line| line.strip_prefix("ExecStart=")).unwrap();
    let (_, help, _) = meshd(&["--help"], &[]);
    for flag in start.split_whitespace().filter(|word| word.starts_with("--")) {
        assert!(help.contains(&format!("{flag} ")), "meshd has no {flag}");
    }
    // Tasks, shims and the resolver must outlive the daemon.
    assert!(unit.contains("\nKillMode=process\n"));
    let exe = env!("CARGO_BIN_EXE_meshd");
    let copy = env::temp_dir().join(format!("meshd-{}.service", std::process::id()));
    fs::write(&copy, unit.replace("ExecStart=/usr/bin/meshd", &format!("ExecStart={exe}")))
        .unwrap();
    let verified = Command::new("systemd-analyze").args(["verify", "--man=no"]).arg(&copy).output();
    let _ = fs::remove_file(&copy);
    if let Ok(output) = verified {
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        let ours: Vec<_> = stderr.lines().filter(|line| line.contains("meshd")).collect();
        assert!(output.status.success() && ours.is_empty(), "{stderr}");
    }
    // The package must create the system group `mesh`, which the daemon looks up by name.
    let group = fs::read_to_string(dist("mesh.sysusers.conf")).unwrap();
    assert!(group.lines().any(|line| line.split_whitespace().take(2).eq(["g", "mesh"])));
}
