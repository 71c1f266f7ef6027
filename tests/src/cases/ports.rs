//! Published ports on the nodes themselves: conflicts with host programs that bind a port before or
//! after it is published, and nodes that connect to their own published ports.

use std::{
    fs,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
};

use anyhow::{Context, Result, ensure};

use super::group;
use crate::{
    cluster::{Cluster, SOON, eventually, field},
    dialer::Dialer,
};

group!("ports": a_program_keeps_its_port, a_service_keeps_its_port_across_a_reboot,
    nodes_reach_their_own_published_ports, );

/// The node that runs the conflicting program.
const NODE: &str = "w1";
const PORT: &str = "2222";

/// Runs a server directly on the node until the case ends. The server retries until it can bind its
/// port: mesh's eBPF programs may refuse the bind, and they stay attached for a moment after their
/// pins are removed.
fn serve(c: &Cluster) -> Result<()> {
    let tries = format!("until meshctl whoami --http {PORT}; do sleep 0.1; done");
    let script = format!("setsid sh -c '{tries}' </dev/null >/dev/null 2>&1 &");
    c.on(NODE, &["sh", "-c", &script])?.ok()?;
    eventually("the program to answer", SOON, || {
        let service = field(&c.fetch(NODE, &url("127.0.0.1"))?, "service")?;
        ensure!(service.is_empty(), "{service:?} answers");
        Ok(())
    })
}

fn stop_server(c: &Cluster) -> Result<()> {
    let script = format!("kill $(ss -4Hltnp sport = :{PORT} | grep -o 'pid=[0-9]*' | cut -d= -f2)");
    c.on(NODE, &["sh", "-c", &script])?.ok()?;
    eventually("the program to end", SOON, || {
        let left = c.on(NODE, &["ss", "-Hltn", "sport", "=", &format!(":{PORT}")])?.ok()?;
        ensure!(left.is_empty(), "{left}");
        Ok(())
    })
}

/// Waits until the node has recorded the port's owner in `ports.json`, which the daemon reads after
/// a restart. If `published` is false, waits until that record is gone.
fn wait_persisted(c: &Cluster, published: bool) -> Result<()> {
    let path = c.lab.places().state_dir(NODE).join("ports.json");
    eventually("the port's owner to be persisted", SOON, || {
        let stored = fs::read_to_string(&path)?;
        ensure!(stored.contains(&format!("\"port\":{PORT},")) == published, "{stored}");
        Ok(())
    })
}

fn url(host: &str) -> String {
    format!("http://{host}:{PORT}/")
}

/// Sends an HTTP request to `PORT` on `node`, and returns the name of the service that answers. The
/// name is empty if the answer comes from the test's host program rather than from a task.
fn answers(c: &Cluster, node: &str) -> Result<String> {
    field(&c.fetch("client", &url(&c.lab.node(node)?.address.to_string()))?, "service")
}

/// A host program binds a port before a service publishes it. The program must keep the port on its
/// node, the service must answer on the other nodes, and `status` must warn of the conflict.
///
/// The service gets the port only when the program has stopped and the port is published anew. From
/// then on, host programs cannot bind it.
fn a_program_keeps_its_port(c: &Cluster) -> Result<()> {
    serve(c)?;
    let result = check_program_owns_port(c);
    let _ = stop_server(c);
    result
}

