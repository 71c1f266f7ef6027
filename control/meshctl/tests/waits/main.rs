//! Runs each command that waits against each way in which its change can fail.
//!
//! `MESH_BIN_DIR` names the directory of another `meshctl`, such as that of a release.

#![allow(clippy::unwrap_used, reason = "a failure of the fixture fails the test")]

mod daemon;
mod import;

use std::{
    env, fs,
    io::{self, BufRead as _, BufReader, Read as _, Write as _},
    os::unix::net::{UnixListener, UnixStream},
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
    sync::Mutex,
    thread,
    time::Duration,
};

use daemon::{Change, Daemon, Fate, Fate::*};

/// A command that polls more often than this keeps waiting, and gets a signal.
const POLLS_MAX: u32 = 5;

const REQUEST: &[Fate] = &[Refused];
const WAIT: &[Fate] = &[QuorumLost, NeverEnds, Interrupted];
const FAILURE: &[Fate] = &[Fails, FailsUnread];
const TASKS: &[Fate] = &[DaemonRestarts, Unhealthy, NodeCrashes, NodeIsLost, CrashLoop];
const SERVICE: &[Fate] = &[Replaced, Removed, Recreated];
const WRITE: &[Fate] = &[ReplacedAtOnce, LabelOverwritten, LabelAdded];
const ROLLOUT: &[Fate] = &[Paused, RollbackPaused, ScaledToZero];
const UNDONE: &[Fate] = &[RolledBack, RolledBackAtOnce, RolledBackAndCleared];
const VERDICT: &[Fate] = &[CanaryBad, CanaryOpen, CanaryIdle, CanaryUncounted];

const UPDATE: &[&[Fate]] = &[REQUEST, WRITE, WAIT, FAILURE, TASKS, SERVICE, ROLLOUT, UNDONE];
const ROLLBACK: &[&[Fate]] = &[REQUEST, WRITE, WAIT, FAILURE, TASKS, SERVICE, ROLLOUT];
const JOB: &[&[Fate]] = &[REQUEST, WRITE, WAIT, FAILURE, SERVICE];
const VOLUME: &[&[Fate]] = &[REQUEST, WAIT, FAILURE, TASKS];
const PLAIN: &[&[Fate]] = &[REQUEST, WAIT];
const STREAM: &[&[Fate]] = &[REQUEST, FAILURE];
/// An import promises that its group runs, not a version: the operator may repair it meanwhile.
const IMPORT: &[&[Fate]] = &[
    REQUEST,
    WAIT,
    FAILURE,
    &[Unhealthy, NodeCrashes, CrashLoop, RolledBack, ScaledToZero, Removed],
];

const CREATE: &str = "service create --no-resolve-image --name s_web web";
const DEPLOY: &str = "stack deploy --resolve-image never -c web.yml s";
const DEPEND: &str = "stack deploy --resolve-image never -c web.yml -c front.yml --detach s";
const PRUNE: &str = "stack deploy --resolve-image never -c alone.yml --prune --detach s";
const SERVICES: &str = "/services/";

const FILES: [(&str, &str); 4] = [
    ("alone.yml", "services: {front: {image: a}}"),
    ("web.yml", "services: {web: {image: web}}"),
    ("front.yml", "services: {front: {image: a, depends_on: {web: {condition: service_healthy}}}}"),
    ("rows.tar", "rows"),
];

/// A command, what it waits for, the path that it polls, and the fates to try besides success.
type Row = (&'static str, Change, &'static str, &'static [&'static [Fate]]);

