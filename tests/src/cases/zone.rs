//! The DNS zone for outside clients. The plan's nodes answer for `apps.test` at one address, which
//! the case gives to one of them.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use mesh_lab::DaemonSignal;

use super::group;
use crate::cluster::{Cluster, SOON, WHOAMI, eventually};

group!("zone": a_name_has_the_nodes_that_answer, a_server_that_is_cut_off_fails,
    a_lost_quorum_changes_no_address, a_name_from_an_unseen_quorum_is_not_denied,
    a_server_that_starts_behind_applies_no_wildcard, an_address_without_carrier_is_not_listed,
    a_name_that_changed_behind_a_cut_fails, an_attested_loss_of_the_quorum_changes_no_answer,
    an_obstructed_node_is_not_listed);

const SERVER: &str = "192.0.2.53";

fn dig(c: &Cluster, query: &str) -> Result<String> {
    c.on("client", &["sh", "-c", &format!("dig +time=1 +tries=1 @{SERVER} {query}")])?.ok()
}

fn wait_addresses(c: &Cluster, query: &str, expected: &[String]) -> Result<()> {
    eventually(&format!("the answer to {query}"), SOON, || {
        let answer = dig(c, &format!("+short {query}"))?;
        let expected = BTreeSet::from_iter(expected.iter().map(String::as_str));
        ensure!(BTreeSet::from_iter(answer.lines()) == expected, "{answer:?}, not {expected:?}");
        Ok(())
    })
}

fn wait_status(c: &Cluster, name: &str, status: &str) -> Result<()> {
    eventually(&format!("{status} for {name}"), SOON, || {
        let answer = dig(c, name)?;
        ensure!(answer.contains(&format!("status: {status}")), "{answer}");
        Ok(())
    })
}

/// Runs a check while w1 has the server's address.
fn served(c: &Cluster, check: fn(&Cluster) -> Result<()>) -> Result<()> {
    let change = |verb| c.on("w1", &["ip", "address", verb, SERVER, "dev", "lo"])?.ok();
    change("add")?;
    let checked = check(c);
    change("delete").and(checked)
}

/// Creates the names `www` and `*.shop` with a task on w1, and returns their addresses.
fn www(c: &Cluster) -> Result<Vec<String>> {
    let web =
        "--name web -p 8080:80 --label mesh.dns-name=www,*.shop --constraint node.hostname==w1";
    c.service(web, WHOAMI)?;

    let all = Vec::from_iter(c.lab.nodes().iter().map(|node| node.address.to_string()));
    wait_addresses(c, "www.apps.test", &all)?;
    Ok(all)
}

fn a_server_that_is_cut_off_fails(c: &Cluster) -> Result<()> {
    served(c, |c| {
        let all = www(c)?;
        let others = ["m1", "m2", "m3", "w2"].map(str::to_owned).into();
        c.lab.partition(&[vec!["w1".to_owned()], others], false)?;
        let failed = wait_status(c, "www.apps.test", "SERVFAIL");
        c.lab.heal().and(failed)?;
        wait_addresses(c, "www.apps.test", &all)?;
        wait_status(c, "new.apps.test", "NXDOMAIN")?;

        without_session(c, || {
            wait_status(c, "new.apps.test", "SERVFAIL")?;
            wait_addresses(c, "www.apps.test", &all)
        })?;
        wait_status(c, "new.apps.test", "NXDOMAIN")
    })
}

/// Runs a check while only the session of w1 is cut, and all probes pass.
fn without_session(c: &Cluster, check: impl FnOnce() -> Result<()>) -> Result<()> {
    let block = "add table inet cut; \
                 add chain inet cut out { type filter hook output priority 0; }; \
                 add chain inet cut back { type filter hook input priority 0; }; \
                 add rule inet cut out tcp dport 2377 drop; \
                 add rule inet cut back tcp sport 2377 drop";
    c.on("w1", &["nft", block])?.ok()?;
    let checked = check();
    c.on("w1", &["nft", "delete table inet cut"])?.ok().and(checked)
}

fn a_lost_quorum_changes_no_address(c: &Cluster) -> Result<()> {
    served(c, |c| {
        let all = www(c)?;
        without_quorum(c, || {
            wait_addresses(c, "a.shop.apps.test", &all)?;
            wait_addresses(c, "www.apps.test", &all)?;
            wait_status(c, "new.apps.test", "SERVFAIL")
        })?;
        wait_status(c, "new.apps.test", "NXDOMAIN")
    })
}

