//! Tests each new feature in [`FEATURES`] in a partly upgraded cluster: the managers run this
//! build, and the worker runs the previous release.

use std::time::Instant;

use anyhow::{Result, ensure};
use mesh_lab::registry;

use super::{
    MANAGERS, WORKER,
    beside_0_2::{FEATURES, Feature},
    cli::Cli,
    daemons,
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

pub(super) fn new_features_beside_an_old_worker(c: &Cluster) -> Result<()> {
    daemons::form_cluster(c, Release::LAST)?;
    registry::start(&c.lab)?;
    push(c, "busybox")?;
    let old = Cli::released(c, Release::LAST)?;
    old.ok("m1", "network create --driver overlay app")?;
    let create = "service create --detach --runtime process --name standing --network app";
    let options = "--publish 8080:80 --publish mode=host,published=8081,target=80";
    old.ok("m1", &format!("{create} {options} --constraint node.hostname=={WORKER} -- {WHOAMI}"))?;
    let standing = c.wait_running("standing", 1)?.remove(0).id;
    ports::answer(c, &STANDING)?;
    let listeners = Listeners::list(c)?;
    MANAGERS.into_iter().try_for_each(|node| daemons::upgrade(c, node))?;
    daemons::wait_level_raised(c)?;
    c.wait_node("m1", WORKER, "Ready")?;

    // Failures are collected, so that one run shows every feature that fails.
    let mut failures = Vec::new();
    for feature in FEATURES {
        let begin = Instant::now();
        let result = try_feature(c, feature);
        let removed = remove_services(c, feature).and_then(|()| listeners.none_added(c));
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

fn try_feature(c: &Cluster, feature: &Feature) -> Result<()> {
    (feature.check)(c)?;
    ports::answer(c, &[&STANDING, feature.ports].concat())
}

/// Removes the services that a feature's check created, and waits until their ports are closed.
fn remove_services(c: &Cluster, feature: &Feature) -> Result<()> {
    let services = c.meshctl("m1", "service ls --format {{.Name}}")?.ok()?;
    for name in services.lines().filter(|name| *name != "standing") {
        c.api("DELETE", &format!("/services/{name}"))?;
    }
    let closed = feature.ports.iter().map(|port| Port::Nowhere(port.number()));
    ports::answer(c, &Vec::from_iter(closed))
}
