//! Generates the README's summary table of how mesh compares with its competitors. Rows for mesh's
//! default settings come first.

use std::path::Path;

use anyhow::{Result, ensure};

use super::{
    markdown,
    results::{self, Better},
};
use crate::table::median;

/// The rows of the README's table. Each shows the ratio of mesh's median result to a competitor's.
///
/// The first array has the row's labels: what is measured, the kind of mesh network, and the
/// competitor. The second locates the two results: the benchmark, the measurement in it, mesh's
/// setup, and the competitor's setup.
const ROWS: &[([&str; 3], [&str; 4])] = &[
    (
        ["time of a request and response", "encrypted", "wireguard-go"],
        ["encrypted", "request/response p50", "mesh", "wireguard-go"],
    ),
    (
        [
            "HTTP requests per second through a published port",
            "encrypted",
            "nftables with wireguard-go",
        ],
        ["encrypted", "HTTP, published port, keep-alive", "mesh", "nftables + wireguard-go"],
    ),
    (
        ["redis GETs per second through a VIP", "encrypted", "nftables with wireguard-go"],
        ["encrypted", "redis GET, VIP", "mesh", "nftables + wireguard-go"],
    ),
    (
        ["throughput of one TCP stream", "encrypted", "wireguard-go"],
        ["encrypted", "TCP x1", "mesh", "wireguard-go"],
    ),
    (
        [
            "new connections per second to a published port",
            "encrypted",
            "nftables, which does not encrypt and hides the client's address",
        ],
        ["lb", "new connections to a published port", "mesh", "nftables"],
    ),
    (
        ["time for CNI's ADD and DEL", "encrypted", "the `bridge` plugin"],
        ["cni", "ADD + DEL", "mesh, encrypted, worker", "bridge"],
    ),
    (
        [
            "time until 20 replicas on two nodes answer",
            "encrypted",
            "Docker Swarm, on a clear network",
        ],
        ["containers", "20 tasks on two nodes, until each answers", "mesh", "Docker"],
    ),
    (
        [
            "time for a rolling update of 10 replicas",
            "encrypted",
            "Docker Swarm, on a clear network",
        ],
        ["stacks", "rolling update of 10 replicas, start-first", "mesh", "Docker"],
    ),
    (
        ["time until a container runs", "", "`docker run`"],
        ["containers", "one container, until its program runs", "mesh", "Docker"],
    ),
    (
        ["time for a pull of 240 MB", "", "Docker"],
        ["containers", "pull of 240 MB, synced", "mesh", "Docker"],
    ),
    // etcd's client crosses a connection. Of mesh's writes, only those of a follower do.
    (
        ["raft writes per second through a follower, 64 clients", "", "etcd"],
        ["control", "writes, 64 clients", "mesh, through a follower", "etcd"],
    ),
    (
        ["raft writes per second through a follower, 1 client", "", "etcd"],
        ["control", "writes, 1 client", "mesh, through a follower", "etcd"],
    ),
    (
        ["time without a write after the leader's death", "", "etcd"],
        ["control", "without writes after the leader's death", "mesh", "etcd"],
    ),
    (
        ["UDP packets of 64 bytes per second", "clear", "a bridge with VXLAN, Docker's path"],
        ["overlay", "UDP, 64 bytes", "mesh", "docker path"],
    ),
];

/// Builds the README's table from the result files in `dir`.
pub(super) fn table(dir: &Path) -> Result<String> {
    let mut lines = Vec::new();
    for &([title, network, peer], [benchmark, measure, path, against]) in ROWS {
        let results = results::load(dir, benchmark)?;
        let found = results.rows.iter().find(|row| row.measure == measure).and_then(|row| {
            Some((&row.unit, median(&row.figures, path)? / median(&row.figures, against)?))
        });
        let Some((unit, ratio)) = found else {
            // Only a result file from release 2 may lack a row. Such a file is recognised by its
            // empty `conditions`.
            ensure!(
                results.conditions.is_empty(),
                "{benchmark}.json lacks {measure:?} of {path} or {against}: run that benchmark again"
            );
            continue;
        };
        let (ratio, better) = (format!("{ratio:.2}"), Better::of(unit)?.word());
        lines.push(vec![title.into(), network.into(), ratio, better, peer.into()]);
    }
    Ok(markdown(&["measure", "mesh's network", "ratio", "better is", "compared with"], &lines))
}
