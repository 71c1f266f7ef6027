//! The features that came with 0.3, each tried while a worker of 0.2 (the "old worker") is in the
//! cluster. [`super::features`] says what a row may assume, and takes the rows of new features.

use std::{io::Read as _, net::TcpStream};

use anyhow::{Context, Result, ensure};
use mesh_lab::{Role, Shape};
use serde_json::json;

use super::{
    cli::Cli,
    daemons::{self, WORKER},
    features::{Feature, HTTPD, start},
    ports::{self, Port},
    workload::RATE,
};
use crate::{
    cases::{bpf_path, shutdown::shut_down},
    cluster::{Cluster, SOON, WHOAMI, eventually},
    load::Load,
    released::Release,
};

pub(super) const FEATURES: &[Feature] = &[
    Feature { name: "store level 3", check: an_old_node_cannot_become_a_manager, ports: &[] },
    Feature {
        name: "--drain-timeout",
        check: the_old_worker_applies_the_drain_timeout,
        ports: &[Port::Nowhere(8102), Port::Nowhere(8103)],
    },
    Feature { name: "typed causes", check: the_old_workers_errors_get_causes, ports: &[] },
    Feature { name: "names of hosts and stacks", check: new_nodes_resolve_new_names, ports: &[] },
    Feature {
        name: "volumes of all nodes",
        check: the_old_workers_volumes_are_unknown,
        ports: &[],
    },
    Feature { name: "eth0 without a network", check: the_old_worker_keeps_gw0, ports: &[] },
    Feature {
        name: "a full ingress network",
        check: a_service_beyond_the_first_subnet_is_served,
        ports: &[Port::Everywhere(8104), Port::Nowhere(8200)],
    },
    Feature {
        name: "graceful shutdown",
        check: tasks_move_to_the_old_worker_at_a_shutdown,
        ports: &[Port::Everywhere(8105)],
    },
    Feature {
        name: "host-gateway, image ids, privileges, devices",
        check: new_specs_avoid_the_old_worker,
        ports: &[],
    },
    Feature { name: "an overlapping --subnet", check: an_overlap_names_the_old_worker, ports: &[] },
    Feature {
        name: "the BPF path",
        check: keys_rotate_under_load_beside_the_old_worker,
        ports: &[Port::Everywhere(8106)],
    },
    Feature { name: "a node behind NAT", check: nat_waits_for_the_old_worker, ports: &[] },
    Feature { name: "an IPv6 network", check: ipv6_tasks_avoid_the_old_worker, ports: &[] },
    Feature { name: "--publish-ipv6", check: published_ipv6_waits_for_the_old_worker, ports: &[] },
    Feature {
        name: "bindings",
        check: bindings_wait_for_the_old_worker,
        ports: &[Port::Nowhere(8107)],
    },
    Feature { name: "loss, throttling", check: the_old_workers_figures_are_unknown, ports: &[] },
    Feature { name: "flows", check: the_old_worker_is_named_as_uncounted, ports: &[] },
    Feature { name: "network policy", check: rules_wait_for_the_old_worker, ports: &[] },
    Feature { name: "--autoscale", check: the_old_workers_load_is_measured, ports: &[] },
    Feature { name: "rebalancing", check: a_task_is_rebalanced_to_the_old_worker, ports: &[] },
    Feature { name: "audit", check: the_old_worker_is_named_as_unaudited, ports: &[] },
    Feature { name: "users", check: users_need_only_new_managers, ports: &[] },
    Feature { name: "SCTP", check: sctp_waits_for_the_old_worker, ports: &[] },
    Feature {
        name: "--lb-affinity, --lb-prefer",
        check: the_old_worker_is_named_as_ignoring_lb_options,
        ports: &[Port::Everywhere(8109)],
    },
];

/// Flags of `service create`, with sample values, that need upgraded managers. While any manager
/// runs 0.2, each must be refused with an error that names it.
pub(super) const NEED_NEW_MANAGERS: &[(&str, &str)] =
    &[("--host", "me:host-gateway"), ("--drain-timeout", "1m"), ("--autoscale", "max=2,cpu=70%")];

