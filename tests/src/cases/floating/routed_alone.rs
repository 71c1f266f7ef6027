//! Routed addresses in a cluster of one node.

use anyhow::{Result, ensure};

use super::{
    bgp::{self, POOL, ROUTED},
    half_faults::sh,
};
use crate::{
    cases::{group, shutdown::shut_down},
    cluster::{Cluster, WHOAMI},
};

group!("bgp": the_only_node_withdraws_before_it_shuts_down);

fn the_only_node_withdraws_before_it_shuts_down(c: &Cluster) -> Result<()> {
    bgp::start_router(c)?;
    bgp::start_bird(c, "m1")?;
    c.meshctl("m1", &format!("swarm update --address-pool {POOL}"))?.ok()?;
    c.service(&format!("--name web -p 7:7 --address {},{}", ROUTED[0], ROUTED[1]), WHOAMI)?;
    bgp::wait_hops(c, &["m1"])?;

    shut_down(c, "m1")?;
    let left = sh(c, "m1", "for v in 4 6; do ip -$v route show proto 109 dev lo; done")?;

    c.lab.crash("m1")?;
    bgp::wait_hops(c, &[])?;
    c.lab.start("m1")?;
    ensure!(left.trim().is_empty(), "the shutdown has left {left}");

    bgp::start_bird(c, "m1")?;
    bgp::wait_hops(c, &["m1"])
}