fn check_program_owns_port(c: &Cluster) -> Result<()> {
    let create = format!(
        "service create --detach --name web --replicas 2 --publish {PORT}:80 --runtime process -- \
         meshctl whoami --http 80"
    );
    let created = c.meshctl("m2", &create)?;
    let port = format!("{PORT}/tcp");
    let names = |output: &str| ["meshctl", &port, NODE].iter().all(|word| output.contains(word));
    ensure!(created.status == 0 && names(&created.stderr), "{created:?}");
    let holds = || {
        eventually("others to answer", SOON, || {
            for node in c.lab.nodes() {
                let expected = if node.name == NODE { "" } else { "web" };
                let service = answers(c, &node.name)?;
                ensure!(service == expected, "{} answers as {service:?}", node.name);
            }
            Ok(())
        })
    };
    holds()?;
    eventually("the conflict to be reported", SOON, || {
        for command in ["status", "service ps web"] {
            let result = c.meshctl("m1", command)?;
            ensure!(names(&(result.stdout.clone() + &result.stderr)), "{result:?}");
        }
        Ok(())
    })?;
    wait_persisted(c, true)?;
    // Stop the host program and restart the daemon. The daemon must remember that the program owns
    // the port, and must not give the port to the service.
    stop_server(c)?;
    c.lab.end_daemon(NODE, mesh_lab::DaemonSignal::Stop)?;
    c.lab.start(NODE)?;
    c.wait_node("m1", NODE, "Ready")?;
    ensure!(answers(c, NODE).is_err(), "{NODE} answers for the program");
    serve(c)?;
    holds()?;
    stop_server(c)?;
    let output = c.meshctl("m1", "service update --detach --publish-rm 1:80 web")?.stderr;
    ensure!(output.contains("does not publish 1:80/tcp"), "{output}");
    c.meshctl("m1", &format!("service update --detach --publish-rm {PORT}:80 web"))?.ok()?;
    eventually("the port to be free", SOON, || {
        ensure!(answers(c, "m1").is_err(), "m1 still answers");
        Ok(())
    })?;
    wait_persisted(c, false)?;
    let republish = format!("service update --detach --publish-add {PORT}:80 web");
    let updated = c.meshctl("m1", &republish)?;
    ensure!(updated.status == 0 && !names(&updated.stderr), "{updated:?}");
    eventually("the node to answer", SOON, || {
        let service = answers(c, NODE)?;
        ensure!(service == "web", "{service:?}");
        Ok(())
    })?;
    c.on(NODE, &["meshctl", "whoami", "--http", PORT])?.refused(&["in use"])
}

/// During boot a program binds a service's port before the daemon starts. The port must stay with
/// the service, and the node's `status` must report the conflict.
fn a_service_keeps_its_port_across_a_reboot(c: &Cluster) -> Result<()> {
    c.web(&format!("--replicas 1 --publish {PORT}:80"))?;
    let is_the_service = || {
        let service = answers(c, NODE)?;
        ensure!(service == "web", "{service:?}");
        Ok(())
    };
    eventually("the service to answer", SOON, is_the_service)?;
    wait_persisted(c, true)?;
    c.lab.end_daemon(NODE, mesh_lab::DaemonSignal::Stop)?;
    // Simulate a reboot, which removes the pinned eBPF programs and maps.
    fs::remove_dir_all(c.lab.places().pins_of(NODE)).context("remove the pins")?;
    serve(c)?;
    let result = (|| {
        c.lab.start(NODE)?;
        eventually("the service to answer again", SOON, is_the_service)?;
        eventually("the conflict to be reported", SOON, || {
            let status = c.meshctl(NODE, "status")?;
            let expected = format!("meshctl listens on port {PORT}/tcp");
            ensure!(status.stdout.contains(&expected), "{status:?}");
            Ok(())
        })
    })();
    let _ = stop_server(c);
    result
}

/// Nodes with and without a task reach the published port at their own addresses and at loopback.
fn nodes_reach_their_own_published_ports(c: &Cluster) -> Result<()> {
    c.web("--replicas 1 --publish 8007:7 --publish 8007:7/udp")?;
    for node in c.lab.nodes() {
        let (own, own6) = (IpAddr::V4(node.address), IpAddr::V6(node.address6));
        // Each pair is a loopback address to call, and the source address that the task must see. A
        // call to `::1` arrives from a cluster-internal address of the node. Its source is given as
        // `None`, which accepts any IPv6 address except loopback.
        let loopbacks =
            [(Ipv4Addr::LOCALHOST.into(), Some(own)), (Ipv6Addr::LOCALHOST.into(), None)];
        for (called, source) in [(own, Some(own)), (own6, Some(own6))].into_iter().chain(loopbacks)
        {
            let dialer = Dialer::on(c, &node.name, called, 8007);
            let what = format!("an answer {dialer} on {}", node.name);
            let by_tcp = eventually(&what, SOON, || dialer.connect())?.seen;
            let by_udp = eventually(&what, SOON, || dialer.request_udp())?;
            for seen in [by_tcp, field(&by_udp, "client")?.parse::<SocketAddr>()?.ip()] {
                let is_right =
                    source.map_or(seen.is_ipv6() && !seen.is_loopback(), |it| it == seen);
                ensure!(is_right, "{what}: it is seen as {seen}");
            }
        }
    }
    Ok(())
}
