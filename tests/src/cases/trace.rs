//! `meshctl trace`, for every path that a packet can take and every way in which it can be lost.

use std::{
    io::{BufRead as _, BufReader},
    net::UdpSocket,
    process::{Child, Stdio},
};

use anyhow::{Context, Result, ensure};
use mesh_lab::Lab;
use serde_json::Value;

use super::{group, restart::netns};
use crate::cluster::{Cluster, SOON, eventually, field, list};

group!("trace": packets_are_followed_to_where_they_end);

/// Starts `front.1` on m1 and `web.1` on w1. `web` publishes port 8080.
pub(super) fn services(c: &Cluster) -> Result<()> {
    c.web("--constraint node.hostname==w1 --publish 8080:80")?;
    c.service("--name front --network app --constraint node.hostname==m1", "sleep infinity")?;
    eventually("web to answer", SOON, || {
        c.fetch_in_task("front.1", "http://web/")?;
        c.fetch("client", "http://192.0.2.22:8080/").map(drop)
    })
}

/// A running `meshctl trace` that waits for a matching packet. Dropping it kills the process.
pub(super) struct Watch(Option<Child>);

impl Watch {
    /// Starts the trace, and returns once the nodes are ready to record.
    pub(super) fn start(c: &Cluster, node: &str, line: &str) -> Result<Self> {
        let mut command = c.host_command(c.lab.meshctl().to_owned(), node);
        command.args(["trace", "--format", "json"]).args(line.split(' '));
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        let mut stderr = String::new();
        BufReader::new(child.stderr.as_mut().context("no pipe")?).read_line(&mut stderr)?;
        let watch = Self(Some(child));
        ensure!(stderr.starts_with("Waiting for"), "trace {line}: {stderr}");
        Ok(watch)
    }