/// The autoscaler scales a service down only if no measurement is missing. So a scale-down proves
/// that it gets measurements from a worker of 0.2.
fn the_old_workers_load_is_measured(c: &Cluster) -> Result<()> {
    let placement = format!("--network app --constraint node.hostname=={WORKER}");
    let scale = "--replicas 2 --autoscale max=2,cpu=70%,rate=10,calm=5s";
    c.service(&format!("--name idle {placement} {scale}"), "sleep 1d")?;
    eventually("a task to be removed", SOON * 2, || {
        ensure!(c.running("idle")?.len() == 1, "both tasks run");
        Ok(())
    })
}

fn a_task_is_rebalanced_to_the_old_worker(c: &Cluster) -> Result<()> {
    let set = |state| c.meshctl("m1", &format!("node update --availability {state} {WORKER}"));
    let placement = "--constraint node.hostname!=m1 --constraint node.hostname!=m2";
    set("pause")?.ok()?;
    let created = c.service(&format!("--name even --replicas 2 {placement}"), "sleep 1d");
    set("active")?.ok()?;
    created?;
    c.meshctl("m1", "service rebalance even")?.ok()?;
    ensure!(c.running("even")?.iter().any(|task| task.node == WORKER), "no task has moved");
    Ok(())
}

fn the_old_worker_is_named_as_unaudited(c: &Cluster) -> Result<()> {
    let result = c.meshctl("m1", "audit")?;
    ensure!(result.stderr.contains(&format!("node {WORKER} runs an older version")), "{result:?}");
    c.meshctl(WORKER, "audit")?.refused(&["too old"])
}

fn users_need_only_new_managers(c: &Cluster) -> Result<()> {
    let meshctl = |node, line| Cli::current(c).run(node, line, &[], "");
    meshctl("m1", "user create ann --role viewer --output -")?.ok()?;
    meshctl(WORKER, "user ls")?.refused(&["too old"])?;
    let m1 = c.lab.node("m1")?.address;
    let listens = c.lab.inside("client", || Ok(TcpStream::connect((m1, 2376)).is_ok()))?;
    ensure!(!listens, "the remote API is on without api_addr");
    meshctl("m1", "user rm ann")?.ok().map(drop)
}

/// A worker of 0.2 measures neither CPU throttling nor packet loss, so both must be shown as
/// unknown and not as zero.
fn the_old_workers_figures_are_unknown(c: &Cluster) -> Result<()> {
    start(c, WORKER, "limited", "--limit-cpu 0.5", HTTPD)?;
    let task =
        c.meshctl("m1", "task stats --format {{.CPULimit}}|{{.Throttled}} limited.1")?.ok()?;
    ensure!(task == "0.5|unknown", "{task}");
    let paths =
        c.meshctl("m1", "network stats --interval 0s --format {{.Node}}|{{.Loss}}")?.ok()?;
    ensure!(paths.contains(&format!("{WORKER}|unknown")), "{paths}");
    Ok(())
}

/// Tasks with settings that 0.2 lacks must wait for a newer node. For example, a worker of that
/// release would omit the `host-gateway` entry, and would try to pull an image by its id.
fn new_specs_avoid_the_old_worker(c: &Cluster) -> Result<()> {
    let placement = format!("--constraint node.hostname=={WORKER} --no-resolve-image");
    for (name, rest) in [
        ("gateway", "--host me:host-gateway busybox"),
        ("id", "sha256:85251b55"),
        ("privileged", "--privileged busybox"),
        ("device", "--device /dev/null busybox"),
        ("reader", "--label mesh.api=read busybox"),
    ] {
        c.meshctl("m1", &format!("service create --detach --name {name} {placement} {rest}"))?
            .ok()?;
        eventually("its task to wait for a newer node", SOON, || {
            let tasks = c.meshctl("m1", &format!("service ps --no-trunc {name}"))?.ok()?;
            ensure!(tasks.contains("meshd too old for this task"), "{tasks}");
            Ok(())
        })?;
    }
    Ok(())
}