const TABLE: &[Row] = &[
    (CREATE, Change::Update, SERVICES, UPDATE),
    (CREATE, Change::Job, SERVICES, JOB),
    ("service update --force s_web", Change::Update, SERVICES, UPDATE),
    ("service update --force s_web", Change::Job, SERVICES, JOB),
    ("service update --canary 10% s_web", Change::Canary, SERVICES, UPDATE),
    ("service update --rollback s_web", Change::Rollback, SERVICES, ROLLBACK),
    ("service update --label-add a=b s_web", Change::Rollback, SERVICES, ROLLBACK),
    ("service rollback s_web", Change::Rollback, SERVICES, ROLLBACK),
    ("service scale s_web=1", Change::Update, SERVICES, UPDATE),
    ("service scale s_web=1", Change::Canary, SERVICES, &[&[StableDown]]),
    ("service promote s_web", Change::Canary, SERVICES, UPDATE),
    ("service promote --if-good s_web", Change::Canary, SERVICES, &[VERDICT, UNDONE]),
    ("service canary --check s_web", Change::Canary, SERVICES, &[VERDICT]),
    ("service rebalance", Change::Update, "/mesh/rebalance", &[REQUEST, WAIT, FAILURE, &[Removed]]),
    (DEPLOY, Change::Update, SERVICES, UPDATE),
    (DEPLOY, Change::Job, SERVICES, JOB),
    (DEPEND, Change::Update, SERVICES, UPDATE),
    (DEPEND, Change::Job, SERVICES, JOB),
    (DEPEND, Change::Canary, SERVICES, &[&[CanaryIdle, StableDown]]),
    (PRUNE, Change::Removal, "/tasks/", PLAIN),
    ("stack rm s", Change::Removal, "/tasks/", PLAIN),
    ("wait service s_web", Change::Update, SERVICES, UPDATE),
    ("wait service s_web", Change::Rollback, SERVICES, ROLLBACK),
    ("wait service s_web", Change::Job, SERVICES, JOB),
    ("wait service --for updated s_web", Change::Update, SERVICES, UPDATE),
    (
        "wait service --for good s_web",
        Change::Canary,
        SERVICES,
        &[VERDICT, SERVICE, ROLLOUT, UNDONE],
    ),
    ("wait service --for removed s_web", Change::Removal, SERVICES, PLAIN),
    ("wait node w1", Change::Update, "/nodes/", PLAIN),
    ("volume use rows w1", Change::Update, SERVICES, VOLUME),
    ("volume move rows w1", Change::Update, SERVICES, VOLUME),
    ("volume backup rows rows.tar", Change::Update, SERVICES, VOLUME),
    ("volume restore --force rows rows.tar", Change::Update, SERVICES, VOLUME),
    ("node update --availability drain --move-volumes w1", Change::Update, SERVICES, VOLUME),
    ("swarm ca --rotate", Change::Update, "/swarm", PLAIN),
    ("swarm rotate-gossip-key", Change::Update, "/mesh/status", PLAIN),
    ("network rotate-keys", Change::Update, "/mesh/network-paths", PLAIN),
    ("import swarm --from HOST --cut-over s_web", Change::CutOver, SERVICES, IMPORT),
    ("import swarm --from HOST --undo s_web", Change::Undo, SERVICES, IMPORT),
    ("image pull web", Change::Update, SERVICES, STREAM),
    ("image push web", Change::Update, SERVICES, STREAM),
    ("image load -i rows.tar", Change::Update, SERVICES, STREAM),
];

/// The commands whose help speaks of waiting, and that have no row. A lab needs real machines, so
/// its table is in `tests/src/cases/pipeline/labs.rs`. The others wait for no change.
const ELSEWHERE: &[&str] = &["lab up", "trace"];

/// A machine admits one import at a time.
static IMPORTING: Mutex<()> = Mutex::new(());

#[test]
fn each_command_whose_help_speaks_of_waiting_has_a_row() {
    let mut missing = Vec::new();
    let mut commands = vec![String::new()];

    while let Some(command) = commands.pop() {
        let output = Command::new(meshctl()).args(command.split_whitespace()).arg("-h").output();
        let help = String::from_utf8(output.unwrap().stdout).unwrap().to_lowercase();

        let rows = help.lines().filter_map(|line| line.strip_prefix("  ")?.split_once("  "));
        let verbs =
            rows.filter(|(verb, _)| verb.starts_with(char::is_alphabetic) && !verb.contains(' '));
        let known = commands.len();
        commands.extend(verbs.map(|(verb, _)| format!("{command}{verb} ")));

        let is_leaf = commands.len() == known;
        let waits = ["wait", "--detach", "--timeout"].iter().any(|word| help.contains(word));
        if is_leaf && waits && !TABLE.iter().any(|(line, ..)| line.starts_with(command.trim())) {
            missing.push(command.trim().to_owned());
        }
    }

    missing.sort();
    assert_eq!(missing, ELSEWHERE);
}

#[test]
fn only_a_change_that_succeeds_exits_with_zero() {
    let mut wrong = Vec::new();

    for &(line, change, clock, groups) in TABLE {
        let mut fates = groups.concat();
        fates.push(Succeeds);
        fates.retain(|fate| can_meet(line, *fate));

        let start = |fate| (fate, thread::spawn(move || run(line, change, clock, fate)));
        let runs = Vec::from_iter(fates.into_iter().map(start));
        for (fate, running) in runs {
            let output = running.join().unwrap();
            let is_right = match fate {
                Succeeds | DaemonRestarts | LabelAdded => output.status.success(),
                // A panic or a usage error would pass for the wrong reason.
                _ => matches!(output.status.code(), None | Some(1 | 2 | 130)),
            };

            if !is_right {
                let error = String::from_utf8_lossy(&output.stderr);
                wrong.push(format!("{line} ({change:?}), {fate:?}: {}: {error:?}", output.status));
            }
        }
    }
    assert!(wrong.is_empty(), "{} are wrong:\n{}", wrong.len(), wrong.join("\n"));
}

