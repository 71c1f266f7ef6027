//! Tasks on a worker read the API through their read-only socket.

use std::{fs, path::Path};

use anyhow::{Context, Result, ensure};
use mesh_lab::DaemonSignal;

use crate::{
    cases::{
        containers::{push, sh},
        group,
    },
    cluster::{Cluster, SOON, eventually, list},
    load::Load,
};

group!("socket": a_task_on_a_worker_reads_and_cannot_write, bad_labels_are_refused;
    long: traefik_fails_no_request_during_an_update, prometheus_finds_the_tasks,
    the_socket_outlives_each_manager);

/// The manual's page on discovery. The cases run real third-party programs with the configurations
/// that it shows.
const MANUAL: &str = include_str!("../../../../docs/discovery.md");
/// Where `cargo xtask` puts the third-party programs that read the API in these cases.
const PROGRAMS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../target/peers/discovery/bin");
const CREATE: &str = "service create --detach --no-resolve-image";
const READER: &str = "--label mesh.api=read --constraint node.hostname==w1";

fn start_reader(c: &Cluster) -> Result<()> {
    push(c, "nginx")?;
    let options = "--user 1000 --read-only --env PASSWORD=hunter2 --stop-signal SIGKILL";
    let line = format!("{CREATE} --name reader {READER} {options} --entrypoint sleep nginx 1d");
    c.docker("m1", &line)?.ok()?;
    c.wait_running("reader", 1).map(drop)
}

fn curl(request: &str) -> String {
    format!("curl -sim20 --unix-socket /var/run/docker.sock localhost{request}")
}

fn call_api(c: &Cluster, request: &str, status: u16) -> Result<String> {
    let answer = sh(c, "reader.1", &curl(request))?;
    ensure!(answer.starts_with(&format!("HTTP/1.1 {status}")), "{request}: {answer}");
    Ok(answer)
}

fn a_task_on_a_worker_reads_and_cannot_write(c: &Cluster) -> Result<()> {
    start_reader(c)?;
    for (request, word) in [
        ("/_ping --head", "api-version"),
        ("/v1.44/services", "PASSWORD"),
        ("/tasks", "running"),
        ("/nodes", "m3"),
        ("/networks", "ingress"),
        ("/swarm", "TrustRoot"),
    ] {
        let answer = call_api(c, request, 200)?;
        let leaks = answer.contains("hunter2") || answer.contains("SWMTKN");
        ensure!(answer.contains(word) && !leaks, "{request}: {answer}");
    }
    for request in ["/services/reader -X DELETE", "/services/create -d {}", "/containers/json"] {
        call_api(c, request, 403)?;
    }
    c.lab.restart_daemon_with("w1", &[])?;
    eventually("an answer through the new daemon", SOON, || call_api(c, "/services", 200))?;

    let old = c.running("reader")?.into_iter().map(|task| task.id).collect();
    c.docker("m1", "service update --detach --label-rm mesh.api reader")?.ok()?;
    c.wait_replaced("reader", 1, &old, SOON)?;
    sh(c, "reader.1", "test ! -e /var/run/docker.sock").map(drop)
}

fn bad_labels_are_refused(c: &Cluster) -> Result<()> {
    for (rest, words) in [
        ("write", "use `read`"),
        ("read --container-label mesh.runtime=process", "is for containers"),
        ("read --mount type=tmpfs,dst=/run/docker.sock", "another mount"),
    ] {
        let line = format!("{CREATE} --label mesh.api={rest} busybox true");
        c.docker("m1", &line)?.refused(&[words])?;
    }
    let routed = format!("{CREATE} --replicas 0 --label traefik.enable=true busybox");
    let stderr = c.docker("m1", &routed)?.stderr;
    ensure!(stderr.contains("traefik.swarm.lbswarm=true"), "{stderr}");
    Ok(())
}

