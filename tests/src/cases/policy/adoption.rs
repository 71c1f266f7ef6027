//! Adopts network policy as the manual recommends: observe a stack, apply the suggested rules,
//! audit them, and enforce them.

use std::{
    collections::BTreeSet,
    fs,
    io::{BufRead as _, BufReader},
    process::{Command, Stdio},
    sync::atomic::Ordering,
    thread,
    time::{Duration, UNIX_EPOCH},
};

use anyhow::{Context, Result, bail, ensure};
use mesh_lab::topology::CLIENT;
use serde_json::{Value, json};

use super::steps::{become_allowed, become_denied, to_vips};
use crate::{
    background::Background,
    cases::{
        ipv6::{answered, from_task},
        trace::{check_trace, trace},
    },
    cluster::{Cluster, SOON, WHOAMI, eventually, list, run},
    dialer::Dialer,
    load::Load,
};

/// The services of the stack `bank`, and their nodes.
const SERVICES: [(&str, &str); 4] = [("web", "m1"), ("api", "w1"), ("db", "w2"), ("jobs", "w2")];
/// Requests per second from the external client to the published port.
const RATE: u32 = 50;
/// The pause between two passes of the background traffic. Each pass makes every usual call between
/// the services once.
const PAUSE: Duration = Duration::from_millis(50);

pub(super) fn suggested_rules_are_audited_and_enforced(c: &Cluster) -> Result<()> {
    let since = format!("--since {}", UNIX_EPOCH.elapsed()?.as_secs());
    c.network("app")?;
    deploy(c, None)?;
    let task = |name: &str| c.wait_running(&format!("bank_{name}"), 1).map(|mut it| it.remove(0));
    let (web, api, db, jobs) = (task("web")?, task("api")?, task("db")?, task("jobs")?);
    let usual = [
        to_vips(c, &web, "bank_api", 7)?,
        to_vips(c, &api, "bank_db", 7)?,
        to_vips(c, &jobs, "bank_db", 7)?,
        vec![from_task(c, &jobs, CLIENT.into(), 7)?],
    ]
    .concat();
    for node in c.lab.nodes() {
        let url = format!("http://{}:8080/", node.address);
        eventually("the published port to answer", SOON, || c.fetch("client", &url))?;
    }
    let (calls, load) = (start_traffic(usual.clone())?, Load::start(c, 8080, RATE)?);

    let suggested = c.meshctl("m1", "policy suggest bank")?.ok()?;
    let expected = ["watched for", "api:7, jobs:7", "mesh.allow-to: none", "outside:80"];
    ensure!(expected.iter().all(|words| suggested.contains(words)), "{suggested}");

    deploy(c, Some(&suggested))?;
    let forbidden = to_vips(c, &web, "bank_db", 7)?;
    eventually("both ends to audit the forbidden call", SOON, || {
        forbidden.iter().try_for_each(|dialer| dialer.answers(1).map(drop))?;
        let flow = only_violation(c, &since)?;
        ensure!(flow["Denied"] == 0 && list(&flow["ForbiddenBy"]).len() == 2, "{flow}");
        Ok(())
    })?;

    let held = answered(&forbidden[0])?;
    deploy(c, Some(&suggested.replace("mesh.policy: audit", "mesh.policy: enforce")))?;
    become_denied(&forbidden)?;
    held.gets_reset()?;
    let flow = only_violation(c, &since)?;
    ensure!(flow["Denied"].as_u64() > Some(0) && flow["Audited"].as_u64() > Some(0), "{flow}");
    the_map_shows_the_denial(c)?;

    // Keep the background traffic running until all four services enforce their rules, to show that
    // enforcement breaks none of it. A service has switched once its connections to the external
    // client are denied.
    let tasks = [web, api, db, jobs];
    let outward = tasks.iter().map(|task| from_task(c, task, CLIENT.into(), 80));
    become_denied(&outward.collect::<Result<Vec<_>>>()?)?;
    become_allowed(&usual)?;
    calls.stop()?;
    load.stop()?.none_failed()?;
    for ((name, _), first) in SERVICES.iter().zip(&tasks) {
        let all = c.tasks(&format!("bank_{name}"))?;
        ensure!(
            matches!(&all[..], [it] if it.id == first.id && it.desired == "running"),
            "{all:?}"
        );
    }
    the_rules_are_named(c)
}

/// Deploys the stack, with `rules` as a second Compose file.
fn deploy(c: &Cluster, rules: Option<&str>) -> Result<()> {
    let mut stack = json!({"networks": {"app": {"external": true}}});
    for (name, node) in SERVICES {
        let placement = json!({"constraints": [format!("node.hostname=={node}")]});
        stack["services"][name] = json!({
            "image": "host",
            "labels": {"mesh.runtime": "process"},
            "command": Vec::from_iter(WHOAMI.split(' ')),
            "networks": ["app"],
            "deploy": {"placement": placement},
        });
    }
    stack["services"]["web"]["ports"] = json!(["8080:80"]);
    let (stack, mut line) = (format!("{stack:#}"), "stack deploy --detach".to_owned());
    for (name, text) in [("bank.yml", Some(stack.as_str())), ("bank-policy.yml", rules)] {
        let Some(text) = text else { continue };
        let file = c.lab.places().state.join(name);
        fs::write(&file, text)?;
        line += &format!(" -c {}", file.display());
    }
    c.meshctl("m1", &format!("{line} bank"))?.ok().map(drop)
}

