//! Checks that real connections appear in the totals, the stream and the metrics of `meshctl
//! flows`.

use std::{
    collections::BTreeSet,
    io::{BufRead, BufReader},
    process::{Child, Stdio},
    sync::mpsc,
    time::UNIX_EPOCH,
};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::{
    group,
    ipv6::{answered, from_task, start},
    metrics::{scrape, value},
};
use crate::{
    cluster::{Cluster, SOON, WHOAMI, eventually, list},
    dialer::Dialer,
};

group!("flows": each_connection_is_counted_once);

const FORMAT: &str = "{{.Source}},{{.Destination}},{{.Port}},{{.Connections}},{{.Refused}}";

fn flows(c: &Cluster, arguments: &str) -> Result<BTreeSet<String>> {
    let listed = c.meshctl("m1", &format!("flows --format {FORMAT} {arguments}"))?.ok()?;
    Ok(listed.lines().map(str::to_owned).collect())
}

/// This case uses service names that no other case uses, because the nodes still hold flow counts
/// from earlier cases.
fn each_connection_is_counted_once(c: &Cluster) -> Result<()> {
    c.network_via("meshctl", "--ipv6 app")?;
    let called = start(c, ("called", "w1"), "--network app -p 8007:7", WHOAMI)?;
    let caller = start(c, ("caller", "m1"), "--network app", "sleep infinity")?;
    let alone = start(c, ("alone", "w2"), "", "sleep infinity")?;
    let empty = c.meshctl("m1", "flows called")?;
    ensure!(empty.stderr.contains("No flows from or to called"), "{empty:?}");

    let inside = [c.vips("called", "app")?, called.addresses_on("app")?].concat();
    let outside = c.lab.addresses(&c.lab.member("client")?);
    ensure!(inside.len() == 4 && outside.len() == 2, "a family is missing");
    let mut dialers = Vec::new();
    for address in inside.iter().chain(&outside) {
        dialers.push(from_task(c, &caller, *address, 7)?);
    }
    dialers.push(from_task(c, &alone, outside[0], 7)?);
    for node in ["m2", "w1"] {
        let addresses = c.lab.addresses(&c.lab.node(node)?);
        dialers.extend(addresses.into_iter().map(|address| Dialer::outside(c, address, 8007)));
    }
    // Wait until every path works. That takes an unknown number of connections, which must not
    // affect the counts checked below. The `flows` query makes every node read its counters now, so
    // that the later `--since` excludes exactly these connections.
    dialers.iter().try_for_each(|dialer| answered(dialer)?.close().map(drop))?;
    flows(c, "")?;
    let since = format!("--since {:.6}", UNIX_EPOCH.elapsed()?.as_secs_f64());
    let before = scrape(c, "w1")?;

    // The probes of `doctor` and `trace` must not be counted as connections.
    for probe in ["doctor service called --from caller --port 7", "trace caller.1 called:7/udp"] {
        c.meshctl("m1", probe)?.ok()?;
    }
    dialers.iter().try_for_each(|dialer| dialer.answers(2).map(drop))?;
    for address in &inside {
        from_task(c, &caller, *address, 7)?.request_udp()?;
        from_task(c, &caller, *address, 81)?.is_closed()?;
    }
    let between = ["7/tcp,8,0", "7/udp,4,0", "81/tcp,4,4"];
    let mut expected = BTreeSet::from(between.map(|counts| format!("caller,called,{counts}")));
    expected.insert(format!("alone,{},7/tcp,2,0", outside[0]));
    for address in &outside {
        expected.insert(format!("caller,{address},7/tcp,2,0"));
        expected.insert(format!("{address},called,7/tcp,4,0"));
    }
    for service in ["caller", "called", "alone"] {
        let found = flows(c, &format!("{since} {service}"))?;
        let expected = Vec::from_iter(expected.iter().filter(|row| row.contains(service)));
        ensure!(Vec::from_iter(&found) == expected, "{found:#?} are not {expected:#?}");
    }
    let series = "mesh_flow_connections_total{source=\"caller\",destination=\"called\"}";
    let grown = value(&scrape(c, "w1")?, series) - value(&before, series);
    ensure!(grown == 16.0, "{series} grew by {grown}");

    connections_are_streamed(c, &from_task(c, &caller, inside[0], 81)?)?;

    c.meshctl("m1", "service rm caller")?.ok()?;
    eventually("the removed service to keep its name", SOON, || {
        let found = flows(c, "caller")?;
        ensure!(found.contains("caller (removed),called,7/udp,4,0"), "{found:#?}");
        Ok(())
    })
}

/// Two `flows --follow` clients must both see each connection that is made on `w1`. Once both have
/// disconnected, `w1` must stop streaming its connections.
fn connections_are_streamed(c: &Cluster, closed: &Dialer) -> Result<()> {
    let followers = [Follower::start(c, "m1")?, Follower::start(c, "m2")?];
    closed.is_closed()?;
    for follower in followers {
        for outcome in ["opened", "refused"] {
            let event = follower.next()?;
            let fields = [&event["Source"]["Name"], &event["Node"], &event["Outcome"]];
            ensure!(fields == ["caller", "w1", outcome], "{event}");
        }
    }
    eventually("w1 to unsubscribe", SOON, || {
        let log = std::fs::read_to_string(c.lab.places().log("w1"))?;
        ensure!(log.contains("stopped streaming connections"), "its log does not say so");
        Ok(())
    })
}

/// A running `meshctl flows --follow`.
struct Follower {
    child: Child,
    lines: mpsc::Receiver<String>,
}

impl Follower {
    /// Starts the command, and returns once it is subscribed to all nodes.
    fn start(c: &Cluster, node: &str) -> Result<Self> {
        let mut command = c.host_command(c.lab.meshctl().to_owned(), node);
        command.args(["flows", "--follow", "--format", "json", "called"]);
        let (sender, lines) = mpsc::channel();
        let mut follower = Self { child: command.stdout(Stdio::piped()).spawn()?, lines };
        let output = BufReader::new(follower.child.stdout.take().context("no pipe")?);
        std::thread::spawn(move || {
            output.lines().map_while(Result::ok).try_for_each(|line| sender.send(line))
        });
        let first = follower.next()?;
        ensure!(list(&first["Nodes"]).len() == c.lab.nodes().len(), "{first}");
        Ok(follower)
    }

    fn next(&self) -> Result<Value> {
        Ok(serde_json::from_str(&self.lines.recv_timeout(SOON).context("no event arrived")?)?)
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
