//! Runs each command that reads a registry's login with each kind of credential helper.
//!
//! `MESH_BIN_DIR` names the directory of another `meshctl`, such as that of a release.

#![allow(clippy::unwrap_used, reason = "a failure of the fixture fails the test")]

use std::{
    env, fs,
    io::{BufRead as _, BufReader, Read as _, Write as _},
    os::unix::{
        fs::symlink,
        net::{UnixListener, UnixStream},
    },
    path::{Path, PathBuf},
    process::{Command, Output},
    thread,
};

use base64::{Engine as _, prelude::BASE64_URL_SAFE};
use serde_json::json;

const UPDATE: &str = "service update --detach --with-registry-auth web";
const DEPLOY: &str = "stack deploy --detach --with-registry-auth -c stack.yml s";
const COMMANDS: &[&str] = &[
    UPDATE,
    DEPLOY,
    "service create --detach --with-registry-auth --no-resolve-image a.test/web",
    "service create --detach a.test/web",
    "service update --detach --image a.test/web:2 web",
    "stack deploy --detach -c stack.yml s",
    "stack diff -c stack.yml s",
    "image pull a.test/web",
    "image push a.test/web",
    "logout a.test",
];

/// The first service needs no helper, so a deployment could begin with it.
const STACK: &str = "services: {a: {image: public.test/a}, b: {image: a.test/web}}";
/// Docker leaves an empty entry for a login that a helper keeps.
const CONFIG: &str = r#"{"credHelpers": {"a.test": "test"}, "auths": {"public.test": {}}}"#;
const LOGIN: &str = r#"echo '{"Username": "me", "Secret": "hunter2"}'"#;

#[test]
fn a_failing_helper_stops_a_command_before_any_change() {
    let crash = format!("{LOGIN}; kill -KILL $$");
    let others = [None, Some(&*crash), Some("echo hunter2"), Some("echo {}"), Some("true")];

    let locked = COMMANDS.iter().map(|line| (*line, Some("echo is locked; exit 1")));
    for (line, helper) in locked.chain(others.map(|helper| (UPDATE, helper))) {
        let (output, writes) = run(line, helper, "");
        let error = String::from_utf8_lossy(&output.stderr);

        assert_eq!(writes, [""; 0], "{line}, {helper:?}");
        assert!(!output.status.success(), "{line}, {helper:?}");
        assert!(error.contains("docker-credential-test"), "{line}, {helper:?}: {error}");
        assert!(!error.contains("hunter2"), "{error}");
    }
}

