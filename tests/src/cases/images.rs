//! The image commands on a node, and the automatic management of images.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use mesh_lab::{Impairment, registry};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use serde_json::json;

use super::{containers::push, group};
use crate::cluster::{Cluster, CommandResult, SOON, Task, eventually, run};

group!("images": the_stock_cli_handles_images, unused_images_are_collected,
    a_private_registry_requires_a_login, a_registrys_certificate_is_verified,
    a_node_recovers_from_a_crash_during_a_pull, an_image_removed_while_its_task_starts_comes_back,
    a_task_waits_for_a_node_of_its_platform, a_shared_image_needs_no_registry,
    a_build_that_was_not_shared_gets_a_warning);

fn ids(c: &Cluster, node: &str, name: &str) -> Result<String> {
    c.docker(node, &format!("image ls --quiet {name}"))?.ok()
}

/// Removes all images from the workers. It retries, because tasks of earlier cases may still be
/// stopping.
pub(super) fn remove_all_images(c: &Cluster) -> Result<()> {
    eventually("nodes without images", SOON, || {
        for node in ["w1", "w2"] {
            c.docker(node, "image prune --all --force")?.ok()?;
            ensure!(ids(c, node, "")?.is_empty(), "{node} still has images");
        }
        Ok(())
    })
}

fn the_stock_cli_handles_images(c: &Cluster) -> Result<()> {
    push(c, "busybox")?;
    remove_all_images(c)?;
    let pulled = c.docker("w1", "pull busybox")?.ok()?;
    for line in ["latest: Pulling from library/busybox", "Pull complete", "Digest: sha256:"] {
        ensure!(pulled.contains(line), "{pulled}");
    }
    ensure!(pulled.contains("Status: Downloaded newer image for busybox:latest"), "{pulled}");
    let again = c.docker("w1", "pull busybox")?.ok()?;
    ensure!(again.contains("Status: Image is up to date for busybox:latest"), "{again}");
    c.docker("w1", "pull nosuch")?.refused(&["nosuch:latest not found"])?;
    let id = ids(c, "w1", "busybox")?;
    c.docker("w1", "history busybox")?.ok()?;
    let inspected =
        c.docker("w1", "image inspect --format {{.Os}}/{{.RootFS.Type}} busybox")?.ok()?;
    ensure!(inspected == "linux/layers", "{inspected}");
    let table = c.meshctl("w1", "image ls busybox")?.ok()?;
    ensure!(table.contains(&id) && table.starts_with("REPOSITORY"), "{table}");

    // Copy the image to another node, first through a file and then through the registry.
    let archive = c.lab.places().state.join("busybox.tar");
    let archive = archive.display();
    c.docker("w1", &format!("save --output {archive} busybox"))?.ok()?;
    let loaded = c.docker("w2", &format!("load --input {archive}"))?.ok()?;
    ensure!(loaded == "Loaded image: busybox:latest", "{loaded}");
    ensure!(ids(c, "w2", "busybox")? == id, "the loaded image has a different id");
    let own = format!("{}/own/box:2", registry::address());
    c.docker("w2", &format!("tag busybox {own}"))?.ok()?;
    let pushed = c.docker("w2", &format!("push {own}"))?.ok()?;
    ensure!(pushed.contains("2: digest: sha256:"), "{pushed}");
    c.docker("w2", &format!("rmi {own} busybox"))?.ok()?;
    ensure!(ids(c, "w2", "")?.is_empty(), "something is left");
    c.meshctl("w2", &format!("image pull {own}"))?.ok()?;
    ensure!(ids(c, "w2", &own)? == id, "another image came back");
    c.docker("w2", "image prune --all --force")?.ok()?;
    ensure!(ids(c, "w2", "")?.is_empty(), "something is left");
    c.docker("w1", "system df --verbose")?.ok()?;
    c.docker("w1", "rmi busybox")?.ok()?;
    for (node, action) in [("w1", "pull busybox:latest"), ("w2", &*format!("push {own}"))] {
        // Retry, because Docker's CLI rounds `--until` down to whole seconds and so may miss the
        // newest event.
        eventually("the event", SOON, || {
            let output =
                c.docker(node, "events --since 1h --until 0s --filter type=image")?.ok()?;
            ensure!(output.contains(&format!("image {action} (")), "{node}: {output}");
            Ok(())
        })?;
    }
    Ok(())
}

