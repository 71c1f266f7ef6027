//! The DNS zone for outside clients. The plan's nodes answer for `apps.test` at one address, which
//! the case gives to one of them.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};

use super::group;
use crate::cluster::{Cluster, SOON, WHOAMI, eventually};

group!("zone": a_name_has_the_nodes_that_answer);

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

fn a_name_has_the_nodes_that_answer(c: &Cluster) -> Result<()> {
    let change = |verb| c.on("w1", &["ip", "address", verb, SERVER, "dev", "lo"])?.ok();
    change("add")?;
    let checked = check_names(c);
    c.meshctl("m1", "node update --availability active w2")?.ok()?;
    change("delete").and(checked)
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
