//! IPv6 between tasks, at published ports and to external hosts. The cases use whichever address
//! families the lab's machines have. They need a lab with the nodes `m1` and `w1`.

use std::{
    collections::BTreeSet,
    io::ErrorKind,
    net::{IpAddr, Ipv6Addr, SocketAddr},
};

use anyhow::{Context, Result, ensure};
use mesh_lab::{Family, Member, Shape, topology::CLIENT6};

use super::{availability::ids, doctor::doctor, group, restart::netns};
use crate::{
    cluster::{Cluster, SOON, Task, WHOAMI, eventually, field, list},
    dialer::{Connection, Dialer},
    runner::Skipped,
};

group!("ipv6": a_network_may_lack_ipv4, ipv6_clients_are_served_or_refused_at_once;
    tunnel: both_families_reach_everything, routed_tasks_keep_their_addresses);

/// The published port of whoami's echo server.
const ECHO: u16 = 8007;

/// Returns the addresses of all links of a node.
pub(super) fn link_addresses(c: &Cluster, node: &Member) -> Result<Vec<IpAddr>> {
    let mut all = c.lab.addresses(node);
    if c.lab.shape(&node.name)? == Shape::Flat {
        let second = (node.second_address(), node.second_address6());
        all.extend(c.lab.topology().families.select(second));
    }
    Ok(all)
}

/// Returns a dialer from a task to an address and port.
pub(super) fn from_task(c: &Cluster, task: &Task, address: IpAddr, port: u16) -> Result<Dialer> {
    Ok(Dialer { from: netns(c, task)?, to: SocketAddr::new(address, port) })
}

/// Waits until a connection is answered, and carries data both ways.
pub(super) fn answered(dialer: &Dialer) -> Result<Connection> {
    let connection = eventually(&format!("an answer {dialer}"), SOON, || dialer.connect())?;
    connection.echo()?;
    Ok(connection)
}

/// Waits until a connection is answered, and checks that the server sees the caller's own address
/// and port.
pub(super) fn wait_source_preserved(dialer: &Dialer) -> Result<Connection> {
    let connection = answered(dialer)?;
    ensure!(connection.preserves_source, "{dialer} the caller is seen as {}", connection.seen);
    Ok(connection)
}

/// Creates a service with one task on a node, and returns that task.
pub(super) fn start(
    c: &Cluster,
    (name, node): (&str, &str),
    options: &str,
    command: &str,
) -> Result<Task> {
    c.service(&format!("--name {name} --constraint node.hostname=={node} {options}"), command)?;
    Ok(c.wait_running(name, 1)?.remove(0))
}

fn dig(c: &Cluster, task: &Task, question: &str) -> Result<String> {
    c.task_sh(&task.id, &format!("dig +short +time=2 +tries=1 {question}"))
}

fn needs_ipv6_outside(c: &Cluster) -> Result<()> {
    if c.lab.topology().families.has(Family::Ipv6) {
        return Ok(());
    }
    Err(Skipped("the lab's machines have no IPv6".to_owned()).into())
}

fn both_families_reach_everything(c: &Cluster) -> Result<()> {
    c.network_via("docker", "--ipv6 app")?;
    let ports = format!("-p {ECHO}:7 -p {ECHO}:7/udp -p mode=host,published=8008,target=7");
    c.service(&format!("--name each --mode global --network app {ports}"), WHOAMI)?;
    let tasks = c.wait_running("each", c.lab.nodes().len())?;
    let from = tasks.iter().find(|task| task.node == "m1").context("no task on m1")?;
    let format = "{{.EnableIPv4}},{{.EnableIPv6}}{{range .IPAM.Config}},{{.Subnet}}{{end}}";
    for program in ["meshctl", "docker"] {
        let output = c.client(program, "m1", &["network", "inspect", "--format", format, "app"])?;
        let output = output.ok()?;
        let is_local = |subnet: &str| subnet.starts_with("fd") && subnet.ends_with("/64");
        let parts = Vec::from_iter(output.split(','));
        ensure!(
            matches!(parts[..], ["true", "true", _, v6] if is_local(v6)),
            "{program}: {output}"
        );
    }
    tasks_reach_each_other(c, from, &tasks)?;
    names_resolve(c, from, &tasks)?;
    ports_answer(c)?;
    tasks.iter().try_for_each(|task| is_masqueraded(c, task))
}