fn unused_images_are_collected(c: &Cluster) -> Result<()> {
    for image in ["busybox", "redis"] {
        push(c, image)?;
        let placement = "--constraint node.hostname==w1";
        let command = if image == "busybox" { "sleep 1d" } else { "" };
        let line =
            format!("service create --detach --name use-{image} {placement} {image} {command}");
        c.docker("m1", &line)?.ok()?;
    }
    c.wait_running("use-busybox", 1)?;
    c.wait_running("use-redis", 1)?;

    // The refusal names one task, which may be an earlier case's until its grace period is over.
    let in_use = "image is being used by task use-busybox.1";
    let used = ids(c, "w1", "busybox")?;
    eventually("the refusal to name the task", SOON, || {
        c.docker("w1", &format!("rmi --force {used}"))?.refused(&["conflict", in_use])
    })?;

    c.meshctl("m1", "service rm use-redis")?.ok()?;
    push(c, "nginx")?;
    c.docker("w1", "pull nginx")?.ok()?;

    // With a target of 100 % free space, the restarted daemon removes every image that it may. It
    // must still keep the image of a task that was started before the restart.
    c.lab.restart_daemon_with("w1", &["--image-free-percent", "100"])?;
    eventually("the unused image to be collected", SOON, || {
        let left = ids(c, "w1", "redis")?;
        ensure!(left.is_empty(), "{left} is left");
        Ok(())
    })?;
    ensure!(ids(c, "w1", "busybox")? == used, "an image in use is gone");
    ensure!(!ids(c, "w1", "nginx")?.is_empty(), "a manually pulled image was collected");
    c.docker("w1", &format!("rmi --force {used}"))?.refused(&["is being used by task"])?;
    eventually("exec in the task", SOON, || c.in_task("use-busybox.1", &["true"])?.ok().map(drop))?;
    // Garbage collection has removed the downloaded archives of the image's layers. `docker save`
    // must still work.
    let archive = c.lab.places().state.join("nginx.tar");
    c.docker("w1", &format!("save --output {} nginx", archive.display()))?.ok()?;
    c.docker("w1", "rmi nginx")?.ok()?;
    c.lab.restart_daemon_with("w1", &[])
}

/// A second registry, which requires a login and has one user.
pub(super) struct PrivateRegistry {
    process: Child,
    address: String,
    /// The directory in which the clients store credentials.
    config: PathBuf,
}

impl PrivateRegistry {
    /// Starts the registry. With a `name`, it serves only TLS, with a certificate for that name.
    pub(super) fn start(c: &Cluster, name: Option<&str>) -> Result<Self> {
        let dir = c.lab.places().state.join("closed");
        fs::create_dir_all(&dir)?;
        let tls = match name {
            Some(name) => certify(&dir, name)?,
            None => serde_json::Value::Null,
        };
        // The bcrypt hash of the password `open-sesame`.
        let hash = "$2b$04$abcdefghijklmnopqrstuuXcjcm5avyCiJoD2uS24xa2lb6fjMB3G";
        fs::write(dir.join("people"), format!("me:{hash}\n"))?;
        let config = json!({
            "version": "0.1", "log": {"level": "warn"},
            "storage": {"filesystem": {"rootdirectory": dir.join("data")}},
            "http": {"addr": "0.0.0.0:5001", "tls": tls},
            "auth": {"htpasswd": {"realm": "lab", "path": dir.join("people")}},
        });
        fs::write(dir.join("config.yml"), config.to_string())?;
        let path = dir.join("config.yml");
        let path = path.to_str().context("the lab's directory is not UTF-8")?;
        let mut serve: Command = c.lab.exec("client", &["docker-registry", "serve", path]);
        let serve = serve.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let address = format!("{}:5001", registry::address().ip());
        let private = Self { process: serve.spawn()?, address, config: dir.join("docker") };
        eventually("the private registry to answer", SOON, || {
            let url = format!(
                "{}://{}/v2/",
                if name.is_some() { "https" } else { "http" },
                private.address
            );
            c.on("w1", &["curl", "--silent", "--fail", "-k", "-u", "me:open-sesame", &url])?.ok()
        })?;
        Ok(private)
    }

