//! What a cluster runs in addition to the [workload](super::workload): one service that has a
//! floating address, a shared image and a running canary.

use std::net::Ipv4Addr;

use anyhow::{Context as _, Result, ensure};

use super::{cli::Cli, connections::are_open, daemons::WORKER};
use crate::{
    cluster::{Cluster, SOON, eventually},
    dialer::Dialer,
    released::Release,
};

const ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 100);
const PORT: u16 = 8083;

/// The service `edge`. Its tasks run on m2, and its image `own` is in no registry.
pub(super) struct Canary<'a> {
    c: &'a Cluster,
    old: Cli<'a>,
}

impl<'a> Canary<'a> {
    /// Creates the service. The workload must exist.
    pub(super) fn create(c: &'a Cluster) -> Result<Self> {
        let old = Cli::released(c, Release::LAST)?;

        c.docker(WORKER, "create --name mould --network none --stop-signal KILL nginx")?.ok()?;
        c.docker(WORKER, "commit mould own")?.ok()?;
        c.docker(WORKER, "rm mould")?.ok()?;
        old.ok("m1", &format!("image share --node {WORKER} own"))?;

        old.ok("m1", &format!("swarm update --address-pool {ADDRESS}"))?;
        let options = format!(
            "--name edge --constraint node.hostname==m2 --address {ADDRESS} --publish {PORT}:80 \
             --config source=site,target=/etc/nginx/conf.d/default.conf"
        );
        old.ok("m1", &format!("service create --detach {options} own"))?;
        c.wait_running("edge", 1)?;
        old.ok("m1", "service update --detach --canary 50% --env-add VERSION=2 edge")?;
        c.wait_running("edge", 2)?;

        let canary = Self { c, old };
        canary.works().context("before the upgrade")?;
        Ok(canary)
    }

    /// The path from the lab's client to the floating address.
    pub(super) fn path(&self) -> Dialer {
        Dialer::outside(self.c, ADDRESS, PORT)
    }

    /// Checks that both versions run with their shares, and that the floating address answers.
    pub(super) fn works(&self) -> Result<()> {
        eventually("both versions to run", SOON, || {
            let rows = self.old.ok("m1", "service canary --format {{.Share}}={{.Healthy}} edge")?;
            ensure!(rows.contains("50%=1/1\n50%=1/1"), "the versions are {rows:?}");
            Ok(())
        })?;
        are_open(&[self.path()])
    }

    /// Checks that the upgraded cluster promotes the canary, and sends the image to another node.
    pub(super) fn promote_and_remove(self) -> Result<()> {
        self.works().context("after the upgrade")?;
        let new = Cli::current(self.c);

        new.ok("m1", "service promote --detach edge")?;
        let task = self.c.wait_running("edge", 1)?.remove(0);
        let version = new.sh(&task.id, "echo $VERSION")?;
        ensure!(version == "2", "the version is {version:?} after the promotion");
        are_open(&[self.path()])?;

        new.ok("m1", "service create --detach --name copy --constraint node.hostname==m3 own")?;
        self.c.wait_running("copy", 1)?;
        new.ok("m1", "service rm edge copy").map(drop)
    }
}
