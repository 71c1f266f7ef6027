//! An encrypted overlay as Swarm wires it: a bridge with VXLAN in a namespace of its own, IPVS with
//! NAT in another, connection tracking in each task, and ESP with AES-128-GCM between the hosts.
//!
//! It has fewer rules than Docker writes, and no `br_netfilter`. Both favour Swarm.

use anyhow::Result;

use super::{
    load::PORT,
    wiring::{BACKEND, Host, INGRESS, PAIRS, UNDERLAY_MTU, VIP, Wiring},
};
use crate::cluster::published;

/// What VXLAN and ESP leave.
const MTU: u32 = UNDERLAY_MTU - 50 - 26;
const VNI: u32 = 4097;
const VXLAN_PORT: u16 = 4789;
/// The balancer's namespace.
const BALANCER: &str = "lb";
const BALANCER_ON_OVERLAY: &str = "10.9.0.2";
const BALANCER_ON_GATEWAY: &str = "172.18.0.2";
const SERVICE_MARK: u32 = 256;
const ENCRYPTION_MARK: u32 = 7;

pub(super) fn wire() -> Result<Wiring> {
    let mut wiring = Wiring::underlay()?;

    for (host, peer) in PAIRS {
        add_overlay(&mut wiring, host, peer)?;
        add_task(&wiring, host)?;
        publish(&wiring, host)?;
    }
    add_balancer(&mut wiring)?;
    add_service(&wiring)?;

    for (host, peer) in PAIRS {
        encrypt(&wiring, host, peer)?;
    }
    Ok(wiring)
}

/// The namespace of a host's bridge.
fn sandbox_of(host: Host) -> String {
    format!("overlay{}", host.number)
}

fn add_overlay(wiring: &mut Wiring, host: Host, peer: Host) -> Result<()> {
    let sandbox = sandbox_of(host);
    wiring.add(&sandbox)?;
    wiring.ip(&sandbox, "link add br0 up type bridge")?;

    // The link is made on the host, so that its socket stays there.
    let vxlan = format!("vxlan id {VNI} dstport {VXLAN_PORT} remote {}", peer.address);
    wiring.ip(host.name, &format!("link add vx0 mtu {MTU} type {vxlan}"))?;
    wiring.move_link((host.name, "vx0"), &sandbox)?;
    wiring.ip(&sandbox, "link set vx0 up master br0")
}

fn attach(wiring: &Wiring, host: Host, name: &str, address: &str) -> Result<()> {
    let sandbox = sandbox_of(host);
    wiring.plug((name, "eth0"), &format!("{address}/16"), (&sandbox, name), MTU)?;
    wiring.ip(&sandbox, &format!("link set {name} master br0"))
}

fn add_task(wiring: &Wiring, host: Host) -> Result<()> {
    attach(wiring, host, host.task, host.task_address)?;

    // The rule for Docker's resolver turns connection tracking on.
    let resolver = "ip daddr 127.0.0.11 udp dport 53 dnat to 127.0.0.11:5353";
    wiring.chain(host.task, "nat hook output priority -100", resolver)
}

fn publish(wiring: &Wiring, host: Host) -> Result<()> {
    let to_balancer = format!(
        "fib daddr type local tcp dport {} dnat to {BALANCER_ON_GATEWAY}:{PORT}",
        published(PORT)
    );
    wiring.chain(host.name, "nat hook prerouting priority dstnat", &to_balancer)?;

    let accept = format!("ct state established,related accept; tcp dport {PORT} accept");
    wiring.chain(host.name, "filter hook forward priority filter", &accept)
}

fn add_balancer(wiring: &mut Wiring) -> Result<()> {
    wiring.add(BALANCER)?;
    attach(wiring, INGRESS, BALANCER, BALANCER_ON_OVERLAY)?;

    wiring.ip(INGRESS.name, "link add gateway up type bridge")?;
    wiring.ip(INGRESS.name, "address add 172.18.0.1/16 dev gateway")?;

    let address = format!("{BALANCER_ON_GATEWAY}/16");
    wiring.plug((BALANCER, "eth1"), &address, (INGRESS.name, BALANCER), UNDERLAY_MTU)?;
    wiring.ip(INGRESS.name, &format!("link set {BALANCER} master gateway"))?;
    wiring.ip(BALANCER, "route add default via 172.18.0.1")
}

fn add_service(wiring: &Wiring) -> Result<()> {
    wiring.ip(BALANCER, &format!("address add {VIP}/32 dev eth0"))?;

    let mark = format!("tcp dport {PORT} meta mark set {SERVICE_MARK}");
    wiring.chain(BALANCER, "filter hook prerouting priority mangle", &mark)?;

    let source_nat = format!("ip daddr 10.9.0.0/16 snat to {BALANCER_ON_OVERLAY}");
    wiring.chain(BALANCER, "nat hook postrouting priority srcnat", &source_nat)?;

    let balancer = wiring.netns(BALANCER);
    balancer.sh(&format!("ipvsadm -A -f {SERVICE_MARK} -s rr"))?;
    balancer.sh(&format!("ipvsadm -a -f {SERVICE_MARK} -r {}:0 -m", BACKEND.task_address))?;

    wiring.sysctl(BALANCER, "vs/conntrack", "1")?;
    wiring.sysctl(BALANCER, "vs/conn_reuse_mode", "0")?;
    wiring.sysctl(BALANCER, "vs/expire_nodest_conn", "1")
}

fn encrypt(wiring: &Wiring, host: Host, peer: Host) -> Result<()> {
    let between = |from: Host, to: Host| format!("src {} dst {}", from.address, to.address);
    let transport = "reqid 1 mode transport";

    for (from, to) in PAIRS {
        let id = format!("{} proto esp spi 100{}", between(from, to), from.number);
        let cipher = format!("aead rfc4106(gcm(aes)) 0x{:040} 64", from.number);
        wiring.ip(host.name, &format!("xfrm state add {id} {transport} {cipher}"))?;
    }

    let outward = between(host, peer);
    // The guest has no /etc/protocols, so `ip` knows UDP only by its number.
    let vxlan = format!("proto {} dport {VXLAN_PORT}", libc::IPPROTO_UDP);
    let selector = format!("{outward} {vxlan} dir out mark {ENCRYPTION_MARK}");
    let template = format!("tmpl {outward} proto esp {transport}");
    wiring.ip(host.name, &format!("xfrm policy add {selector} {template}"))?;

    let mark = format!("udp dport {VXLAN_PORT} @th,96,24 {VNI} meta mark set {ENCRYPTION_MARK}");
    wiring.chain(host.name, "route hook output priority mangle", &mark)?;

    // With this rule, a mistake above stops the load instead of counting it in the clear.
    let drop_clear = format!("udp dport {VXLAN_PORT} meta ipsec missing drop");
    wiring.chain(host.name, "filter hook input priority filter", &drop_clear)
}
