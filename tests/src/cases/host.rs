//! What a task can use of its own node: host ports, the host's network, the API and the logs.

use anyhow::{Context, Result, ensure};

use super::{
    containers::{push, sh},
    group,
};
use crate::{
    cluster::{Cluster, SOON, eventually, field},
    load::Load,
};

group!("host": a_host_port_answers_on_its_node, a_task_can_use_the_host_network,
    dockers_socket_and_log_paths_lead_to_the_node);

const ON_W1: &str = "--constraint node.hostname==w1";

fn a_host_port_answers_on_its_node(c: &Cluster) -> Result<()> {
    let ports = "-p mode=host,published=8180,target=80 -p mode=host,target=7,protocol=udp";
    let options = format!("--name edge {ON_W1} --endpoint-mode dnsrr --update-order start-first");
    c.service(&format!("{options} {ports}"), "meshctl whoami --http 80 --udp 7")?;
    let old = c.wait_running("edge", 1)?;
    let answer = c.fetch("client", "http://192.0.2.21:8180/")?;
    ensure!(field(&answer, "client")?.starts_with("198.51.100.7:"), "{answer}");
    c.fetch("w1", "http://127.0.0.1:8180/")?;
    ensure!(c.fetch("client", "http://192.0.2.22:8180/").is_err(), "w2 answers too");

    let ps = "service ps edge --format {{.Ports}}";
    let port_column = c.docker("m1", ps)?.ok()?;
    ensure!(port_column == c.meshctl("m1", ps)?.ok()?, "meshctl does not show {port_column}");
    let chosen = port_column.trim().strip_prefix("*:8180->80/tcp,*:");
    let chosen =
        chosen.and_then(|rest| rest.strip_suffix("->7/udp")).context(port_column.clone())?;
    let script =
        format!("exec 3<>/dev/udp/192.0.2.21/{chosen}; echo >&3; timeout 3 dd count=1 <&3");
    let output = c.on("client", &["bash", "-c", &script])?.ok()?;
    ensure!(output.contains(&old[0].id), "{output}");
    let listed = c.docker("w1", "ps --filter publish=8180 --format {{.Ports}}")?.ok()?;
    ensure!(listed.contains("0.0.0.0:8180->80/tcp"), "{listed}");

    let load = Load::through(c, &[[192, 0, 2, 21].into()], 8180, 100)?;
    let more = "--publish-add mode=host,published=8183,target=80";
    c.docker("m1", &format!("service update --detach {more} edge"))?.ok()?;
    eventually("the end of the old task", SOON, || {
        let tasks = c.tasks("edge")?;
        ensure!(tasks.iter().any(|task| task.state == "shutdown"), "{tasks:?}");
        Ok(())
    })?;
    load.stop()?.none_failed()?;
    let answer = c.fetch("client", "http://192.0.2.21:8183/")?;
    ensure!(!field(&answer, "task")?.contains(&old[0].id), "{answer}");
    c.docker("m1", "service scale --detach edge=2")?.ok()?;
    wait_error(c, "edge", "host-mode port already in use on 1 node")?;
    c.meshctl(
        "m1",
        "service update --detach --replicas 1 --endpoint-mode vip --publish-add 8180:80 edge",
    )?
    .ok()?;
    eventually("the port on all nodes", SOON, || c.fetch("client", "http://192.0.2.22:8180/"))
        .map(drop)
}

fn a_task_can_use_the_host_network(c: &Cluster) -> Result<()> {
    push(c, "busybox")?;
    let settings = "cat /etc/resolv.conf /proc/sys/net/ipv4/ip_unprivileged_port_start; hostname";
    let node_settings = c.on("w1", &["sh", "-c", settings])?.ok()?;
    let create = format!("service create --detach --init {ON_W1}");
    let server = "busybox busybox httpd -f -p 8181 -h /etc";
    c.docker("m1", &format!("{create} --name bare --network host {server}"))?.ok()?;
    c.wait_running("bare", 1)?;
    let task_settings = sh(c, "bare.1", settings)?;
    ensure!(
        task_settings == node_settings,
        "the task has {task_settings}, its node had {node_settings}"
    );
    let get = || c.on("client", &["curl", "-sfm3", "http://192.0.2.21:8181/hostname"])?.ok();
    ensure!(eventually("an answer", SOON, get)? == "w1");
    c.create(&["--name", "program", "--network", "host"], &["sleep", "1d"])?;
    c.wait_running("program", 1)?;
    c.task_sh("program.1", "test -e /sys/class/net/eth1")?;

    // A task on the host's network blocks a host port like any other program on the node.
    let port = "-p mode=host,published=8181,target=8181";
    c.docker("m1", &format!("{create} --name late --restart-delay 1s {port} {server}"))?.ok()?;
    wait_error(c, "late", "port 8181/tcp is already in use by busybox")?;
    c.docker("m1", "service update --detach --network-rm host bare")?.ok()?;
    c.wait_running("late", 1)?;
    ensure!(eventually("an answer", SOON, get)? != "w1");
    Ok(())
}

fn dockers_socket_and_log_paths_lead_to_the_node(c: &Cluster) -> Result<()> {
    push(c, "nginx")?;
    let options = "--name agent -p mode=host,published=8182,target=80 \
                   --mount type=bind,src=/var/run/docker.sock,dst=/var/run/docker.sock,ro \
                   --mount type=bind,src=/var/lib/docker/containers,dst=/logs,ro";
    c.docker("m1", &format!("service create --detach {ON_W1} {options} nginx"))?.ok()?;
    c.wait_running("agent", 1)?;
    let id = c.docker("w1", "ps -q --no-trunc --filter name=agent")?.ok()?;
    let (id, state) = (id.trim(), c.lab.places().state_dir("w1"));
    // Before sending a request, verify that the mounts' sources are in the lab's directory.
    // Otherwise the request could reach a real Docker Engine on this machine.
    let source = c.docker("w1", &format!("inspect -f {{{{.Mounts}}}} {id}"))?.ok()?;
    ensure!(source.matches(&*state.to_string_lossy()).count() == 2, "{source}");
    ensure!(source.matches("rprivate").count() == 2, "later mounts would be writable: {source}");

    let info = || sh(c, "agent.1", "curl -sfm5 --unix-socket /var/run/docker.sock localhost/info");
    ensure!(info()?.contains(r#""Name":"w1""#), "another node answers");

    let load = Load::through(c, &[[192, 0, 2, 21].into()], 8182, 50)?;
    c.lab.restart_daemon_with("w1", &[])?;
    eventually("an answer from the new daemon", SOON, info)?;
    load.stop()?.none_failed()?;
    let log = sh(c, "agent.1", &format!("cat /logs/{id}/{id}-json.log"))?;
    ensure!(log.contains(r#"{"log":"198.51.100.7 "#), "{log}");
    c.docker("m1", "service rm agent")?.ok()?;
    eventually("the log's removal", SOON, || {
        ensure!(!state.join("containers").join(id).exists(), "it is still there");
        Ok(())
    })
}

fn wait_error(c: &Cluster, service: &str, words: &str) -> Result<()> {
    eventually(words, SOON, || {
        let tasks = c.tasks(service)?;
        ensure!(tasks.iter().any(|task| task.error.contains(words)), "{tasks:?}");
        Ok(())
    })
}
