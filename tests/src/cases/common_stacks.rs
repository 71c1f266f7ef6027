//! The stacks in `tests/stacks`: deployed, then updated, scaled and removed under load.

use std::path::Path;

use anyhow::{Context, Result, ensure};

use super::{
    containers::{push, sh},
    group,
};
use crate::{
    cluster::{Cluster, SOON, eventually, list, run},
    load::Load,
};

group!("common_stacks": no_request_fails);

const DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/stacks");
const STACKS: [&str; 10] = [
    "shop",
    "proxy",
    "logging",
    "monitoring",
    "portainer",
    "queue",
    "batch",
    "peers",
    "hardened",
    "admin",
];
/// The services whose tasks a new release replaces.
const UPDATED: [&str; 10] = [
    "shop_web",
    "shop_api",
    "proxy_traefik",
    "logging_filebeat",
    "monitoring_exporter",
    "portainer_agent",
    "queue_worker",
    "peers_member",
    "hardened_site",
    "admin_console",
];

/// The stock CLI deploys them and `meshctl` updates them, so both read every file.
fn no_request_fails(c: &Cluster) -> Result<()> {
    ["busybox", "nginx", "postgres", "redis"].into_iter().try_for_each(|image| push(c, image))?;
    deploy(c, Path::new("docker"), 1)?;
    they_work(c, 1)?;
    let shop = Load::start(c, 8190, 30)?;
    let site = Load::start(c, 8192, 10)?;
    let proxy = Load::through(c, &[[192, 0, 2, 11].into()], 8191, 30)?;
    deploy(c, c.lab.meshctl(), 2)?;
    for service in UPDATED {
        eventually("the end of the update", SOON * 2, || {
            let status = &c.api("GET", &format!("/services/{service}"))?["UpdateStatus"];
            ensure!(status["State"] == "completed", "{service}: {status}");
            Ok(())
        })?;
    }
    they_work(c, 2)?;
    c.scale("shop_web", 1)?;
    c.scale("proxy_app", 1)?;
    c.docker("m1", "stack rm logging monitoring portainer admin batch peers")?.ok()?;
    shop.stop()?.none_failed()?;
    site.stop()?.none_failed()?;
    proxy.stop()?.none_failed()?;
    c.meshctl("m1", "stack rm shop proxy queue hardened")?.ok()?;
    for kind in ["services", "networks", "secrets", "configs"] {
        let all = c.api("GET", &format!("/{kind}"))?;
        let left = list(&all).iter().find(|one| one.to_string().contains("com.docker.stack"));
        ensure!(left.is_none(), "{left:?} is left");
    }
    eventually("a free volume", SOON, || c.docker("m1", "volume rm shop_rows")?.ok().map(drop))
}

/// Release `n` has `n` replicas.
fn deploy(c: &Cluster, client: &Path, release: usize) -> Result<()> {
    for stack in STACKS {
        let mut command = c.host_command(client.to_owned(), "m1");
        command.args(["stack", "deploy", "--detach", "-c", &format!("{DIR}/{stack}.yml"), stack]);
        command.envs(["RELEASE", "REPLICAS"].map(|name| (name, release.to_string())));
        run(command, b"")?.ok()?;
    }
    Ok(())
}

/// Each stand-in can do what the real program needs.
fn they_work(c: &Cluster, replicas: usize) -> Result<()> {
    let nodes = c.lab.nodes().len();
    let get = |url: &str| eventually(url, SOON, || c.on("client", &["curl", "-sfm3", url])?.ok());
    let says = |task: &str, script: &str, words: &str| {
        eventually(script, SOON, || {
            let said = sh(c, task, script)?;
            ensure!(said.contains(words), "no `{words}` in {said}");
            Ok(())
        })
    };
    let api = |path| format!("curl -sfm5 --unix-socket /var/run/docker.sock localhost/{path}");
    for service in ["shop_web", "shop_api", "proxy_app"] {
        c.wait_running(service, replicas)?;
    }
    get("http://192.0.2.21:8190/")?;
    let query =
        "PGPASSWORD=$(cat $POSTGRES_PASSWORD_FILE) psql -h db -U postgres -tAc 'select 6*7'";
    says("shop_db.1", query, "42")?;

    let release = format!("release {replicas}");
    says("admin_console.1", "echo release $(redis-cli -h queue_redis get release)", &release)?;
    says("peers_member.1", "wget -qO- member/hostname", "member-")?;
    let page = get("http://192.0.2.22:8192/")?;
    ensure!(page == release, "{page}");
    c.meshctl("m1", "wait service --timeout 20s batch_prepare batch_convert batch_report")?.ok()?;

    let traefik = c.wait_running("proxy_traefik", 1)?;
    says(&traefik[0].id, &api("services"), "traefik.enable")?;
    get(&format!("http://192.0.2.11:8191/?mark{replicas}"))?;

    let beats = c.wait_running("logging_filebeat", nodes)?;
    let beat = beats.iter().find(|task| task.node == "m1").context("no collector on m1")?;
    let marks = "grep mark /var/lib/docker/containers/*/*-json.log";
    says(&beat.id, marks, &format!("GET /?mark{replicas}"))?;

    c.wait_running("monitoring_exporter", nodes)?;
    for node in c.lab.nodes() {
        let links = get(&format!("http://{}:9100/metrics", node.address))?;
        ensure!(links.contains("eth1:"), "{} has {links}", node.name);
    }
    for agent in c.wait_running("portainer_agent", nodes)? {
        let script = format!("curl -sfm5 tasks.agent && {}", api("info"));
        says(&agent.id, &script, &format!(r#""Name":"{}""#, agent.node))?;
    }
    Ok(())
}
