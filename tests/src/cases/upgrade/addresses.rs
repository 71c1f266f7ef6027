//! Tests that an upgrade exposes published ports at no new address. The node has an address that
//! comes from a `local` route and is on no interface. Release 0.2 did not serve published ports
//! there, so they must stay closed after the upgrade.

use anyhow::{Result, ensure};

use super::daemons;
use crate::{
    cluster::{Cluster, SOON, WHOAMI, eventually},
    released::Release,
};

const ADDRESS: &str = "198.18.0.1";

pub(super) fn an_upgrade_opens_no_address(c: &Cluster) -> Result<()> {
    daemons::start_alone(c, Release::V0_2)?;
    let own = c.lab.member("m1")?.address.to_string();
    c.on("m1", &["ip", "route", "add", "local", ADDRESS, "dev", "eth0"])?.ok()?;
    c.on("router", &["ip", "route", "add", ADDRESS, "via", &own])?.ok()?;
    let result = upgrade_and_open(c, &own);
    c.on("router", &["ip", "route", "del", ADDRESS])?.ok()?;
    result
}

fn upgrade_and_open(c: &Cluster, own: &str) -> Result<()> {
    let fetch = |address: &str| c.fetch("client", &format!("http://{address}:8080/"));
    let is_named = || -> Result<bool> {
        let status = c.meshctl("m1", "status")?.stdout;
        Ok(status.lines().any(|line| line.contains(ADDRESS) && line.contains("`publish_on`")))
    };
    c.service("--name web --publish 8080:80", WHOAMI)?;
    daemons::upgrade(c, "m1", Release::V0_2)?;
    eventually("status to name the address", SOON, || {
        ensure!(is_named()?, "the address is not named");
        Ok(())
    })?;
    eventually("the node's own address", SOON, || fetch(own))?;
    ensure!(fetch(ADDRESS).is_err(), "the upgrade has opened {ADDRESS}");

    c.lab.restart_daemon_with("m1", &["--publish-on=all"])?;
    eventually("the route's address", SOON, || fetch(ADDRESS))?;
    eventually("the warning to end", SOON, || {
        ensure!(!is_named()?, "the address is still named");
        Ok(())
    })
}
