//! A task that fills its node's flow table, as a case and as a random fault.

use std::time::Duration;

use anyhow::{Result, ensure};

use super::{
    group,
    shares::{remove_greedy, wait_named},
};
use crate::cluster::{Cluster, SOON, eventually};

group!("flow_flood": a_neighbour_keeps_room_and_the_entries_go_with_the_task);

/// Establishes more UDP flows to the task's own VIP than a lab's table holds.
const FLOOD: &str = r#"meshctl whoami $(printf -- '--udp %s ' {7000..7015}) >/dev/null &
    until read -r vip _ < <(dig +short greedy | grep '^[0-9]'); do sleep 0.2; done
    for ((flow = 0; flow < 38000;)); do
        exec 3<>/dev/udp/$vip/$((7000 + flow % 16))
        echo >&3 && read -r -n 1 -t 1 <&3 && echo >&3 && ((flow++))
    done
    echo flooded; wait"#;
const FLOODED_WITHIN: Duration = Duration::from_secs(120);

/// Starts the service `greedy` on the network `app`.
pub(super) fn start(c: &Cluster, node: &str) -> Result<()> {
    let options = format!("--name greedy --network app --constraint node.hostname=={node}");
    c.service_args(&Vec::from_iter(options.split(' ')), &["bash", "-c", FLOOD])
}

fn a_neighbour_keeps_room_and_the_entries_go_with_the_task(c: &Cluster) -> Result<()> {
    c.network("app")?;
    let options = "--name modest --network app --constraint node.hostname==w1";
    c.service(options, "meshctl whoami --http 80")?;
    let refused = || c.counter("w1", "flow_table_full");
    let at_first = refused()?;

    start(c, "w1")?;
    eventually("the flood to end", FLOODED_WITHIN, || {
        let output = c.meshctl("m1", "service logs --raw --tail 5 greedy")?.ok()?;
        ensure!(output.contains("flooded"), "{output}");
        Ok(())
    })?;
    let before = refused()?;
    ensure!(before > at_first, "the flood has not filled the table");

    c.fetch_in_task("modest.1", "http://modest/")?;
    ensure!(refused()? == before, "a neighbour's connection found no room");
    wait_named(c, "flow table")?;

    remove_greedy(c, &["m1"])?;
    let table = c.lab.places().pins_of("w1").join("v3/maps/FLOWS");
    let count = format!("bpftool map dump pinned {} | tail -1 | tr -dc 0-9", table.display());
    eventually("the task's entries to go", SOON, || {
        let entries: u32 = c.on("w1", &["sh", "-c", &count])?.ok()?.parse()?;
        ensure!(entries < 1000, "{entries} are left");
        Ok(())
    })
}
