//! Nodes that are alive but cannot serve a floating address, in a cluster of m1, w1 and w2.

use std::{
    net::{IpAddr, Ipv4Addr, TcpListener},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use mesh_dataplane::floating::{
    Site,
    election::{Message, frames},
};
use mesh_lab::DaemonSignal;
use mesh_linux::PacketSocket;
use mesh_types::{ClusterId, Mac};

use super::{FIRST, FIRST6, SECOND, SECOND6, holder, holders, nodes, set_pool, wait_service};
use crate::{
    cases::{foreign_programs::intercept_uplink, group, shutdown::shut_down},
    cluster::{Cluster, SOON, WHOAMI, eventually},
    dialer::Dialer,
};

group!("holders": a_stray_announcement_is_corrected, a_standby_that_is_cut_off_takes_no_clients,
    a_holder_that_cannot_serve_yields, a_stale_holder_lets_go,
    a_stopped_holder_is_named, sixteen_addresses_pass_arp_inspection,
    a_holder_cut_from_the_router_yields, an_address_is_leased_again_only_after_its_release,
    a_holder_behind_a_foreign_program_yields, a_holder_whose_router_passes_only_arp_yields,
    an_address_returns_to_its_service_after_the_last_holders_shutdown);

const BOTH: [IpAddr; 2] = [IpAddr::V4(FIRST), IpAddr::V6(FIRST6)];
const ON_M1: &str = "--constraint node.hostname==m1";

/// A script that undoes a fault on a machine when the case ends.
pub(super) struct Repair<'a>(pub(super) &'a Cluster, pub(super) &'a str, pub(super) String);

impl Drop for Repair<'_> {
    fn drop(&mut self) {
        let _ = sh(self.0, self.1, &self.2);
    }
}

pub(super) fn sh(c: &Cluster, machine: &str, script: &str) -> Result<String> {
    c.on(machine, &["sh", "-ec", script])?.ok()
}

/// Applies nftables rules to the frames that pass the switch.
pub(super) fn on_switch<'a>(c: &'a Cluster, rules: &str) -> Result<Repair<'a>> {
    let chain = format!("chain pre {{ type filter hook prerouting priority 0; {rules}; }}");
    sh(c, "router", &format!("nft 'table bridge holders {{ {chain}; }}'"))?;
    Ok(Repair(c, "router", "nft delete table bridge holders".into()))
}

/// Makes the router keep a wrong entry for an hour, as real ones do.
pub(super) fn patient_router(c: &Cluster) -> Result<Repair<'_>> {
    let files = "/proc/sys/net/ipv[46]/neigh/*/delay_first_probe_time";
    sh(c, "router", &format!("echo 3600 | tee {files}"))?;
    Ok(Repair(c, "router", format!("echo 5 | tee {files}; ip neigh flush all")))
}

/// Starts `shop` on m1, with both addresses on w1. The returned sockets hold one of its ports
/// on the other nodes, which makes those the second choice.
fn shop_at_w1(c: &Cluster) -> Result<Vec<TcpListener>> {
    let listen = || Ok(TcpListener::bind((Ipv4Addr::UNSPECIFIED, 9))?);
    // The last case's service may still have the port.
    let listen_on = |node| eventually("port 9 to be free", SOON, || c.lab.inside(node, listen));
    let listeners = vec![listen_on("m1")?, listen_on("w2")?];

    set_pool(c)?;
    c.service(&format!("--name shop {ON_M1} -p 443:7 --address {FIRST},{FIRST6}"), WHOAMI)?;
    c.meshctl("m1", "service update --detach --publish-add 9:7 shop")?.ok()?;
    wait_for_w1(c)?;
    Ok(listeners)
}

fn wait_for_w1(c: &Cluster) -> Result<()> {
    eventually("w1 to hold both addresses", SOON, || {
        ensure!(holder(c, FIRST)? == "w1" && holder(c, FIRST6)? == "w1", "another node has one");
        Ok(())
    })?;
    wait_both(c, "shop")
}

fn wait_both(c: &Cluster, service: &str) -> Result<()> {
    BOTH.into_iter().try_for_each(|to| wait_service(&Dialer::outside(c, to, 443), service))
}

