//! Tests of containers. They use a small image with busybox, two users and a default command.

use std::{
    fs::{File, Permissions},
    os::unix::fs::{PermissionsExt, symlink},
    sync::OnceLock,
};

use async_trait::async_trait;
use mesh_executor::{Image, Images};
use mesh_types::container::Ulimit;
use nix::sys::{
    signal::{Signal, kill},
    stat::{Mode, SFlag, makedev, mknod},
};

use super::*;

/// The capabilities that Docker gives a container, as /proc shows them.
const CAPABILITIES: &str = "00000000a80425fb";

/// A fake image store, in which an image's name is the path of its directory.
pub(super) struct Busybox;

#[async_trait]
impl Images for Busybox {
    async fn find(&self, task: &TaskAssignment) -> Result<Image, String> {
        let dir = Path::new(&task.spec.image);
        let config = fs::read(dir.join("config.json")).map_err(|error| error.to_string())?;
        let config = serde_json::from_slice(&config).map_err(|error| error.to_string())?;
        // Include the empty layer twice. Real images do that too, since builders write the same
        // empty layer for each step that changes nothing.
        let layers = ["empty", "lower", "empty", "upper"].map(|layer| dir.join(layer));
        Ok(Image { config, layers: layers.into() })
    }

    fn release(&self, _: TaskId) {}
}

static IMAGE: OnceLock<PathBuf> = OnceLock::new();

/// The name of the busybox test image. The first call creates the image.
fn image() -> String {
    let make = || {
        let dir = std::env::temp_dir().join(format!("mesh-executor-{}-image", std::process::id()));
        let (bin, etc) = (dir.join("lower/bin"), dir.join("upper/etc"));
        let others = ["empty", "lower/home/app", "lower/etc"].map(|path| dir.join(path));
        for path in others.iter().chain([&bin, &etc]) {
            fs::create_dir_all(path).unwrap();
        }
        let path = std::env::var_os("PATH").unwrap();
        let busybox =
            std::env::split_paths(&path).map(|dir| dir.join("busybox")).find(|file| file.exists());
        fs::copy(busybox.expect("busybox is installed"), bin.join("busybox")).unwrap();
        let list = std::process::Command::new(bin.join("busybox")).arg("--list").output().unwrap();
        for name in String::from_utf8(list.stdout).unwrap().lines().filter(|n| *n != "busybox") {
            symlink("busybox", bin.join(name)).unwrap();
        }
        fs::create_dir(dir.join("lower/tmp")).unwrap();
        fs::set_permissions(dir.join("lower/tmp"), Permissions::from_mode(0o1777)).unwrap();
        let passwd = "root:x:0:0::/root:/bin/sh\napp:x:1000:1001::/home/app:/bin/sh\n";
        fs::write(etc.join("passwd"), passwd).unwrap();
        // `/etc/group` is a link that tries to climb above the root. It must resolve inside the
        // image.
        fs::write(dir.join("lower/groups"), "root:x:0:\napp:x:1001:\nlog:x:4:app\n").unwrap();
        symlink("/../../groups", etc.join("group")).unwrap();
        // Make `/etc/resolv.conf` a dangling symlink. Some real images have one, and create its
        // target only when the container starts.
        symlink("/run/resolv.conf", etc.join("resolv.conf")).unwrap();
        fs::write(etc.join("mtab"), "what its builder had mounted\n").unwrap();
        symlink("../srv/./site/conf", etc.join("site")).unwrap();
        symlink("/srv", dir.join("lower/sites")).unwrap();
        let config = serde_json::json!({
            "architecture": "amd64",
            "os": "linux",
            "rootfs": { "type": "layers", "diff_ids": [] },
            "config": {
                "Cmd": ["sh", "-c", "echo from the image"],
                "Env": ["COLOUR=green"],
                "StopSignal": "SIGQUIT",
            },
        });
        fs::write(dir.join("config.json"), config.to_string()).unwrap();
        dir
    };
    IMAGE.get_or_init(make).to_string_lossy().into_owned()
}

pub(super) fn remove_image() {
    if let Some(dir) = IMAGE.get() {
        fs::remove_dir_all(dir).unwrap();
    }
}

impl Fixture {
    pub(super) fn container(argv: &[&str]) -> Self {
        let mut fixture = Self::new(argv);
        (fixture.task.spec.runtime, fixture.task.spec.image) = (Runtime::Oci, image());
        fixture
    }