    pub(super) fn end(mut self) -> Result<Value> {
        let output = self.0.take().context("the trace has ended")?.wait_with_output()?;
        serde_json::from_slice(&output.stdout).with_context(|| format!("{output:?}"))
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        if let Some(mut child) = self.0.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Runs a trace, and checks that its exit status matches its result.
pub(super) fn trace(c: &Cluster, node: &str, line: &str) -> Result<Value> {
    let result = c.meshctl(node, &format!("trace --format json {line}"))?;
    let trace: Value =
        serde_json::from_str(&result.stdout).with_context(|| format!("{result:?}"))?;
    let good = trace["Result"] == "answered" || trace["Result"] == "delivered";
    ensure!(result.status == i32::from(!good), "{result:?}");
    Ok(trace)
}

/// Checks a trace's result, its path, and that it contains `words`. `path` lists the nodes in
/// order, with `<` where the reply begins: `m1 w1 < w1 m1`.
pub(super) fn check_trace(trace: &Value, result: &str, path: &str, words: &[&str]) -> Result<()> {
    let mut passed = Vec::new();
    for step in list(&trace["Steps"]) {
        if step["Answer"] == true && !passed.iter().any(|mark| mark == "<") {
            passed.push("<".to_owned());
        }
        passed.push(field(step, "Node")?);
    }
    passed.dedup();
    ensure!(
        trace["Result"] == result && passed.join(" ") == path,
        "not {result}, {path}: {trace:#}"
    );
    let text = trace.to_string();
    let missing = words.iter().find(|word| !text.contains(*word));
    ensure!(missing.is_none(), "no {missing:?} in {trace:#}");
    Ok(())
}

/// Runs `work` while a machine has this nft rule.
fn with_rule<T>(
    c: &Cluster,
    (machine, family, hook): (&str, &str, &str),
    rule: &str,
    work: impl FnOnce() -> Result<T>,
) -> Result<T> {
    let chain = format!("chain c {{ type filter hook {hook} priority 1; {rule}; }}");
    c.on(machine, &["nft", &format!("table {family} traced {{ {chain}; }}")])?.ok()?;
    let result = work();
    c.on(machine, &["nft", "delete", "table", family, "traced"])?.ok()?;
    result
}

fn packets_are_followed_to_where_they_end(c: &Cluster) -> Result<()> {
    services(c)?;
    let healed = c.counter("w1", "healed")?;
    check_paths(c)?;
    drops(c)?;
    losses(c)?;
    drops_in_tasks(c)?;
    ensure!(c.counter("w1", "healed")? == healed, "swapping the programs was counted as a repair");
    Ok(())
}

fn check_paths(c: &Cluster) -> Result<()> {
    let tunnel = if c.wire().is_ok() { "encrypted tunnel to w1" } else { "clear tunnel to w1" };
    let table = c.meshctl("m2", "trace front web:80")?.ok()?;
    println!("{table}");
    for words in [tunnel, "destination becomes", "delivered to front.1", "answered: web.1 on w1"] {
        ensure!(table.contains(words), "no {words:?} in {table}");
    }
    let sent = |line| trace(c, "m1", line);
    check_trace(&sent("front.1 web.1")?, "answered", "m1 w1 < w1 m1", &[tunnel, "echo reply"])?;
    let vip6 = c.vips("web", "app")?.pop().context("no VIP")?.to_string();
    check_trace(
        &trace(c, "m1", "-6 front.1 web:80")?,
        "answered",
        "m1 w1 < w1 m1",
        &[tunnel, &vip6],
    )?;
    let masqueraded = ["to_host", "\"Source\":\"192.0.2.11:", "198.51.100.7 answered"];
    check_trace(&sent("front.1 www.example.test:7/udp")?, "answered", "m1 < m1", &masqueraded)?;
    check_trace(&sent("m2 w2:8080")?, "answered", "m2 w2 w1 < w1 w2 m2", &["mesh_in", "mesh_out"])?;
    check_trace(&sent("w2 web")?, "answered", "w2 w1 < w1 w2", &["host_lo"])?;

    let watch = Watch::start(c, "m1", "198.51.100.7 web:8080")?;
    c.fetch("client", "http://192.0.2.22:8080/")?;
    check_trace(&watch.end()?, "answered", "w2 w1 < w1 w2", &[tunnel, "198.51.100.7:"])?;
    let watch = Watch::start(c, "m1", "--watch front.1 web:80")?;
    c.fetch_in_task("front.1", "http://web/")?;
    check_trace(&watch.end()?, "answered", "m1 w1 < w1 m1", &["SYN-ACK"])?;
    // A ping with a TTL of 1 must reach a task on another node, because the BPF programs do not
    // decrement the TTL between tasks. So a trace between tasks never shows a `ttl` drop.
    let web = c.running("web")?.remove(0).addresses.remove("app").context("no address")?;
    c.in_task("front.1", &["ping", "-c1", "-t1", "-W5", &web])?.ok().map(drop)
}

fn drops(c: &Cluster) -> Result<()> {
    let sent = |line: &str| trace(c, "m1", line);
    let nobody = ["nothing listens on port 81", "port unreachable"];
    check_trace(&sent("front.1 web:81/udp")?, "refused", "m1 w1 < w1 m1", &nobody)?;
    check_trace(
        &sent("front.1 w1:7946")?,
        "dropped",
        "m1",
        &["\"Reason\":\"node_port\"", "use another"],
    )?;
    let own = c.running("front")?.remove(0).addresses.remove("app").context("no address")?;
    let (subnet, _) = own.rsplit_once('.').context("no IPv4 address")?;
    let hidden = ["\"Reason\":\"arp\"", "the subnet of network app"];
    check_trace(&sent(&format!("front.1 {subnet}.250:80"))?, "dropped", "m1", &hidden)?;
    c.meshctl("m1", "trace w1 web.1:80")?.refused(&["only tasks on its networks"])?;
    c.meshctl("m1", "trace front.1 web:80 --size 100")?.refused(&["ping or a datagram"])?;
    c.meshctl("w1", "trace front.1 web:80")?.refused(&["not a swarm manager"])
}

fn losses(c: &Cluster) -> Result<()> {
    // Drop only packets of the traced size. The nodes' probes must still pass, or the balancer
    // would stop using the task on w1.
    let rule = "iifname w1 oifname m1 udp dport { 4500, 4789 } meta length 600-750 drop";
    let lost = with_rule(c, ("router", "bridge", "forward"), rule, || {
        trace(c, "m1", "front.1 web.1 --size 600 --timeout 1s")
    })?;
    let words = match c.wire().is_ok() {
        true => ["the answer went", "never came out on m1", "UDP 4500"],
        false => ["the answer left w1", "never reached m1", "UDP 4789"],
    };
    check_trace(&lost, "lost", "m1 w1 < w1", &words)?;
    // Traffic changes the samples and budgets of `mesh-share`.
    let listing = "nft -s list ruleset | sed '/^table .* mesh-share/,/^}/d'";
    let ruleset = || c.on("m1", &["sh", "-c", listing])?.ok();
    let before = ruleset()?;
    let filtered = with_rule(c, ("m1", "ip", "forward"), "tcp dport 80 drop", || {
        trace(c, "m1", "front.1 198.51.100.7:80 --timeout 300ms")
    })?;
    ensure!(ruleset()? == before && !before.contains("mesh-trace"), "a trace leaves rules behind");
    check_trace(
        &filtered,
        "lost",
        "m1",
        &["the firewall of m1 dropped the packet: table ip traced, chain c"],
    )
}

/// The sender has no free port, and the receiver has a full buffer.
fn drops_in_tasks(c: &Cluster) -> Result<()> {
    let _last = Lab::inside_netns(&netns(c, &c.running("front")?.remove(0))?, || {
        std::fs::write("/proc/sys/net/ipv4/ip_local_port_range", "40000 40000")?;
        Ok(UdpSocket::bind("0.0.0.0:40000")?)
    })?;
    let _full = Lab::inside_netns(&netns(c, &c.running("web")?.remove(0))?, || {
        let socket = UdpSocket::bind("0.0.0.0:99")?;
        (0..10_000).try_for_each(|_| socket.send_to(b"x", "127.0.0.1:99").map(drop))?;
        Ok(socket)
    })?;
    let full = trace(c, "m1", "front.1 web:99/udp --timeout 300ms")?;
    check_trace(&full, "unanswered", "m1 w1", &["buffer is full", "SO_RCVBUF", "local ports"])
}
