//! Tests each new feature of [`features`] in a partly upgraded cluster: the managers run this
//! build, and the worker runs an earlier release.

use std::time::Instant;

use anyhow::{Result, ensure};
use mesh_lab::registry;

use super::{
    cli::Cli,
    daemons::{self, MANAGERS, WORKER},
    features::{self, Feature},
    ports::{self, Listeners, Port},
};
use crate::{
    cases::containers::push,
    cluster::{Cluster, WHOAMI},
    released::Release,
};

/// Where the ports of the service `standing` must answer. That service is created before the
/// upgrade. Port 80 is only its target port, and must stay closed on the nodes.
const STANDING: [Port; 3] = [Port::Everywhere(8080), Port::Only(WORKER, 8081), Port::Nowhere(80)];

pub(super) fn try_features(c: &Cluster, from: Release) -> Result<()> {
    daemons::form_cluster(c, from)?;
    registry::start(&c.lab)?;
    push(c, "busybox")?;
    let old = Cli::released(c, from)?;
    old.ok("m1", "network create --driver overlay app")?;
    let create = "service create --detach --runtime process --name standing --network app";
    let options = "--publish 8080:80 --publish mode=host,published=8081,target=80";
    old.ok("m1", &format!("{create} {options} --constraint node.hostname=={WORKER} -- {WHOAMI}"))?;
    let standing = c.wait_running("standing", 1)?.remove(0).id;
    ports::answer_as_under(c, from, &STANDING)?;
    let listeners = Listeners::list(c)?;
    MANAGERS.into_iter().try_for_each(|node| daemons::upgrade(c, node, from))?;
    daemons::wait_own_level(c)?;
    c.wait_node("m1", WORKER, "Ready")?;

    // Failures are collected, so that one run shows every feature that fails.
    let mut failures = Vec::new();
    for feature in features::beside(from) {
        let begin = Instant::now();
        let result = try_feature(c, from, feature);
        let removed = remove_services(c, from, feature).and_then(|()| listeners.none_added(c));
        println!("    {} ({:.1?})", feature.name, begin.elapsed());
        if let Err(error) = result.and(removed) {
            failures.push(format!("{}: {error:#}", feature.name));
        }
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n    "));
    let now = c.wait_running("standing", 1)?.remove(0).id;
    ensure!(now == standing, "the old worker's task was replaced");
    Ok(())
}

fn try_feature(c: &Cluster, from: Release, feature: &Feature) -> Result<()> {
    (feature.check)(c)?;
    ports::answer_as_under(c, from, &[&STANDING, feature.ports].concat())
}

/// Removes the services that a feature's check created, and waits until their ports are closed.
fn remove_services(c: &Cluster, from: Release, feature: &Feature) -> Result<()> {
    let services = c.meshctl("m1", "service ls --format {{.Name}}")?.ok()?;
    for name in services.lines().filter(|name| *name != "standing") {
        c.api("DELETE", &format!("/services/{name}"))?;
    }
    let closed = feature.ports.iter().map(|port| Port::Nowhere(port.number()));
    ports::answer_as_under(c, from, &Vec::from_iter(closed))
}