fn wait_released(c: &Cluster, node: &str) -> Result<()> {
    eventually(&format!("{node} to let go"), SOON, || {
        for address in BOTH {
            ensure!(holders(c, &[node.into()], address)?.is_empty(), "it has {address}");
        }
        Ok(())
    })
}

fn a_stray_announcement_is_corrected(c: &Cluster) -> Result<()> {
    let _router = patient_router(c)?;
    let _listeners = shop_at_w1(c)?;
    let link = sh(c, "w2", "ip -o link show eth0 | cut -d: -f1")?.trim().parse()?;
    let socket = c.lab.inside("w2", || Ok(PacketSocket::open(link, 0)?))?;

    // A new holder's three announcements would hide the fault in the first rounds.
    for _ in 0..4 {
        for source in BOTH {
            let mac = Mac([2, 0, 0, 0, 0, 99]);
            let site = Site { link, name: String::new(), mac, source };
            socket.send(&frames::encode(
                ClusterId::from_bits(1),
                &site,
                source,
                Message::Remind,
            ))?;
        }
        wait_both(c, "shop")?;
    }
    Ok(())
}

fn a_standby_that_is_cut_off_takes_no_clients(c: &Cluster) -> Result<()> {
    let _router = patient_router(c)?;
    let _listeners = shop_at_w1(c)?;

    c.lab.partition(&[vec!["w2".into()], vec!["m1".into(), "w1".into()]], false)?;
    let served = c
        .wait_node("m1", "w2", "Down")
        .and_then(|()| wait_both(c, "shop"))
        .and_then(|()| wait_released(c, "w2"));

    c.lab.heal()?;
    c.wait_node("m1", "w2", "Ready")?;
    served
}

fn a_holder_that_cannot_serve_yields(c: &Cluster) -> Result<()> {
    let _router = patient_router(c)?;
    let listeners = shop_at_w1(c)?;

    let list = "for v in 4 6; do echo ip -$v route add $(ip -$v route show default); done";
    let routes = Repair(c, "w1", sh(c, "w1", list)?);
    sh(c, "w1", "ip -4 route del default; ip -6 route del default")?;
    // A held port weighs more than a route, and stays with its first owner while it is published.
    c.meshctl("m1", "service update --detach --publish-rm 9:7 shop")?.ok()?;
    drop(listeners);
    wait_released(c, "w1")?;
    wait_both(c, "shop")?;
    drop(routes);

    c.empty()?;
    let _listeners = shop_at_w1(c)?;

    let w1 = c.lab.node("w1")?.address;
    let m1 = c.lab.node("m1")?.address;
    let _blocked = on_switch(c, &format!("ip saddr {w1} ip daddr {m1} udp dport 4500 drop"))?;
    wait_released(c, "w1")?;
    wait_both(c, "shop")
}

fn a_stale_holder_lets_go(c: &Cluster) -> Result<()> {
    let _router = patient_router(c)?;
    let _listeners = shop_at_w1(c)?;
    c.service(&format!("--name blog {ON_M1} -p 443:7 --address {SECOND}"), WHOAMI)?;

    let w1 = c.lab.node("w1")?.address;
    let rules = ["saddr", "daddr"].map(|end| format!("ip {end} {w1} meta l4proto tcp drop"));
    let cut = on_switch(c, &rules.join("; "))?;
    let update = |line: &str| c.meshctl("m1", &format!("service update --detach {line}"))?.ok();
    update(&format!("--label-add mesh.address={SECOND6} shop"))?;
    wait_released(c, "w1")?;

    // The managers cannot know that it has let go.
    let to_blog = format!("--label-add mesh.address={FIRST},{FIRST6} blog");
    c.meshctl("m1", &format!("service update --detach {to_blog}"))?.refused(&["node w1"])?;

    // After a short cut the node is still Ready, before its next report arrives.
    drop(cut);
    c.wait_node("m1", "w1", "Ready")?;
    eventually("the managers to learn of the release", SOON, || update(&to_blog))?;
    wait_both(c, "blog")
}

fn mac_of(c: &Cluster, node: &str) -> Result<String> {
    let link = sh(c, node, "ip -br link show eth0")?;
    Ok(link.split_whitespace().nth(2).context("no MAC")?.to_owned())
}