    /// A container that runs `script`, from a copy of the test image whose default user is `user`.
    fn container_as(user: &str, script: &str) -> Self {
        let fixture = Self::container(&["sh", "-c", script]);
        let dir = fixture.dir.join("image");
        fs::create_dir(&dir).unwrap();
        let from = PathBuf::from(&fixture.task.spec.image);
        for layer in ["empty", "lower", "upper"] {
            symlink(from.join(layer), dir.join(layer)).unwrap();
        }
        let config = fs::read_to_string(from.join("config.json")).unwrap();
        let with_user = format!("\"config\":{{\"User\":\"{user}\",");
        fs::write(dir.join("config.json"), config.replace("\"config\":{", &with_user)).unwrap();
        let mut fixture = fixture;
        fixture.task.spec.image = dir.to_string_lossy().into_owned();
        fixture
    }

    pub(super) async fn exec_output(&self, script: &str) -> String {
        let (_, out, err) = self.exec(&["sh", "-c", script], b"").await;
        out + &err
    }
}

pub(super) async fn a_container_runs_and_exits() {
    let fixture = Fixture::container(&[]);
    assert_eq!(fixture.run().await, "from the image\n");
    fixture.end().await;
    let mut fixture = Fixture::container(&["sh", "-c", "echo $COLOUR; pwd; hostname; exit 3"]);
    fixture.task.spec.env = vec!["COLOUR=blue".into()];
    fixture.task.spec.dir = Some("/made/for/it".into());
    fixture.start().await;
    assert_eq!(fixture.code().await, 3);
    assert_eq!(fixture.output(), "blue\n/made/for/it\nbox\n");
    fixture.end().await;
}

pub(super) async fn a_container_is_stopped() {
    let script = "trap 'echo bye; exit 7' QUIT; echo ready; while :; do sleep 0.05; done";
    let fixture = Fixture::container(&["sh", "-c", script]);
    let pid = fixture.start().await;
    fixture.until_output("ready").await;
    // Pass no signal, so that the container is stopped with its image's stop signal.
    fixture.executor.stop(fixture.id(), None, DEADLINE).await.unwrap();
    assert_eq!(fixture.code().await, 7);
    assert!(fixture.output().ends_with("bye\n") && !alive(pid));
    fixture.end().await;
    // As in Docker, the program is PID 1, and so ignores signals that it does not handle.
    let fixture = Fixture::container(&["sleep", "1000"]);
    fixture.start().await;
    fixture.executor.stop(fixture.id(), Some(15), Duration::from_millis(200)).await.unwrap();
    assert_eq!(fixture.code().await, 137);
    fixture.end().await;
}

pub(super) async fn a_lost_container_is_ended() {
    // The container must end when its shim is killed. The second script changes its user, which
    // clears the parent-death signal, so the executor has to kill it.
    for script in ["echo ready; exec sleep 1000", "exec su app -c 'echo ready; exec sleep 1000'"] {
        let fixture = Fixture::container(&["sh", "-c", script]);
        let pid = fixture.start().await;
        fixture.until_output("ready").await;
        let dir = fixture.dir.join("tasks").join(fixture.id().to_string());
        let shim: i32 = fs::read_to_string(dir.join("shim.pid")).unwrap().parse().unwrap();
        kill(nix::unistd::Pid::from_raw(shim), Signal::SIGKILL).unwrap();
        let lost = fixture.executor.wait(fixture.id()).await;
        assert!(matches!(lost, Err(ExecutorError::Lost(_))), "{lost:?}");
        until("the container's end", || !alive(pid)).await;
        fixture.end().await;
    }
}

pub(super) async fn containers_are_confined() {
    let status = "grep -E '^(Cap|Seccomp:|NoNew)' /proc/self/status";
    let expected = |effective: &str| {
        let none = "0".repeat(16);
        format!(
            "CapInh:\t{none}\nCapPrm:\t{effective}\nCapEff:\t{effective}\nCapBnd:\t{CAPABILITIES}\n\
             CapAmb:\t{none}\nNoNewPrivs:\t0\nSeccomp:\t2\n"
        )
    };
    for (user, effective) in [("", CAPABILITIES), ("app", "0000000000000000")] {
        let fixture = Fixture::container_as(user, &format!("{status}; exec sleep 1000"));
        fixture.start().await;
        fixture.until_output("Seccomp").await;
        assert_eq!(fixture.output(), expected(effective), "{user}");
        assert_eq!(fixture.exec_output(status).await, expected(effective), "exec as {user}");
        fixture.end().await;
    }
    let fixture = Fixture::container(&["sleep", "1000"]);
    fixture.start().await;
    for call in ["unshare -m true", "unshare -U true", "chroot / unshare -U true"] {
        let answer = fixture.exec_output(call).await;
        assert!(answer.contains("Operation not permitted"), "{call}: {answer}");
    }
    // A shim runs the daemon's own binary. The shim's `/proc/PID/exe` must be read-only, so that a
    // container cannot overwrite that binary through it.
    let shim = fixture.dir.join("tasks").join(fixture.id().to_string()).join("shim.pid");
    let shim = fs::read_to_string(shim).unwrap();
    let program = format!("/proc/{shim}/exe");
    let writable = nix::unistd::access(program.as_str(), nix::unistd::AccessFlags::W_OK);
    assert_eq!(writable, Err(nix::errno::Errno::EROFS));
    fixture.end().await;
}