/// Creates an overlay whose subnet overlaps the nodes' LAN. A worker of 0.2 would route its tasks'
/// replies to LAN clients into that overlay, so a warning must name the worker.
fn an_overlap_names_the_old_worker(c: &Cluster) -> Result<()> {
    let result = c.meshctl("m1", "network create -d overlay --subnet 192.0.2.128/25 lan")?;
    let expected = format!("on node {WORKER} meshd is from an earlier release");
    c.meshctl("m1", "network rm lan")?.ok()?;
    ensure!(result.stderr.contains(&expected), "{result:?}");
    Ok(())
}

/// Upgraded nodes encrypt in BPF among themselves, but not with a worker of 0.2. Rotating the keys
/// must not change that, and must fail no request.
fn keys_rotate_under_load_beside_the_old_worker(c: &Cluster) -> Result<()> {
    c.service("--name each --mode global --publish 8106:80", WHOAMI)?;
    ports::answer(c, &[Port::Everywhere(8106)])?;
    let as_expected = || {
        bpf_path::wait_path_state(c, "m1", "m2", "on")?;
        bpf_path::wait_path_state(c, "m1", WORKER, "peer_lacks_it")?;
        bpf_path::wait_path_state(c, WORKER, "m1", "old_release")
    };
    as_expected()?;
    let load = Load::start(c, 8106, RATE)?;
    for _ in 0..3 {
        c.meshctl("m1", "network rotate-keys")?.ok()?;
    }
    as_expected()?;
    load.stop()?.none_failed()
}

/// A worker of 0.2 would not find a node behind NAT at its private address. So such a node's join
/// must be refused until the worker is upgraded.
fn nat_waits_for_the_old_worker(c: &Cluster) -> Result<()> {
    let added = c.lab.add_shaped_node(Role::Worker, &Shape::Nat(None), Vec::new());
    let listed = c.meshctl("m1", "node ls --format {{.Hostname}}")?.ok()?;
    c.lab.remove_node("w2")?;
    let why = format!("{:#}", added.err().context("a node behind NAT has joined")?);
    ensure!(why.contains(&format!("upgrade meshd on {WORKER}")), "{why}");
    ensure!(!listed.contains("w2"), "{listed}");
    Ok(())
}

/// A worker of 0.2 would give a task no IPv6 address, so tasks on an IPv6 network must not be
/// scheduled there.
fn ipv6_tasks_avoid_the_old_worker(c: &Cluster) -> Result<()> {
    c.network_via("meshctl", "--ipv6 six")?;
    let placement = format!("node.hostname=={WORKER}");
    c.create(
        &["--name", "waits", "--network", "six", "--constraint", &placement],
        &["sleep", "1d"],
    )?;
    // The service has as many tasks as there are nodes, so one would normally go to the worker of
    // 0.2.
    c.service("--name six --network six --replicas 4", WHOAMI)?;
    let tasks = c.wait_running("six", 4)?;
    ensure!(tasks.iter().all(|task| task.node != WORKER), "{tasks:?}");
    eventually("an answer by IPv6", SOON, || c.fetch_in_task_over("-6", "six.1", "http://six/"))?;
    eventually("a task to say why it waits", SOON, || {
        let task = c.tasks("waits")?.pop().context("there is no task")?;
        ensure!(task.node.is_empty() && !task.error.is_empty(), "{task:?}");
        Ok(())
    })?;
    c.meshctl("m1", "service rm six waits")?.ok()?;
    eventually("the network's removal", SOON, || c.meshctl("m1", "network rm six")?.ok()).map(drop)
}

/// `--publish-ipv6` must be refused while a worker runs 0.2. The port check that follows each row
/// of `FEATURES` then confirms that no port answers on IPv6.
fn published_ipv6_waits_for_the_old_worker(c: &Cluster) -> Result<()> {
    c.meshctl("m1", "swarm update --publish-ipv6")?.refused(&[WORKER])
}

const CREATE: &str = "service create --detach --container-label mesh.runtime=process";

/// Publishing a port on one address must be refused, because a worker of 0.2 would answer at all
/// its addresses.
fn bindings_wait_for_the_old_worker(c: &Cluster) -> Result<()> {
    c.meshctl("m1", &format!("{CREATE} -p 127.0.0.1:8107:80 host {WHOAMI}"))?.refused(&[WORKER])?;
    let label = "mesh.publish-on=127.0.0.1";
    c.docker("m1", &format!("{CREATE} --label {label} -p 8107:80 host {WHOAMI}"))?
        .refused(&[WORKER])?;
    c.docker("m1", &format!("service update --detach --label-add {label} standing"))?
        .refused(&[WORKER])
}

