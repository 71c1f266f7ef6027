//! Tests of terminals, and of clients attached to a task's program.

use mesh_executor::ExecSession;
use mesh_types::container::Container;

use super::*;

/// Reads until `text` has arrived, and returns all that was read.
async fn read_until(session: &mut ExecSession, text: &str) -> String {
    let mut output = String::new();
    while !output.contains(text) {
        let mut chunk = vec![0; 4096];
        let read = tokio::time::timeout(DEADLINE, session.stdout.read(&mut chunk)).await;
        let length = read.unwrap_or_else(|_| panic!("{text:?} did not arrive after {output:?}"));
        let length = length.unwrap_or(0);
        assert!(length > 0, "{text:?} did not arrive before EOF: {output:?}");
        output.push_str(&String::from_utf8_lossy(&chunk[..length]));
    }
    output
}

pub(super) async fn commands_have_terminals() {
    for fixture in [Fixture::new(&["sleep", "1000"]), Fixture::container(&["sleep", "1000"])] {
        fixture.start().await;
        let script = "tty; stty size; echo $TERM; echo to stderr >&2; exec sh";
        let spec = ExecSpec {
            argv: strings(&["sh", "-c", script]),
            env: vec!["PS1=ready>".into()],
            tty: Some((100, 40)),
            ..ExecSpec::default()
        };
        let mut session = fixture.executor.exec(fixture.id(), spec).await.unwrap();
        let output = read_until(&mut session, "ready>").await;
        let lines: Vec<_> = output.lines().collect();
        assert!(lines[0].starts_with("/dev/pts/"), "{output:?}");
        assert_eq!(lines[1..4], ["40 100", "xterm", "to stderr"], "{output:?}");
        session.terminal.as_ref().unwrap().resize(80, 25).unwrap();
        session.stdin.write_all(b"stty size\n").await.unwrap();
        read_until(&mut session, "25 80").await;
        // Ctrl-C goes to the foreground command, not to the shell.
        session.stdin.write_all(b"sleep 1000\n").await.unwrap();
        read_until(&mut session, "sleep 1000").await;
        let procs = cgroup_parent().join(fixture.id().to_string()).join("task/cgroup.procs");
        let sleeps = || {
            let ids = fs::read_to_string(&procs).unwrap();
            let names = ids.lines().map(|id| fs::read_to_string(format!("/proc/{id}/comm")));
            names.filter(|name| name.as_ref().is_ok_and(|name| name == "sleep\n")).count()
        };
        until("the foreground command", || sleeps() == 2).await;
        session.stdin.write_all(b"\x03echo $((6 * 7))\n").await.unwrap();
        read_until(&mut session, "42").await;
        session.stdin.write_all(b"exit 7\n").await.unwrap();
        assert_eq!(session.control.wait().await.unwrap(), 7);
        let missing =
            ExecSpec { argv: strings(&["nosuch"]), tty: Some((0, 0)), ..ExecSpec::default() };
        let mut missing = fixture.executor.exec(fixture.id(), missing).await.unwrap();
        let message = missing.control.wait().await.unwrap_err().to_string();
        assert_eq!(message, "exec: \"nosuch\": executable file not found in $PATH");
        fixture.end().await;
    }
}

pub(super) async fn commands_run_as_other_users() {
    let fixture = Fixture::container(&["sleep", "1000"]);
    fixture.start().await;
    let run = async |user: &str| {
        let spec = ExecSpec {
            argv: strings(&["sh", "-c", "id -u; id -g; echo $HOME"]),
            user: Some(user.to_owned()),
            ..ExecSpec::default()
        };
        let mut session = fixture.executor.exec(fixture.id(), spec).await.unwrap();
        let mut out = String::new();
        session.stdout.read_to_string(&mut out).await.unwrap();
        session.control.wait().await.map(|code| (code, out)).map_err(|error| error.to_string())
    };
    assert_eq!(run("app").await, Ok((0, "1000\n1001\n/home/app\n".into())));
    assert_eq!(run("77:log").await, Ok((0, "77\n4\n/\n".into())));
    let missing = "unable to find user nobody: no matching entries in passwd file";
    assert_eq!(run("nobody").await, Err(missing.into()));
    fixture.end().await;
}

pub(super) async fn clients_attach_to_a_programs_terminal() {
    let mut fixture = Fixture::container(&["sh"]);
    fixture.task.spec.env = vec!["PS1=ready>".into()];
    fixture.task.spec.container = Container { tty: true, stdin: true, ..Container::default() };
    fixture.start().await;
    let mut first = fixture.executor.attach(fixture.id()).await.unwrap();
    fixture.executor.resize(fixture.id(), (90, 30)).await.unwrap();
    first.stdin.write_all(b"stty size; tty\n").await.unwrap();
    read_until(&mut first, "30 90\r\n/dev/pts/").await;
    // A client that detaches does not stop the task.
    drop(first);
    let mut second = fixture.executor.attach(fixture.id()).await.unwrap();
    second.stdin.write_all(b"seq 100000\n").await.unwrap();
    read_until(&mut second, "\r\n100000\r\n").await;
    second.stdin.write_all(b"printf 'not a whole %s' line; exit 9\n").await.unwrap();
    assert_eq!(second.control.wait().await.unwrap(), 9);
    assert_eq!(fixture.code().await, 9);
    let output = fixture.output();
    assert!(output.contains("\r\n99999\r\n") && output.ends_with("not a whole line"));
    fixture.end().await;
}

pub(super) async fn attached_clients_receive_both_streams_to_the_end() {
    let mut fixture = Fixture::container(&["sh", "-c", "read line; echo $line; echo no >&2"]);
    fixture.task.spec.container.stdin = true;
    fixture.start().await;
    let mut session = fixture.executor.attach(fixture.id()).await.unwrap();
    assert!(fixture.executor.resize(fixture.id(), (9, 9)).await.is_err());
    session.stdin.write_all(b"yes\n").await.unwrap();
    let (mut out, mut err) = (String::new(), String::new());
    session.stdout.read_to_string(&mut out).await.unwrap();
    session.stderr.read_to_string(&mut err).await.unwrap();
    assert_eq!((&*out, &*err), ("yes\n", "no\n"));
    assert_eq!(session.control.wait().await.unwrap(), 0);
    fixture.end().await;
}

pub(super) async fn attached_clients_that_do_not_read_are_disconnected() {
    let fixture = Fixture::container(&["sh", "-c", "while echo tick; do sleep 0.1; done"]);
    fixture.start().await;
    let ExecSession { stdout, stderr, mut control, .. } =
        fixture.executor.attach(fixture.id()).await.unwrap();
    drop((stdout, stderr));
    let error = tokio::time::timeout(DEADLINE, control.wait()).await.unwrap().unwrap_err();
    assert!(error.to_string().contains("attach again"), "{error}");
    fixture.end().await;
}