pub(super) async fn containers_cannot_reach_devices() {
    let fixture = Fixture::container(&["sleep", "1000"]);
    // First check that the device can be opened outside the container. Otherwise a refusal inside
    // it would prove nothing.
    let outside = fixture.dir.join("loop");
    let mode = Mode::from_bits_truncate(0o600);
    mknod(&outside, SFlag::S_IFBLK, mode, makedev(7, 0)).unwrap();
    File::open(&outside).unwrap();
    fixture.start().await;
    let answer = fixture.exec_output("mknod /tmp/loop b 7 0 && cat /tmp/loop").await;
    assert_eq!(answer, "cat: can't open '/tmp/loop': Operation not permitted\n");
    let allowed = "for d in null zero full random urandom tty; do test -c /dev/$d || echo no $d; done; \
        head -c 4 /dev/zero | wc -c; head -c 4 /dev/urandom | wc -c; echo x > /dev/null";
    assert_eq!(fixture.exec_output(allowed).await, "4\n4\n");
    fixture.end().await;
}

pub(super) async fn containers_have_dockers_mounts() {
    let fixture = Fixture::container(&["sleep", "1000"]);
    fixture.start().await;
    let mounts = fixture.exec_output("cat /proc/mounts").await;
    for line in [
        "proc /proc proc rw,nosuid,nodev,noexec,relatime ",
        "tmpfs /dev tmpfs rw,nosuid,size=65536k,mode=755",
        "devpts /dev/pts devpts rw,nosuid,noexec,relatime,gid=5,mode=620,ptmxmode=666 ",
        "sysfs /sys sysfs ro,nosuid,nodev,noexec,relatime ",
        "mqueue /dev/mqueue mqueue rw,nosuid,nodev,noexec,relatime ",
        "shm /dev/shm tmpfs rw,nosuid,nodev,noexec,relatime,size=65536k",
    ] {
        assert!(mounts.lines().any(|actual| actual.starts_with(line)), "no {line} in\n{mounts}");
    }
    for (script, expected) in [
        ("cat /proc/sys/net/ipv4/ip_unprivileged_port_start", "0\n"),
        ("cat /proc/sys/net/ipv4/ping_group_range", "0\t2147483647\n"),
        ("cat /proc/self/cgroup | grep ^0", "0::/\n"),
        ("cat /proc/self/oom_score_adj; umask", "0\n0022\n"),
        ("cat /proc/interrupts; ls /sys/firmware", ""),
        ("cat /etc/hostname /etc/resolv.conf", "box\nnameserver 127.0.0.11\n"),
        (
            "grep box /etc/hosts; echo 10.1.1.1 x >> /etc/hosts && echo writable",
            "10.0.0.5\tbox\nwritable\n",
        ),
        ("set -- /proc/[0-9]*; echo $#", "2\n"),
        ("ls /sys/class/net", "lo\n"),
        ("grep SigIgn /proc/1/status", "SigIgn:\t0000000000000000\n"),
        ("readlink /etc/mtab; ls /.dockerenv", "/proc/mounts\n/.dockerenv\n"),
        (
            "awk '$3 == \"cgroup2\" { print substr($4, 1, 22) }' /etc/mtab",
            "ro,nosuid,nodev,noexec\n",
        ),
    ] {
        assert_eq!(fixture.exec_output(script).await, expected, "{script}");
    }
    // Some kernels have no `/proc/sysrq-trigger`.
    let trigger = Some("/proc/sysrq-trigger").filter(|path| Path::new(path).exists());
    for path in ["/proc/sys/kernel/domainname", "/sys/x"].into_iter().chain(trigger) {
        let answer = fixture.exec_output(&format!("echo x > {path}")).await;
        assert!(answer.contains("Read-only file system"), "{path}: {answer}");
    }
    fixture.end().await;
}