fn tasks_reach_each_other(c: &Cluster, from: &Task, tasks: &[Task]) -> Result<()> {
    for to in tasks {
        let addresses = to.addresses_on("app")?;
        ensure!(addresses.len() == 2, "{} has {addresses:?}", to.name);
        for address in addresses {
            let connection = wait_source_preserved(&from_task(c, from, address, 7)?)?;
            ensure!(
                connection.node == to.node,
                "{address} is on {}, not on {}",
                connection.node,
                to.node
            );
        }
    }
    let vips = c.vips("each", "app")?;
    ensure!(matches!(vips[..], [IpAddr::V4(_), IpAddr::V6(_)]), "the VIPs are {vips:?}");
    for vip in vips {
        let (dialer, mut nodes) = (from_task(c, from, vip, 7)?, BTreeSet::new());
        eventually(&format!("all tasks to answer {dialer}"), SOON, || {
            for connection in dialer.connect_many(tasks.len())? {
                // The server must see the caller's own address. The exception is a task that the
                // load balancer connects to itself, which sees the VIP as the source.
                ensure!(
                    connection.preserves_source || connection.node == from.node,
                    "{connection:?}"
                );
                nodes.insert(connection.node);
            }
            ensure!(nodes.len() == tasks.len(), "only the tasks on {nodes:?} answer");
            Ok(())
        })?;
        // Send a datagram to a closed port of the VIP. The backend's ICMP error must be translated
        // back to the VIP, or the caller would not recognise it.
        let closed = from_task(c, from, vip, 81)?;
        eventually(&format!("a datagram to be refused {closed}"), SOON, || {
            let socket = closed.udp()?;
            let received = socket.send(b"hello").and_then(|_| socket.recv(&mut [0]));
            let refused =
                received.as_ref().is_err_and(|e| e.kind() == ErrorKind::ConnectionRefused);
            ensure!(refused, "{received:?}");
            Ok(())
        })?;
    }
    Ok(())
}

fn names_resolve(c: &Cluster, from: &Task, tasks: &[Task]) -> Result<()> {
    let vip = c.vips("each", "app")?.pop().context("no VIP")?;
    let all: BTreeSet<_> = tasks.iter().filter_map(|task| task.addresses6.get("app")).collect();
    eventually("the addresses of all tasks", SOON, || {
        let found = dig(c, from, "AAAA tasks.each")?;
        let found = found.lines().map(str::parse).collect::<Result<BTreeSet<Ipv6Addr>, _>>()?;
        ensure!(found.iter().eq(all.iter().copied()), "{found:?} are not {all:?}");
        Ok(())
    })?;
    let own = from.addresses6.get("app").context("a task without an IPv6 address")?;
    let found = dig(c, from, &format!("each AAAA -x {vip} -x {own}"))?;
    let is_right = matches!(
        Vec::from_iter(found.lines())[..],
        [address, "each.app.", task] if address == vip.to_string() && task.contains(&from.id)
    );
    ensure!(is_right, "each, {vip} and {own} are {found:?}");
    Ok(())
}

fn ports_answer(c: &Cluster) -> Result<()> {
    for node in c.lab.nodes() {
        for address in link_addresses(c, &node)? {
            let dialer = Dialer::outside(c, address, ECHO);
            let client = wait_source_preserved(&dialer)?.seen;
            let answer = eventually(&format!("UDP {dialer}"), SOON, || dialer.request_udp())?;
            ensure!(field(&answer, "client")?.parse::<SocketAddr>()?.ip() == client, "{answer}");
            let connection = wait_source_preserved(&Dialer::outside(c, address, 8008))?;
            ensure!(
                connection.node == node.name,
                "the host port at {address} leads to {}",
                connection.node
            );
        }
    }
    Ok(())
}

/// Checks that external hosts see a task's connections come from its node's address, in each family
/// that the node has.
fn is_masqueraded(c: &Cluster, task: &Task) -> Result<()> {
    let outside = c.lab.addresses(&c.lab.member("client")?);
    for (own, outside) in c.lab.addresses(&c.lab.node(&task.node)?).into_iter().zip(outside) {
        let seen = answered(&from_task(c, task, outside, 7)?)?.seen;
        ensure!(seen == own, "{outside} sees the task on {} at {seen}", task.node);
    }
    Ok(())
}

