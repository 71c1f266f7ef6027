//! Tests containers that are granted the node's devices, extra privileges or the node's namespaces.

use mesh_types::{generic::Generic, host_access::AllowedAccess};
use nix::sys::stat::{Mode, SFlag, makedev, mknod};

use super::*;

/// A container on a node that allows privileged tasks.
fn allowed() -> Fixture {
    let mut fixture = Fixture::container(&["sleep", "1000"]);
    let allowed_access = AllowedAccess { privileged: true, devices: Vec::new() };
    fixture.executor = runtimes(ExecutorConfig { allowed_access, ..config(&fixture.dir) });
    fixture
}

/// Creates a device node for `loop-control`, and returns its path. This device suits the tests
/// because containers cannot open it by default, and opening it has no effect.
fn device(fixture: &Fixture) -> String {
    let path = fixture.dir.join("device");
    mknod(&path, SFlag::S_IFCHR, Mode::from_bits_truncate(0o600), makedev(10, 237)).unwrap();
    path.to_string_lossy().into_owned()
}

pub(super) async fn granted_devices_allow_only_the_requested_access() {
    let mut fixture = allowed();
    let requested = format!("{}:/dev/in/here:r", device(&fixture));
    fixture.task.spec.container.host_access.devices = vec![requested.parse().unwrap()];
    let refused = runtimes(config(&fixture.dir)).prepare(&fixture.task, &fixture.context).await;
    assert!(refused.unwrap_err().to_string().contains("not in allow_devices"));
    fixture.start().await;
    assert_eq!(fixture.exec_output("true < /dev/in/here && echo read").await, "read\n");
    let written = fixture.exec_output("true > /dev/in/here").await;
    assert!(written.contains("Operation not permitted"), "{written}");
    fixture.end().await;
}

pub(super) async fn granted_privileges_lift_the_confinement() {
    let mut fixture = allowed();
    fixture.task.spec.container.host_access.privileged = true;
    fixture.start().await;
    for script in [
        "mount -t tmpfs none /tmp",
        "mknod /dev/made c 10 237 && true < /dev/made",
        "grep -q '^sysfs /sys sysfs rw' /proc/mounts && ! grep -q ' /proc/sys ' /proc/mounts",
        // Move into a child cgroup, as an init system does. `exec` must still work, and the cgroup
        // must be removed with the task.
        "cd /sys/fs/cgroup; cd unified 2>/dev/null; mkdir init && echo 1 > init/cgroup.procs",
        "grep -qx 0::/init /proc/self/cgroup",
    ] {
        assert_eq!(fixture.exec_output(&format!("{script} && echo ok")).await, "ok\n", "{script}");
    }
    fixture.end().await;
}

pub(super) async fn granted_namespaces_are_the_nodes() {
    let mut fixture = allowed();
    let host = &mut fixture.task.spec.container.host_access;
    (host.pid, host.ipc, host.uts) = (true, true, true);
    let pid = fixture.start().await;
    for kind in ["pid", "ipc", "uts"] {
        let path = format!("/proc/self/ns/{kind}");
        let inside = fixture.exec_output(&format!("readlink {path}")).await;
        assert_eq!(Path::new(inside.trim()), fs::read_link(path).unwrap());
    }
    fixture.end().await;
    until("the program's end", || !alive(pid)).await;
}

pub(super) async fn granted_cdi_devices_follow_the_reservation() {
    let script = "echo $GPU /dev/gpu*; true < /dev/gpu1 && cat /lib/driver";
    let mut fixture = Fixture::container(&["sh", "-c", script]);
    let (source, driver) = (device(&fixture), fixture.dir.join("driver"));
    let gpu = |name: &str| {
        serde_json::json!({"name": name, "containerEdits": {
            "env": [format!("GPU={name}")],
            "deviceNodes": [{"path": format!("/dev/gpu{name}"), "hostPath": source}],
        }})
    };
    let hook = ["sh", "-c", &format!("echo hooked >> {}", driver.display())];
    let file = serde_json::json!({
        "cdiVersion": "0.5.0",
        "kind": "example.com/gpu",
        "devices": [gpu("0"), gpu("1")],
        "containerEdits": {
            "mounts": [
                {"hostPath": driver, "containerPath": "/lib/driver", "options": ["ro", "bind"]},
            ],
            "hooks": [{"hookName": "createContainer", "path": "/bin/sh", "args": hook}],
        },
    });
    fs::write(&driver, "mounted\n").unwrap();
    fs::write(fixture.dir.join("gpu.json"), file.to_string()).unwrap();
    let cdi_dirs = vec![fixture.dir.clone()];
    fixture.executor = runtimes(ExecutorConfig { cdi_dirs, ..config(&fixture.dir) });
    fixture.task.generic = Generic::parse("gpu=example.com/gpu=1").unwrap();
    assert_eq!(fixture.run().await, "1 /dev/gpu1\nmounted\nhooked\n");
    fixture.end().await;
}

pub(super) async fn tuning_reaches_the_kernel() {
    let script = "nproc; grep -c '/dev/shm .*size=1024k' /proc/mounts; cd /sys/fs/cgroup; \
                  cat cpu.weight cpu/cpu.shares 2>/dev/null";
    let mut fixture = Fixture::container(&["sh", "-c", script]);
    let requested = &mut fixture.task.spec.container;
    requested.shm_bytes = Some(1 << 20);
    requested.tuning.cpu_shares = 512;
    requested.tuning.cpuset_cpus = nix::sched::sched_getcpu().unwrap().to_string();
    let output = fixture.run().await;
    assert!(["1\n1\n512\n", "1\n1\n58\n"].contains(&&*output), "{output}");
    fixture.end().await;
}
