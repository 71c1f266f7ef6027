//! Tests what a shim does on SIGTERM, which every process gets when the machine shuts down.

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use super::*;

fn terminate_shim(fixture: &Fixture) {
    let dir = fixture.executor.files(fixture.id()).unwrap();
    let shim = fs::read_to_string(dir.shim_pid()).unwrap().parse().unwrap();
    kill(Pid::from_raw(shim), Signal::SIGTERM).unwrap();
}

pub(super) async fn sigterm_to_a_shim_sends_the_stop_signal() {
    let script = "trap 'sleep 0.3; echo bye; exit 7' QUIT; trap 'exit 8' USR1; echo ready; \
                  while :; do sleep 0.05; done";
    // The image's stop signal is SIGQUIT. The shim must use it, unless the service sets its own.
    for (signal, code) in [(None, 7), (Some("SIGUSR1"), 8)] {
        let mut fixture = Fixture::container(&["sh", "-c", script]);
        fixture.task.spec.stop_signal = signal.map(str::to_owned);
        fixture.start().await;
        fixture.until_output("ready").await;
        let dir = fixture.executor.files(fixture.id()).unwrap();
        assert!(!dir.is_interrupted());
        terminate_shim(&fixture);
        assert_eq!(fixture.code().await, code);
        assert_eq!(fixture.output().ends_with("bye\n"), signal.is_none());
        assert!(dir.is_interrupted());
        fixture.end().await;
    }
}

pub(super) async fn sigterm_to_a_shim_kills_after_the_grace_period() {
    let grace = Duration::from_millis(300);
    let mut fixture = Fixture::sh("trap '' TERM; echo ready; while :; do sleep 0.1; done");
    fixture.task.spec.stop_grace_period = Some(grace);
    fixture.start().await;
    fixture.until_output("ready").await;
    let from = Instant::now();
    terminate_shim(&fixture);
    assert_eq!(fixture.code().await, 137);
    assert!((grace..DEADLINE).contains(&from.elapsed()), "{:?}", from.elapsed());
    fixture.end().await;
}

pub(super) async fn sigterm_ends_a_shim_whose_task_has_not_started() {
    let fixture = Fixture::container(&["sleep", "1000"]);
    let netns = fixture.prepare().await;
    terminate_shim(&fixture);
    until("the shim's end", || !netns.exists()).await;
    assert!(!fixture.executor.files(fixture.id()).unwrap().is_interrupted());
    fixture.end().await;
}