/// Network policy must be refused, because a worker of 0.2 would not enforce it for its tasks or
/// its published ports.
fn rules_wait_for_the_old_worker(c: &Cluster) -> Result<()> {
    let words = ["network policy", WORKER];
    c.meshctl("m1", &format!("{CREATE} --allow-to none host sleep 1d"))?.refused(&words)?;
    c.docker("m1", "service update --detach --label-add mesh.allow-from=none standing")?
        .refused(&words)?;
    c.docker("m1", "network create -d overlay --label mesh.policy=deny closed")?.refused(&words)
}

/// Publishing an SCTP port must be refused, because a worker of 0.2 could not parse the service's
/// record.
fn sctp_waits_for_the_old_worker(c: &Cluster) -> Result<()> {
    let create = format!("{CREATE} -p 8108:8108/sctp host sleep 1d");
    c.meshctl("m1", &create)?.refused(&["sctp", WORKER])?;
    c.docker("m1", &create)?.refused(&["sctp", WORKER])
}

/// A worker of 0.2 ignores `--lb-prefer` and `--lb-affinity`, but still serves the port. So each
/// flag must be accepted with a warning that names the worker.
fn the_old_worker_is_named_as_ignoring_lb_options(c: &Cluster) -> Result<()> {
    let create = format!("{CREATE} --name near -p 8109:80 --lb-prefer node host {WHOAMI}");
    let warns = |line: &str| {
        let result = c.meshctl("m1", line)?;
        ensure!(result.status == 0 && result.stderr.contains(WORKER), "{result:?}");
        Ok(())
    };
    warns(&create)?;
    // Clear `--lb-prefer` first, because an update does not repeat a warning that already applied
    // before it.
    c.meshctl("m1", "service update --detach --lb-prefer none near")?.ok()?;
    warns("service update --detach --lb-affinity client-ip near")
}

/// A worker of 0.2 counts no flows, and `flows` must warn about that. An upgraded node must still
/// count the connections that come from the worker.
fn the_old_worker_is_named_as_uncounted(c: &Cluster) -> Result<()> {
    c.service("--name called --network app --constraint node.hostname==m1", WHOAMI)?;
    let placement = format!("--constraint node.hostname=={WORKER}");
    c.service(&format!("--name caller --network app {placement}"), "sleep 1d")?;
    eventually("an answer", SOON, || c.fetch_in_task("caller.1", "http://called/"))?;
    let result = c.meshctl("m1", "flows --format {{.Source}},{{.Port}} called")?;
    let warning = format!("the flows of {WORKER} are not counted: meshd is too old");
    ensure!(
        result.stdout.contains("caller,80/tcp") && result.stderr.contains(&warning),
        "{result:?}"
    );
    c.meshctl(WORKER, "flows")?.refused(&["too old to show flows"])
}

fn an_old_node_cannot_become_a_manager(c: &Cluster) -> Result<()> {
    c.meshctl("m1", &format!("node promote {WORKER}"))?.refused(&[WORKER, "too old"])
}

/// Two tasks with an open connection are stopped: first `slow`, with the default drain timeout of
/// 10 s, then `quick`, with 0 s. `quick` must end first. If the worker ignored `--drain-timeout`,
/// `slow` would end first.
fn the_old_worker_applies_the_drain_timeout(c: &Cluster) -> Result<()> {
    let worker = c.lab.node(WORKER)?.address;
    let mut connections = Vec::new();
    for (name, port, flag) in [("slow", 8102, ""), ("quick", 8103, "--drain-timeout 0s")] {
        let placement = format!("--constraint node.hostname=={WORKER}");
        c.service(&format!("--name {name} {placement} --publish {port}:7 {flag}"), WHOAMI)?;
        let connect = || {
            let mut stream = TcpStream::connect_timeout(&(worker, port).into(), SOON)?;
            stream.set_read_timeout(Some(SOON))?;
            // Wait for the task's greeting, which proves that the connection has reached it.
            stream.read_exact(&mut [0])?;
            Ok(stream)
        };
        connections.push(eventually("a connection", SOON, || c.lab.inside("client", connect))?);
    }
    // Release 0.2's `meshctl` does not know the drain timeout, but sends the whole spec back when
    // it scales a service. The timeout must survive that.
    Cli::released(c, Release::V0_2)?.ok("m1", "service scale --detach slow=0 quick=0")?;
    let runs = |name| Ok::<_, anyhow::Error>(c.tasks(name)?.iter().any(|it| it.state == "running"));
    eventually("the task without a drain to end", SOON, || {
        ensure!(!runs("quick")?, "it runs");
        Ok(())
    })?;
    ensure!(runs("slow")?, "the task with the default timeout has ended too");
    Ok(())
}