pub(super) async fn containers_have_their_limits() {
    const HOG: &str = "head -c 200m /dev/zero | tail";
    let limited = |script: &str| {
        let mut fixture = Fixture::container(&["sh", "-c", script]);
        fixture.task.spec.resources.limits.amount.memory_bytes = 32 << 20;
        fixture
    };
    let fixture = limited(HOG);
    fixture.start().await;
    let exit = fixture.executor.wait(fixture.id()).await.unwrap();
    assert_eq!((exit.code, exit.oom), (137, true));
    fixture.end().await;
    let fixture = limited("exec sleep 1000");
    fixture.start().await;
    assert_eq!(fixture.exec(&["sh", "-c", HOG], b"").await.0, 137);
    fixture.end().await;
    let mut fixture = Fixture::container(&["sh", "-c", "sleep 9 & echo two; sleep 9 & echo three"]);
    fixture.task.spec.resources.limits.pids = 2;
    let output = fixture.run().await;
    assert!(output.contains("two\n") && !output.contains("three"), "{output}");
    fixture.end().await;
    // The node's default ulimits apply unless the task sets its own.
    let limits = "awk '/core file|open files/ {print $(NF-1)}' /proc/self/limits";
    let mut fixture = Fixture::container(&["sh", "-c", limits]);
    let limit = |text| Ulimit::parse(text).unwrap();
    let ulimits = [limit("nofile=100"), limit("core=7")].into();
    fixture.executor = runtimes(ExecutorConfig { ulimits, ..config(&fixture.dir) });
    fixture.task.spec.container.ulimits.extend([limit("nofile=50")]);
    assert_eq!(fixture.run().await, "7\n50\n");
    fixture.end().await;
    // Creating a container takes more CPU time than this limit allows in a second. The start must
    // still succeed, because the creation does not count against the limit.
    let mut fixture = Fixture::container(&["true"]);
    fixture.task.spec.resources.limits.amount.nano_cpus = 1_000_000;
    fixture.start().await;
    fixture.end().await;
}

pub(super) async fn exec_joins_the_container() {
    let fixture =
        Fixture::container_as("app:log", "echo $HOME; echo out > /dev/stdout; exec sleep 1000");
    let pid = fixture.start().await;
    fixture.until_output("out").await;
    assert_eq!(fixture.output(), "/home/app\nout\n");
    for kind in ["net", "mnt", "pid", "uts", "ipc", "cgroup"] {
        let out = fixture.exec_output(&format!("readlink /proc/self/ns/{kind}")).await;
        let task_ns = fs::read_link(format!("/proc/{pid}/ns/{kind}")).unwrap();
        assert_eq!(out.trim(), task_ns.to_string_lossy(), "{kind}");
    }
    let script = "cat; id; echo $HOME $COLOUR; echo again > /dev/stderr; exit 5";
    let (code, out, err) = fixture.exec(&["sh", "-c", script], b"from stdin\n").await;
    let user = "uid=1000(app) gid=4(log) groups=4(log)";
    assert_eq!((code, out), (5, format!("from stdin\n{user}\n/home/app green\n")));
    assert_eq!(err, "again\n");
    let spec = ExecSpec {
        argv: strings(&["true"]),
        dir: Some("/proc/self/fd/3".into()),
        ..ExecSpec::default()
    };
    let mut outside = fixture.executor.exec(fixture.id(), spec).await.unwrap();
    let message = outside.control.wait().await.unwrap_err().to_string();
    assert!(message.starts_with("working directory \"/proc/self/fd/3\""), "{message}");
    let mut missing = fixture
        .executor
        .exec(fixture.id(), ExecSpec { argv: strings(&["nosuch"]), ..ExecSpec::default() })
        .await
        .unwrap();
    let message = missing.control.wait().await.unwrap_err().to_string();
    assert_eq!(message, "exec: \"nosuch\": executable file not found in $PATH");
    fixture.end().await;
}

pub(super) async fn the_container_outlives_the_daemon() {
    let fixture = Fixture::container(&[]);
    fs::write(fixture.dir.join("image"), &fixture.task.spec.image).unwrap();
    outlives_the_daemon(fixture).await;
}

pub(super) async fn users_come_from_the_image() {
    for (user, expected) in [
        ("", "uid=0(root) gid=0(root) groups=0(root)\n/root\n"),
        ("app", "uid=1000(app) gid=1001(app) groups=4(log),1001(app)\n/home/app\n"),
        ("1000:0", "uid=1000(app) gid=0(root) groups=0(root)\n/home/app\n"),
    ] {
        let fixture = Fixture::container_as(user, "id; echo $HOME");
        assert_eq!(fixture.run().await, expected, "{user}");
        fixture.end().await;
    }
}

pub(super) async fn missing_users_and_programs_are_reported() {
    let fixture = Fixture::container_as("nobody", "true");
    let message = start_error(&fixture).await;
    assert_eq!(message, "unable to find user nobody: no matching entries in passwd file");
    fixture.end().await;
    let fixture = Fixture::container(&["nosuch"]);
    let message = start_error(&fixture).await;
    assert_eq!(message, "exec: \"nosuch\": executable file not found in $PATH");
    let exit = fixture.executor.wait(fixture.id()).await.unwrap();
    assert_eq!((exit.code, exit.error), (127, Some(message)));
    fixture.end().await;
    let mut fixture = Fixture::container(&["true"]);
    fixture.task.spec.dir = Some("/bin/busybox".into());
    let message = start_error(&fixture).await;
    assert!(message.starts_with("cannot create the directory \"/bin/busybox\": "), "{message}");
    fixture.end().await;
}
