//! Autoscaling: a service's number of tasks follows its load.

use std::{
    fs,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use mesh_lab::DaemonSignal;

use crate::{
    cases::group,
    cluster::{Cluster, SOON, eventually},
    load::Load,
};

group!("autoscale": from_two_to_eight_and_back_fails_no_request, bad_settings_are_refused;
    long: cpu_load_adds_replicas, a_new_leader_waits_for_its_own_calm_period);

/// The time within which the service must scale up after its load rises.
const UP_WITHIN: Duration = Duration::from_secs(15);

const STACK: &str = "
services:
  web:
    image: host
    labels: {mesh.runtime: process}
    command: [meshctl, whoami, --http, '80']
    ports: ['8080:80']
    deploy:
      replicas: 2
      labels: {mesh.autoscale: 'min=2,max=8,rate=10,calm=5s'}
";

fn has_replicas(c: &Cluster, service: &str, count: u64) -> Result<()> {
    let output = c.api("GET", &format!("/services/{service}"))?;
    let replicas = &output["Spec"]["Mode"]["Replicated"]["Replicas"];
    ensure!(*replicas == count, "{replicas} replicas: {}", output["AutoscaleStatus"]);
    Ok(())
}

fn from_two_to_eight_and_back_fails_no_request(c: &Cluster) -> Result<()> {
    let file = c.lab.places().state.join("elastic.yml");
    fs::write(&file, STACK)?;
    let deploy = format!("stack deploy --detach -c {} elastic", file.display());
    c.docker("m1", &deploy)?.ok()?;
    c.wait_running("elastic_web", 2)?;
    eventually("every node to answer", SOON, || {
        c.lab.nodes().iter().try_for_each(|node| {
            c.fetch("client", &format!("http://{}:8080/", node.address)).map(drop)
        })
    })?;

    let (steady, rush) = (Load::start(c, 8080, 12)?, Load::start(c, 8080, 120)?);
    eventually("eight replicas", UP_WITHIN, || has_replicas(c, "elastic_web", 8))?;
    c.wait_running("elastic_web", 8)?;
    c.docker("m1", &deploy)?.ok()?;
    has_replicas(c, "elastic_web", 8)?;
    c.meshctl("m2", "service scale elastic_web=3")?.refused(&["--autoscale off"])?;
    let stderr = c.meshctl("m2", "service ps elastic_web")?.stderr;
    ensure!(stderr.contains(" to 8, ") && stderr.contains("rate reached"), "{stderr}");
    rush.stop()?.none_failed()?;

    eventually("two replicas", SOON * 2, || has_replicas(c, "elastic_web", 2))?;
    c.wait_running("elastic_web", 2)?;
    steady.stop()?.none_failed()?;
    eventually("the events", SOON, || {
        let events = c.meshctl("m3", "events --since 5m --until 0s --filter type=service")?.ok()?;
        ensure!(events.contains("rate reached") && events.contains("rate fell"), "{events}");
        Ok(())
    })
}

fn bad_settings_are_refused(c: &Cluster) -> Result<()> {
    let create = "service create --detach --no-resolve-image";
    for (settings, words) in [
        ("min=4,max=3,cpu=70%", "min=4 is above max=3"),
        ("max=3,cpu=70% --mode global", "not global"),
        ("max=3,cpu=70% --mode replicated-job", "not replicated-job"),
    ] {
        c.meshctl("m1", &format!("{create} --autoscale {settings} busybox"))?.refused(&[words])?;
        let stock = format!("{create} --label mesh.autoscale={settings} busybox");
        c.docker("m1", &stock)?.refused(&[words])?;
    }
    Ok(())
}

fn cpu_load_adds_replicas(c: &Cluster) -> Result<()> {
    c.service("--name busy --autoscale max=2,cpu=2%,calm=5s", "sha256sum /dev/zero")?;
    eventually("two replicas", SOON * 2, || has_replicas(c, "busy", 2))
}

fn a_new_leader_waits_for_its_own_calm_period(c: &Cluster) -> Result<()> {
    let calm = Duration::from_secs(20);
    c.web(&format!("--publish 8080:80 --autoscale max=4,rate=10,calm={calm:?}"))?;
    let load = Load::start(c, 8080, 100)?;
    eventually("four replicas", UP_WITHIN, || has_replicas(c, "web", 4))?;
    load.stop()?;
    let (leader, killed) = (c.leader("m1")?, Instant::now());
    c.lab.end_daemon(&leader, DaemonSignal::Kill)?;
    c.lab.start(&leader)?;
    eventually("one replica", calm + SOON * 2, || has_replicas(c, "web", 1))?;
    ensure!(killed.elapsed() >= calm, "tasks were removed after {:?}", killed.elapsed());
    Ok(())
}
