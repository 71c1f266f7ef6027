//! Tests of a host program's environment, files and namespaces.

use super::*;

pub(super) async fn the_task_sees_its_own_etc() {
    let fixture = Fixture::sh("cat /etc/resolv.conf /etc/hosts /etc/hostname; hostname");
    let output = fixture.run().await;
    assert!(output.starts_with("nameserver 127.0.0.11\n"), "{output}");
    assert!(output.contains("10.0.0.5\tbox\n") && output.contains("127.0.0.1\tlocalhost"));
    assert!(output.ends_with("box\nbox\n"), "{output}");
    fixture.end().await;
}

pub(super) async fn a_task_cannot_change_the_hosts_etc() {
    let before = fs::read("/etc/hosts").unwrap_or_default();
    let host = fs::read_to_string("/proc/sys/kernel/hostname").unwrap();
    let fixture = Fixture::sh("echo 10.9.9.9 bad >> /etc/hosts; mount -t tmpfs x /mnt; echo done");
    let output = fixture.run().await;
    // Standard output and standard error may be logged in any order, so `done` need not be the last
    // line.
    assert!(output.lines().any(|line| line == "done"), "{output}");
    assert_eq!(fs::read("/etc/hosts").unwrap_or_default(), before);
    assert_eq!(fs::read_to_string("/proc/sys/kernel/hostname").unwrap(), host);
    assert!(!fs::read_to_string("/proc/self/mounts").unwrap().contains("x /mnt tmpfs"));
    fixture.end().await;
}

/// The host replaces two files in `/etc` by renaming, after the task has read one of them. The task
/// must still see the old content of both.
pub(super) async fn later_changes_of_the_hosts_etc_files_are_invisible() {
    let files = ["a", "b"].map(|name| format!("/etc/mesh-test-{}-{name}", std::process::id()));
    files.iter().for_each(|file| fs::write(file, "old\n").unwrap());
    let go = std::env::temp_dir().join(format!("mesh-test-{}-go", std::process::id()));
    let [a, b] = &files;
    let wait = format!("until test -e {}; do sleep 0.02; done", go.display());
    let fixture = Fixture::sh(&format!("cat {a}; echo read; {wait}; cat {a} {b}"));
    fixture.start().await;
    fixture.until_output("read").await;
    for file in &files {
        let new = format!("{file}.new");
        fs::write(&new, "new\n").unwrap();
        fs::rename(new, file).unwrap();
    }
    fs::write(&go, "").unwrap();
    let code = fixture.code().await;
    files.iter().chain([&go.display().to_string()]).for_each(|file| fs::remove_file(file).unwrap());
    assert_eq!((code, &*fixture.output()), (0, "old\nread\nold\nold\n"));
    fixture.end().await;
}

pub(super) async fn environment_and_directory() {
    let mut fixture = Fixture::sh("env; echo PWD=$(pwd); ls /proc/self/fd");
    fixture.task.spec.env = vec!["COLOUR=blue and green".into()];
    fixture.task.spec.dir = Some("/usr".into());
    let output = fixture.run().await;
    for line in ["COLOUR=blue and green", "MESH_NODE=n1", "HOSTNAME=box", "PWD=/usr"] {
        assert!(output.lines().any(|actual| actual == line), "no {line} in {output}");
    }
    assert!(output.contains("PATH=/opt/mesh-test:/usr/local/sbin"), "{output}");
    assert!(!output.contains("CARGO"), "meshd's environment leaks: {output}");
    // Only the three standard streams may be open, plus the directory that `ls` itself reads.
    assert!(output.ends_with("0\n1\n2\n3\n"), "descriptors leak: {output}");
    fixture.end().await;
}

pub(super) async fn a_task_has_its_own_namespaces() {
    let kinds = ["net", "mnt", "pid", "uts", "ipc", "cgroup"];
    let script = "for n in net mnt pid uts ipc cgroup; do readlink /proc/self/ns/$n; done; \
        ls -d /proc/[0-9]* | wc -l; ls /sys/class/net; cat /proc/self/cgroup | grep ^0; echo $PPID; exec sleep 1000";
    let fixture = Fixture::sh(script);
    let pid = fixture.start().await;
    fixture.until_output("0::").await;
    fixture.until_output("\n1\n").await;
    let output = fixture.output();
    let lines: Vec<&str> = output.lines().collect();
    for (kind, line) in kinds.iter().zip(&lines) {
        let host = fs::read_link(format!("/proc/self/ns/{kind}")).unwrap();
        assert_ne!(&host.to_string_lossy(), line, "{kind} is shared with the host");
    }
    // The task must see only its own processes: its init, the shell, `ls` and perhaps `wc`.
    assert!(lines[6].trim().parse::<u32>().unwrap() <= 5, "{output}");
    assert_eq!(lines[7], "lo", "{output}");
    assert_eq!(lines[8], "0::/", "{output}");
    let cgroup = fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap();
    assert!(cgroup.contains(&format!("/{}/task", fixture.id())), "{cgroup}");
    fixture.end().await;
}