fn a_holder_cut_from_the_router_yields(c: &Cluster) -> Result<()> {
    let _router = patient_router(c)?;
    let listeners = shop_at_w1(c)?;

    let rule = format!("ether saddr {} drop", mac_of(c, "w1")?);
    let chain = format!("chain own {{ type filter hook input priority 0; {rule}; }}");
    sh(c, "router", &format!("nft 'table bridge holders {{ {chain}; }}'"))?;
    let _cut = Repair(c, "router", "nft delete table bridge holders".into());

    // The other nodes are no better while their hosts have one of the ports.
    eventually("status to name the router", SOON, || {
        let status = c.meshctl("m1", "status")?.ok()?;
        ensure!(status.contains("the router of its default route"), "{status}");
        Ok(())
    })?;

    c.meshctl("m1", "service update --detach --publish-rm 9:7 shop")?.ok()?;
    drop(listeners);
    wait_released(c, "w1")?;
    wait_both(c, "shop")
}

/// Starts `shop` on all nodes, with one address. Returns its holder and a client.
fn shop_everywhere(c: &Cluster, address: IpAddr) -> Result<(String, Dialer)> {
    set_pool(c)?;
    c.service(&format!("--name shop --mode global -p 443:7 --address {address}"), WHOAMI)?;

    let client = Dialer::outside(c, address, 443);
    wait_service(&client, "shop")?;
    Ok((holder(c, address)?, client))
}

fn a_holder_behind_a_foreign_program_yields(c: &Cluster) -> Result<()> {
    let (node, client) = shop_everywhere(c, FIRST.into())?;
    let Some(_program) = intercept_uplink(c, &node)? else {
        println!("    this kernel has no tcx");
        return Ok(());
    };

    wait_released(c, &node)?;
    wait_service(&client, "shop")
}

fn a_holder_whose_router_passes_only_arp_yields(c: &Cluster) -> Result<()> {
    for address in BOTH {
        let (node, client) = shop_everywhere(c, address)?;

        // The first three pings pass, as they would have long before a real fault.
        let filter = format!(
            "chain own {{ type filter hook input priority 0; ether saddr {} jump node; }}; \
             chain node {{ icmp type echo-request jump pings; icmpv6 type echo-request jump pings; \
             meta l4proto tcp drop; }}; \
             chain pings {{ limit rate over 1/hour burst 3 packets drop; }}",
            mac_of(c, &node)?
        );
        sh(c, "router", &format!("nft 'table bridge holders {{ {filter}; }}'"))?;
        let cut = Repair(c, "router", "nft delete table bridge holders".into());

        let wait_warning = |is_expected: bool| {
            eventually("status to follow the router", SOON, || {
                let status = c.meshctl("m1", "status")?.ok()?;
                ensure!(status.contains("stopped answering its pings") == is_expected, "{status}");
                Ok(())
            })
        };
        wait_warning(true)?;
        wait_released(c, &node)?;
        wait_service(&client, "shop")?;

        drop(cut);
        wait_warning(false)?;
        c.meshctl("m1", "service rm shop")?.ok()?;
    }
    Ok(())
}

fn an_address_is_leased_again_only_after_its_release(c: &Cluster) -> Result<()> {
    let _listeners = shop_at_w1(c)?;
    let blog = format!("--name blog {ON_M1} -p 443:7 --address {FIRST},{FIRST6}");

    c.lab.end_daemon("w1", DaemonSignal::Kill)?;
    let refused = (|| {
        c.meshctl("m1", "service rm shop")?.ok()?;
        let create = format!("service create -d --runtime process {blog} -- true");
        c.meshctl("m1", &create)?.refused(&["node w1 still has"])?;

        // `node rm` reads the same list as a drain, but would cost the lab its node.
        let drain = c.meshctl("m1", "node update --availability drain w1")?;
        ensure!(drain.stderr.contains(&FIRST.to_string()), "the drain says: {}", drain.stderr);
        Ok(())
    })();
    c.lab.start("w1")?;
    c.wait_node("m1", "w1", "Ready")?;
    c.meshctl("m1", "node update --availability active w1")?.ok()?;
    refused?;

    c.service(&blog, WHOAMI)?;
    wait_both(c, "blog")?;

    c.meshctl("m1", "service rm blog")?.ok()?;
    c.service(&blog.replace("blog", "wiki"), WHOAMI)?;
    wait_both(c, "wiki")
}

