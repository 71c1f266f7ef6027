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
    door::Door,
};

group!("ports":
    a_program_keeps_its_port, a_host_that_starts_anew_gives_no_port_away, nodes_reach_their_own,
);

/// The node that runs the conflicting program.
const NODE: &str = "w1";
const PORT: &str = "2222";

/// Runs a server directly on the node until the case ends. It retries until it can bind its port,
/// because the kernel detaches eBPF programs only a moment after their pins are removed.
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

fn end(c: &Cluster) -> Result<()> {
    let script = format!("kill $(ss -4Hltnp sport = :{PORT} | grep -o 'pid=[0-9]*' | cut -d= -f2)");
    c.on(NODE, &["sh", "-c", &script])?.ok()?;
    eventually("the program to end", SOON, || {
        let left = c.on(NODE, &["ss", "-Hltn", "sport", "=", &format!(":{PORT}")])?.ok()?;
        ensure!(left.is_empty(), "{left}");
        Ok(())
    })
}

/// Waits until the node has persisted the port's owner for its next daemon or, if `published` is
/// false, has removed that record.
fn is_kept(c: &Cluster, published: bool) -> Result<()> {
    let path = c.lab.places().state_dir(NODE).join("ports.json");
    eventually("who has the port to be kept", SOON, || {
        let kept = fs::read_to_string(&path)?;
        ensure!(kept.contains(&format!("\"port\":{PORT},")) == published, "{kept}");
        Ok(())
    })
}

fn url(host: &str) -> String {
    format!("http://{host}:{PORT}/")
}

/// Returns the service that answers at a node. An empty name means the host program.
fn answers(c: &Cluster, node: &str) -> Result<String> {
    field(&c.fetch("client", &url(&c.lab.node(node)?.address.to_string()))?, "service")
}

/// A program that had the port first keeps it. The service answers on the other nodes, and the
/// commands warn of the conflict, until the port is published again. A program that tries to bind
/// the port after that gets an error.
fn a_program_keeps_its_port(c: &Cluster) -> Result<()> {
    serve(c)?;
    let tried = keeps(c);
    let _ = end(c);
    tried
}

fn keeps(c: &Cluster) -> Result<()> {
    let create = format!(
        "service create --detach --name web --replicas 2 --publish {PORT}:80 --runtime process -- \
         meshctl whoami --http 80"
    );
    let created = c.meshctl("m2", &create)?;
    let port = format!("{PORT}/tcp");
    let names = |said: &str| ["meshctl", &port, NODE].iter().all(|word| said.contains(word));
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
    eventually("it to be told", SOON, || {
        for command in ["status", "service ps web"] {
            let ran = c.meshctl("m1", command)?;
            ensure!(names(&(ran.stdout.clone() + &ran.stderr)), "{ran:?}");
        }
        Ok(())
    })?;
    is_kept(c, true)?;
    // The port stays with the program even if the program is down while the daemon starts.
    end(c)?;
    c.lab.end_daemon(NODE, mesh_lab::DaemonSignal::Stop)?;
    c.lab.start(NODE)?;
    c.wait_node("m1", NODE, "Ready")?;
    ensure!(answers(c, NODE).is_err(), "{NODE} answers for the program");
    serve(c)?;
    holds()?;
    end(c)?;
    let said = c.meshctl("m1", "service update --detach --publish-rm 1:80 web")?.stderr;
    ensure!(said.contains("does not publish 1:80/tcp"), "{said}");
    c.meshctl("m1", &format!("service update --detach --publish-rm {PORT}:80 web"))?.ok()?;
    eventually("the port to be free", SOON, || {
        ensure!(answers(c, "m1").is_err(), "m1 still answers");
        Ok(())
    })?;
    is_kept(c, false)?;
    let anew = format!("service update --detach --publish-add {PORT}:80 web");
    let updated = c.meshctl("m1", &anew)?;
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
fn a_host_that_starts_anew_gives_no_port_away(c: &Cluster) -> Result<()> {
    c.web(&format!("--replicas 1 --publish {PORT}:80"))?;
    let is_the_service = || {
        let service = answers(c, NODE)?;
        ensure!(service == "web", "{service:?}");
        Ok(())
    };
    eventually("the service to answer", SOON, is_the_service)?;
    is_kept(c, true)?;
    c.lab.end_daemon(NODE, mesh_lab::DaemonSignal::Stop)?;
    // Simulate a reboot, which removes the pinned eBPF programs and maps.
    fs::remove_dir_all(c.lab.places().pins_of(NODE)).context("remove the pins")?;
    serve(c)?;
    let tried = (|| {
        c.lab.start(NODE)?;
        eventually("the service to answer again", SOON, is_the_service)?;
        eventually("it to be told", SOON, || {
            let status = c.meshctl(NODE, "status")?;
            let told = format!("meshctl waits at port {PORT}/tcp");
            ensure!(status.stdout.contains(&told), "{status:?}");
            Ok(())
        })
    })();
    let _ = end(c);
    tried
}

/// Nodes with and without a task reach the published port at their own addresses and at loopback.
fn nodes_reach_their_own(c: &Cluster) -> Result<()> {
    c.web("--replicas 1 --publish 8007:7 --publish 8007:7/udp")?;
    for node in c.lab.nodes() {
        let (own, own6) = (IpAddr::V4(node.address), IpAddr::V6(node.address6));
        // The client of `::1` is seen at an address that the node has only inside the cluster.
        let loopbacks =
            [(Ipv4Addr::LOCALHOST.into(), Some(own)), (Ipv6Addr::LOCALHOST.into(), None)];
        for (called, source) in [(own, Some(own)), (own6, Some(own6))].into_iter().chain(loopbacks)
        {
            let door = Door::on(c, &node.name, called, 8007);
            let what = format!("an answer {door} on {}", node.name);
            let by_tcp = eventually(&what, SOON, || door.call())?.seen;
            let by_udp = eventually(&what, SOON, || door.ask_by_udp())?;
            for seen in [by_tcp, field(&by_udp, "client")?.parse::<SocketAddr>()?.ip()] {
                let is_right =
                    source.map_or(seen.is_ipv6() && !seen.is_loopback(), |it| it == seen);
                ensure!(is_right, "{what}: it is seen as {seen}");
            }
        }
    }
    Ok(())
}
