//! Floating addresses, and ports that services share.

pub(super) mod bgp;
pub mod faults;
pub mod half_faults;
pub mod outgoing;
pub mod routed;
pub mod routed_alone;
pub mod translation;

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    thread,
};

use anyhow::{Context, Result, ensure};

use super::{doctor, group};
use crate::{
    cluster::{Cluster, SOON, WHOAMI, eventually, row_of},
    dialer::Dialer,
};

group!("floating": two_services_share_a_port, callers_on_two_nodes_are_kept_apart,
    a_foreign_host_keeps_its_address);

pub(super) const FIRST: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 100);
pub(super) const FIRST6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 1, 0, 0, 0, 0, 0x100);
const SECOND: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 101);
const SECOND6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 1, 0, 0, 0, 0, 0x101);

pub(super) fn set_pool(c: &Cluster) -> Result<()> {
    let pool = format!("{FIRST}-{SECOND},{FIRST6}/127");
    c.meshctl("m1", &format!("swarm update --address-pool {pool}"))?.ok().map(drop)
}

/// Those of `nodes` whose kernel has the address.
fn holders(c: &Cluster, nodes: &[String], address: IpAddr) -> Result<Vec<String>> {
    let mut holders = Vec::new();
    for node in nodes {
        let listed =
            c.on(node, &["ip", "-o", "address", "show", "to", &address.to_string()])?.ok()?;
        holders.extend((!listed.is_empty()).then(|| node.clone()));
    }
    Ok(holders)
}

fn nodes(c: &Cluster) -> Vec<String> {
    c.lab.nodes().into_iter().map(|node| node.name).collect()
}

/// Waits until exactly one node has the address and `status` says so. Returns that node.
pub(super) fn holder(c: &Cluster, address: impl Into<IpAddr>) -> Result<String> {
    let address = address.into();
    eventually(&format!("one holder of {address}"), SOON, || {
        let mut holders = holders(c, &nodes(c), address)?;
        let status = c.meshctl("m1", "status")?.ok()?;
        let row = status.lines().find(|row| row.trim_start().starts_with(&format!("{address} ")));
        let is_shown = row.is_some_and(|row| row.ends_with(&format!(" on {}", holders.join(", "))));
        ensure!(holders.len() == 1 && is_shown, "{holders:?} have it:\n{status}");
        Ok(holders.remove(0))
    })
}

pub(super) fn wait_service(dialer: &Dialer, service: &str) -> Result<()> {
    eventually(&format!("an answer {dialer}"), SOON, || dialer.connect())?;
    for connection in dialer.connect_many(8)? {
        ensure!(connection.task.starts_with(service), "{connection:?} answered {dialer}");
    }
    Ok(())
}

/// Each task's node gives it the floating address as its source, so only the port can differ.
fn callers_on_two_nodes_are_kept_apart(c: &Cluster) -> Result<()> {
    set_pool(c)?;
    c.service(&format!("--name shop -p 443:7 --address {FIRST}"), WHOAMI)?;
    c.service("--name caller --replicas 2 --replicas-max-per-node 1", "sleep infinity")?;
    wait_service(&Dialer::outside(c, FIRST, 443), "shop")?;
    let mut ports = 40_000..;
    eventually("the backend to see two ports", SOON, || {
        let port = ports.next().context("no port is left")?;
        let call = format!("curl -s -m 2 --local-port {port} telnet://{FIRST}:443 | grep shop");
        let seen = thread::scope(|scope| {
            let first = scope.spawn(|| c.task_sh("caller.1", &call));
            let second = c.task_sh("caller.2", &call)?;
            anyhow::Ok([first.join().ok().context("the first call panicked")??, second])
        })?;
        ensure!(seen[0] != seen[1], "{seen:?}");
        Ok(())
    })
}

