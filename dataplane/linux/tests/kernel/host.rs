//! Helpers for the test machine: commands, namespaces and timeouts.

use std::{
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use mesh_linux::netns::Netns;

/// The timeout for something that should happen at once. It is longer in virtual machines, which
/// are slow without KVM.
pub(crate) fn timeout() -> Duration {
    Duration::from_secs(if in_vm() { 60 } else { 10 })
}

/// Whether the tests run in one of the virtual machines that `cargo xtask test` starts.
pub(crate) fn in_vm() -> bool {
    std::env::var_os("MESH_TEST_VM").is_some()
}

/// Runs a shell command and returns its output. Panics if it fails.
pub(crate) fn sh(command: &str) -> String {
    let output = Command::new("sh").args(["-c", command]).output().expect("sh");
    assert!(
        output.status.success(),
        "`{command}`: {}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Runs `ip` with these arguments.
pub(crate) fn ip(args: &str) -> String {
    sh(&format!("ip {args}"))
}

/// Sends one ping from a namespace.
pub(crate) fn ping(netns: &str, to: &str) -> String {
    ip(&format!("netns exec {netns} ping -n -c1 -W{} {to}", timeout().as_secs()))
}

/// Counts the lines of a command's output that contain the text.
pub(crate) fn count(command: &str, text: &str) -> usize {
    sh(command).lines().filter(|line| line.contains(text)).count()
}

/// Runs `work` on a thread inside a namespace. Sockets that it opens stay in that namespace.
pub(crate) fn inside<T: Send>(netns: &str, work: impl FnOnce() -> T + Send) -> T {
    let netns = Netns::open(&Path::new("/run/netns").join(netns)).expect("a namespace");
    netns.run(|| Ok(work())).unwrap()
}

/// Waits until the condition holds. Panics after the timeout.
pub(crate) fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + timeout();
    while !condition() {
        assert!(Instant::now() < deadline, "not within {:?}: {what}", timeout());
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Runs a future of the engine on the calling thread.
pub(crate) fn block_on<T>(work: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.unwrap().block_on(work)
}