/// Runs a check after w1 has started during a lost quorum.
fn without_quorum(c: &Cluster, check: impl FnOnce() -> Result<()>) -> Result<()> {
    for manager in ["m2", "m3"] {
        c.lab.end_daemon(manager, DaemonSignal::Kill)?;
    }

    let lost = eventually("the quorum's loss", SOON, || {
        c.meshctl("m1", "network ls")?.refused(&["leader"])
    });
    let restarted = c.lab.restart_daemon_with("w1", &[]);
    let checked = check();

    for manager in ["m2", "m3"] {
        c.lab.restart_daemon_with(manager, &[])?;
    }
    c.wait_node("m1", "m2", "Ready")?;
    lost.and(restarted).and(checked)
}

/// Gives `web` further names, and waits for no node.
fn add_names(c: &Cluster, manager: &str) -> Result<()> {
    let update = "service update --detach --label-add mesh.dns-name=www,*.shop,new,new.shop web";
    eventually("the new names", SOON, || c.meshctl(manager, update)?.ok().map(drop))
}

/// To w1 this looks just like the death of m2 and m3.
fn a_name_from_an_unseen_quorum_is_not_denied(c: &Cluster) -> Result<()> {
    served(c, |c| {
        let all = www(c)?;
        let most: Vec<String> = ["m1", "w1", "w2"].map(str::to_owned).into();
        let mut reached = Vec::new();
        for name in &most {
            reached.push(c.lab.node(name)?.address.to_string());
        }

        c.lab.partition(&[most, ["m2", "m3"].map(str::to_owned).into()], false)?;
        let added = add_names(c, "m2");
        let failed = wait_status(c, "new.apps.test", "SERVFAIL");
        let kept = wait_addresses(c, "a.shop.apps.test", &reached);
        c.lab.heal().and(added).and(failed).and(kept)?;

        wait_addresses(c, "new.apps.test", &all)
    })
}

fn a_server_that_starts_behind_applies_no_wildcard(c: &Cluster) -> Result<()> {
    served(c, |c| {
        let all = www(c)?;
        let checked = without_session(c, || {
            add_names(c, "m1")?;
            without_quorum(c, || {
                wait_addresses(c, "www.apps.test", &all)?;

                // A server is wary at its start anyway, so this must outlast its first calls.
                let began = Instant::now();
                while began.elapsed() < Duration::from_secs(4) {
                    let answers = dig(c, "new.apps.test new.shop.apps.test")?;
                    ensure!(answers.matches("status: SERVFAIL").count() == 2, "{answers}");
                }
                Ok(())
            })
        });
        checked.and(wait_addresses(c, "new.apps.test", &all))
    })
}

fn a_name_that_changed_behind_a_cut_fails(c: &Cluster) -> Result<()> {
    served(c, |c| {
        let all = www(c)?;
        add_names(c, "m1")?;
        wait_addresses(c, "new.apps.test", &all)?;

        without_session(c, || {
            c.meshctl("m1", "service update --detach --label-add mesh.dns-name=www web")?.ok()?;
            wait_status(c, "new.apps.test", "SERVFAIL")?;
            wait_addresses(c, "www.apps.test", &all)
        })?;
        wait_status(c, "new.apps.test", "NXDOMAIN")
    })
}

/// The managers lose each other, but w1 reaches them all.
fn an_attested_loss_of_the_quorum_changes_no_answer(c: &Cluster) -> Result<()> {
    served(c, |c| {
        let all = www(c)?;
        let pairs = [("m1", "m2"), ("m2", "m3"), ("m3", "m1")];
        for (manager, peer) in pairs {
            let peer = c.lab.node(peer)?.address;
            let block = format!(
                "add table ip cut; \
                 add chain ip cut back {{ type filter hook input priority 0; }}; \
                 add rule ip cut back ip saddr {peer} ip protocol tcp drop"
            );
            c.on(manager, &["nft", &block])?.ok()?;
        }

        let check = || {
            eventually("w1 to miss the quorum", SOON, || {
                let status = c.meshctl("w1", "status")?.stdout;
                ensure!(status.contains("no session with a manager"), "{status}");
                Ok(())
            })?;
            wait_status(c, "new.apps.test", "NXDOMAIN")?;
            wait_addresses(c, "a.shop.apps.test", &all)
        };
        let checked = check();

        for (manager, _) in pairs {
            c.on(manager, &["nft", "delete table ip cut"])?.ok()?;
        }
        checked.and(add_names(c, "m1"))
    })
}

