//! Ports that are published on only one address or interface. They are configured in three ways:
//! with `meshctl`, in a stack file, and with a label, which Docker's CLI can set.

use std::{
    fs,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use anyhow::{Result, ensure};
use mesh_lab::Member;

use super::{availability::ids, group, ipv6::link_addresses};
use crate::{
    cluster::{Cluster, SOON, WHOAMI, eventually},
    dialer::Dialer,
};

group!("bindings": a_port_answers_only_where_it_is_bound);

const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
const LOOPBACK6: IpAddr = IpAddr::V6(Ipv6Addr::LOCALHOST);

const STACK: &str = "
services:
  web:
    image: host
    labels: {mesh.runtime: process}
    command: [meshctl, whoami]
    ports: [{target: 7, published: 8007, host_ip: 127.0.0.1}]
    networks: [back]
networks:
  back: {enable_ipv6: true}
";

/// Waits until a port answers at those addresses of `m1` and `w1` for which `is_open` holds, and
/// refuses connections at the others. Loopback addresses are tested from the node itself, and all
/// other addresses from the external client.
fn wait_answers(c: &Cluster, port: u16, is_open: impl Fn(IpAddr) -> bool) -> Result<()> {
    let mut dialers = Vec::new();
    for node in ["m1", "w1"] {
        dialers.extend([LOOPBACK, LOOPBACK6].map(|address| Dialer::on(c, node, address, port)));
        let addresses = link_addresses(c, &c.lab.node(node)?)?;
        dialers.extend(addresses.into_iter().map(|address| Dialer::outside(c, address, port)));
    }
    // Test the open addresses first. A refusal proves nothing until the nodes have published the
    // port.
    let (open, closed): (Vec<_>, Vec<_>) =
        dialers.iter().partition(|dialer| is_open(dialer.to.ip()));
    for dialer in open {
        eventually(&format!("an answer {dialer}"), SOON, || dialer.connect())?;
    }
    closed.into_iter().try_for_each(Dialer::is_closed)
}

fn a_port_answers_only_where_it_is_bound(c: &Cluster) -> Result<()> {
    let (m1, w1) = (c.lab.node("m1")?, c.lab.node("w1")?);
    let file = c.lab.places().state.join("bound.yml");
    fs::write(&file, STACK)?;
    c.meshctl("m1", &format!("stack deploy --detach -c {} shop", file.display()))?.ok()?;
    let stock = "service create --detach --name stock --label mesh.publish-on=127.0.0.1 -p 8006:7";
    c.docker("m1", &format!("{stock} --container-label mesh.runtime=process host {WHOAMI}"))?
        .ok()?;
    let ports = "-p 127.0.0.1:8001:7 -p [::1]:8002:7 -p eth1:8003:7 -p 8004:7";
    c.service(&format!("--name bound {ports} -p {}:8005:7", w1.address), WHOAMI)?;

    let second = |node: &Member, address: IpAddr| {
        address == node.second_address() || address == node.second_address6()
    };
    wait_answers(c, 8001, |address| address == LOOPBACK)?;
    wait_answers(c, 8002, |address| address == LOOPBACK6)?;
    wait_answers(c, 8003, |address| second(&m1, address) || second(&w1, address))?;
    wait_answers(c, 8004, |_| true)?;
    wait_answers(c, 8005, |address| address == w1.address)?;
    wait_answers(c, 8006, |address| address == LOOPBACK)?;
    wait_answers(c, 8007, |address| address == LOOPBACK)?;
    ensure!(c.api("GET", "/networks/shop_back")?["EnableIPv6"] == true, "the stack has no IPv6");

    let before = ids(c, "stock")?;
    c.docker("m1", "service update --detach --label-rm mesh.publish-on stock")?.ok()?;
    wait_answers(c, 8006, |_| true)?;
    ensure!(ids(c, "stock")? == before, "the task was replaced");
    let update = "service update --detach --label-add mesh.publish-on=fe80::1 stock";
    c.docker("m1", update)?.refused(&["fe80::1"])
}