/// The tasks of an IPv6-only network still have IPv4 on `gw0`, for published ports and outbound
/// traffic.
fn a_network_may_lack_ipv4(c: &Cluster) -> Result<()> {
    c.network_via("meshctl", "--ipv6 --ipv4=false --subnet fd00:71::/64 app")?;
    let network = c.api("GET", "/networks/app")?;
    let subnets = Vec::from_iter(list(&network["IPAM"]["Config"]).iter().map(|it| &it["Subnet"]));
    let is_as_requested = matches!(subnets[..], [only] if only == "fd00:71::/64");
    ensure!(network["EnableIPv4"] == false && is_as_requested, "{network}");
    let web = start(c, ("web", "w1"), &format!("--network app -p {ECHO}:7"), WHOAMI)?;
    let front = start(c, ("front", "m1"), "--network app", WHOAMI)?;
    let (addresses, vips) = (web.addresses_on("app")?, c.vips("web", "app")?);
    for address in addresses.into_iter().chain(vips) {
        ensure!(address.to_string().starts_with("fd00:71::"), "web has {address}");
        wait_source_preserved(&from_task(c, &front, address, 7)?)?;
    }
    eventually("web's name", SOON, || c.fetch_in_task_over("-6", &front.id, "http://web/"))?;
    let ipv4 = c.task_sh(&front.id, "ip -4 -o address show eth0; dig +short web A")?;
    ensure!(ipv4.is_empty(), "there is IPv4: {ipv4}");
    for address in c.lab.addresses(&c.lab.node("m1")?) {
        wait_source_preserved(&Dialer::outside(c, address, ECHO))?;
    }
    is_masqueraded(c, &front)
}

/// An IPv6 client that cannot be served must be refused. If it got no answer, it would wait for a
/// timeout before it tries IPv4.
fn ipv6_clients_are_served_or_refused_at_once(c: &Cluster) -> Result<()> {
    needs_ipv6_outside(c)?;
    // Docker's CLI does not know `--publish-ipv6`, and its `swarm update` must leave that setting
    // on.
    c.docker("m1", "swarm update --task-history-limit 5")?.ok()?;
    let web = start(c, ("web", "w1"), &format!("-p {ECHO}:7"), WHOAMI)?;
    start(c, ("old", "w1"), "-p 8008:7", "meshctl whoami --tcp 7 --ipv4-only")?;
    let mut addresses = c.lab.addresses(&c.lab.node("m1")?);
    addresses.extend(c.lab.addresses(&c.lab.node("w1")?));
    let answers = |port: u16, by_ipv6: bool| -> Result<()> {
        for &address in &addresses {
            let dialer = Dialer::outside(c, address, port);
            if by_ipv6 || address.is_ipv4() {
                wait_source_preserved(&dialer)?;
            } else {
                eventually(&format!("a refusal {dialer}"), SOON, || dialer.is_closed())?;
            }
        }
        Ok(())
    };
    answers(ECHO, true)?;
    answers(8008, false)?;
    let (rows, _) = doctor(c, "m1", "service old")?;
    let explains = |row: &String| row.contains("IPv4") && row.contains("IPv6");
    ensure!(rows.iter().any(explains), "{rows:#?}");
    // The task is on no network with IPv6, so it can answer IPv6 clients of published ports but
    // cannot open IPv6 connections.
    from_task(c, &web, CLIENT6.into(), 7)?.is_closed()?;

    let before = ids(c, "web")?;
    for on in [false, true] {
        c.meshctl("m1", &format!("swarm update --publish-ipv6={on}"))?.ok()?;
        answers(ECHO, on)?;
    }
    ensure!(ids(c, "web")? == before, "the task was replaced");
    Ok(())
}

/// On a network created with `--opt routed`, external hosts reach a task at its own IPv6 address.
/// One static route to any node is enough, and no port needs to be published.
fn routed_tasks_keep_their_addresses(c: &Cluster) -> Result<()> {
    const SUBNET: &str = "2001:db8:71::/64";
    needs_ipv6_outside(c)?;
    c.network_via("docker", &format!("--ipv6 --subnet {SUBNET} --opt routed app"))?;
    let web = start(c, ("web", "w1"), "--network app", WHOAMI)?;
    let address = *web.addresses6.get("app").context("a task without an IPv6 address")?;
    for node in ["m1", "w1"] {
        let via = c.lab.node(node)?.address6.to_string();
        c.on("router", &["ip", "-6", "route", "replace", SUBNET, "via", &via])?.ok()?;
        wait_source_preserved(&Dialer::outside(c, address, 7))
            .with_context(|| format!("via {node}"))?;
        let out = wait_source_preserved(&from_task(c, &web, CLIENT6.into(), 7)?)?;
        ensure!(out.seen == address, "the task calls from {}, not from {address}", out.seen);
    }
    c.on("router", &["ip", "-6", "route", "delete", SUBNET])?.ok()?;

    let default = c.on("w1", &["ip", "-6", "route", "show", "default"])?.ok()?;
    let route = |verb: &str| c.on("w1", &["sh", "-c", &format!("ip -6 route {verb} {default}")]);
    route("delete")?.ok()?;
    let found = c.meshctl("m1", "doctor");
    route("add")?.ok()?;
    let found = found?.stdout;
    ensure!(found.contains("web cannot answer at its routed address"), "the doctor says: {found}");
    Ok(())
}