/// A worker of 0.2 reports task errors only as text, so the managers must classify that text. One
/// mount error has `health` in its path, and must not be mistaken for a failed health check.
fn the_old_workers_errors_get_causes(c: &Cluster) -> Result<()> {
    let failures = [
        ("mount", "--mount type=bind,src=/nosuch/healthdata,dst=/data busybox true"),
        ("image_not_found", "--no-resolve-image nosuch:1"),
        ("start_failed", "busybox nosuch"),
        ("exited", "busybox false"),
        ("unhealthy", "--init --health-cmd false --health-interval 100ms busybox sleep 1d"),
    ];
    let create = format!("service create --detach --constraint node.hostname=={WORKER}");
    for (cause, what) in failures {
        c.meshctl("m1", &format!("{create} --restart-condition none --name {cause} {what}"))?
            .ok()?;
    }
    for (cause, _) in failures {
        eventually(&format!("a task to end with the cause {cause}"), SOON, || {
            let task = c.tasks(cause)?.pop().context("there is no task")?;
            let status = &c.api("GET", &format!("/tasks/{}", task.id))?["Status"];
            let ended = ["failed", "rejected"].contains(&&*task.state);
            ensure!(ended && status["Cause"] == cause, "{status}");
            Ok(())
        })?;
    }
    eventually("the remedy for the mount", SOON, || {
        let warnings = c.api("GET", "/mesh/warnings?service=mount")?;
        let text = warnings.to_string();
        ensure!(text.contains("mount's source") && !text.contains("--health-cmd"), "{text}");
        Ok(())
    })?;
    let exec = c.in_task("standing.1", &["nosuch"])?;
    ensure!(exec.status == 127, "{exec:?}");
    Ok(())
}

/// Two stacks each have a service with the alias `db`. On an upgraded node, `db` must resolve only
/// within the caller's stack, and tasks' host names must resolve too. A worker of 0.2 does neither,
/// and `status` must report that.
fn new_nodes_resolve_new_names(c: &Cluster) -> Result<()> {
    let start = |name: &str, node: &str, options: &str| {
        let (stack, _) = name.split_once('_').context("the name has no stack")?;
        let label = format!("--label com.docker.stack.namespace={stack}");
        let placement = format!("--constraint node.hostname=={node}");
        c.service(&format!("--name {name} {label} {placement} {options}"), "sleep infinity")
    };
    let db = "--network name=app,alias=db --hostname db-{{.Task.Slot}}";
    start("a_db", WORKER, db)?;
    start("b_db", WORKER, db)?;
    start("b_new", "m1", "--network app")?;
    start("b_old", WORKER, "--network app")?;
    let own = c.wait_running("b_db", 1)?.remove(0).addresses.remove("app").context("no address")?;
    let dig = |task: &str, name: &str| -> Result<Vec<String>> {
        let answer = c.task_sh(task, &format!("dig +short @127.0.0.11 {name} | sort"))?;
        Ok(answer.lines().map(str::to_owned).collect())
    };
    eventually("the answers of a new node", SOON, || {
        let [vip, db, host] = ["b_db", "db", "db-1"].map(|name| dig("b_new.1", name));
        let (vip, db, host) = (vip?, db?, host?);
        ensure!(vip.len() == 1 && db == vip, "db is {db:?}, and b_db is {vip:?}");
        ensure!(host == [own.as_str()], "db-1 is {host:?}, not {own}");
        Ok(())
    })?;
    eventually("the answers of the old worker", SOON, || {
        let (db, tasks) = (dig("b_old.1", "db")?, dig("b_old.1", "tasks.b_db")?);
        ensure!(db.len() == 2 && tasks == [own.as_str()], "db is {db:?}, its tasks {tasks:?}");
        let host = dig("b_old.1", "db-1")?;
        ensure!(host.is_empty(), "db-1 is {host:?}");
        Ok(())
    })?;
    let warnings = c.api("GET", "/mesh/warnings")?.to_string();
    let expected = format!(
        "node {WORKER}: meshd is from an earlier release, so tasks there do not resolve the \
         --hostname of a_db, b_db, and may reach another stack by the name db"
    );
    ensure!(warnings.contains(&expected), "{warnings}");
    Ok(())
}

