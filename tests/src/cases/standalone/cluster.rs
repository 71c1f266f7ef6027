//! Standalone containers on a node that joins a cluster, works in it, and leaves it.

use std::net::TcpListener;

use anyhow::Result;

use super::{NODE, Node, all, cases};
use crate::cases::join;

cases!("cluster": containers_survive_join_and_leave, a_container_runs_on_an_overlay,
    an_overlay_is_connected_and_disconnected, a_leave_takes_only_the_overlay,
    the_first_owner_keeps_a_port);

/// Makes the node a worker of a new cluster with the attachable overlay `app`.
fn form(n: &Node<'_>) -> Result<()> {
    join::init(n.c, "m1")?;
    join::join(n.c, NODE, &join::token(n.c, "m1", "worker")?)?.ok()?;
    n.c.wait_node("m1", NODE, "Ready")?;
    n.c.network("--attachable --subnet 10.29.0.0/24 app").map(drop)
}

fn containers_survive_join_and_leave(n: &Node<'_>) -> Result<()> {
    n.ok("docker network create own")?;
    n.serve("one", "--network own -p 8080:80")?;
    let identity = "docker inspect -f '{{.State.Pid}}' one; docker exec one ip -o -4 addr";
    let before = n.ok(identity)?;
    let unchanged = |newcomer: &str| {
        n.serve(newcomer, "--network own")?;
        all([
            n.prints(identity, &before),
            n.reaches("one", newcomer, newcomer),
            n.answers("client", &n.port(8080)?, "one"),
        ])
    };
    form(n)?;
    unchanged("joined")?;
    n.ok("docker swarm leave")?;
    unchanged("left")
}

fn a_container_runs_on_an_overlay(n: &Node<'_>) -> Result<()> {
    form(n)?;
    n.c.network("closed")?;
    let create = "docker -H $MANAGER service create -d --name web --hostname web --network app \
                  --constraint node.role==manager $SERVER";
    n.ok(create)?;
    n.c.wait_running("web", 1)?;
    n.serve("box", "--network app -p 8080:80")?;
    let from_task = "docker -H $MANAGER exec $(docker -H $MANAGER ps -q) busybox timeout 2";
    all([
        n.reaches("box", "web", "web"),
        n.soon_prints(&format!("{from_task} wget -qO- http://box/hostname"), "box"),
        n.answers("client", &n.port(8080)?, "box"),
        n.refuses("docker run --rm --network closed busybox true", &["attachable"]),
    ])
}

fn an_overlay_is_connected_and_disconnected(n: &Node<'_>) -> Result<()> {
    form(n)?;
    n.serve("one", "--network app")?;
    n.serve("two", "")?;
    n.ok("docker network connect --alias db --ip 10.29.0.99 app two")?;
    all(["10.29.0.99", "db"].map(|host| n.reaches("one", host, "two")))?;
    n.ok("docker network disconnect app two; docker rm -f one")?;
    // The managers refuse to remove a network while an address on it is leased, so success shows
    // that both containers' leases were released.
    n.soon_prints("docker -H $MANAGER network rm app", "app")
}

fn a_leave_takes_only_the_overlay(n: &Node<'_>) -> Result<()> {
    form(n)?;
    n.serve("box", "-p 8080:80")?;
    n.ok("docker network connect app box; docker swarm leave")?;
    all([
        n.soon_prints("docker exec box ls /sys/class/net | grep eth", "eth0"),
        n.answers("client", &n.port(8080)?, "box"),
    ])
}

fn the_first_owner_keeps_a_port(n: &Node<'_>) -> Result<()> {
    form(n)?;
    let _held = n.c.lab.inside(NODE, || Ok(TcpListener::bind("0.0.0.0:8081")?))?;
    n.refuses("docker run -d --network app -p 8081:80 $SERVER", &["8081", "in use"])?;
    n.serve("box", "-p 8080:80")?;
    // The container already has port 8080. Now a service publishes 8080 too, with a different
    // target port and a task on the same node. On that node, the container must keep the port.
    let create = "docker -H $MANAGER service create -d --name web --hostname web -p 8080:81 \
                  --constraint node.role==worker ${SERVER/80/81} 2>&1";
    n.prints(&format!("{create} | grep -c 'container box had port 8080/tcp first'"), "1")?;
    n.answers("client", &format!("{}:8080", n.c.lab.node("m1")?.address), "web")?;
    n.ok("docker network connect app box")?;
    all([n.answers("client", &n.port(8080)?, "box"), n.answers(NODE, "127.0.0.1:8080", "box")])?;
    n.ok("docker stop box")?;
    n.answers("client", &n.port(8080)?, "web")
}