    fn run(&self, c: &Cluster, program: &str, node: &str, line: &str) -> Result<CommandResult> {
        let program = if program == "docker" { Path::new("docker") } else { c.lab.meshctl() };
        let mut command = c.host_command(program.to_owned(), node);
        command.env("DOCKER_CONFIG", &self.config).args(line.split_whitespace());
        run(command, b"")
    }
}

impl Drop for PrivateRegistry {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn a_private_registry_requires_a_login(c: &Cluster) -> Result<()> {
    push(c, "busybox")?;
    let private = PrivateRegistry::start(c, None)?;
    let image = format!("{}/own/box", private.address);
    for program in ["docker", "meshctl"] {
        let run = |node: &str, line: &str| private.run(c, program, node, line);
        run("m1", "image pull busybox")?.ok()?;
        run("m1", &format!("image tag busybox {image}"))?.ok()?;
        run("m1", &format!("image push {image}"))?.refused(&["docker login"])?;
        let login = format!("login -u me {} -p", private.address);
        run("m1", &format!("{login} wrong"))?.refused(&["unauthorized"])?;
        let output = run("m1", &format!("{login} open-sesame"))?.ok()?;
        ensure!(output.contains("Login Succeeded"), "{output}");
        run("m1", &format!("image push {image}"))?.ok()?;

        let name = format!("closed-{program}");
        let what = format!("{image} sleep 1d");
        let placement = "--constraint node.hostname==w2 --restart-delay 1s";
        run("m1", &format!("service create --detach --name {name} {placement} {what}"))?.ok()?;
        eventually("the task's error", SOON, || {
            let tasks = c.tasks(&name)?;
            ensure!(tasks.iter().any(|task| task.error.contains("docker login")), "{tasks:?}");
            Ok(())
        })?;
        run("m1", &format!("service update --detach --with-registry-auth {name}"))?.ok()?;
        let tasks = c.wait_running(&name, 1)?;
        // A task that already has its image keeps running when the credentials change.
        run("m1", &format!("logout {}", private.address))?.ok()?;
        run("m1", &format!("service update --detach --with-registry-auth {name}"))?.ok()?;
        eventually("the update to end", SOON, || {
            let service = c.api("GET", &format!("/services/{name}"))?;
            let inspected = service.to_string();
            ensure!(
                !inspected.contains("b3Blbi1zZXNhbWU") && !inspected.contains("open-sesame"),
                "{inspected}"
            );
            ensure!(service["UpdateStatus"]["State"] != "updating", "{inspected}");
            Ok(())
        })?;
        let after = c.wait_running(&name, 1)?;
        ensure!(after[0].id == tasks[0].id, "a login alone replaced {tasks:?} by {after:?}");
        c.meshctl("m1", &format!("service rm {name}"))?.ok()?;
        eventually("the image to be free", SOON, || {
            c.docker("w2", "image prune --all --force")?.ok()?;
            ensure!(ids(c, "w2", &image)?.is_empty(), "the image still exists");
            Ok(())
        })?;
        run("m1", &format!("image rm {image}"))?.ok()?;
    }
    Ok(())
}

/// Creates a private CA, `ca.pem`, and a certificate for `name` that it signs. Returns the
/// registry's TLS configuration.
fn certify(dir: &Path, name: &str) -> Result<serde_json::Value> {
    let mut ca = CertificateParams::default();
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let (ca_key, key) = (KeyPair::generate()?, KeyPair::generate()?);
    fs::write(dir.join("ca.pem"), ca.self_signed(&ca_key)?.pem())?;
    let leaf = CertificateParams::new([name.to_owned()])?;
    let leaf = leaf.signed_by(&key, &Issuer::new(ca, ca_key))?;
    let (certificate, secret) = (dir.join("registry.pem"), dir.join("registry.key"));
    fs::write(&certificate, leaf.pem())?;
    fs::write(&secret, key.serialize_pem())?;
    Ok(json!({ "certificate": certificate, "key": secret }))
}

/// Runs `work` while the system store of `m1` trusts this CA, as after `update-ca-certificates`.
fn with_trusted_ca(c: &Cluster, ca: &Path, work: impl FnOnce() -> Result<()>) -> Result<()> {
    const ALL: &str = "/etc/ssl/certs/ca-certificates.crt";
    let run = |script: &str| c.on("m1", &["sh", "-ec", script])?.ok();
    let ca = ca.display();
    run(&format!("cat {ALL} {ca} > {ca}.all; mount --bind {ca}.all {ALL}"))?;
    let result = work();
    run(&format!("umount {ALL}"))?;
    c.lab.restart_daemon_with("m1", &[])?;
    c.wait_node("m1", "m1", "Ready")?;
    result
}

/// A registry that is reached by name needs a trusted certificate. When it is reached by address,
/// any certificate is accepted, because the lab's nodes list that address as insecure.
fn a_registrys_certificate_is_verified(c: &Cluster) -> Result<()> {
    const NAME: &str = "v4only.example.test";
    const UNKNOWN: &[&str] = &["UnknownIssuer", "registry_certs_dir"];
    push(c, "busybox")?;
    let private = PrivateRegistry::start(c, Some(NAME))?;
    let run = |line: &str| private.run(c, "docker", "m1", line);
    let (by_name, by_address) = (format!("{NAME}:5001"), &private.address);
    let login = |registry: &str| run(&format!("login -u me -p open-sesame {registry}"));
    run("pull busybox")?.ok()?;
    run(&format!("tag busybox {by_address}/own/box"))?.ok()?;
    run(&format!("push {by_address}/own/box"))?.refused(&["docker login"])?;
    login(by_address)?.ok()?;
    run(&format!("push {by_address}/own/box"))?.ok()?;
    run(&format!("rmi busybox {by_address}/own/box"))?.ok()?;

    login(&by_name)?.refused(UNKNOWN)?;
    let dir = c.lab.places().state.join("closed");
    let (ca, certs) = (dir.join("ca.pem"), dir.join("certs.d"));
    let own = certs.join(&by_name);
    fs::create_dir_all(&own)?;
    c.lab.restart_daemon_with("w2", &["--registry-certs-dir", &certs.display().to_string()])?;
    with_trusted_ca(c, &ca, || {
        login(&by_name)?.ok()?;
        let placement = "--constraint node.hostname==w2 --restart-delay 1s";
        let create = "service create --detach --with-registry-auth --name proven";
        run(&format!("{create} {placement} {by_name}/own/box sleep 1d"))?.ok()?;
        eventually("the task's error", SOON, || {
            let tasks = c.tasks("proven")?;
            let has_reason = |error: &str| UNKNOWN.iter().all(|word| error.contains(word));
            ensure!(tasks.iter().any(|task| has_reason(&task.error)), "{tasks:?}");
            Ok(())
        })?;
        fs::copy(&ca, own.join("ca.crt"))?;
        c.wait_running("proven", 1).map(drop)
    })?;
    c.lab.restart_daemon_with("w2", &[])
}

/// Returns the number of files and their total size in one directory of a node's image store.
fn files(c: &Cluster, node: &str, directory: &str) -> (usize, u64) {
    let path = c.lab.places().state_dir(node).join("images").join(directory);
    let files = fs::read_dir(path).into_iter().flatten().flatten();
    files.fold((0, 0), |(count, bytes), file| {
        (count + 1, bytes + file.metadata().map_or(0, |metadata| metadata.len()))
    })
}

/// A node crashes after it has downloaded part of a layer.
fn a_node_recovers_from_a_crash_during_a_pull(c: &Cluster) -> Result<()> {
    push(c, "busybox")?;
    remove_all_images(c)?;
    let slow = Impairment { rate: Some(1_000_000), ..Impairment::default() };
    let workers = ["w1", "w2"];
    workers.iter().try_for_each(|node| c.lab.impair(node, slow))?;
    let at = "--constraint node.role==worker";
    c.docker("m1", &format!("service create --detach --name lost {at} busybox sleep 1d"))?.ok()?;
    let half = eventually("a part of a layer", SOON, || {
        let half = workers.iter().position(|node| files(c, node, "tmp").1 > 100_000);
        half.context("no download has begun")
    });
    let at = half.as_ref().map_or(0, |at| *at);
    let (lost, other) = (workers[at], workers[1 - at]);
    c.lab.crash(lost)?;
    c.lab.clear(other)?;
    let moved = eventually("the task to run elsewhere", Duration::from_secs(60), || {
        let running = c.running("lost")?;
        ensure!(running.iter().any(|task| task.node == other), "{:?}", c.tasks("lost")?);
        Ok(())
    });
    c.lab.start(lost)?;
    c.lab.clear(lost)?;
    half.and(moved)?;
    c.wait_node("m1", lost, "Ready")?;
    c.docker(lost, "pull busybox")?.ok()?;
    let (left, layers) = (files(c, lost, "tmp").0, files(c, lost, "l").0);
    ensure!(left == 0 && layers == files(c, other, "l").0, "{left} left, {layers} layers");
    c.docker(lost, "rmi busybox")?.ok().map(drop)
}

/// Deletes an image repeatedly while a task that needs it is starting, until the deletion is
/// refused because the image is in use. The node must pull the image again as needed, and the task
/// must run.
fn an_image_removed_while_its_task_starts_comes_back(c: &Cluster) -> Result<()> {
    push(c, "busybox")?;
    c.docker("w1", "pull busybox")?.ok()?;
    // Delete by id, because a task pulls the image again by digest, without the tag.
    let id = c.docker("w1", "image inspect --format {{.Id}} busybox")?.ok()?;
    let image = format!("/images/{}?force=1", id.trim());
    let placement = "--constraint node.hostname==w1";
    c.docker("m1", &format!("service create --detach --name race {placement} busybox sleep 1d"))?
        .ok()?;
    eventually("the image to be in use", SOON, || {
        let removed = c.lab.call("w1", "DELETE", &image, None);
        let message = removed.err().context("it was removed")?.to_string();
        ensure!(message.contains("is being used by task race.1"), "{message}");
        Ok(())
    })?;
    c.wait_running("race", 1)?;
    c.in_task("race.1", &["true"])?.ok().map(drop)
}

/// Pushes `busybox:foreign`, an image for s390x only, which no node of the lab can run.
pub(super) fn push_foreign(c: &Cluster) -> Result<()> {
    let mut variant = c.api("GET", "/distribution/busybox/json")?["Descriptor"].take();
    variant["platform"] = json!({"architecture": "s390x", "os": "linux"});
    let kind = "application/vnd.oci.image.index.v1+json";
    let index = json!({"schemaVersion": 2, "mediaType": kind, "manifests": [variant]}).to_string();
    let url = format!("http://{}/v2/library/busybox/manifests/foreign", registry::address());
    let header = format!("Content-Type: {kind}");
    let put = ["curl", "--silent", "--fail", "-X", "PUT", "-H", &header, "--data", &index, &url];
    c.on("client", &put)?.ok().map(drop)
}

fn a_task_waits_for_a_node_of_its_platform(c: &Cluster) -> Result<()> {
    push(c, "busybox")?;
    push_foreign(c)?;
    for program in ["docker", "meshctl"] {
        let run = |line: &str| {
            let args: Vec<&str> = line.split_whitespace().collect();
            c.client(program, "m1", &args)?.ok()
        };
        let name = format!("foreign-{program}");
        run(&format!("service create --detach --name {name} busybox:foreign sleep 1d"))?;
        eventually("the task's error", SOON, || {
            let tasks = c.tasks(&name)?;
            let has_reason = |task: &Task| task.error.contains("unsupported platform on");
            ensure!(tasks.len() == 1 && tasks.iter().all(has_reason), "{tasks:?}");
            Ok(())
        })?;
        run(&format!("service update --detach --image busybox {name}"))?;
        c.wait_running(&name, 1)?;
    }
    Ok(())
}

fn a_build_that_was_not_shared_gets_a_warning(c: &Cluster) -> Result<()> {
    push(c, "busybox")?;
    c.docker("m1", "create --name mould --network none busybox true")?.ok()?;
    let build = |number: u8| {
        c.client("docker", "m1", &["commit", "-c", &format!("ENV N={number}"), "mould", "app"])?
            .ok()
    };
    let warns = |service: &str| -> Result<bool> {
        let created =
            c.docker("m1", &format!("service create -d --name {service} --replicas 0 app"))?;
        ensure!(created.status == 0, "{created:?}");
        Ok(created.stderr.contains("meshctl image share app"))
    };

    build(1)?;
    c.meshctl("m1", "image share app")?.ok()?;
    ensure!(!warns("current")?, "the shared image is the newest");

    build(2)?;
    ensure!(warns("outdated")?, "nothing says that the service gets the earlier build");

    c.meshctl("m1", "service rm current outdated")?.ok()?;
    c.meshctl("m1", "image unshare app")?.ok()?;
    c.docker("m1", "rm mould")?.ok().map(drop)
}

fn a_shared_image_needs_no_registry(c: &Cluster) -> Result<()> {
    push(c, "busybox")?;
    c.docker("w1", "create --name mould --network none --stop-signal KILL busybox sleep 1d")?
        .ok()?;
    let release = |number: u8| {
        c.client("docker", "w1", &["commit", "-c", &format!("ENV N={number}"), "mould", "own"])?
            .ok()?;
        c.meshctl("m1", "image share --node w1 own")?.ok()
    };
    let all_run = |number: &str| {
        eventually("that release on all nodes", SOON, || {
            for task in c.wait_running("own", 3)? {
                ensure!(
                    c.in_task(&task.id, &["sh", "-c", "echo $N"])?.ok()? == number,
                    "not on {}",
                    task.node
                );
            }
            Ok(())
        })
    };
    c.meshctl("m1", "image share own")?.refused(&["No such image", "--node"])?;
    release(1)?;
    ensure!(ids(c, "w2", "own")?.is_empty(), "the image travels without a task");
    let at_once = "--update-parallelism 0 --rollback-parallelism 0";
    c.docker("m1", &format!("service create -d --name own --mode global {at_once} own"))?.ok()?;
    all_run("1")?;
    let first = ids(c, "w2", "own")?;
    release(2)?;
    let updated = c.meshctl("m1", "service update -d --image own own")?;
    ensure!(updated.status == 0 && updated.stderr.contains("image unshare own"), "{updated:?}");
    all_run("2")?;
    // With the first release gone from the node that shared it, only m1 can serve the rollback.
    for node in ["w1", "w2"] {
        eventually("its removal", SOON, || c.docker(node, &format!("rmi -f {first}"))?.ok())?;
    }
    c.meshctl("m1", "service rollback -d own")?.ok()?;
    all_run("1")?;
    c.meshctl("m1", "image unshare own")?.refused(&["in use"])?;

    c.meshctl("m1", "service create -d --name idle --replicas 0 own")?.ok()?;
    c.meshctl("m1", "service rm own")?.ok()?;
    eventually("a worker to keep the image of a service without tasks", SOON, || {
        c.docker("w1", "rmi own")?.refused(&["service idle"])
    })?;
    c.meshctl("m1", "service rm idle")?.ok()?;
    c.meshctl("m1", "image unshare own")?.ok()?;
    c.docker("w1", "rm mould")?.ok().map(drop)
}