#[test]
fn a_login_without_a_secret_is_not_sent_but_can_be_erased() {
    for user in ["me", "<token>"] {
        let helper = format!(r#"echo '{{"Username": "{user}", "Secret": ""}}'"#);
        let (output, writes) = run(UPDATE, Some(&helper), "");
        let error = String::from_utf8_lossy(&output.stderr);

        assert_eq!(writes, [""; 0], "{user}");
        assert!(error.contains("docker-credential-test has a user name, but no"), "{error}");

        let (output, _) = run("logout a.test", Some(&helper), "");
        assert!(output.stdout.starts_with(b"Removing"), "{output:?}");
    }
}

#[test]
fn a_login_or_its_absence_is_sent() {
    let absent = "echo credentials not found in native keychain; exit 1";
    let variable = r#"{"auths": {"a.test": {"auth": "Y2k6aHVudGVyMg=="}}}"#;
    let login = |user| json!({"username": user, "password": "hunter2", "serveraddress": "a.test"});
    let token = json!({"identitytoken": "t", "serveraddress": "a.test"});

    for (line, helper, variable, expected) in [
        (UPDATE, LOGIN, "", login("me").to_string()),
        (DEPLOY, LOGIN, "", login("me").to_string()),
        (UPDATE, LOGIN, variable, login("ci").to_string()),
        (UPDATE, r#"echo '{"Username": "<token>", "Secret": "t"}'"#, "", token.to_string()),
        (UPDATE, absent, "", String::new()),
        (UPDATE, r#"echo '{"Username": "", "Secret": ""}'"#, "", String::new()),
    ] {
        let (output, writes) = run(line, Some(helper), variable);
        assert!(output.status.success(), "{line}, {helper}: {output:?}");

        let sent = header(writes.last().unwrap(), "x-registry-auth").unwrap();
        assert_eq!(BASE64_URL_SAFE.decode(sent).unwrap(), expected.as_bytes(), "{line}, {helper}");
    }

    let (_, writes) = run("service update --detach --registry-auth-rm web", None, "");
    assert!(writes[0].contains("registryAuthFrom=none"), "{writes:?}");
}

#[test]
fn an_old_manager_that_cannot_remove_a_login_is_named() {
    let (output, _) = run("service update --detach --registry-auth-rm web", None, "");
    let error = String::from_utf8_lossy(&output.stderr);

    assert!(!output.status.success());
    assert!(error.contains("upgrade this manager"), "{error}");
}

fn meshctl() -> PathBuf {
    match env::var_os("MESH_BIN_DIR") {
        Some(dir) => Path::new(&dir).join("meshctl"),
        None => env!("CARGO_BIN_EXE_meshctl").into(),
    }
}

/// Runs a command with a helper of this script, and these logins in the environment. Also returns
/// the heads of the requests that write.
fn run(line: &str, helper: Option<&str>, variable: &str) -> (Output, Vec<String>) {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path();
    fs::write(dir.join("stack.yml"), STACK).unwrap();
    fs::write(dir.join("config.json"), CONFIG).unwrap();

    // The shell takes the verb for its script. A new executable could still be open in a fork.
    if let Some(script) = helper {
        symlink("/bin/sh", dir.join("docker-credential-test")).unwrap();
        fs::write(dir.join("get"), script).unwrap();
        fs::write(dir.join("erase"), "").unwrap();
    }

    let socket = dir.join("socket");
    let listener = UnixListener::bind(&socket).unwrap();
    let server = thread::spawn(move || serve(&listener));

    let mut command = Command::new(meshctl());
    command.args(line.split(' ')).current_dir(dir).env_clear();
    command.env("PATH", dir).env("DOCKER_CONFIG", dir).env("DOCKER_AUTH_CONFIG", variable);
    let output = command.env("MESH_HOST", format!("unix://{}", socket.display())).output().unwrap();

    // A connection without a request ends the server.
    drop(UnixStream::connect(&socket));
    (output, server.join().unwrap())
}

fn serve(listener: &UnixListener) -> Vec<String> {
    let service = json!({"ID": "id1", "Version": {"Index": 1},
        "Spec": {"Name": "web", "TaskTemplate": {"ContainerSpec": {"Image": "a.test/web"}}}});
    let mut writes = Vec::new();

    for stream in listener.incoming() {
        let mut stream = BufReader::new(stream.unwrap());
        let mut head = String::new();
        while stream.read_line(&mut head).unwrap() > 2 {}
        let Some(target) = head.split([' ', '?']).nth(1) else { break };

        let length = header(&head, "content-length").map_or(0, |length| length.parse().unwrap());
        stream.read_exact(&mut vec![0; length]).unwrap();

        let is_list = ["/services", "/networks", "/nodes"].iter().any(|it| target.ends_with(it));
        let body = if is_list { &json!([]) } else { &service };

        // A manager of 0.5 answers like this.
        let (status, body) = if head.contains("registryAuthFrom=none") {
            (400, &json!({"message": "unsupported registryAuthFrom value"}))
        } else {
            (200, body)
        };
        let _ = write!(stream.get_mut(), "HTTP/1.1 {status} \r\n\r\n{body}\n");

        if !head.starts_with("GET") {
            writes.push(head);
        }
    }

    writes
}

fn header<'a>(head: &'a str, name: &str) -> Option<&'a str> {
    head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
}
