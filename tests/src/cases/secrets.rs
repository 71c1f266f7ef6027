//! Secrets, configs and the stacks that use them, tested with both `meshctl` and Docker's CLI.

use std::{
    collections::BTreeSet,
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    time::SystemTime,
};

use anyhow::{Context, Result, ensure};
use mesh_lab::{DaemonSignal, Impairment};

use super::{
    containers::{push, sh},
    group,
};
use crate::cluster::{Cluster, CommandResult, SOON, eventually, run};

group!("secrets": a_secret_is_where_it_should_be_and_nowhere_else, a_stack_is_deployed_and_removed,
    a_stack_is_the_same_to_both_clients, services_wait_for_their_dependencies,
    a_task_restarts_with_its_secrets,
    a_large_config_crosses_a_slow_link, meshctl_has_the_same_verbs,
    only_tasks_with_secrets_wait_for_a_manager, a_driver_gives_the_value,
    failed_rotations_keep_the_last_good_version);

const SECRET: &str = "hunter2-on-no-disk";

/// Runs `docker` or `meshctl` against the node `m1`, with `input` on its standard input.
fn with_stdin(c: &Cluster, program: &str, line: &str, input: &str) -> Result<CommandResult> {
    let meshctl = (program == "meshctl").then(|| c.lab.meshctl().to_owned());
    let mut command = c.host_command(meshctl.unwrap_or_else(|| program.into()), "m1");
    command.args(line.split_whitespace());
    run(command, input.as_bytes())
}

/// A temporary directory with input files for `docker` and `meshctl`. Dropping it removes the
/// directory.
struct Scratch(PathBuf);

