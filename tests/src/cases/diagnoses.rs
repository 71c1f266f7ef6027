//! The doctor and `status` beside real programs: they name each limit that is hit, and nothing
//! while all is well.

use std::{
    fs,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};

use super::{
    containers::push,
    doctor::{check_rows, doctor},
    group,
};
use crate::cluster::{Cluster, SOON, eventually, list};

group!("diagnoses": healthy_programs_raise_no_warning, a_limit_is_named_until_it_is_raised,
    an_ended_task_shows_who_ended_it);

/// Twice the time that a symptom needs to show in `status`.
const WATCHED: Duration = Duration::from_secs(40);

/// HAProxy's plain check resets each connection before the handshake is complete.
const HAPROXY: &str = "global\n maxconn 100\n\
    defaults\n timeout connect 5s\n timeout client 30s\n timeout server 30s\n\
    listen web\n mode http\n bind :80\n server web web:80 check inter 200\n\
    listen queue\n bind :6379\n server queue queue:6379 check inter 200\n\
    listen db\n bind :5432\n server db db:5432 check inter 500\n";
/// nginx opens connections of its own, which those resets must not be taken for.
const NGINX: &str = "echo 'server { listen 80; location / { proxy_pass http://127.0.0.1:81; } } \
    server { listen 81; root /usr/share/nginx/html; }' >/etc/nginx/conf.d/default.conf; \
    exec nginx -g 'daemon off;'";

/// `options` end with the image. An empty script leaves its command.
fn create(c: &Cluster, name: &str, options: &str, script: &str) -> Result<()> {
    service(c, &format!("create --detach --stop-signal=KILL --name {name} {options}"), script)
}

/// Runs `meshctl service`. A tilde in `line` is a space within a word.
fn service(c: &Cluster, line: &str, script: &str) -> Result<()> {
    let line = Vec::from_iter(line.split_whitespace().map(|word| word.replace('~', " ")));
    let mut words = vec!["service"];
    words.extend(line.iter().map(String::as_str));
    if !script.is_empty() {
        words.extend(["sh", "-c", script]);
    }

    c.client("meshctl", "m1", &words)?.ok().map(drop)
}

/// The warnings of `status`. The pressure on the machine comes from other tests.
fn warnings(c: &Cluster) -> Result<Vec<String>> {
    let all = c.api("GET", "/mesh/warnings")?;
    let texts = list(&all).iter().map(ToString::to_string);

    Ok(texts.filter(|text| !is_pressure(text)).collect())
}

fn is_pressure(text: &str) -> bool {
    text.contains(" waits for a CPU") || text.contains(" waits for a disk")
}

fn complaints(c: &Cluster, service: &str) -> Result<Vec<String>> {
    let (mut rows, _) = doctor(c, "m1", &format!("service {service}"))?;
    rows.retain(|row| matches!(row.split(' ').nth(1), Some("failed" | "warning")));
    rows.retain(|row| !is_pressure(row));

    Ok(rows)
}

fn healthy_programs_raise_no_warning(c: &Cluster) -> Result<()> {
    c.network("app")?;
    let limits = "--network app --limit-memory 256M --limit-pids 100";
    for (name, image, script) in
        [("web", "nginx", NGINX), ("queue", "redis", ""), ("db", "postgres", "")]
    {
        push(c, image)?;
        for node in ["m1", "w1", "w2"] {
            c.meshctl(node, &format!("image pull {image}"))?.ok()?;
        }

        create(c, name, &format!("{limits} {image}"), script)?;
        c.wait_running(name, 1)?;
    }
    let query = ["psql", "-h", "127.0.0.1", "-U", "postgres", "-c", "select 1"];
    eventually("the database", 3 * SOON, || c.in_task("db.1", &query)?.ok())?;

    let config = c.lab.places().state.join("haproxy.cfg");
    fs::write(&config, HAPROXY)?;
    c.service("--name proxy --network app", &format!("/usr/sbin/haproxy -f {}", config.display()))?;
    eventually("the proxy", SOON, || c.in_task("web.1", &["curl", "-f", "proxy"])?.ok())?;

    let clients = [
        ("visitor", "nginx", "curl -fsS -o /dev/null proxy"),
        ("producer", "redis", "redis-cli -h proxy -r 20 lpush jobs one"),
        ("worker", "redis", "redis-cli -h queue -r 500 brpop jobs 5"),
        ("report", "postgres", "psql -h proxy -U postgres -c 'select count(*) from pg_class'"),
    ];
    for (name, image, request) in clients {
        let script = format!("while {request} >/dev/null; do sleep 0.2; done");
        create(c, name, &format!("{limits} --entrypoint env {image}"), &script)?;
        c.wait_running(name, 1)?;
    }

    let began = Instant::now();
    while began.elapsed() < WATCHED {
        for service in ["web", "queue", "db", "proxy", "worker"] {
            let found = [complaints(c, service)?, warnings(c)?].concat();
            ensure!(found.is_empty(), "{service}: {found:#?}");
        }
    }
    Ok(())
}

/// A task that hits a limit and runs on, without any traffic.
struct Limit {
    name: &'static str,
    flag: &'static str,
    script: &'static str,
    symptom: &'static str,
    /// What the symptom's remedy asks for.
    raised: &'static str,
}

