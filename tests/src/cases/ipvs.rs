//! What `ipvsadm` shows an operator on nodes that use the IPVS balancer.

use std::{collections::BTreeMap, net::SocketAddr};

use anyhow::{Context, Result, ensure};

use super::{
    balance::{ALL, balance_by, check_all_alive, dialer, open_at, web},
    floating::{
        bgp::ROUTED, outgoing::a_limited_service_uses_its_address_both_ways,
        routed::connections_move_between_nodes,
    },
    group,
};
use crate::cluster::{Cluster, SOON, Task, eventually, text};

group!("ipvs": ipvsadm_shows_services_and_backends, a_routed_address_is_balanced,
    a_limited_service_uses_its_address_both_ways);

/// Returns the command that a node reports for listing its IPVS table, or `None` if it uses eBPF.
pub(super) fn ipvsadm(c: &Cluster, node: &str) -> Result<Option<String>> {
    Ok(text(&c.lab.call(node, "GET", "/info", None)?["Balancer"]["Command"]))
}

fn run(c: &Cluster, node: &str, verb: &str) -> Result<String> {
    let command = ipvsadm(c, node)?.with_context(|| format!("{node} does not balance by IPVS"))?;
    let command = command.replace("-Ln", verb);
    c.on(node, &command.split_whitespace().collect::<Vec<_>>())?.ok()
}

/// An IPVS virtual service, as `ipvsadm -Ln` lists it on one node.
#[derive(Debug)]
struct VirtualService {
    /// The scheduler's name, followed by its flags.
    scheduler: String,
    /// Each backend's weight and active connections, keyed by its address and port.
    backends: BTreeMap<String, (usize, usize)>,
}

fn virtual_service(c: &Cluster, node: &str) -> Result<VirtualService> {
    virtual_service_at(c, node, dialer(c, node)?.to)
}

fn virtual_service_at(c: &Cluster, node: &str, at: SocketAddr) -> Result<VirtualService> {
    let table = run(c, node, "-Ln")?;
    let service = at.to_string();

    let rows = table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    let mut rows = rows.skip_while(|row| !row.starts_with(&["TCP", &service]));
    let scheduler = rows.next().with_context(|| format!("no {at} in {table}"))?[2..].join(" ");
    let mut backends = BTreeMap::new();
    for row in rows {
        let ["->", backend, "Route", weight, active, _] = row[..] else { break };
        backends.insert(backend.to_owned(), (weight.parse()?, active.parse()?));
    }
    Ok(VirtualService { scheduler, backends })
}

/// Waits until IPVS balances `at` over all three tasks, if `node` uses IPVS. Until the daemon has
/// seen a new address, eBPF serves it, and chooses other backends.
pub(super) fn wait_until_balanced(c: &Cluster, node: &str, at: SocketAddr) -> Result<()> {
    if ipvsadm(c, node)?.is_none() {
        return Ok(());
    }

    eventually(&format!("the IPVS of {node} to balance {at}"), SOON, || {
        let service = virtual_service_at(c, node, at)?;
        ensure!(service.backends.len() == 3, "{service:?}");
        Ok(())
    })
}

fn ipvsadm_shows_services_and_backends(c: &Cluster) -> Result<()> {
    const MAGLEV: &str = "mh (mh-fallback,mh-port)";
    web(c, "--lb weighted --lb-weight web.2=2 --lb-weight web.3=3")?;
    let connections = dialer(c, "w1")?.connect_many(12)?;
    let address = |task: &Task| task.addresses.get("ingress").map(|address| format!("{address}:7"));
    let backends: Option<Vec<_>> = c.wait_running("web", 3)?.iter().map(address).collect();
    let backends = backends.context("a task is not on the ingress network")?;
    // Waits until `ipvsadm` on `node` shows `scheduler` and the three backends, and `holds` returns
    // true. `holds` receives the backends' weights and active connections, ordered like `backends`.
    let wait_listed = |node: &str, scheduler: &str, holds: &dyn Fn(&[usize], &[usize]) -> bool| {
        eventually(&format!("{node} to show {scheduler} and {backends:?}"), SOON, || {
            let virtual_service = virtual_service(c, node)?;
            let rows = backends.iter().filter_map(|backend| virtual_service.backends.get(backend));
            let (weights, active): (Vec<_>, Vec<_>) = rows.copied().unzip();
            let all = weights.len() == 3 && virtual_service.backends.len() == 3;
            ensure!(
                all && virtual_service.scheduler == scheduler && holds(&weights, &active),
                "{virtual_service:?}"
            );
            Ok(())
        })
    };
    for node in ALL {
        let open = if *node == "w1" { open_at(&connections) } else { [0; 3] };
        wait_listed(node, "wrr", &|weights, active| weights == [1, 2, 3] && active == open)?;
    }
    for (algorithm, scheduler) in [
        ("round-robin", "rr"),
        ("least-connections", "wlc"),
        ("source-hash", "sh (sh-fallback)"),
        ("maglev", MAGLEV),
    ] {
        balance_by(c, algorithm, [1; 3])?;
        wait_listed("w1", scheduler, &|weights, _| weights == [1; 3])?;
    }
    c.meshctl("m1", "service scale --detach web=2")?.ok()?;
    let one_drains = |weights: &[usize], _: &[usize]| weights.iter().sum::<usize>() == 2;
    wait_listed("w1", MAGLEV, &one_drains).context("while a task drains")?;
    run(c, "w1", "--clear")?;
    wait_listed("w1", MAGLEV, &one_drains).context("after a flush")?;
    check_all_alive(&connections)
}

fn a_routed_address_is_balanced(c: &Cluster) -> Result<()> {
    connections_move_between_nodes(c)?;

    let service = format!("{}:7", ROUTED[0]);
    for node in ALL {
        // The kernel sums these counters only every two seconds.
        eventually(&format!("IPVS on {node} to count connections"), SOON, || {
            let table = run(c, node, "-Ln --stats")?;
            let connections = table.split_whitespace().skip_while(|word| *word != service).nth(1);
            ensure!(connections.is_some_and(|count| count != "0"), "{table}");
            Ok(())
        })?;
    }
    Ok(())
}
