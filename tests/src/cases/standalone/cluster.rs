//! Standalone containers on a node that joins a cluster, works in it, and leaves it.

use std::net::TcpListener;

use anyhow::{Result, ensure};
use mesh_lab::DaemonSignal;

use super::{NODE, Node, all, cases};
use crate::{
    cases::join,
    cluster::{SOON, eventually},
};

cases!("cluster": containers_survive_join_and_leave, a_container_runs_on_an_overlay,
    an_overlay_is_connected_and_disconnected, a_leave_takes_only_the_overlay,
    the_first_owner_keeps_a_port, a_name_outlasts_the_daemon, containers_need_no_membership,
    containers_run_beside_stranded_tasks,
    a_cluster_of_one_follows_its_address, a_port_moves_between_overlay_and_bridge,
    ports_that_cannot_fit_are_refused, a_closed_port_beside_a_range_is_named,
    a_macvlan_address_on_two_nodes_is_named, ports_without_room_displace_nothing);

/// Makes the node a worker of a new cluster with the attachable overlay `app`.
pub(super) fn form(n: &Node<'_>) -> Result<()> {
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
    n.ok("docker run -d --name mq --hostname mq1.mq.test --network app $SERVER")?;
    let from_task = "docker -H $MANAGER exec $(docker -H $MANAGER ps -q) busybox timeout 2";
    all([
        n.reaches("box", "web", "web"),
        n.reaches("box", "mq1.mq.test", "mq1.mq.test"),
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
    n.ok("docker restart box; docker restart box")?;
    n.answers("client", &n.port(8080)?, "box")?;
    n.ok("docker stop box")?;
    n.answers("client", &n.port(8080)?, "web")
}

fn a_name_outlasts_the_daemon(n: &Node<'_>) -> Result<()> {
    form(n)?;
    n.serve("box", "--network app")?;
    n.ok("docker -H $MANAGER run -d --name caller --network app $SERVER")?;
    n.c.lab.end_daemon(NODE, DaemonSignal::Stop)?;
    let fetch = "docker -H $MANAGER exec caller busybox timeout 2 wget -qO- http://box/hostname";
    // The name of a later container shows that the resolver has the revision of the disconnection.
    let later = "docker -H $MANAGER run --rm --name later --network app busybox ping -c 1 later";
    let result = (n.c.wait_disconnected("m1", NODE).and_then(|()| n.ok(later)))
        .and_then(|_| n.prints(fetch, "box"));
    n.c.lab.start(NODE)?;
    n.ok("docker -H $MANAGER rm -f caller")?;
    result
}

/// Runs `case` after the node's `eth0` has lost its address, and has got `new` in its place.
fn with_address(n: &Node<'_>, new: &str, case: impl FnOnce() -> Result<()>) -> Result<()> {
    let old = n.c.lab.node(NODE)?.address.to_string();
    let set = |address: &str| {
        let script = format!(
            "ip -4 address flush dev eth0 && ip address add {address}/24 dev eth0 && \
             ip route replace default via 192.0.2.1"
        );
        n.c.on(NODE, &["sh", "-c", &script])?.ok()
    };
    set(new)?;
    let result = case();
    set(&old)?;
    result
}

/// The node is the only manager of a worker, so it does not move by itself.
fn containers_need_no_membership(n: &Node<'_>) -> Result<()> {
    const STATE: &str = "docker info -f '{{.Swarm.LocalNodeState}}'";
    join::init(n.c, NODE)?;
    let (token, manager) = (join::token(n.c, NODE, "worker")?, n.port(2377)?);
    n.ok(&format!("docker -H $MANAGER swarm join --token {token} {manager}"))?;
    n.c.wait_node(NODE, "m1", "Ready")?;
    n.c.lab.end_daemon(NODE, DaemonSignal::Stop)?;
    with_address(n, "192.0.2.99", || {
        n.c.lab.start(NODE)?;
        n.prints(STATE, "error")?;
        n.serve("box", "-p 8080:80")?;
        n.answers("client", "192.0.2.99:8080", "box")?;
        // The worker still accepts this node's tunnel frames, so no container may send any.
        let nft = |line: &str| n.c.on(NODE, &["nft", line])?.ok();
        nft("table ip seen { set ports { type inet_service; flags dynamic; }; \
             chain out { type filter hook forward priority 0; \
             ip daddr 192.0.2.11 add @ports { udp dport }; }; }")?;
        for port in [4789, 4791] {
            n.sh(&format!(
                "docker run --rm busybox busybox nslookup -timeout=1 x 192.0.2.11:{port}"
            ))?;
        }
        let seen = nft("list set ip seen ports")?;
        nft("delete table ip seen")?;
        ensure!(seen.contains("4791") && !seen.contains("4789"), "{seen}");
        n.prints("docker info -f '{{.Swarm.Error}}' | grep -oE 'leave|force-new'", "force-new")
    })?;
    n.soon_prints(STATE, "active")?;
    n.answers("client", &n.port(8080)?, "box")
}

/// As above, but the node also runs tasks. They keep their networks, and their names.
fn containers_run_beside_stranded_tasks(n: &Node<'_>) -> Result<()> {
    join::init(n.c, NODE)?;
    let (token, manager) = (join::token(n.c, NODE, "worker")?, n.port(2377)?);
    n.ok(&format!("docker -H $MANAGER swarm join --token {token} {manager}"))?;
    n.ok("docker network create -d overlay app")?;
    let web = "--name web --hostname web --network app --replicas 2 -p 8081:80";
    n.ok(&format!("docker service create -q {web} --constraint node.role==manager $SERVER"))?;
    let task = n.ok("docker ps -q | head -1")?;
    n.c.lab.end_daemon(NODE, DaemonSignal::Stop)?;
    with_address(n, "192.0.2.99", || {
        n.c.lab.start(NODE)?;
        n.serve("box", "-p 8080:80")?;
        n.answers("client", "192.0.2.99:8080", "box")?;
        n.reaches(&task, "web", "web")
    })?;
    n.soon_prints("docker info -f '{{.Swarm.LocalNodeState}}'", "active")?;
    n.answers("client", &n.port(8080)?, "box")?;
    n.answers("client", "192.0.2.11:8081", "web")?;
    n.reaches(&task, "web", "web")
}

fn a_cluster_of_one_follows_its_address(n: &Node<'_>) -> Result<()> {
    let follows = |address: &str| {
        eventually("the cluster to move", SOON * 2, || {
            n.prints("docker node inspect -f '{{.Status.Addr}}' self", address)
        })?;
        n.answers("client", &format!("{address}:8080"), "web")
    };
    join::init(n.c, NODE)?;
    n.ok("docker service create -d --name web --hostname web -p 8080:80 $SERVER")?;
    n.answers("client", &n.port(8080)?, "web")?;
    let task = n.ok("docker ps -q")?;
    with_address(n, "192.0.2.99", || {
        follows("192.0.2.99")?;
        n.prints("docker run --rm busybox echo runs; docker ps -q", &format!("runs {task}"))?;
        n.ok("docker swarm leave --force").map(drop)
    })
}

fn a_port_moves_between_overlay_and_bridge(n: &Node<'_>) -> Result<()> {
    form(n)?;
    n.ok("docker network create own")?;
    n.serve("box", "--network app -p 8080:80")?;

    // The cluster's record and the local one race, so one round proves little.
    for verb in ["connect", "disconnect"].repeat(10) {
        n.ok(&format!("docker network {verb} own box"))?;
        n.answers("client", &n.port(8080)?, "box")?;
    }
    Ok(())
}

fn ports_that_cannot_fit_are_refused(n: &Node<'_>) -> Result<()> {
    form(n)?;
    n.c.meshctl("m1", "swarm update --address-pool 192.0.2.128/28")?.ok()?;
    let addresses = Vec::from_iter((130..138).map(|host| format!("192.0.2.{host}"))).join(",");
    let create = format!(
        "service create -d --name wide --replicas 0 -p 10000-19999:10000-19999 \
         --address {addresses} --runtime process -- true"
    );
    n.c.meshctl("m1", &create)?.refused(&["service wide", "80000 pairs"])?;

    let range = "20000-24099:20000-24099";
    n.serve("one", &format!("-p 127.0.0.1:{range}"))?;
    n.refuses(&format!("docker run -d -p 127.0.0.2:{range} $SERVER"), &["8192 pairs"])
}

/// The managers do not know how many addresses a link has.
fn ports_without_room_displace_nothing(n: &Node<'_>) -> Result<()> {
    form(n)?;
    n.serve("box", "-p 127.0.0.1:8080:80")?;
    let add = "ip link add many up type veth peer name many-peer; ip link set many-peer up
          for host in $(seq 200); do echo address add 198.18.0.$host/24 dev many; done |
          ip -batch -";
    n.c.on(NODE, &["sh", "-ec", add])?.ok()?;

    let checked = overfill(n);
    n.c.on(NODE, &["ip", "link", "delete", "many"])?.ok()?;
    checked
}

fn overfill(n: &Node<'_>) -> Result<()> {
    const WHY: &str = "no room for 66000 more pairs";
    let create = "docker -H $MANAGER service create -d --constraint node.role==worker";
    let status_has = |words: &str, expected: bool| {
        eventually("the warning to follow the ports", SOON, || {
            let status = n.c.meshctl("m1", "status")?.stdout;
            let is_named = status.lines().any(|line| line.contains(words) && line.contains(WHY));
            ensure!(is_named == expected, "{status}");
            Ok(())
        })
    };

    let wide = "--name wide --replicas 0 -l mesh.publish-on=many -p 1000-1329:1000-1329";
    let printed = n.ok(&format!("{create} {wide} $SERVER 2>&1"))?;
    let late = "--name late --hostname late -l mesh.publish-on=eth0 -p 8081:80";
    n.ok(&format!("{create} {late} $SERVER"))?;
    n.answers("client", &n.port(8081)?, "late")?;
    ensure!(printed.contains("service wide") && printed.contains(WHY), "{printed}");

    n.c.lab.end_daemon(NODE, DaemonSignal::Stop)?;
    n.c.lab.start(NODE)?;
    status_has("service wide", true)?;
    n.answers(NODE, "127.0.0.1:8080", "box")?;
    n.answers("client", &n.port(8081)?, "late")?;

    n.ok("docker -H $MANAGER service rm wide")?;
    status_has("service wide", false)?;

    let ports = "$(seq -f '-p mode=host,target=80,published=%g' 1000 1329)";
    n.ok(&format!("{create} --name hosted -l mesh.publish-on=many {ports} $SERVER"))?;
    status_has("service hosted", true)
}

fn a_closed_port_beside_a_range_is_named(n: &Node<'_>) -> Result<()> {
    form(n)?;
    let ports = "-p 4000-4100:4000-4100/udp -p 5060:5060/udp";
    n.c.service(&format!("--name sip {ports}"), "meshctl whoami --tcp 7")?;
    eventually("a warning", SOON, || {
        let status = n.c.meshctl("m1", "status")?.stdout;
        ensure!(status.contains("not listening on port 5060/udp, so"), "{status}");
        Ok(())
    })?;

    let task = n.ok("docker -H $MANAGER inspect -f '{{.Status.Message}}' \
                     $(docker -H $MANAGER service ps -q sip)")?;
    ensure!(task.contains("nothing listens on port 5060/udp yet"), "{task}");
    Ok(())
}

fn a_macvlan_address_on_two_nodes_is_named(n: &Node<'_>) -> Result<()> {
    form(n)?;
    for (node, docker) in [(NODE, "docker"), ("m1", "docker -H $MANAGER")] {
        // A second link leads to a LAN that the nodes share, and on which they have no address.
        let add = "ip link show second || ip link add second up link eth0 type macvlan mode bridge";
        n.c.on(node, &["sh", "-c", add])?.ok()?;
        // Each node also has a LAN of its own, as if the uplink were a VPN between sites.
        let add = "ip link show site || ip link add site up type veth peer name site-peer";
        n.c.on(node, &["sh", "-c", add])?.ok()?;
        n.ok(&format!(
            "{docker} network create -d macvlan --subnet 172.28.0.0/24 -o parent=site site
            {docker} run -d --name apart --network site $SERVER
            {docker} network create -d macvlan --subnet 172.29.0.0/24 -o parent=eth0 lan
            {docker} run -d --name one --network lan $SERVER
            {docker} network create -d macvlan --subnet 172.27.0.0/24 -o parent=second second
            {docker} run -d --name two --network second $SERVER"
        ))?;
    }
    let warns = |expected: bool| {
        eventually("the warning to follow the containers", SOON, || {
            let status = n.c.meshctl("m1", "status")?.stdout;
            ensure!(status.contains("have each given 172.29.0.2") == expected, "{status}");
            ensure!(status.contains("have each given 172.27.0.2") == expected, "{status}");
            ensure!(!status.contains("172.28.0.2"), "{status}");
            Ok(())
        })
    };
    warns(true)?;

    n.ok("docker -H $MANAGER rm -f one two apart; docker -H $MANAGER network rm lan second site")?;
    warns(false)?;

    n.ok("docker rm -f two apart")?;
    let delete = "ip link delete site && ip link delete second";
    all([NODE, "m1"].map(|node| n.c.on(node, &["sh", "-c", delete])?.ok().map(drop)))
}
