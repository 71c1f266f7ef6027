//! The features that only have to be in use during the faults, and work again afterwards: a
//! confined deployer with containers and a secret, a scheduled job, and standalone containers.

use std::fs;

use anyhow::{Result, ensure};

use super::health::STEADY;
use crate::{
    cases::{containers::push, team::user::User},
    cluster::{Cluster, SOON, eventually},
};

const STACK: &str = "
services:
  site:
    image: busybox
    command: [busybox, httpd, -f, -p, '80', -h, /run/secrets]
    stop_signal: SIGKILL
    healthcheck: {test: [CMD, busybox, wget, -qO-, 127.0.0.1/key], interval: 2s}
    networks: [app]
    secrets: [key]
    deploy: {replicas: 2, restart_policy: {delay: 1s}, update_config: {failure_action: continue}}
networks: {app: {external: true}}
secrets: {key: {file: key}}
";
const SECRET: &str = "only for the shop";
/// The nodes that run a standalone container.
const HOSTS: [&str; 2] = [STEADY, "m3"];

pub(super) struct Tenants<'a> {
    c: &'a Cluster,
    deployer: User<'a>,
}

impl<'a> Tenants<'a> {
    pub(super) fn create(c: &'a Cluster) -> Result<Self> {
        push(c, "busybox")?;
        let deployer = User::create(c, "dora", "--role deployer --stack shop --allow network=app")?;
        c.meshctl(STEADY, "user confine --limit-tasks 2 --constraint-add node.role==worker dora")?
            .ok()?;
        fs::write(format!("{}/key", deployer.home), SECRET)?;
        fs::write(format!("{}/stack.yml", deployer.home), STACK)?;
        let deploy = format!("stack deploy --detach -c {}/stack.yml shop", deployer.home);
        deployer.run("docker", &deploy, "")?.ok()?;
        let job = ["--name", "cron", "--mode", "replicated-job", "--label"];
        c.create(&[&job[..], &["mesh.schedule=*/3 * * * * *"]].concat(), &["true"])?;
        for node in HOSTS {
            let options = "--name guest --restart always --network app --stop-signal KILL";
            c.docker(node, &format!("run --detach {options} busybox sleep 7d"))?.ok()?;
        }
        let tenants = Self { c, deployer };
        tenants.check().map(|()| tenants)
    }

    pub(super) fn check(&self) -> Result<()> {
        let c = self.c;
        let runs = || -> Result<_> {
            Ok(c.api("GET", "/services/cron")?["JobStatus"]["JobIteration"]["Index"].as_u64())
        };
        let before = runs()?;
        for node in HOSTS {
            eventually(&format!("the container on {node} to fetch the secret"), SOON, || {
                let fetch = "exec guest busybox timeout 2 wget -qO- shop_site/key";
                let key = c.docker(node, fetch)?.ok()?;
                ensure!(key == SECRET, "{key}");
                Ok(())
            })?;
        }
        let tasks = c.wait_running("shop_site", 2)?;
        ensure!(tasks.iter().all(|it| it.node.starts_with('w')), "not confined: {tasks:?}");
        // The deployer's client must learn each new root before the next rotation.
        self.deployer.run("meshctl", "user renew", "")?.ok()?;
        let scale = self.deployer.run("docker", "service scale --detach shop_site=3", "")?;
        scale.refused(&["confinement"])?;
        eventually("another run of the job", SOON, || {
            ensure!(runs()? > before, "{:?}", c.tasks("cron"));
            Ok(())
        })
    }
}

impl Drop for Tenants<'_> {
    fn drop(&mut self) {
        // A container that remains shows when its network cannot be removed.
        for node in HOSTS {
            let _ = self.c.docker(node, "rm --force guest");
        }
    }
}