/// `stack deploy` asks which nodes have a volume. A worker of 0.2 cannot answer, so the API must
/// list it as `Unknown`, which makes `stack deploy` warn.
fn the_old_workers_volumes_are_unknown(c: &Cluster) -> Result<()> {
    let nodes = c.api("GET", "/mesh/volume/nosuch/nodes")?;
    ensure!(nodes == json!({"Found": [], "Unknown": [WORKER]}), "{nodes}");
    Ok(())
}

/// A task without a network has only its gateway interface. This build names it `eth0`, and adds
/// `gw0` as an alternative name. Release 0.2 does not support that alternative name, so on its
/// worker the interface must still be named `gw0`.
fn the_old_worker_keeps_gw0(c: &Cluster) -> Result<()> {
    for (node, name) in [(WORKER, "gw0"), ("m1", "eth0")] {
        c.service(&format!("--name {name} --constraint node.hostname=={node}"), "sleep 1d")?;
        let link = c.task_sh(&format!("{name}.1"), "ip -o link show gw0")?;
        ensure!(link.contains(&format!(": {name}@")), "on {node}: {link}");
    }
    Ok(())
}

/// Publishes 33 services, although the first subnet of `ingress` has only 32 addresses. Release 0.2
/// needed a VIP in that subnet for each published service. A worker of that release must still
/// serve the port of the 33rd.
fn a_service_beyond_the_first_subnet_is_served(c: &Cluster) -> Result<()> {
    for port in 8200..8232 {
        let idle = json!({
            "Name": format!("idle{port}"),
            "TaskTemplate": {"ContainerSpec": {"Image": "busybox"}},
            "Mode": {"Replicated": {"Replicas": 0}},
            "EndpointSpec": {"Ports": [{"PublishedPort": port, "TargetPort": 80}]},
        });
        c.lab.call("m1", "POST", "/services/create", Some(&idle))?;
    }
    let options = format!("--name last --publish 8104:80 --constraint node.hostname=={WORKER}");
    c.service(&options, WHOAMI)
}

fn tasks_move_to_the_old_worker_at_a_shutdown(c: &Cluster) -> Result<()> {
    const NODE: &str = "m3";
    let placement = "--constraint node.hostname!=m1 --constraint node.hostname!=m2";
    c.service(&format!("--name moves --replicas 2 --publish 8105:80 {placement}"), WHOAMI)?;
    let nodes = || -> Result<Vec<String>> {
        Ok(c.running("moves")?.into_iter().map(|task| task.node).collect())
    };
    ensure!(nodes()?.iter().any(|node| node == NODE), "no task is on {NODE}");
    ports::answer(c, &[Port::Everywhere(8105)])?;
    let load = Load::through(c, &[c.lab.node(WORKER)?.address], 8105, RATE)?;
    let moved = shut_down(c, NODE).and_then(|()| {
        c.lab.crash(NODE)?;
        // m1 may have to find a new leader first.
        let nodes = eventually("a list of the tasks", SOON, nodes)?;
        ensure!(nodes == [WORKER; 2], "the tasks run on {nodes:?}");
        load.stop()?.none_failed()
    });
    c.lab.start(NODE)?;
    // Restart the daemon with the flags that the remaining tests in `FEATURES` need. `lab.start`
    // has just started it without them.
    daemons::upgrade(c, NODE, Release::V0_2)?;
    moved
}
