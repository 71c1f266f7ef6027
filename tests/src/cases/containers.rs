//! Containers of real images, which the nodes pull from the lab's registry by their usual names.

use std::{
    collections::BTreeSet,
    fs,
    path::Path,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use mesh_lab::registry;
use serde_json::Value;

use super::{group, images::push_foreign};
use crate::cluster::{Cluster, SOON, eventually, field};

group!("containers": an_image_answers_through_every_node, containers_find_each_other,
    a_container_outlives_its_daemon, start_failures_are_explained_and_back_off);

/// The directory of the images that `cargo xtask images` builds.
pub(super) const IMAGES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../target/images");

/// Pushes an image to the lab's registry.
pub(super) fn push(c: &Cluster, name: &str) -> Result<()> {
    push_as(c, name, name)
}

/// Pushes an image to the lab's registry under the Docker Hub name `other`.
pub(super) fn push_as(c: &Cluster, name: &str, other: &str) -> Result<()> {
    let layout = Path::new(IMAGES).join(name);
    ensure!(layout.exists(), "there is no image {name}: `cargo xtask images` builds it");
    let from = format!("oci:{}:latest", layout.display());
    let library = if other.contains('/') { "" } else { "library/" };
    copy(c, &from, &format!("docker://{}/{library}{other}", registry::address()))
}

fn copy(c: &Cluster, from: &str, to: &str) -> Result<()> {
    let copy =
        ["skopeo", "--insecure-policy", "copy", "--quiet", "--dest-tls-verify=false", from, to];
    c.on("client", &copy)?.ok().map(drop)
}

/// Runs a script in a task with `sh`, because the images have no bash.
pub(super) fn sh(c: &Cluster, task: &str, script: &str) -> Result<String> {
    c.in_task(task, &["sh", "-c", script])?.ok()
}

/// Starts nginx with the same command that a Docker Swarm user would type. It must answer through
/// every node.
fn an_image_answers_through_every_node(c: &Cluster) -> Result<()> {
    push(c, "nginx")?;
    c.docker("m1", "service create --detach --name web --replicas 3 -p 80:80 nginx")?.ok()?;
    let tasks = c.wait_running("web", 3)?;
    let mut served_by = BTreeSet::new();
    for node in c.lab.nodes() {
        let url = format!("http://{}/", node.address);
        for _ in 0..8 {
            let answer =
                c.on("client", &["curl", "--silent", "--include", "-m", "3", &url])?.ok()?;
            ensure!(answer.contains("Welcome to nginx!"), "{url} answers {answer}");
            let by = answer.lines().find_map(|line| line.strip_prefix("X-Served-By: "));
            served_by.insert(by.context("the response names no task")?.trim().to_owned());
        }
    }
    ensure!(served_by.len() == tasks.len(), "{served_by:?} served");
    let image = &c.api("GET", "/services/web")?["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"];
    let pinned = image.as_str().is_some_and(|image| image.starts_with("nginx:latest@sha256:"));
    ensure!(pinned, "nodes may run different images: {image}");
    Ok(())
}

fn containers_find_each_other(c: &Cluster) -> Result<()> {
    push(c, "redis")?;
    c.network("data")?;
    c.docker("m1", "service create --detach --name store --network data redis")?.ok()?;
    c.docker("m1", "service create --detach --name asker --network data --mode global redis")?
        .ok()?;
    for task in c.wait_running("asker", 3)? {
        let command = ["redis-cli", "-h", "store", "incr", "asked"];
        c.in_task(&task.id, &command)?.ok()?;
    }
    let count = sh(c, "store.1", "redis-cli get asked")?;
    ensure!(count.trim() == "3", "the counter is {count}");
    Ok(())
}

fn a_container_outlives_its_daemon(c: &Cluster) -> Result<()> {
    push(c, "busybox")?;
    c.docker(
        "m1",
        "service create --detach --name box --constraint node.hostname==w1 busybox sleep 1d",
    )?
    .ok()?;
    let before = c.wait_running("box", 1)?;
    c.lab.restart_daemon_with("w1", &[])?;
    eventually("exec to work again", SOON, || sh(c, "box.1", "touch /left-here"))?;
    let after = c.wait_running("box", 1)?;
    ensure!(before[0].id == after[0].id, "{before:?} was replaced by {after:?}");
    sh(c, "box.1", "ls /left-here").map(drop)
}

/// Pushes `busybox:cut`, whose layer is truncated. All digests match the truncated data, so the
/// damage shows only when the layer is unpacked.
fn push_truncated(c: &Cluster) -> Result<()> {
    let dir = c.lab.places().state.join("cut");
    let (path, manifest) = (format!("dir:{}", dir.display()), dir.join("manifest.json"));
    copy(c, &format!("oci:{IMAGES}/busybox:latest"), &path)?;
    let read = |descriptor: &Value| -> Result<Vec<u8>> {
        Ok(fs::read(dir.join(field(descriptor, "digest")?.replace("sha256:", "")))?)
    };
    let write = |descriptor: &mut Value, content: &[u8]| -> Result<()> {
        let new = dir.join("new");
        fs::write(&new, content)?;
        let sum = c.on("client", &["sha256sum", &new.display().to_string()])?.ok()?;
        let hex = sum.split(' ').next().context("no sum")?;
        (descriptor["digest"], descriptor["size"]) =
            (format!("sha256:{hex}").into(), content.len().into());
        Ok(fs::rename(&new, dir.join(hex))?)
    };
    let mut image: Value = serde_json::from_slice(&fs::read(&manifest)?)?;
    let layer = read(&image["layers"][0])?;
    write(&mut image["layers"][0], &layer[..layer.len() / 2])?;
    // Also change the layer's diff id, by which nodes identify the layers that they have. Otherwise
    // a node with the intact busybox layer would reuse it, and never download the truncated one.
    let mut config: Value = serde_json::from_slice(&read(&image["config"])?)?;
    config["rootfs"]["diff_ids"][0] = image["layers"][0]["digest"].clone();
    write(&mut image["config"], config.to_string().as_bytes())?;
    fs::write(&manifest, image.to_string())?;
    copy(c, &path, &format!("docker://{}/library/busybox:cut", registry::address()))
}

/// `service ps` shows why a task cannot run, and the attempts to start it back off.
fn start_failures_are_explained_and_back_off(c: &Cluster) -> Result<()> {
    const FAILURES: usize = 3;
    push(c, "busybox")?;
    push_foreign(c)?;
    push_truncated(c)?;
    let begin = Instant::now();
    let bad = [
        ("image", "nosuch:1 true", "Rejected", "nosuch:1 not found in registry"),
        ("end", "busybox:cut true", "Rejected", "cannot be used: "),
        ("platform", "--no-resolve-image busybox:foreign true", "Rejected", "linux/s390x"),
        ("user", "--user nosuch busybox true", "Failed", "find user nosuch"),
        ("program", "busybox nosuch", "Failed", "nosuch"),
    ];
    for (name, what, ..) in bad {
        let create = format!("service create --detach --name no-{name} --restart-delay 100ms");
        c.docker("m1", &format!("{create} {what}"))?.ok()?;
    }
    for (name, _, state, reason) in bad {
        let failures = eventually(&format!("the tasks of no-{name} to fail"), SOON, || {
            let columns = "{{.CurrentState}}|{{.Error}}";
            let list = format!("service ps --no-trunc --format {columns} no-{name}");
            let output = c.docker("m1", &list)?.ok()?;
            let failed = |line: &&str| line.starts_with(state) && line.contains(reason);
            let failures = output.lines().filter(failed).count();
            ensure!(failures >= FAILURES, "{output}");
            Ok(failures)
        })?;
        // The first retry comes after 1 s, and each further delay is twice the previous one.
        let (took, least) = (begin.elapsed(), Duration::from_secs((1 << (failures - 1)) - 1));
        ensure!(took >= least, "no {name}: {failures} failures in {took:?}");
    }
    Ok(())
}
