//! Options of `docker run`, as the container's program sees them.

use std::fs;

use anyhow::Result;

use super::{NODE, Node, all, cases};

cases!("options": options_reach_the_program, privileges_are_granted_only_on_request,
    bad_options_leave_no_container, an_unhealthy_container_keeps_running,
    compressed_output_is_read_whole, rarer_settings_take_effect);

fn sees(n: &Node<'_>, options: &str, script: &str, expected: &str) -> Result<()> {
    let run = format!("docker run --rm --network none {options} busybox sh -c '{script}'");
    n.prints(&run, expected)
}

fn options_reach_the_program(n: &Node<'_>) -> Result<()> {
    n.ok("echo bound >file")?;
    all([
        sees(n, "-e A=b -w /srv -u 7 -h own", "echo $A $PWD; id -u; hostname", "b /srv 7 own"),
        sees(n, "-v $PWD:/in:ro", "cat /in/file; touch /in/new || echo ro", "bound ro"),
        sees(n, "--read-only --tmpfs /t", "touch /t/a && echo rw; touch /a || echo ro", "rw ro"),
        sees(n, "--add-host db:192.0.2.9", "grep -w db /etc/hosts", "192.0.2.9 db"),
        sees(n, "--ulimit nofile=99", "ulimit -n", "99"),
        sees(n, "--shm-size 1m", "grep -c /dev/shm.*size=1024k /proc/mounts", "1"),
        sees(n, "--entrypoint echo", "word", "sh -c word"),
    ])
}

fn privileges_are_granted_only_on_request(n: &Node<'_>) -> Result<()> {
    let mount = "mount -t tmpfs own /tmp && echo allowed || echo denied";
    let host = fs::read_link("/proc/self/ns/pid")?;
    all([
        sees(n, "", mount, "denied"),
        sees(n, "--privileged", mount, "allowed"),
        sees(n, "--device /dev/zero:/dev/given", "head -c 3 /dev/given | wc -c", "3"),
        sees(n, "--pid host", "busybox readlink /proc/self/ns/pid", &host.to_string_lossy()),
    ])
}

fn bad_options_leave_no_container(n: &Node<'_>) -> Result<()> {
    let bad = [
        ("--network nowhere", "nowhere"),
        ("--network container:nobody", "nobody"),
        ("--device /dev/missing", "/dev/missing"),
        ("--mount type=bind,src=/missing,dst=/in", "/missing"),
        ("--storage-opt size=1G", "storage"),
        ("--user stranger", "stranger"),
    ];
    all(bad.map(|(option, word)| {
        n.refuses(&format!("docker run --rm {option} busybox true"), &[word])
    }))?;
    n.soon_prints("docker ps -aq", "")
}

fn an_unhealthy_container_keeps_running(n: &Node<'_>) -> Result<()> {
    n.ok("docker run -d --name box --network none --health-cmd 'test -e /well' \
          --health-interval 100ms --health-retries 1 $SERVER")?;
    let health = "docker inspect -f '{{.State.Status}} {{.State.Health.Status}}' box";
    n.soon_prints(health, "running unhealthy")?;
    n.ok("docker exec box touch /well")?;
    n.soon_prints(health, "running healthy")
}

fn compressed_output_is_read_whole(n: &Node<'_>) -> Result<()> {
    let options = "--log-opt compress=true --log-opt max-size=100k --log-opt max-file=2";
    n.ok(&format!("docker run --name one --network none {options} busybox busybox seq 2000"))?;
    n.ok("docker logs one | cmp - <(seq 2000)")?;
    let tasks = n.c.lab.places().state_dir(NODE).join("tasks");
    n.prints(&format!("cat {}/*/*.1 | zcat | grep -c '\"1.n\"'", tasks.display()), "1")
}

fn rarer_settings_take_effect(n: &Node<'_>) -> Result<()> {
    n.ok("docker run -d --name box --network none --ipc shareable -v rare:/v --tmpfs /t $SERVER
          docker exec box sh -c 'echo shared >/dev/shm/word'
          docker run --name said --network none -l 'k=a b' --log-opt labels=k busybox echo hi")?;
    let ipc = "busybox readlink /proc/self/ns/ipc";
    let shared = format!("shared {}", n.ok(&format!("docker exec box {ipc}"))?);
    let api = "curl -s --unix-socket ${DOCKER_HOST#unix://} -H content-type:application/json";
    let masked = r#"{"Image": "busybox", "Cmd": ["sh", "-c",
        "wc -c </etc/passwd; grep -c '/proc/sys proc ro' /proc/mounts"],
        "HostConfig": {"NetworkMode": "none", "MaskedPaths": ["/etc/passwd"]}}"#;
    fs::write(n.scratch().join("masked"), masked)?;
    let exec = format!(
        "docker exec -d box sleep 77; id=$(docker inspect -f '{{{{index .ExecIDs 0}}}}' box)
         ps -o args= $({api} x/exec/$id/json | grep -oP 'Pid\":\\K\\d+')"
    );
    let limit = "disk=$(ls /sys/block | tail -n 1)
        docker run -d --name slow --network none --device-write-bps /dev/$disk:1mb $SERVER >&2
        own=/proc/$(docker inspect -f {{.State.Pid}} slow)/cgroup; cd /sys/fs/cgroup
        { cat .$(sed -n s/^0:://p $own)/io.max ||
          cat blkio$(sed -n s/.*:blkio://p $own)/*.write_bps_device; } | grep -c 1048576";
    let events = "docker events --since 1m --until 0s -f volume=rare --format {{.Action}} | uniq";
    all([
        sees(n, "--ipc container:box", &format!("cat /dev/shm/word; {ipc}"), &shared),
        n.refuses("docker run --rm --ipc container:said busybox", &["non-shareable"]),
        sees(n, "--ipc none --annotation a=b", "grep /dev/shm /proc/mounts || echo none", "none"),
        n.prints(
            &format!("{api} -d @masked x/containers/create?name=hid >&2; docker start -a hid"),
            "0 1",
        ),
        n.prints(&exec, "sleep 77"),
        n.prints(limit, "1"),
        n.prints("docker logs --details said", "k=a+b hi"),
        n.prints("docker inspect -f '{{len .Mounts}}' box; docker info -f '{{len .ID}}'", "1 32"),
        n.prints(
            &format!("{api} x/v1.{{43,44}}/images/busybox/json | grep -o VirtualSize"),
            "VirtualSize",
        ),
        n.ok("docker rm -f box")
            .and(n.soon_prints(&format!("{events} | tail -n 2"), "mount unmount")),
    ])
}