impl Scratch {
    fn new(name: &str, text: &str) -> Result<Self> {
        let dir = std::env::temp_dir().join(format!("mesh-stack-{}", std::process::id()));
        fs::create_dir_all(&dir)?;
        fs::write(dir.join(name), text)?;
        Ok(Self(dir))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// Lists the files of a node, including its log, that contain `text`.
fn files_with(c: &Cluster, node: &str, text: &str) -> Result<String> {
    let places = c.lab.places();
    eventually("a complete search of the files", SOON, || {
        let mut grep = std::process::Command::new("grep");
        grep.args(["-rlaF", text]).arg(places.state_dir(node)).arg(places.log(node));
        let found = run(grep, b"")?;
        // If a file vanishes during the search, grep fails and the search is repeated.
        ensure!(found.status <= 1, "{}", found.stderr);
        Ok(found.stdout)
    })
}

/// Checks that the secret is in no node's files or log. Workers must not store it, and managers
/// must store it only encrypted.
fn nowhere_in_files(c: &Cluster) -> Result<()> {
    for node in c.lab.nodes() {
        let found = files_with(c, &node.name, SECRET)?;
        ensure!(found.is_empty(), "{} has the secret in {found}", node.name);
        let places = c.lab.places();
        let log = places.log(&node.name).display().to_string();
        let known = files_with(c, &node.name, "serving")?;
        ensure!(known.contains(&log), "the search misses a known log line: {known}");
    }
    Ok(())
}

/// Checks that some node's log has a line with all of these words.
fn logged(c: &Cluster, words: &[&str]) -> Result<()> {
    let text = |node: &mesh_lab::Member| fs::read_to_string(c.lab.places().log(&node.name));
    let logs = c.lab.nodes().iter().map(text).collect::<Result<String, _>>()?;
    let found = logs.lines().any(|line| words.iter().all(|word| line.contains(word)));
    ensure!(found, "no log has a line with {words:?}");
    Ok(())
}

fn a_secret_is_where_it_should_be_and_nowhere_else(c: &Cluster) -> Result<()> {
    push(c, "busybox")?;
    with_stdin(c, "docker", "secret create key.1 -", SECRET)?.ok()?;
    with_stdin(c, "docker", "secret create key.2 -", "another")?.ok()?;
    let template = "{{.Service.Name}} on {{.Node.Hostname}} has {{secret \"key\"}}\n";
    with_stdin(c, "docker", "config create --template-driver golang site -", template)?.ok()?;
    c.docker(
        "m1",
        "service create --detach --name vault --constraint node.hostname==w1 \
         --secret source=key.1,target=key,uid=7,mode=0400 --config source=site,target=/etc/passwd \
         busybox sleep 1d",
    )?
    .ok()?;
    let before = c.wait_running("vault", 1)?;
    let script = "stat -c %a-%u /run/secrets/key; cat /run/secrets/key /etc/passwd";
    let seen = || sh(c, "vault.1", script);
    let expected = format!("400-7\n{SECRET}vault on w1 has {SECRET}");
    ensure!(seen()? == expected, "{:?}", seen()?);
    nowhere_in_files(c)?;
    c.lab.restart_daemon_with("w1", &[])?;
    let again = eventually("exec to work again", SOON, seen)?;
    ensure!(again == expected, "{again:?}");
    ensure!(c.wait_running("vault", 1)?[0].id == before[0].id, "the task was replaced");

    c.docker("m1", "secret rm key.1")?.refused(&["in use by the following service: vault"])?;
    let rotate = "service update --detach --secret-rm key.1 --secret-add source=key.2,target=key \
                  vault";
    c.docker("m1", rotate)?.ok()?;
    eventually("the other secret", SOON, || {
        let seen = sh(c, "vault.1", "cat /run/secrets/key")?;
        ensure!(seen == "another", "{seen}");
        Ok(())
    })?;
    c.docker("m1", "secret rm key.1")?.ok()?;
    c.docker("m1", "service rm vault")?.ok()?;
    c.docker("m1", "secret rm key.2")?.ok()?;
    c.docker("m1", "config rm site")?.ok()?;
    logged(c, &["gave a task a secret", "key.1", "task=", "node=", "service="])?;
    for done in ["created", "removed"] {
        logged(c, &[done, "key.1", "uid=0", "node="])?;
    }
    Ok(())
}

/// A secret's value comes from a secret driver. The test's driver returns the secret followed by
/// the request that it received, so the case can check both.
fn a_driver_gives_the_value(c: &Cluster) -> Result<()> {
    push(c, "busybox")?;
    let answer = format!(r#"printf '{{"Value":"%s"}}' $( (echo {SECRET}; cat) | base64 -w0)"#);
    let drivers = Scratch::new("mirror", &format!("#!/bin/sh\n{answer}\n"))?;
    fs::set_permissions(drivers.0.join("mirror"), fs::Permissions::from_mode(0o755))?;
    c.lab.restart_daemon_with("m1", &["--secret-drivers-dir", &drivers.0.display().to_string()])?;
    eventually("a leader", SOON, || c.leader("m1"))?;
    c.docker("m1", "secret create --driver mirror --label a=b outer")?.ok()?;
    c.meshctl("m1", "secret create --driver absent lost")?.ok()?;
    let create = "service create --constraint node.hostname==w1 --restart-condition none";
    c.docker("m1", &format!("{create} -d --name user --secret outer busybox sleep 1d"))?.ok()?;
    let task = c.wait_running("user", 1)?.remove(0);
    let seen = sh(c, "user.1", "cat /run/secrets/outer")?;
    for part in [SECRET, r#""SecretLabels":{"a":"b"}"#, &format!(r#""TaskID":"{}""#, task.id)] {
        ensure!(seen.contains(part), "{part} is not in {seen}");
    }
    nowhere_in_files(c)?;
    logged(c, &["gave a task a secret", "outer", &task.id])?;
    c.meshctl("m1", &format!("{create} --name without --secret lost busybox sleep 1d"))?
        .refused(&["secret lost: driver absent", "install it on all managers"])?;
    c.docker("m1", "service rm user without")?.ok()?;
    c.docker("m1", "secret rm outer lost")?.ok().map(drop)
}

/// A worker's daemon crashes and restarts. Then the manager is stopped, and the worker's container
/// is killed. The worker must restart the container with its secret, although it cannot fetch the
/// secret again.
fn a_task_restarts_with_its_secrets(c: &Cluster) -> Result<()> {
    push(c, "busybox")?;
    with_stdin(c, "docker", "secret create key -", SECRET)?.ok()?;
    c.docker(
        "m1",
        "service create --detach --name lone --restart-delay 1s --secret key \
         --constraint node.hostname==w2 busybox sleep 1d",
    )?
    .ok()?;
    c.wait_running("lone", 1)?;
    dies_without_a_core(c, "w2")?;
    c.lab.start("w2")?;
    c.lab.end_daemon("m1", DaemonSignal::Stop)?;
    let started = (|| {
        let running = || -> Result<String> {
            let listed = c.docker("w2", "ps -q --no-trunc --filter name=lone")?.ok()?;
            let id = listed.lines().next().context("no container runs")?;
            c.docker("w2", &format!("inspect --format {{{{.State.Pid}}}} {id}"))?.ok()
        };
        let before = eventually("the container after the daemon's start", SOON, running)?;
        c.on("w2", &["kill", "-KILL", &before])?.ok()?;
        eventually("another container", SOON * 2, || {
            let pid = running()?;
            ensure!(pid != before, "the pid is unchanged");
            let path = format!("/proc/{pid}/root/run/secrets/key");
            let seen = c.on("w2", &["cat", &path])?.ok()?;
            ensure!(seen == SECRET, "{seen}");
            Ok(())
        })
    })();
    c.lab.start("m1")?;
    started?;
    c.docker("m1", "service rm lone")?.ok()?;
    c.docker("m1", "secret rm key")?.ok().map(drop)
}

/// Aborts a node's daemon with core dumps enabled, and checks that no core file is written, since
/// it would contain secrets.
fn dies_without_a_core(c: &Cluster, node: &str) -> Result<()> {
    let daemon = || c.lab.ps().into_iter().find(|row| row.name == node).and_then(|row| row.pid);
    let pid = daemon().context("the node has no daemon")?.to_string();
    let dir = fs::read_link(format!("/proc/{pid}/cwd"))?;
    let cores = || -> Result<BTreeSet<(PathBuf, SystemTime)>> {
        let file = |file: std::io::Result<fs::DirEntry>| {
            let path = file?.path();
            let changed = fs::symlink_metadata(&path)?.modified()?;
            Ok((path, changed))
        };
        let files = fs::read_dir(&dir)?.map(file).collect::<Result<Vec<_>>>()?;
        let is_core = |path: &Path| {
            path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("core"))
        };
        Ok(files.into_iter().filter(|(path, _)| is_core(path)).collect())
    };
    let before = cores()?;
    c.on(node, &["prlimit", "--core=unlimited", "--pid", &pid])?.ok()?;
    c.on(node, &["kill", "-ABRT", &pid])?.ok()?;
    eventually("the process to exit", SOON, || {
        ensure!(daemon().is_none(), "the process is still running");
        Ok(())
    })?;
    let after = cores()?;
    let written: Vec<&PathBuf> = after.difference(&before).map(|(path, _)| path).collect();
    written.iter().try_for_each(fs::remove_file)?;
    ensure!(written.is_empty(), "the daemon dumped core to {written:?}");
    Ok(())
}

const STACK: &str = "
services:
  web:
    image: busybox
    entrypoint: /entrypoint.sh
    command: sleep 1d
    deploy: {replicas: 2}
    secrets: [password]
    configs:
      - {source: entrypoint, target: /entrypoint.sh, mode: 0755}
      - {source: site, target: /etc/site/site.conf, mode: 0440}
secrets:
  password: {file: ./password}
configs:
  entrypoint: {file: ./entrypoint.sh}
  site: {file: ./site.conf}
";

/// Runs all `docker stack` commands on a typical stack file.
fn a_stack_is_deployed_and_removed(c: &Cluster) -> Result<()> {
    push(c, "busybox")?;
    let dir = Scratch::new("stack.yml", STACK)?;
    for (name, text) in [
        ("password", SECRET),
        ("site.conf", "x=1\n"),
        ("entrypoint.sh", "#!/bin/sh\nexec \"$@\"\n"),
    ] {
        fs::write(dir.0.join(name), text)?;
    }
    let deploy = format!("stack deploy --detach -c {}/stack.yml app", dir.0.display());
    c.docker("m1", &deploy)?.ok()?;
    c.wait_running("app_web", 2)?;
    let seen = sh(c, "app_web.1", "cat /run/secrets/password /etc/site/site.conf")?;
    ensure!(seen == format!("{SECRET}x=1"), "{seen:?}");
    // Deploying the unchanged file again replaces no task.
    let before = c.wait_running("app_web", 2)?;
    c.docker("m1", &deploy)?.ok()?;
    ensure!(c.wait_running("app_web", 2)?[0].id == before[0].id, "its tasks were replaced");
    for (line, words) in [
        ("stack ls", "app"),
        ("stack services app", "2/2"),
        ("stack ps app", "app_web.2"),
        ("secret ls", "app_password"),
        ("config ls --filter label=com.docker.stack.namespace=app", "app_site"),
    ] {
        let output = c.docker("m1", line)?.ok()?;
        ensure!(output.contains(words), "{line}: {output}");
    }
    fs::write(dir.0.join("password"), "changed")?;
    c.docker("m1", &deploy)?.refused(&["only updates to Labels are allowed"])?;
    c.docker("m1", "stack rm app")?.ok()?;
    for line in ["secret ls -q", "config ls -q", "network ls -q --filter name=app_default"] {
        let left = c.docker("m1", line)?.ok()?;
        ensure!(left.is_empty(), "{line}: {left}");
    }
    Ok(())
}

/// A stack file with the settings that `meshctl` and Docker's CLI might translate into different
/// specs.
const SHARED: &str = "
services:
  web:
    image: busybox
    command: sh -c 'sleep 1d'
    environment: {A: 1, B: 'x y'}
    cap_add: [NET_ADMIN]
    healthcheck: {test: 'true', interval: 1s}
    ports: [8181:80]
    volumes: ['data:/data', {type: tmpfs, target: /run}]
    networks: {front: {aliases: [www]}}
    secrets: [password]
    ulimits: {nofile: 1024}
    deploy:
      replicas: 2
      labels: {a: b}
      placement: {constraints: [node.platform.os==linux]}
      resources: {limits: {memory: 64M, cpus: '0.5'}}
      restart_policy: {delay: 1s}
      update_config: {parallelism: 2, order: start-first}
  worker:
    image: docker.io/library/busybox
    command: [sleep, 1d]
    configs: [{source: site, target: /site, mode: 0400}]
networks:
  front: {attachable: true}
volumes:
  data: {labels: {c: d}}
secrets:
  password: {file: ./password}
configs:
  site: {file: ./site.conf}
";

/// Deploys a stack with `meshctl` and with Docker's CLI, in both orders. The second deployment must
/// find nothing to change.
fn a_stack_is_the_same_to_both_clients(c: &Cluster) -> Result<()> {
    push(c, "busybox")?;
    let dir = Scratch::new("shared.yml", SHARED)?;
    let _others = [Scratch::new("password", SECRET)?, Scratch::new("site.conf", "x=1\n")?];
    let file = format!("{}/shared.yml", dir.0.display());
    for (first, second) in [("docker", "meshctl"), ("meshctl", "docker")] {
        let deploy_with = |client: &str| {
            let line = format!("stack deploy --detach -c {file} shop");
            if client == "docker" { c.docker("m1", &line) } else { c.meshctl("m1", &line) }
        };
        deploy_with(first)?.ok()?;
        let tasks = || -> Result<Vec<String>> {
            let all = [c.wait_running("shop_web", 2)?, c.wait_running("shop_worker", 1)?];
            Ok(all.into_iter().flatten().map(|task| task.id).collect())
        };
        let before = tasks()?;
        let diff = c.meshctl("m1", &format!("stack diff -c {file} shop"))?.ok()?;
        ensure!(diff.is_empty(), "after {first}: {diff}");
        let output = deploy_with(second)?.ok()?;
        ensure!(second == "docker" || output.matches("is up to date").count() == 2, "{output}");
        ensure!(tasks()? == before, "{second} replaced the tasks of {first}");
        c.meshctl("m1", "stack ps shop --format {{.Name}}")?.ok().and_then(|output| {
            ensure!(output.contains("shop_web.2"), "{output}");
            Ok(())
        })?;
        c.meshctl("m1", "stack rm shop")?.ok()?;
        let left = c.meshctl("m1", "stack ls -q")?.ok()?;
        ensure!(!left.contains("shop"), "{left}");
    }
    a_deployment_resumes_after_a_failure(c, &dir.0)
}

/// A deployment fails halfway, because its second service's port is taken. The error must list the
/// objects already created. They remain, and the next deployment reuses them.
fn a_deployment_resumes_after_a_failure(c: &Cluster, dir: &Path) -> Result<()> {
    let busy = "service create --detach --name busy -p 8182:80 busybox sleep 1d";
    c.meshctl("m1", busy)?.ok()?;
    let text = "services: {a: {image: busybox, command: sleep 1d}, b: {image: busybox, \
                command: sleep 1d, ports: [8182:80]}}";
    fs::write(dir.join("half.yml"), text)?;
    let deploy = format!("stack deploy --detach -c {}/half.yml half", dir.display());
    let expected = ["service half_b", "applied so far: network half_default, service half_a"];
    c.meshctl("m1", &deploy)?.refused(&expected)?;
    c.meshctl("m1", "service rm busy")?.ok()?;
    let output = c.meshctl("m1", &deploy)?.ok()?;
    let resumed = "Service half_a is up to date\nCreating service half_b";
    ensure!(output.starts_with(resumed), "{output}");
    let typo =
        "{services: {c: {image: busybox, secrets: [tpyo]}}, secrets: {tpyo: {external: true}}}";
    with_stdin(c, "meshctl", "stack deploy --prune -c - half", typo)?.refused(&["tpyo"])?;
    changed_files_prune_nothing(c, dir)?;
    c.meshctl("m1", "service inspect half_a")?.ok()?;
    c.meshctl("m1", "stack rm half")?.ok()?;
    an_empty_name_switches_no_volume(c)
}

/// A stack declares the external volume `data` with an empty `name`. That means `data`. If the
/// stack already uses `<stack>_data`, the deployment must be refused rather than silently switch
/// volumes.
fn an_empty_name_switches_no_volume(c: &Cluster) -> Result<()> {
    let with_name = |verb: &str, name: &str| {
        let text = format!(
            "services: {{db: {{image: busybox, volumes: ['data:/d'], deploy: {{replicas: 0}}}}}}\n\
             volumes: {{data: {{external: true, name: '{name}'}}}}"
        );
        with_stdin(c, "meshctl", &format!("stack {verb} -c - old"), &text)
    };
    with_name("deploy --detach", "old_data")?.ok()?;
    with_name("deploy --detach", "")?.refused(&["means volume data", "uses volume old_data"])?;
    let diff = with_name("diff", "")?.ok()?;
    ensure!(diff.starts_with("! volumes.data has an empty name"), "{diff}");
    with_name("deploy --detach", "data")?.ok()?;
    let output = with_name("deploy --detach", "")?.ok()?;
    ensure!(output.contains("old_db is up to date"), "{output}");
    c.meshctl("m1", "stack rm old")?.ok()?;
    c.meshctl("w2", "volume create old_data")?.ok()?;
    let after_rm = with_name("deploy --detach", "");
    c.meshctl("w2", "volume rm old_data")?.ok()?;
    after_rm?.refused(&["means volume data", "volume old_data on w2"])
}

/// A stack file drops a service and changes a secret's content. `stack diff` must show the removal,
/// and say that it cannot compare the secret. `stack deploy --prune` must refuse the changed secret
/// before it removes anything.
fn changed_files_prune_nothing(c: &Cluster, dir: &Path) -> Result<()> {
    with_stdin(c, "meshctl", "secret create half_key -", "earlier")?.ok()?;
    let file = dir.join("password").display().to_string();
    let text = format!("services: {{c: {{image: busybox}}}}\nsecrets: {{key: {{file: {file}}}}}");
    let diff = with_stdin(c, "meshctl", "stack diff -c - half", &text)?;
    ensure!(diff.stderr.contains("secret half_key cannot be compared"), "{}", diff.stderr);
    let diff = diff.ok()?;
    ensure!(diff.contains("- service half_a"), "{diff}");
    let templated = text.replace("{file:", "{template_driver: golang, file:");
    let diff = with_stdin(c, "meshctl", "stack diff -c - half", &templated)?.ok()?;
    ensure!(diff.contains("! secret half_key: its template_driver"), "{diff}");
    with_stdin(c, "meshctl", "stack deploy --prune -c - half", &text)?.refused(&["has changed"])?;
    c.meshctl("m1", "secret rm half_key")?.ok().map(drop)
}

const DEPENDENT: &str = "
services:
  app:
    image: busybox
    command: sleep 1d
    stop_signal: SIGKILL
    depends_on: {init: {condition: service_completed_successfully}}
  init:
    image: busybox
    command: wget -O - http://db/${FILE}
    depends_on: {db: {condition: service_healthy}}
    deploy: {mode: replicated-job, restart_policy: {condition: none}}
  db:
    image: busybox
    command: busybox httpd -f -h /tmp
    stop_signal: SIGKILL
    healthcheck: {test: test -e /tmp/ready, interval: 200ms, retries: 1000}
";

fn services_wait_for_their_dependencies(c: &Cluster) -> Result<()> {
    push(c, "busybox")?;
    let deploy = |file: &str, timeout: &str| {
        let line = format!("stack deploy --detach --dependency-timeout {timeout} -c - chain");
        with_stdin(c, "meshctl", &line, &DEPENDENT.replace("${FILE}", file))
    };
    deploy("ready", "1s")?.refused(&["chain_init was not deployed", "chain_db is not healthy"])?;
    c.meshctl("m1", "service inspect chain_init")?.refused(&["chain_init"])?;
    eventually("the database", SOON, || sh(c, "chain_db.1", "touch /tmp/ready"))?;
    deploy("absent", "1h")?.refused(&["chain_app was not deployed", "non-zero exit"])?;
    deploy("ready", "1h")?.ok()?;
    c.wait_running("chain_app", 1).map(drop)
}

fn meshctl_has_the_same_verbs(c: &Cluster) -> Result<()> {
    push(c, "busybox")?;
    with_stdin(c, "meshctl", "secret create --label tier=db key -", SECRET)?.ok()?;
    with_stdin(c, "meshctl", "config create site -", "x=1\n")?.ok()?;
    with_stdin(c, "meshctl", "secret create empty -", "")?.refused(&["larger than 0"])?;
    let listed = c.meshctl("m1", "secret ls --filter label=tier=db --format {{.Name}}")?.ok()?;
    ensure!(listed == "key", "{listed}");
    let output = c.meshctl("m1", "secret inspect key")?.ok()?;
    ensure!(!output.contains("Data"), "{output}");
    let output = c.meshctl("m1", "config inspect --pretty site")?.ok()?;
    ensure!(output.ends_with("Data:\nx=1"), "{output}");
    let create = "service create --detach --name safe --secret nosuch busybox sleep 1d";
    c.meshctl("m1", create)?.refused(&["secret nosuch not found"])?;
    c.meshctl("m1", &create.replace("nosuch", "key --config source=site,target=/x"))?.ok()?;
    c.wait_running("safe", 1)?;
    let seen = sh(c, "safe.1", "cat /run/secrets/key /x")?;
    ensure!(seen == format!("{SECRET}x=1"), "{seen:?}");
    c.meshctl("m1", "config rm site")?.refused(&["in use by the following service: safe"])?;
    c.meshctl("m1", "service update --detach --config-rm site --secret-rm key safe")?.ok()?;
    eventually("a task without the secret and the config", SOON, || {
        sh(c, "safe.1", "! cat /run/secrets/key /x")
    })?;
    c.meshctl("m1", "secret rm key")?.ok()?;
    c.meshctl("m1", "config rm site")?.ok().map(drop)
}

/// Sending a 900 kB config to a node takes 7 s over a 1 Mbit/s link. The node must stay connected
/// meanwhile.
fn a_large_config_crosses_a_slow_link(c: &Cluster) -> Result<()> {
    push(c, "busybox")?;
    with_stdin(c, "docker", "config create large -", &"x".repeat(900_000))?.ok()?;
    let create = "service create --detach --name slow --constraint node.hostname==w2 busybox \
                  sleep 1d";
    c.docker("m1", create)?.ok()?;
    let before = c.wait_running("slow", 1)?;
    c.lab.impair("w2", Impairment { rate: Some(1_000_000), ..Impairment::default() })?;
    c.docker("m1", "service update --detach --config-add large slow")?.ok()?;
    let seen = eventually("the large config", SOON * 2, || sh(c, "slow.1", "wc -c </large"));
    c.lab.clear("w2")?;
    ensure!(seen? == "900000");
    ensure!(c.wait_running("slow", 1)?[0].id != before[0].id, "the task was not replaced");
    let rejected = c.docker("m1", "service ps slow --filter desired-state=shutdown")?.ok()?;
    ensure!(rejected.lines().count() == 2, "more than one task was replaced: {rejected}");
    Ok(())
}

/// A machine reboots while no manager answers. Only the tasks that need secrets wait for a manager
/// before they start.
fn only_tasks_with_secrets_wait_for_a_manager(c: &Cluster) -> Result<()> {
    push(c, "busybox")?;
    with_stdin(c, "docker", "secret create key -", SECRET)?.ok()?;
    let on_w2 = "service create --detach --restart-delay 1s --constraint node.hostname==w2";
    c.docker("m1", &format!("{on_w2} --name open busybox sleep 1d"))?.ok()?;
    c.docker("m1", &format!("{on_w2} --name shut --secret key busybox sleep 1d"))?.ok()?;
    c.wait_running("open", 1)?;
    c.wait_running("shut", 1)?;
    c.lab.crash("w2")?;
    c.lab.end_daemon("m1", DaemonSignal::Stop)?;
    c.lab.start("w2")?;
    let state = |service: &str| -> Result<String> {
        let listed = c.docker("w2", &format!("ps -aq --no-trunc --filter name={service}"))?.ok()?;
        let container = listed.lines().next().context("the service has no container")?;
        let inspect =
            format!("inspect {container} --format {{{{.State.Status}}}}:{{{{.State.Error}}}}");
        c.docker("w2", &inspect)?.ok()
    };
    let both = eventually("only the task without secrets to start", SOON * 2, || {
        let (open, shut) = (state("open")?, state("shut")?);
        ensure!(open.starts_with("running:"), "open is {open}, shut is {shut}");
        ensure!(shut.contains("waiting for the task's secrets and configs"), "shut is {shut}");
        Ok(())
    });
    c.lab.start("m1")?;
    both?;
    c.wait_running("shut", 1)?;
    eventually("its secret", SOON, || {
        let seen = sh(c, "shut.1", "cat /run/secrets/key")?;
        ensure!(seen == SECRET, "{seen}");
        Ok(())
    })
}

/// The only task stops before its successor fails, so nothing refers to the good version any more.
fn failed_rotations_keep_the_last_good_version(c: &Cluster) -> Result<()> {
    push(c, "busybox")?;
    let deploy = |value: &str| -> Result<CommandResult> {
        let dir = Scratch::new("key", value)?;
        let text = format!(
            "services: {{api: {{image: busybox, secrets: [key], stop_grace_period: 1s, \
             command: [sh, -c, 'grep good /run/secrets/key && sleep 1d'], \
             deploy: {{update_config: {{monitor: 2s}}}}}}}}\n\
             secrets: {{key: {{file: {}/key}}}}",
            dir.0.display()
        );
        with_stdin(c, "meshctl", "stack deploy --rotate -c - turn", &text)
    };
    let list = "secret ls --filter name=turn_key --format {{.Name}}";

    deploy("good")?.ok()?;
    deploy("bad")?.refused(&["paused"])?;
    deploy("worse")?.refused(&["paused", "Keeping secret turn_key,"])?;
    let names = c.meshctl("m1", list)?.ok()?;
    ensure!(names == "turn_key\nturn_key.v2\nturn_key.v3", "{names}");

    deploy("good")?.ok()?;
    deploy("good too")?.ok()?;
    let names = c.meshctl("m1", list)?.ok()?;
    ensure!(names == "turn_key\nturn_key.v4", "{names}");
    c.meshctl("m1", "stack rm turn")?.ok().map(drop)
}