/// Starts background traffic. For each dialer it keeps one connection in use, as a connection pool
/// does, and also keeps opening new connections.
fn start_traffic(dialers: Vec<Dialer>) -> Result<Background<()>> {
    let pool = dialers.iter().map(answered).collect::<Result<Vec<_>>>()?;
    Ok(Background::start(move |stop| {
        while !stop.load(Ordering::Relaxed) {
            dialers.iter().try_for_each(|dialer| dialer.answers(1).map(drop))?;
            pool.iter().try_for_each(|connection| connection.echo())?;
            thread::sleep(PAUSE);
        }
        Ok(())
    }))
}

/// Returns the only row that `flows --denied` shows for the stack `bank`. It must be the connection
/// from `web` to `db`.
fn only_violation(c: &Cluster, since: &str) -> Result<Value> {
    let listed = c.meshctl("m1", &format!("flows --denied --format json {since}"))?.ok()?;
    let listed: Value = serde_json::from_str(&listed)?;
    let in_stack =
        |it: &&Value| it["Source"]["Stack"] == "bank" || it["Destination"]["Stack"] == "bank";
    let rows = Vec::from_iter(list(&listed["Flows"]).iter().filter(in_stack));
    let [flow] = rows[..] else { bail!("expected one forbidden flow, and found {rows:#?}") };
    let ends = [&flow["Source"]["Name"], &flow["Destination"]["Name"]];
    ensure!(ends == ["bank_web", "bank_db"] && flow["Port"] == 7, "{flow}");
    Ok(flow.clone())
}

fn the_map_shows_the_denial(c: &Cluster) -> Result<()> {
    let view = dashboard_view(c, "flows")?;
    let edge = |flow: &Value| {
        let name = |end: &str| flow[end]["name"].as_str()?.strip_prefix("bank_");
        let verdict = if flow["denied"].as_u64()? > 0 { "denied" } else { "allowed" };
        Some(format!("{} to {} {verdict}", name("from")?, name("to")?))
    };
    let edges = BTreeSet::from_iter(list(&view["flows"]).iter().filter_map(edge));
    let expected =
        ["api to db allowed", "jobs to db allowed", "web to api allowed", "web to db denied"];
    ensure!(edges.iter().eq(expected), "the map has {edges:#?}");
    Ok(())
}

/// Starts `meshctl dashboard` on `m1`, and fetches one view as its page does.
fn dashboard_view(c: &Cluster, view: &str) -> Result<Value> {
    c.lab.inside("m1", || {
        let mut command = c.host_command(c.lab.meshctl().to_owned(), "m1");
        let mut server =
            command.arg("dashboard").stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
        let fetched = server.stdout.as_mut().context("no pipe").and_then(|output| {
            let mut address = String::new();
            BufReader::new(output).read_line(&mut address)?;
            let (url, token) = address.trim().split_once("#token=").context("no address")?;
            let mut curl = Command::new("curl");
            curl.args(["-fsS", "--noproxy", "*", "-H", &format!("Authorization: Bearer {token}")]);
            curl.arg(format!("{url}views/{view}"));
            run(curl, b"")?.ok()
        });
        server.kill()?;
        server.wait()?;
        Ok(serde_json::from_str(&fetched?)?)
    })
}

/// Checks that `policy check`, `policy ls` and `trace` give the same verdicts that the real
/// connections got.
fn the_rules_are_named(c: &Cluster) -> Result<()> {
    for (client, status, result, rules) in
        [("bank_api", 0, "allowed", ["db:7", "api:7"]), ("bank_web", 1, "denied", ["", ""])]
    {
        let output = c.meshctl("m1", &format!("policy check --format json {client} bank_db:7"))?;
        let check: Value =
            serde_json::from_str(&output.stdout).with_context(|| format!("{output:?}"))?;
        let named = list(&check["Ends"]).iter().map(|end| end["Rule"].as_str().unwrap_or_default());
        ensure!(
            output.status == status && check["Result"] == result && named.eq(rules),
            "{output:?}"
        );
    }
    let listed = c.meshctl("m1", "policy ls")?.ok()?;
    ensure!(listed.contains("api:7, jobs:7") && !listed.contains("audit"), "{listed}");
    let traced = trace(c, "m1", "bank_web bank_db:7")?;
    check_trace(&traced, "dropped", "m1", &["policy_outbound", "mesh.allow-to", "api:7"])
}
