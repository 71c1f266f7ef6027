//! Floating addresses move both ways between a node of release 0.4 and an upgraded one.

use std::net::IpAddr;

use anyhow::{Result, ensure};

use super::daemons::{self, WORKER};
use crate::{
    cases::floating::{FIRST, FIRST6, holder, set_pool, wait_service},
    cluster::{Cluster, SOON, WHOAMI, eventually},
    dialer::Dialer,
    released::Release,
};

const BOTH: [IpAddr; 2] = [IpAddr::V4(FIRST), IpAddr::V6(FIRST6)];

pub(super) fn a_node_of_0_4_shares_the_election(c: &Cluster) -> Result<()> {
    daemons::start_alone(c, Release::V0_4)?;
    daemons::install(c, WORKER, Release::V0_4)?;
    let manager = c.lab.member("m1")?.address;
    let token = c.meshctl("m1", "swarm join-token -q worker")?.ok()?;
    c.meshctl(WORKER, &format!("swarm join --token {token} {manager}:2377"))?.ok()?;

    set_pool(c)?;
    c.service(&format!("--name shop --mode global -p 443:7 --address {FIRST},{FIRST6}"), WHOAMI)?;
    daemons::upgrade(c, "m1", Release::V0_4)?;

    for (from, to) in [("m1", WORKER), (WORKER, "m1")] {
        c.meshctl("m1", &format!("node update --availability drain {from}"))?.ok()?;
        wait_holder(c, to)?;

        c.meshctl("m1", &format!("node update --availability active {from}"))?.ok()?;
        c.wait_running("shop", 2)?;
        eventually("each node to hold one address", SOON, || {
            ensure!(holder(c, FIRST)? != holder(c, FIRST6)?, "one node has both");
            Ok(())
        })?;

        c.lab.set_link(to, false)?;
        let served = eventually("the other node to serve", SOON, || wait_served(c));
        c.lab.set_link(to, true)?;
        served?;

        c.wait_node("m1", WORKER, "Ready")?;
        c.wait_running("shop", 2)?;
    }
    Ok(())
}

fn wait_holder(c: &Cluster, node: &str) -> Result<()> {
    eventually(&format!("{node} to serve both addresses"), SOON, || {
        ensure!(holder(c, FIRST)? == node && holder(c, FIRST6)? == node, "another node has one");
        wait_served(c)
    })
}

fn wait_served(c: &Cluster) -> Result<()> {
    BOTH.into_iter().try_for_each(|to| wait_service(&Dialer::outside(c, to, 443), "shop"))
}
