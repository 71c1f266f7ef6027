//! Tests a service's load balancing settings end to end. They are set through CLI flags and labels,
//! and their effect must show in the nodes' connection counts, which `meshctl service lb` lists.

use anyhow::{Result, ensure};
use serde_json::Value;

use super::group;
use crate::cluster::{Cluster, SOON, WHOAMI, eventually, row_of};

group!("lb": flags_change_the_balancing_and_no_task, a_label_chooses_the_vip,
    a_stack_names_its_vips);

fn flags_change_the_balancing_and_no_task(c: &Cluster) -> Result<()> {
    let ctl = |line: &str| c.meshctl("m1", line);
    c.web("--replicas 2 --publish 8080:80 --lb rr")?;
    let ids = || -> Result<Vec<String>> {
        let mut ids: Vec<_> = c.wait_running("web", 2)?.into_iter().map(|task| task.id).collect();
        ids.sort();
        Ok(ids)
    };
    let before = ids()?;
    c.docker("m1", "service update --detach --label-add mesh.lb=fastest web")?
        .refused(&["mesh.lb", "least-connections"])?;
    let idle = ctl("service update --detach --lb-weight web.2=3 web")?;
    ensure!(idle.stderr.contains("round-robin ignores the weights"), "{}", idle.stderr);
    ctl("service update --detach --lb wrr web")?.ok()?;
    let pretty = ctl("service inspect --pretty web")?.ok()?;
    ensure!(pretty.contains("Load Balancing: weighted\n Weights:       web.2=3"), "{pretty}");

    let totals = || -> Result<Vec<u64>> {
        let output = ctl("service lb --format {{.Total}} web")?.ok()?;
        Ok(output.lines().map(str::parse).collect::<Result<_, _>>()?)
    };
    eventually("two rounds of turns at two nodes to be counted", SOON, || {
        let earlier = totals()?;
        for node in ["192.0.2.11", "192.0.2.21"] {
            (0..4)
                .try_for_each(|_| c.fetch("client", &format!("http://{node}:8080/")).map(drop))?;
        }
        let new: Vec<u64> = totals()?.iter().zip(earlier).map(|(now, then)| now - then).collect();
        ensure!(new == [2, 6], "{new:?}");
        Ok(())
    })?;
    let table = ctl("service lb web")?;
    ensure!(table.stderr.is_empty(), "{}", table.stderr);
    let table = table.ok()?;
    // Read the weight and the state of `web.2`. Count the columns from the end of the row, because
    // an earlier column may hold one address or two.
    let row: Vec<_> = row_of(&table, "web.2").split_whitespace().rev().skip(3).take(2).collect();
    ensure!(table.starts_with("Algorithm: weighted") && row == ["3", "active"], "{table}");

    ctl("service rollback --detach web")?.ok()?;
    let output: Value = serde_json::from_str(&ctl("service lb --format json web")?.ok()?)?;
    ensure!(
        output["Algorithm"] == "round-robin" && output["Backends"][1]["Weight"] == 1,
        "{output}"
    );
    ensure!(ids()? == before, "tasks were replaced");
    Ok(())
}

/// `api` is created first, and would get the address that `db` names. The gateway's address cannot
/// be had, which must not fail the deployment.
fn a_stack_names_its_vips(c: &Cluster) -> Result<()> {
    let file = c.lab.places().state.join("vips.yml");
    let stack = "services:
  api: {image: none, networks: {app: {ipv4_address: 10.9.0.1}}, deploy: {replicas: 0}}
  db: {image: none, networks: {app: {ipv4_address: 10.9.0.2}}, deploy: {replicas: 0}}
networks: {app: {ipam: {config: [{subnet: 10.9.0.0/24}]}}}";
    std::fs::write(&file, stack)?;
    let deploy = format!("stack deploy --resolve-image never -c {} shop", file.display());
    for (unchanged, why) in [(0, "taken by the gateway"), (2, "keeps its VIP")] {
        let deployed = c.meshctl("m1", &deploy)?;
        ensure!(deployed.stderr.contains(why), "{}", deployed.stderr);
        ensure!(deployed.ok()?.matches("is up to date").count() == unchanged);
    }
    let db = c.meshctl("m1", "service inspect shop_db")?.ok()?;
    ensure!(db.contains("10.9.0.2/24"), "{db}");
    Ok(())
}

fn a_label_chooses_the_vip(c: &Cluster) -> Result<()> {
    c.network_via("meshctl", "--subnet 10.9.0.0/24 --ipv6 --subnet fd00:9::/64 app")?;
    let web = "--name web --network app --replicas 2 --label mesh.vip=10.9.0.200,fd00:9::200";
    c.service(web, WHOAMI)?;
    c.shell()?;
    let fetch = |host: &str| {
        let family = if host.contains(':') { "-6" } else { "-4" };
        c.fetch_in_task_over(family, "shell.1", &format!("http://{host}/"))
    };
    let answers_at = |host: &str| eventually(host, SOON, || fetch(host));
    answers_at("10.9.0.200")?;
    answers_at("[fd00:9::200]")?;
    c.docker("m1", "service update --detach --label-add mesh.vip=10.9.0.200 shell")?
        .refused(&["10.9.0.200", "taken"])?;
    c.docker("m1", "service update --detach --label-add mesh.vip=10.9.0.201 web")?.ok()?;
    answers_at("10.9.0.201")?;
    eventually("the name to follow", SOON, || {
        let found = c.in_task("shell.1", &["dig", "+short", "web"])?.ok()?;
        ensure!(found == "10.9.0.201", "web is {found:?}");
        Ok(())
    })?;
    ensure!(fetch("10.9.0.200").is_err(), "the old VIP answers");
    Ok(())
}
