//! Tests of `exec`.

use super::*;

pub(super) async fn exec_joins_the_task() {
    let mut fixture = Fixture::sh("echo ready; exec sleep 1000");
    fixture.task.spec.env = vec!["COLOUR=blue".into()];
    let pid = fixture.start().await;
    for kind in ["net", "mnt", "pid", "uts", "ipc", "cgroup"] {
        let (code, out, err) =
            fixture.exec(&["readlink", &format!("/proc/self/ns/{kind}")], b"").await;
        assert_eq!((code, err.as_str()), (0, ""));
        let task = fs::read_link(format!("/proc/{pid}/ns/{kind}")).unwrap();
        assert_eq!(out.trim(), task.to_string_lossy(), "{kind}");
    }
    let script = "cat; echo $COLOUR >&2; hostname; exit 5";
    let (code, out, err) = fixture.exec(&["sh", "-c", script], b"from stdin\n").await;
    assert_eq!((code, out.as_str(), err.as_str()), (5, "from stdin\nbox\n", "blue\n"));
    let spec = ExecSpec {
        argv: strings(&["sh", "-c", "echo $COLOUR; pwd"]),
        env: vec!["COLOUR=red".into()],
        dir: Some("/usr".into()),
        ..ExecSpec::default()
    };
    let mut session = fixture.executor.exec(fixture.id(), spec).await.unwrap();
    let mut out = String::new();
    session.stdout.read_to_string(&mut out).await.unwrap();
    assert_eq!(out, "red\n/usr\n");
    assert_eq!(session.control.wait().await.unwrap(), 0);
    // Send much more than a pipe holds, in both directions at once. It must not deadlock.
    let mut session = fixture
        .executor
        .exec(fixture.id(), ExecSpec { argv: strings(&["cat"]), ..ExecSpec::default() })
        .await
        .unwrap();
    let data = vec![b'x'; 1 << 20];
    let (mut stdin, mut stdout) = (session.stdin, session.stdout);
    let sent = data.len();
    let writer = tokio::spawn(async move { stdin.write_all(&data).await });
    let mut echoed = Vec::new();
    stdout.read_to_end(&mut echoed).await.unwrap();
    writer.await.unwrap().unwrap();
    assert_eq!(echoed.len(), sent);
    assert_eq!(session.control.wait().await.unwrap(), 0);
    fixture.end().await;
}

pub(super) async fn exec_signals_and_hangup() {
    let fixture = Fixture::new(&["sleep", "1000"]);
    fixture.start().await;
    let script = "trap 'exit 42' INT; echo $$; while :; do sleep 0.05; done";
    let spec = ExecSpec { argv: strings(&["sh", "-c", script]), ..ExecSpec::default() };
    let mut session = fixture.executor.exec(fixture.id(), spec.clone()).await.unwrap();
    let mut byte = [0];
    session.stdout.read_exact(&mut byte).await.unwrap();
    session.control.signal(2).await.unwrap();
    assert_eq!(session.control.wait().await.unwrap(), 42);
    // When a client disconnects, its process and that process's descendants are killed.
    let script = "sleep 1234 & (sleep 1234; true) & echo; wait";
    let spec = ExecSpec { argv: strings(&["sh", "-c", script]), ..ExecSpec::default() };
    let mut session = fixture.executor.exec(fixture.id(), spec).await.unwrap();
    session.stdout.read_exact(&mut byte).await.unwrap();
    let procs = cgroup_parent().join(fixture.id().to_string()).join("task/cgroup.procs");
    let count = || fs::read_to_string(&procs).unwrap().lines().count();
    assert!(count() > 2);
    drop(session);
    until("the end of the exec", || count() == 2).await;
    fixture.end().await;
}

pub(super) async fn exec_errors() {
    let fixture = Fixture::new(&["sleep", "1000"]);
    let id = fixture.id();
    let spec = |argv: &[&str]| ExecSpec { argv: strings(argv), ..ExecSpec::default() };
    let absent = fixture.executor.exec(id, spec(&["true"])).await.unwrap_err();
    assert!(absent.to_string().contains("not running on this node"), "{absent}");
    fixture.prepare().await;
    let mut early = fixture.executor.exec(id, spec(&["true"])).await.unwrap();
    assert!(early.control.wait().await.unwrap_err().to_string().contains("not running"));
    fixture.executor.start(id).await.unwrap();
    let mut missing = fixture.executor.exec(id, spec(&["nosuch"])).await.unwrap();
    let message = missing.control.wait().await.unwrap_err().to_string();
    assert_eq!(message, "exec: \"nosuch\": executable file not found in $PATH");
    let mut missing = fixture.executor.exec(id, spec(&["nosuch"])).await.unwrap();
    assert_eq!(missing.control.started().await.unwrap_err().to_string(), message);
    let nowhere = ExecSpec { dir: Some("/nowhere".into()), ..spec(&["true"]) };
    for (spec, cause) in [
        (spec(&["nosuch"]), mesh_types::Cause::FileNotFound),
        (nowhere, mesh_types::Cause::FileNotFound),
        (spec(&["/dev/null"]), mesh_types::Cause::Other),
    ] {
        let mut failed = fixture.executor.exec(id, spec).await.unwrap();
        assert_eq!(failed.control.wait().await.unwrap_err().cause(), cause);
    }
    let mut short = fixture.executor.exec(id, spec(&["sh", "-c", "exit 3"])).await.unwrap();
    short.control.started().await.unwrap();
    assert_eq!(short.control.wait().await.unwrap(), 3);
    let huge = "x".repeat(300 * 1024);
    assert!(fixture.executor.exec(id, spec(&["echo", &huge])).await.is_err());
    // The task is unaffected.
    assert_eq!(fixture.exec(&["true"], b"").await.0, 0);
    fixture.end().await;
}

pub(super) async fn a_hung_exec_does_not_block_the_shim() {
    let fixture = Fixture::new(&["sleep", "1000"]);
    fixture.start().await;
    // Freeze the task's cgroup, so that the command hangs before its exec, as it would on an
    // unresponsive file system. The shim must still answer other requests.
    let freeze = cgroup_parent().join(fixture.id().to_string()).join("task/cgroup.freeze");
    fs::write(&freeze, "1").unwrap();
    let spec = ExecSpec { argv: strings(&["sh", "-c", "exit 3"]), ..ExecSpec::default() };
    let mut session = fixture.executor.exec(fixture.id(), spec).await.unwrap();
    fixture.executor.signal(fixture.id(), libc::SIGCONT).await.unwrap();
    fs::write(&freeze, "0").unwrap();
    assert_eq!(session.control.wait().await.unwrap(), 3);
    fixture.end().await;
}