const LIMITS: [Limit; 10] = [
    Limit {
        name: "memory",
        flag: "--limit-memory 16M",
        script: "busybox dd if=/dev/zero of=/dev/null bs=64M count=1",
        symptom: "killed for lack of memory",
        raised: "--limit-memory 256M",
    },
    Limit {
        name: "processes",
        flag: "--limit-pids 12",
        script: "sh -c 'for i in $(busybox seq 20); do sleep 1 & done'",
        symptom: "refused new processes",
        raised: "--limit-pids 100",
    },
    Limit {
        name: "tmpfs",
        flag: "--mount type=tmpfs,target=/scratch,tmpfs-size=1M",
        script: "head -c 2000000 /dev/zero >/scratch/file",
        symptom: "at /scratch; raise its size",
        raised: "--mount-add type=tmpfs,target=/scratch,tmpfs-size=8M",
    },
    Limit {
        name: "shm",
        flag: "",
        script: "head -c 70000000 /dev/zero >/dev/shm/file",
        symptom: "at /dev/shm; raise its size",
        raised: "--mount-add type=tmpfs,target=/dev/shm,tmpfs-size=128M",
    },
    Limit {
        name: "volume",
        flag: "--mount dst=/data,volume-opt=type=tmpfs,volume-opt=device=x,volume-opt=o=size=1m",
        script: "head -c 2000000 /dev/zero >/data/file",
        symptom: "at /data; free space",
        raised: "--mount-add \
                 dst=/data,volume-opt=type=tmpfs,volume-opt=device=x,volume-opt=o=size=8m",
    },
    Limit {
        name: "inodes",
        flag: "--mount dst=/f,volume-opt=type=tmpfs,volume-opt=device=x,volume-opt=o=nr_inodes=9",
        script: "cd /f; touch $(busybox seq 20)",
        symptom: "at /f; remove small files",
        raised: "--mount-add \
                 dst=/f,volume-opt=type=tmpfs,volume-opt=device=x,volume-opt=o=nr_inodes=99",
    },
    Limit {
        name: "held",
        flag: "--limit-memory 200M --mount type=tmpfs,target=/held,tmpfs-size=1G",
        script: "busybox dd if=/dev/zero of=/held/file bs=1M count=191",
        symptom: "close to its memory limit",
        raised: "--limit-memory 400M",
    },
    Limit {
        name: "descriptors",
        flag: "--ulimit nofile=20",
        script: "exec busybox tail -f $(busybox yes /etc/group | head -n 17)",
        symptom: "out of file descriptors",
        raised: "--ulimit-add nofile=100",
    },
    Limit {
        name: "ports",
        flag: "--sysctl net.ipv4.ip_local_port_range=40000~40000",
        script: "sleep 1d | busybox nc -l -p 80 & \
                 until busybox netstat -ltn | grep -q :80; do sleep 1; done; \
                 sleep 1d | busybox nc 127.0.0.1 80",
        symptom: "out of local ports",
        raised: "--sysctl-add net.ipv4.ip_local_port_range=40000~50000",
    },
    Limit {
        name: "cpu",
        flag: "--limit-cpu 0.01",
        script: "while sleep 0.2; do busybox seq 50000 >/dev/null; done",
        symptom: "throttled at its CPU limit",
        raised: "--limit-cpu 1",
    },
];

fn a_limit_is_named_until_it_is_raised(c: &Cluster) -> Result<()> {
    push(c, "busybox")?;
    for Limit { name, flag, script, .. } in LIMITS {
        create(c, name, &format!("{flag} busybox"), &format!("{script}; exec sleep 1d"))?;
    }

    for Limit { name, symptom, raised, .. } in LIMITS {
        let check = if name == "cpu" { "cpu " } else { "counter " };
        eventually(&format!("the limit of {name}"), 5 * SOON, || {
            check_rows(&warnings(c)?, &[("", symptom)])?;
            check_rows(&complaints(c, name)?, &[(check, symptom)])
        })?;
        service(c, &format!("update --detach {raised} {name}"), "")?;
    }

    for Limit { name, .. } in LIMITS {
        eventually(&format!("{name} to be well"), SOON, || {
            let found = [complaints(c, name)?, warnings(c)?].concat();
            ensure!(found.is_empty(), "{found:#?}");
            Ok(())
        })?;
    }
    Ok(())
}

fn an_ended_task_shows_who_ended_it(c: &Cluster) -> Result<()> {
    const UNHEALTHY: &str = "--health-cmd false --health-interval 1s --health-retries 1";
    const GREEDY: &str = "exec busybox dd if=/dev/zero of=/dev/null bs=64M";
    let endings = [
        ("failing", "", "exit 3", "ended by itself"),
        ("forking", "", "exit 0", "in the foreground"),
        ("greedy", "--limit-memory 16M", GREEDY, "the kernel killed it"),
        ("unhealthy", UNHEALTHY, "exec sleep 1d", "mesh stopped it"),
        ("spinning", "--ulimit cpu=1", "while :; do :; done", "its limit of CPU time"),
        ("writing", "--ulimit fsize=9", "busybox yes >/file; exit $?", "--ulimit-add fsize"),
    ];

    push(c, "busybox")?;
    for (name, flags, script, _) in endings {
        create(c, name, &format!("{flags} busybox"), &format!("echo last words; {script}"))?;
    }

    for (name, _, _, who) in endings {
        eventually(&format!("the end of {name}"), SOON, || {
            check_rows(&complaints(c, name)?, &[("task ", who), ("log warning", "`last words`")])
        })?;
    }
    Ok(())
}