fn two_services_share_a_port(c: &Cluster) -> Result<()> {
    set_pool(c)?;
    let w1 = c.lab.node("w1")?.address;
    let shop = format!("--name shop --mode global -p 443:7 --address {FIRST} --address {FIRST6}");
    c.service(&shop, WHOAMI)?;
    wait_service(&Dialer::outside(c, FIRST, 443), "shop")?;
    let open = Dialer::outside(c, FIRST, 443).connect()?;
    ensure!(open.preserves_source, "{open:?}");
    // The target ports differ, and each backend's node must choose the right one.
    let blog = format!("--name blog --mode global -p 443:8 --address {SECOND},{SECOND6}");
    c.service(&blog, "meshctl whoami --tcp 8")?;
    c.service(&format!("--name wiki -p {w1}:443:9"), "meshctl whoami --tcp 9")?;
    let all: [(IpAddr, _); 5] = [
        (FIRST.into(), "shop"),
        (FIRST6.into(), "shop"),
        (SECOND.into(), "blog"),
        (SECOND6.into(), "blog"),
        (w1.into(), "wiki"),
    ];
    for (address, service) in all {
        wait_service(&Dialer::outside(c, address, 443), service)?;
        wait_service(&Dialer::on(c, "w1", address, 443), service)?;
    }
    open.echo()?;
    Dialer::outside(c, c.lab.node("m1")?.address, 443).is_closed()?;
    ensure!(row_of(&c.meshctl("m1", "service ls")?.ok()?, "blog").contains("192.0.2.101:443"));

    // A task calls the address on its own node, where its rules must know the service behind it.
    c.service("--name caller --allow-to blog:8", "sleep infinity")?;
    let call = |address| format!("timeout 2 bash -c 'head -1 </dev/tcp/{address}/443'");
    eventually("the rule to allow blog", SOON, || c.task_sh("caller.1", &call(SECOND)))?;
    ensure!(c.task_sh("caller.1", &call(FIRST)).is_err(), "the rule for blog allows shop");
    let check = |to| c.meshctl("m1", &format!("policy check caller {to}:443")).map(|it| it.status);
    ensure!((check(SECOND)?, check(FIRST)?) == (0, 1), "`policy check` disagrees");
    let from = holder(c, SECOND)?;
    let trace = c.meshctl("m1", &format!("trace {from} {SECOND}:443"))?.ok()?;
    ensure!(trace.contains("blog.") && !trace.contains("shop."), "{trace}");
    let (rows, _) = doctor::doctor(c, "m1", "service blog")?;
    doctor::check_rows(&rows, &[("port ok", "at 192.0.2.101")])?;

    let create = "service create --detach --runtime process -p 443:7 -- true";
    c.meshctl("m1", create)?.refused(&["already in use", "to share it"])?;
    c.scale("wiki", 0)?;
    eventually("wiki to refuse", SOON, || Dialer::outside(c, w1, 443).is_closed())?;
    c.meshctl("m1", "service rm shop")?.ok()?;
    eventually("the address to go", SOON, || {
        let holders = holders(c, &nodes(c), FIRST.into())?;
        ensure!(holders.is_empty(), "{holders:?} have it");
        Ok(())
    })?;
    wait_service(&Dialer::outside(c, SECOND6, 443), "blog")
}

fn a_foreign_host_keeps_its_address(c: &Cluster) -> Result<()> {
    set_pool(c)?;
    let route = c.on("router", &["ip", "route", "get", &FIRST.to_string()])?.ok()?;
    let link = route.split_whitespace().nth(2).context("no link")?;
    let change = |verb: &str| {
        let script = format!(
            "ip address {verb} {FIRST}/32 dev {link}; ip address {verb} {FIRST6}/128 dev {link}"
        );
        c.on("router", &["sh", "-ec", &script])?.ok()
    };
    let mac = c.on("router", &["ip", "-br", "link", "show", link])?.ok()?;
    let mac = mac.split_whitespace().nth(2).context("no MAC")?;
    change("add")?;
    let named = (|| {
        c.service(&format!("--name web -p 443:7 --address {FIRST},{FIRST6}"), WHOAMI)?;
        eventually("status to name the host", SOON, || {
            let status = c.meshctl("m1", "status")?.ok()?;
            ensure!(status.matches(mac).count() == 2, "{status}");
            Ok(())
        })?;
        [FIRST.into(), FIRST6.into()].into_iter().try_for_each(|address| {
            let holders = holders(c, &nodes(c), address)?;
            ensure!(holders.is_empty(), "{holders:?} claimed {address}");
            Ok(())
        })
    })();
    change("del")?;
    named?;
    wait_service(&Dialer::outside(c, FIRST, 443), "web")?;
    wait_service(&Dialer::outside(c, FIRST6, 443), "web")
}
