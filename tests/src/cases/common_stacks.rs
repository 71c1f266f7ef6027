//! Deploys the stacks in `tests/stacks`, then updates, scales and removes them under load.

use std::{collections::BTreeSet, path::Path};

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
/// Each stack's name, the port that receives its load, and the requests per second.
const STACKS: [(&str, u16, u32); 10] = [
    ("shop", 8190, 30),
    ("proxy", HOST_PORT, 30),
    ("logging", 8194, 10),
    ("monitoring", 8195, 10),
    ("portainer", 8196, 10),
    ("queue", 8197, 10),
    ("batch", 8198, 10),
    ("peers", 8199, 10),
    ("hardened", 8192, 10),
    ("admin", 8193, 10),
];
/// The port of the `proxy` stack. It answers only on the manager, whereas the other stacks' ports
/// answer on all nodes.
const HOST_PORT: u16 = 8191;
/// The stacks that are removed while the others are still under load.
const REMOVED_FIRST: [&str; 6] = ["logging", "monitoring", "portainer", "admin", "batch", "peers"];
/// The services whose tasks are replaced when the stacks are deployed with a new `RELEASE` value.
const UPDATED: [&str; 12] = [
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
    "monitoring_server",
    "batch_results",
];
/// The services that take their replica count from the variable `REPLICAS`, which `deploy` sets.
const SCALED: [&str; 9] = [
    "shop_web",
    "shop_api",
    "proxy_app",
    "monitoring_server",
    "queue_worker",
    "batch_results",
    "peers_member",
    "hardened_site",
    "admin_console",
];

/// The stock CLI deploys the stacks and `meshctl` updates them, so both clients parse every file.
fn no_request_fails(c: &Cluster) -> Result<()> {
    ["busybox", "nginx", "postgres", "redis"].into_iter().try_for_each(|image| push(c, image))?;
    deploy(c, Path::new("docker"), 1)?;
    check_stacks(c, 1)?;
    let loads = STACKS.into_iter().map(|(stack, port, rate)| Ok((stack, load(c, port, rate)?)));
    let (first, last): (Vec<_>, Vec<_>) = (loads.collect::<Result<Vec<_>>>()?.into_iter())
        .partition(|(stack, _)| REMOVED_FIRST.contains(stack));
    deploy(c, c.lab.meshctl(), 2)?;
    for service in UPDATED {
        eventually("the end of the update", SOON * 2, || {
            let status = &c.api("GET", &format!("/services/{service}"))?["UpdateStatus"];
            ensure!(status["State"] == "completed", "{service}: {status}");
            Ok(())
        })?;
    }
    check_stacks(c, 2)?;
    c.meshctl("m1", &format!("service scale --detach {}=1", SCALED.join("=1 ")))?.ok()?;
    for service in SCALED {
        // Keep the load running until the surplus tasks have stopped.
        c.wait_replaced(service, 1, &BTreeSet::new(), SOON)?;
    }
    none_failed(first)?;
    c.docker("m1", &format!("stack rm {}", REMOVED_FIRST.join(" ")))?.ok()?;
    none_failed(last)?;
    c.meshctl("m1", "stack rm shop proxy queue hardened")?.ok()?;
    for kind in ["services", "networks", "secrets", "configs"] {
        let all = c.api("GET", &format!("/{kind}"))?;
        let left = list(&all).iter().find(|object| object.to_string().contains("com.docker.stack"));
        ensure!(left.is_none(), "{left:?} is left");
    }
    eventually("a free volume", SOON, || c.docker("m1", "volume rm shop_rows")?.ok().map(drop))
}

/// Waits until `port` answers on every node that should serve it, and then starts a steady stream
/// of requests to it.
fn load(c: &Cluster, port: u16, rate: u32) -> Result<Load> {
    let nodes = c.lab.nodes();
    let nodes = nodes.iter().filter(|node| port != HOST_PORT || node.name == "m1");
    let addresses: Vec<_> = nodes.map(|node| node.address).collect();
    let urls: Vec<_> =
        addresses.iter().map(|address| format!("http://{address}:{port}/")).collect();
    let mut curl = vec!["curl", "-sSfm3", "--fail-early"];
    curl.extend(urls.iter().map(String::as_str));
    eventually(&format!("port {port}"), SOON, || c.on("client", &curl)?.ok())?;
    Load::through(c, &addresses, port, rate)
}

fn none_failed(loads: Vec<(&str, Load)>) -> Result<()> {
    loads.into_iter().try_for_each(|(stack, load)| {
        load.stop()?.none_failed().with_context(|| format!("the load on {stack}"))
    })
}

/// Deploys every stack, with the variables `RELEASE` and `REPLICAS` both set to `release`.
fn deploy(c: &Cluster, client: &Path, release: usize) -> Result<()> {
    for (stack, ..) in STACKS {
        let mut command = c.host_command(client.to_owned(), "m1");
        command.args(["stack", "deploy", "--detach", "-c", &format!("{DIR}/{stack}.yml"), stack]);
        command.envs(["RELEASE", "REPLICAS"].map(|name| (name, release.to_string())));
        run(command, b"")?.ok()?;
    }
    Ok(())
}

/// Checks that the stacks work. Their services only stand in for real programs such as Traefik, so
/// this tries what those programs need, such as reaching a database or the API socket.
fn check_stacks(c: &Cluster, replicas: usize) -> Result<()> {
    let nodes = c.lab.nodes().len();
    let get = |url: &str| eventually(url, SOON, || c.on("client", &["curl", "-sfm3", url])?.ok());
    let prints = |task: &str, script: &str, words: &str| {
        eventually(script, SOON, || {
            let output = sh(c, task, script)?;
            ensure!(output.contains(words), "no `{words}` in {output}");
            Ok(())
        })
    };
    let api = |path| format!("curl -sfm5 --unix-socket /var/run/docker.sock localhost/{path}");
    for service in SCALED {
        c.wait_running(service, replicas)?;
    }
    get("http://192.0.2.21:8190/")?;
    let query =
        "PGPASSWORD=$(cat $POSTGRES_PASSWORD_FILE) psql -h db -U postgres -tAc 'select 6*7'";
    prints("shop_db.1", query, "42")?;

    let release = format!("release {replicas}");
    prints("admin_console.1", "echo release $(redis-cli -h queue_redis get release)", &release)?;
    prints("peers_member.1", "wget -qO- member", "member-")?;
    let page = get("http://192.0.2.22:8192/")?;
    ensure!(page == release, "{page}");
    c.meshctl("m1", "wait service --timeout 20s batch_prepare batch_convert batch_report")?.ok()?;

    let traefik = c.wait_running("proxy_traefik", 1)?;
    prints(&traefik[0].id, &api("services"), "traefik.enable")?;
    get(&format!("http://192.0.2.11:8191/?mark{replicas}"))?;

    let beats = c.wait_running("logging_filebeat", nodes)?;
    let beat = beats.iter().find(|task| task.node == "m1").context("no collector on m1")?;
    let marks = "grep mark /var/lib/docker/containers/*/*-json.log";
    prints(&beat.id, marks, &format!("GET /?mark{replicas}"))?;

    c.wait_running("monitoring_exporter", nodes)?;
    for node in c.lab.nodes() {
        let links = get(&format!("http://{}:9100/metrics", node.address))?;
        ensure!(links.contains("eth1:"), "{} has {links}", node.name);
    }
    for agent in c.wait_running("portainer_agent", nodes)? {
        let script = format!("curl -sfm5 tasks.agent && {}", api("info"));
        prints(&agent.id, &script, &format!(r#""Name":"{}""#, agent.node))?;
    }
    Ok(())
}
