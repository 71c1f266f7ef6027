//! The services that the clients call.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use anyhow::{Result, ensure};

use crate::{
    cases::floating::bgp,
    cluster::{Cluster, field, run},
};

/// It has a task on each node, which also hosts that node's clients.
pub(in crate::cases::random_faults) const EACH: &str = "each";
pub(super) const GATEWAY: &str = "gateway";
/// It has the routed addresses, and a bandwidth limit.
pub(super) const EDGE: &str = "edge";
/// It has a task on each node, whose connections leave with the addresses [`OUTGOING`].
pub(super) const BILLING: &str = "billing";
pub(super) const OUTGOING: [IpAddr; 2] = floating(3);
/// These two share a port, each at its own floating addresses.
pub(super) const FLOATING: [(&str, [IpAddr; 2]); 2] =
    [("cart", floating(0)), ("blog", floating(1))];
/// These addresses go back and forth between those two.
pub(super) const MOVING: [IpAddr; 2] = floating(2);
/// The server behind each task of the gateway.
pub(super) const SITE: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(192, 168, 50, 1)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0x50, 0, 0, 0, 0, 0, 1)),
];
/// An encrypted dual-stack network with multicast, and a clear one with IPv4.
pub(super) const NETWORKS: [&str; 2] = ["lan", "plain"];

pub(super) const ECHO_PORT: u16 = 7;
pub(super) const PUBLISHED_PORT: u16 = 9000;
pub(super) const HOST_PORT: u16 = 9001;
pub(super) const FLOATING_PORT: u16 = 9002;

const SERVER: &str = "exec meshctl whoami --tcp 7 --udp 7";

const fn floating(index: u8) -> [IpAddr; 2] {
    [
        IpAddr::V4(Ipv4Addr::new(192, 0, 2, 100 + index)),
        IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 1, 0, 0, 0, 0, 0x100 + index as u16)),
    ]
}

/// Creates the services with routed and outgoing addresses.
fn create_edge(c: &Cluster) -> Result<()> {
    let ports = publish("ingress", FLOATING_PORT);
    let limit = "--label mesh.bandwidth=out=5mbit,in=5mbit";
    let routed = format!("--replicas 2 {limit} --address {} {ports}", joined(&bgp::ROUTED));
    service(c, EDGE, &routed, SERVER)?;

    let outgoing = format!("--mode global --label mesh.egress={}", joined(&OUTGOING));
    service(c, BILLING, &outgoing, SERVER)
}

fn service(c: &Cluster, name: &str, options: &str, script: &str) -> Result<()> {
    let all =
        format!("--name {name} --restart-delay 1s --update-failure-action continue {options}");
    c.create(&Vec::from_iter(all.split_whitespace()), &["sh", "-ec", script]).map(drop)
}

pub(super) fn create(c: &Cluster) -> Result<()> {
    c.network("--opt multicast lan")?;
    c.network("wan")?;
    c.network_via("meshctl", "--opt encrypted=false plain")?;

    let pool = format!("192.0.2.100-192.0.2.103,2001:db8:1::100/126,{}", bgp::POOL);
    c.meshctl("m1", &format!("swarm update --address-pool {pool}"))?.ok()?;

    let ports = publish("ingress", PUBLISHED_PORT) + &publish("host", HOST_PORT);
    let options =
        "--mode global --network lan --network plain --network wan --label mesh.dns-name=www";
    service(c, EACH, &format!("{options} {ports}"), SERVER)?;

    let options = "--replicas 2 --network wan --label mesh.routes=192.168.50.0/24,fd00:50::/64";
    service(c, GATEWAY, options, include_str!("gateway.sh"))?;

    create_edge(c)?;

    let ports = publish("ingress", FLOATING_PORT);
    let [(first, own), (second, other)] = FLOATING;
    let addresses = joined(&[own, MOVING].concat());
    service(c, first, &format!("--replicas 2 --address {addresses} {ports}"), SERVER)?;
    service(c, second, &format!("--address {} {ports}", joined(&other)), SERVER)
}

fn publish(mode: &str, port: u16) -> String {
    let option = format!("-p mode={mode},published={port},target={ECHO_PORT}");
    format!("{option} {option},protocol=udp ")
}

fn joined(addresses: &[IpAddr]) -> String {
    Vec::from_iter(addresses.iter().map(IpAddr::to_string)).join(",")
}

/// Checks that all tasks run, and that no update is in progress.
pub(super) fn have_converged(c: &Cluster) -> Result<()> {
    let counts =
        [(EACH, 5), (GATEWAY, 2), (FLOATING[0].0, 2), (FLOATING[1].0, 1), (EDGE, 2), (BILLING, 5)];

    for (name, count) in counts {
        let update = &c.api("GET", &format!("/services/{name}"))?["UpdateStatus"];
        ensure!(update["State"] != "updating", "{name}: {update}");

        let running = c.running(name)?;
        ensure!(running.len() == count, "{name} has {running:?}");
    }
    Ok(())
}

/// The next move of the addresses [`MOVING`]. Each side is a row of [`FLOATING`].
#[derive(Debug, Clone, Copy)]
pub(super) struct Move {
    pub(super) from: (&'static str, [IpAddr; 2]),
    pub(super) to: (&'static str, [IpAddr; 2]),
}

impl Move {
    pub(super) fn plan(c: &Cluster) -> Result<Self> {
        let [first, second] = FLOATING;
        let service = c.api("GET", &format!("/services/{}", first.0))?;
        let label = field(&service["Spec"]["Labels"], "mesh.address")?;

        if label.contains(&MOVING[0].to_string()) {
            Ok(Self { from: first, to: second })
        } else {
            Ok(Self { from: second, to: first })
        }
    }

    pub(super) fn run(self, c: &Cluster, manager: &str) -> Result<()> {
        let set = |service: &str, addresses: &[IpAddr]| {
            let mut command = c.host_command("timeout".into(), manager);
            // A manager waits up to 10 s for the nodes to release an address.
            command.arg("12").arg(c.lab.meshctl()).args(["service", "update", "--detach"]);
            command.arg(format!("--label-add=mesh.address={}", joined(addresses))).arg(service);
            run(command, b"")?.ok().map(drop)
        };

        set(self.from.0, &self.from.1)?;
        set(self.to.0, &[self.to.1, MOVING].concat())
    }
}