fn an_address_without_carrier_is_not_listed(c: &Cluster) -> Result<()> {
    let add = "ip link add wan type veth peer name cable && ip link set cable up && \
               ip link set wan up && ip address add 203.0.113.9/32 dev wan";
    c.on("w2", &["sh", "-c", add])?.ok()?;

    let checked = served(c, |c| {
        c.service(
            "--name web -p 8080:80 --label mesh.publish-on=wan --label mesh.dns-name=www",
            WHOAMI,
        )?;
        let listed = ["203.0.113.9".to_owned()];
        for (state, expected) in [("up", &listed[..]), ("down", &[]), ("up", &listed)] {
            c.on("w2", &["ip", "link", "set", "cable", state])?.ok()?;
            wait_addresses(c, "www.apps.test", expected)?;
        }
        Ok(())
    });
    c.on("w2", &["ip", "link", "delete", "wan"])?.ok().and(checked)
}

fn an_obstructed_node_is_not_listed(c: &Cluster) -> Result<()> {
    served(c, |c| {
        c.service("--name web -p 8080:80 --label mesh.dns-name=www", WHOAMI)?;
        let wait_all_but = |absent: &[&str]| {
            let nodes = c.lab.nodes();
            let listed = nodes.iter().filter(|node| !absent.contains(&node.name.as_str()));
            let listed = Vec::from_iter(listed.map(|node| node.address.to_string()));
            wait_addresses(c, "www.apps.test", &listed)
        };
        wait_all_but(&[])?;

        let route = c.on("w2", &["ip", "route", "show", "default"])?.ok()?;
        c.on("w2", &["ip", "route", "delete", "default"])?.ok()?;
        let left_out = wait_all_but(&["w2"]);
        c.on("w2", &["sh", "-c", &format!("ip route add {route}")])?.ok()?;
        left_out?;
        wait_all_but(&[])?;

        if let Some(_program) = super::foreign_programs::intercept_uplink(c, "w2")? {
            wait_all_but(&["w2"])?;
        }
        wait_all_but(&[])
    })
}

fn a_name_has_the_nodes_that_answer(c: &Cluster) -> Result<()> {
    let checked = served(c, check_names);
    c.meshctl("m1", "node update --availability active w2")?.ok().and(checked)
}

fn check_names(c: &Cluster) -> Result<()> {
    let nodes = c.lab.nodes();
    c.service("--name web -p 8080:80 --label mesh.dns-name=www,*.shop", WHOAMI)?;
    let v4 = Vec::from_iter(nodes.iter().map(|node| node.address.to_string()));
    wait_addresses(c, "www.apps.test", &v4)?;
    wait_addresses(c, "+tcp A.Shop.apps.test", &v4)?;
    let v6 = Vec::from_iter(nodes.iter().map(|node| node.address6.to_string()));
    wait_addresses(c, "www.apps.test AAAA", &v6)?;
    for (query, expected) in [
        ("apps.test SOA", "flags: qr aa rd; QUERY: 1, ANSWER: 1"),
        ("apps.test NS", "ns.apps.test."),
        ("web.apps.test", "status: NXDOMAIN"),
        ("www.example.test", "status: REFUSED"),
        ("apps.test AXFR", "Transfer failed"),
    ] {
        let answer = dig(c, query)?;
        ensure!(answer.contains(expected), "{query}: {answer}");
    }
    c.meshctl("m1", "node update --availability drain w2")?.ok()?;
    let active = nodes.iter().filter(|node| node.name != "w2").map(|node| node.address.to_string());
    wait_addresses(c, "www.apps.test", &Vec::from_iter(active))?;
    c.meshctl("m1", "swarm update --address-pool 192.0.2.100")?.ok()?;
    c.service("--name blog -p 443:80 --address 192.0.2.100 --label mesh.dns-name=blog", WHOAMI)?;
    wait_addresses(c, "blog.apps.test", &["192.0.2.100".to_owned()])
}