fn the_socket_outlives_each_manager(c: &Cluster) -> Result<()> {
    start_reader(c)?;
    let id = c.docker("w1", "ps -q --filter name=reader")?.ok()?;
    for manager in ["m1", "m2", "m3"] {
        c.lab.end_daemon(manager, DaemonSignal::Kill)?;
        let result = c.docker("w1", &format!("exec {id} {}", curl("/services")));
        c.lab.restart_daemon_with(manager, &[])?;
        let answer = result?.ok()?;
        ensure!(answer.starts_with("HTTP/1.1 200"), "without {manager}: {answer}");
        eventually("the manager's return", SOON, || c.leader(manager))?;
    }
    Ok(())
}

fn recipe(first_key: &str) -> Result<&'static str> {
    let mut blocks = MANUAL.split("```").filter_map(|block| block.strip_prefix("yaml\n"));
    blocks.find(|block| block.starts_with(first_key)).context("the manual lacks the recipe")
}

/// Returns the path of a third-party program, such as Traefik. The tests mount it into an `nginx`
/// container, because that image has the C library that the program needs.
fn program(name: &str) -> Result<String> {
    let missing = || format!("no {name}: install micromamba, and run `cargo xtask test --all`");
    let path = Path::new(PROGRAMS).join(name).canonicalize().with_context(missing)?;
    Ok(path.display().to_string())
}

fn traefik_fails_no_request_during_an_update(c: &Cluster) -> Result<()> {
    push(c, "nginx")?;
    let mounted = format!(
        "image: nginx\n    entrypoint: [/traefik]\n    volumes: ['{}:/traefik:ro']",
        program("traefik")?
    );
    let file = c.lab.places().state.join("edge.yml");
    fs::write(&file, recipe("services:")?.replace("image: traefik:v3.7", &mounted))?;
    c.docker("m1", &format!("stack deploy --detach -c {} edge", file.display()))?.ok()?;
    ensure!(c.wait_running("edge_traefik", 1)?[0].node == "w1", "Traefik runs on a manager");
    let old = c.wait_running("edge_app", 2)?.into_iter().map(|task| task.id).collect();
    for node in c.lab.nodes() {
        let url = format!("http://{}/", node.address);
        eventually("Traefik's route", SOON * 3, || c.on("client", &["curl", "-sfm3", &url])?.ok())?;
    }
    let load = Load::start(c, 80, 50)?;
    c.docker("m1", "service update --detach --force edge_app")?.ok()?;
    c.wait_replaced("edge_app", 2, &old, SOON * 3)?;
    load.stop()?.none_failed()
}

fn prometheus_finds_the_tasks(c: &Cluster) -> Result<()> {
    push(c, "nginx")?;
    push(c, "busybox")?;
    c.network("metrics")?;
    let exporter = format!("{CREATE} --name app --replicas 2 --network metrics -l scrape=true");
    let mut words = Vec::from_iter(exporter.split(' '));
    let script = "mkdir /www; echo answer 42 >/www/metrics; exec busybox httpd -f -h /www";
    words.extend(["--init", "busybox", "sh", "-c", script]);
    c.client("docker", "m1", &words)?.ok()?;
    c.wait_running("app", 2)?;

    let file = c.lab.places().state.join("prometheus.yml");
    fs::write(&file, format!("global: {{scrape_interval: 1s}}\n{}", recipe("scrape_configs:")?))?;
    let line = format!(
        "{CREATE} --name prometheus {READER} --network metrics -p 9090:9090 --user 65534 \
         --mount type=bind,src={},dst=/prometheus,ro --mount type=bind,src={},dst=/config.yml,ro \
         --mount type=tmpfs,dst=/data,tmpfs-mode=1777 --entrypoint /prometheus \
         nginx --config.file=/config.yml --storage.tsdb.path=/data",
        program("prometheus")?,
        file.display()
    );
    c.docker("m1", &line)?.ok()?;
    let url = format!("http://{}:9090/api/v1/query?query=answer", c.lab.node("w1")?.address);
    eventually("a sample of each task", SOON * 3, || {
        let answer = c.fetch("client", &url)?;
        ensure!(list(&answer["data"]["result"]).len() == 2, "{answer}");
        Ok(())
    })
}