fn an_address_returns_to_its_service_after_the_last_holders_shutdown(c: &Cluster) -> Result<()> {
    let address = Ipv4Addr::new(198, 18, 7, 100);
    sh(c, "w1", "ip address add 198.18.7.1/24 dev eth0")?;
    let _subnet = Repair(c, "w1", "ip address del 198.18.7.1/24 dev eth0".into());

    c.meshctl("m1", &format!("swarm update --address-pool {address}"))?.ok()?;
    let shop = format!("--name shop {ON_M1} -p 443:7 --address {address}");
    c.service(&shop, WHOAMI)?;
    eventually("w1 to hold the address", SOON, || {
        ensure!(holder(c, address)? == "w1", "another node has it");
        Ok(())
    })?;

    shut_down(c, "w1")?;
    c.lab.crash("w1")?;
    let deployed = (|| {
        c.wait_node("m1", "w1", "Down")?;
        c.meshctl("m1", "service rm shop")?.ok()?;
        c.meshctl("m1", &format!("service create -d --runtime process {shop} -- sleep 1d"))?.ok()
    })();

    c.lab.start("w1")?;
    c.wait_node("m1", "w1", "Ready")?;
    deployed.map(drop)
}

fn a_stopped_holder_is_named(c: &Cluster) -> Result<()> {
    let _listeners = shop_at_w1(c)?;
    let words = format!("node w1 still has floating address {FIRST}, {FIRST6}");

    c.lab.end_daemon("w1", DaemonSignal::Kill)?;
    let named = (|| {
        let drain = c.meshctl("m1", "node update --availability drain w1")?;
        ensure!(drain.stderr.contains(&words), "the drain says: {}", drain.stderr);
        eventually("status to name w1", SOON, || {
            let status = c.meshctl("m1", "status")?.ok()?;
            ensure!(status.contains(&words), "{status}");
            Ok(())
        })?;
        wait_both(c, "shop")?;

        c.meshctl("m1", "service update --detach --label-rm mesh.address shop")?.ok()?;
        let create =
            format!("service create -d --runtime process -p 80:7 --address {FIRST} -- true");
        c.meshctl("m1", &create)?.refused(&["node w1 still has"])
    })();

    c.lab.start("w1")?;
    c.wait_node("m1", "w1", "Ready")?;
    c.meshctl("m1", "node update --availability active w1")?.ok()?;
    named
}

fn sixteen_addresses_pass_arp_inspection(c: &Cluster) -> Result<()> {
    const WATCHED: Duration = Duration::from_secs(8);

    let addresses = Vec::from_iter((100..116).map(|last| Ipv4Addr::new(192, 0, 2, last)));
    let list = Vec::from_iter(addresses.iter().map(ToString::to_string)).join(",");
    c.meshctl("m1", &format!("swarm update --address-pool {list}"))?.ok()?;
    c.service(&format!("--name shop {ON_M1} -p 443:7 --address {list}"), WHOAMI)?;
    let all_answer =
        || addresses.iter().try_for_each(|to| Dialer::outside(c, *to, 443).connect().map(drop));
    eventually("all addresses to answer", SOON, all_answer)?;

    let mut rules = Vec::new();
    for node in nodes(c) {
        let mac = mac_of(c, &node)?;
        let limit = "limit rate over 14/second burst 14 packets";
        rules.push(format!("ether saddr {mac} ether type arp {limit} counter"));
    }
    let _inspection = on_switch(c, &rules.join("; "))?;

    let begin = Instant::now();
    c.lab.set_link("w1", false)?;
    let moved = eventually("all addresses to answer again", SOON, || {
        all_answer()?;
        ensure!(begin.elapsed() >= WATCHED, "the announcements are not over");
        sh(c, "router", "nft list table bridge holders")
    });
    c.lab.set_link("w1", true)?;
    c.wait_node("m1", "w1", "Ready")?;

    let counters = moved?;
    ensure!(counters.matches("counter packets 0 ").count() == rules.len(), "{counters}");
    Ok(())
}