#[test]
fn a_verdict_sets_the_exit_status_only_on_request() {
    for (line, fate, status, words) in [
        ("service canary --check s_web", CanaryBad, 1, "is bad"),
        ("service canary --check --format json s_web", CanaryOpen, 2, "is undecided"),
        ("service promote --if-good s_web", CanaryBad, 1, "is bad"),
        ("service promote --if-good s_web", CanaryUncounted, 2, "w1 has not reported"),
        ("wait service --for good --timeout 1ms s_web", CanaryOpen, 124, "is undecided"),
        ("service canary s_web", CanaryBad, 0, ""),
        ("service promote -d s_web", CanaryBad, 0, "warning: the canary of service s_web is bad"),
    ] {
        let output = run(line, Change::Canary, SERVICES, fate);

        assert_eq!(output.status.code(), Some(status), "{line}: {output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(words), "{line}: {output:?}");
    }
}

#[test]
fn a_failed_wait_names_its_cause() {
    for (line, fate, words) in [
        ("service update --force s_web", ReplacedAtOnce, "has replaced this one"),
        ("service update --canary 10% s_web", LabelOverwritten, "overwritten Labels.mesh.canary"),
        ("wait service s_web", RolledBackAtOnce, "`meshctl service update s_web`"),
        ("service scale s_web=1", Autoscaled, "is autoscaled now"),
        ("service scale s_web=1", ScaledToZero, "another update has scaled"),
    ] {
        let output = run(line, Change::Update, SERVICES, fate);

        assert_eq!(output.status.code(), Some(1), "{line}: {output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(words), "{line}: {output:?}");
    }
}

/// Some fates need a request, or one that writes a spec.
fn can_meet(line: &str, fate: Fate) -> bool {
    match fate {
        Refused | ReplacedAtOnce => !only_watches(line),
        LabelOverwritten => !only_watches(line) && !line.starts_with("service promote"),
        _ => true,
    }
}

fn only_watches(line: &str) -> bool {
    line.starts_with("wait ")
}

fn meshctl() -> PathBuf {
    match env::var_os("MESH_BIN_DIR") {
        Some(dir) => Path::new(&dir).join("meshctl"),
        None => env!("CARGO_BIN_EXE_meshctl").into(),
    }
}

fn run(line: &str, change: Change, clock: &'static str, fate: Fate) -> Output {
    let daemon = Daemon { change, fate, clock, polls: only_watches(line).then_some(0) };
    let _turn = daemon.imports().then(|| IMPORTING.lock().unwrap());

    let dir = tempfile::tempdir().unwrap();
    for (name, text) in FILES {
        fs::write(dir.path().join(name), text).unwrap();
    }
    let socket = dir.path().join("socket");
    let listener = UnixListener::bind(&socket).unwrap();

    let host = format!("unix://{}", socket.display());
    let words = line.split(' ').map(|word| word.replace("HOST", &host));

    let mut command = Command::new(meshctl());
    command.args(words).current_dir(&dir).env_clear().env("HOME", dir.path());
    command.env("MESH_HOST", &host);
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    if fate == FailsUnread {
        child.stdout = None;
    }

    let pid = child.id();
    let server = thread::spawn(move || serve(&listener, daemon, pid));
    let output = child.wait_with_output().unwrap();

    // A connection without a request ends the server, unless it has ended already.
    drop(UnixStream::connect(&socket));
    server.join().unwrap();
    output
}

fn serve(listener: &UnixListener, mut daemon: Daemon, pid: u32) {
    for stream in listener.incoming() {
        let mut stream = BufReader::new(stream.unwrap());
        let Some((method, target)) = read_request(&mut stream) else { return };
        let (status, body) = daemon.answer(&method, &target);

        if daemon.polls > Some(POLLS_MAX) {
            let signal = if daemon.fate == Interrupted { "INT" } else { "KILL" };
            Command::new("sh").args(["-c", &format!("kill -{signal} {pid}")]).status().unwrap();
            // The connection stays open, so that only the signal ends the command.
            stream.get_ref().set_read_timeout(Some(Duration::from_secs(20))).unwrap();
            let _ = io::copy(&mut stream, &mut io::sink());
            return;
        }

        let mut response =
            format!("HTTP/1.1 {status} \r\nmesh-volume-services: s_web\r\n\r\n{body}\n");
        // A stream of progress has its status before its result.
        if body["status"].is_string() && FAILURE.contains(&daemon.fate) {
            response += "{\"error\": \"scripted\"}\n";
        }
        let _ = stream.get_mut().write_all(response.as_bytes());
    }
}

/// Returns the method and the target.
fn read_request(stream: &mut BufReader<UnixStream>) -> Option<(String, String)> {
    let mut request = String::new();
    while stream.read_line(&mut request).ok()? > 2 {}

    let header = request.lines().find_map(|line| line.strip_prefix("content-length: "));
    let length = header.unwrap_or("0").parse().ok()?;
    stream.by_ref().take(length).read_to_string(&mut request).ok()?;
    if request.contains("transfer-encoding: chunked") {
        while stream.read_line(&mut request).ok()? > 2 {}
    }

    let mut words = request.split(' ');
    let method = words.next()?;
    let target = words.next()?;
    Some((method.to_owned(), target.to_owned()))
}
