//! `meshctl doctor` finds nothing on a healthy cluster, and reports each fault with its location.

use std::net::{TcpListener, TcpStream};

use anyhow::{Result, ensure};
use mesh_lab::{Lab, topology::CLIENT};
use nix::sys::socket::{Backlog, listen};
use serde_json::Value;

use super::{group, restart::netns};
use crate::cluster::{Cluster, SOON, WHOAMI, eventually, row_of};

group!("doctor": faults_are_reported_with_their_location, a_service_is_checked_end_to_end,
    faults_of_dependencies_are_named);

/// Runs `doctor`. Returns its rows, as `check result from -> to: detail`, and its exit status.
pub(super) fn doctor(c: &Cluster, node: &str, args: &str) -> Result<(Vec<String>, i32)> {
    let output = c.meshctl(node, &format!("doctor {args} --format json"))?;
    let row = |line: &str| {
        let row: Value = serde_json::from_str(line)?;
        let [check, result, from, to, detail] = ["Check", "Result", "From", "To", "Detail"]
            .map(|key| row[key].as_str().unwrap_or_default().to_owned());
        Ok(format!("{check} {result} {from} -> {to}: {detail}"))
    };
    ensure!(!output.stdout.is_empty(), "{output:?}");
    Ok((output.stdout.lines().map(row).collect::<Result<_>>()?, output.status))
}

/// Returns whether a row begins with `start` and contains `words`.
fn row_matches(row: &str, (start, words): &(&str, &str)) -> bool {
    row.starts_with(start) && row.contains(words)
}

pub(super) fn check_rows(rows: &[String], wanted: &[(&str, &str)]) -> Result<()> {
    for pattern in wanted {
        ensure!(
            rows.iter().any(|row| row_matches(row, pattern)),
            "no {pattern:?} in\n{}",
            rows.join("\n")
        );
    }
    Ok(())
}

/// Waits until `doctor` reports all rows in `wanted` and no other failure or warning.
pub(super) fn wait_failures(
    c: &Cluster,
    args: &str,
    wanted: &[(&str, &str)],
) -> Result<Vec<String>> {
    eventually(&format!("`doctor {args}` to find {} faults", wanted.len()), SOON, || {
        let (rows, status) = doctor(c, "m1", args)?;
        check_rows(&rows, wanted)?;
        let is_wrong = |row: &&String| row.contains(" failed ") || row.contains(" warning ");
        let others =
            rows.iter().filter(is_wrong).filter(|row| !wanted.iter().any(|w| row_matches(row, w)));
        // Ignore rows about packet loss, which is still reported for a while after an injected
        // fault has ended.
        let others: Vec<_> = others.filter(|row| !row.starts_with("loss ")).collect();
        // The pressure on the machine comes from other tests.
        let others = Vec::from_iter(others.iter().filter(|row| !row.contains(": it waits for ")));
        ensure!(others.is_empty(), "{others:#?}");
        ensure!(status == i32::from(!wanted.is_empty()), "exit status {status}");
        Ok(rows)
    })
}

/// Injects all faults at once. Each affects a different pair of nodes, so that no node is declared
/// dead.
fn faults_are_reported_with_their_location(c: &Cluster) -> Result<()> {
    c.service("--name web --mode global --publish 8080:80", WHOAMI)?;
    let rows = wait_failures(c, "", &[])?;
    check_rows(
        &rows,
        &[
            ("path ok w1 -> 4 nodes", " ms"),
            ("mtu ok w2", "the link of w2 carries 1500 bytes"),
            ("manager ok w2 -> m3", ""),
            ("clock ok m2", ""),
            ("dns ok w1", &CLIENT.to_string()),
            ("way out ok w1 -> 192.0.2.1", "answers tasks"),
            ("port ok", "w2:8080/tcp (web)"),
        ],
    )?;
    let table = c.meshctl("m1", "doctor")?.ok()?;
    ensure!(row_of(&table, "manager").contains("15 checks"), "{table}");

    let address = |node: &str| c.lab.node(node).map(|node| node.address);
    let (m2, m3, w1) = (address("m2")?, address("m3")?, address("w1")?);
    let rules = [
        ("w1", "ip", "output", format!("ip daddr {m2} udp dport 4789 drop")),
        ("w1", "ip", "output", format!("ip daddr {CLIENT} udp dport 53 drop")),
        ("w2", "ip", "output", format!("ip daddr {m3} tcp dport 2377 ct state new reject")),
        ("m3", "ip", "input", format!("ip saddr {w1} udp sport 4789 drop")),
        ("m2", "ip", "forward", "ip protocol icmp drop".to_owned()),
        ("w2", "ip", "forward", "ip protocol icmp reject with icmp type admin-prohibited".into()),
        ("router", "bridge", "forward", "iifname w2 oifname m1 udp dport 4500 drop".to_owned()),
        ("router", "bridge", "forward", "iifname m2 oifname w2 udp dport 4789 drop".to_owned()),
        ("router", "bridge", "forward", "oifname m3 ether type ip tcp dport 8080 drop".into()),
    ];
    let found = (|| {
        for (machine, family, hook, rule) in &rules {
            let script = format!(
                "table {family} doctor {{ chain {hook} {{ type filter hook {hook} priority 1; \
                 {rule}; }}; }}"
            );
            c.on(machine, &["nft", &script])?.ok()?;
        }
        wait_failures(
            c,
            "",
            &[
                ("path failed w1 -> m2: clear", "refused at the sender"),
                ("path failed m3 -> w1: clear", "the firewall of m3 drops the answers"),
                ("path failed w2 -> m1: encrypted", "lost on the way"),
                ("path failed m2 -> w2: clear", "lost on the way"),
                ("dns failed w1", &CLIENT.to_string()),
                ("manager failed w2 -> m3", "TCP port 2377"),
                ("way out failed m2", "not its tasks"),
                ("way out failed w2", "not its tasks"),
                ("port failed", "m3:8080/tcp (web): no answer"),
            ],
        )?;
        // On a worker, `doctor` checks only what that worker depends on.
        check_rows(
            &doctor(c, "w2", "")?.0,
            &[("manager failed w2 -> m3", ""), ("node skipped", "")],
        )?;
        let network = c.meshctl("m1", "doctor network --format json")?.stdout;
        let failed: Vec<_> = network.lines().filter(|row| row.contains("\"failed\"")).collect();
        let is_blank = |row: &&str| row.contains("\"Passed\":0") && row.contains("Trip\":\"\"");
        ensure!(failed.len() == 2 && failed.iter().all(is_blank), "{network}");
        Ok(())
    })();
    for (machine, family, ..) in &rules {
        c.on(machine, &["nft", "delete", "table", family, "doctor"])?;
    }
    found?;
    wait_failures(c, "", &[]).map(drop)
}

fn a_service_is_checked_end_to_end(c: &Cluster) -> Result<()> {
    c.web("--replicas 2 --publish 8080:80")?;
    c.shell()?;
    c.network("other")?;
    c.service("--name apart --network name=other,alias=db", "sleep infinity")?;
    let rows = wait_failures(c, "service web", &[])?;
    check_rows(
        &rows,
        &[
            ("listen ok  -> web.2", "80/tcp"),
            ("name ok shell.1", "resolves to 10."),
            ("call ok shell.1", ":80 (VIP)"),
            ("call ok shell.1", ":80 (web.1 on"),
            ("call ok shell.1", ":80 (web.2 on"),
            ("port ok", "w1:8080/tcp"),
        ],
    )?;
    wait_failures(
        c,
        "service web --from apart",
        &[("name failed apart -> web", "share no network")],
    )?;
    let closed = [
        ("listen failed", "nothing listens on 81/tcp; the task listens on 7/tcp, 80/tcp"),
        ("call failed shell.1", "refused"),
    ];
    wait_failures(c, "service web --from shell --port 81", &closed)?;
    // If the service listens on no port, `doctor` checks the path with a ping.
    let (rows, status) = doctor(c, "m1", "service shell --from web")?;
    check_rows(&rows, &[("listen warning", "no port"), ("call ok web.", "(shell.1 on")])?;
    ensure!(status == 0, "{rows:#?}");
    c.service("--name hosted --network host", "sleep infinity")?;
    check_rows(
        &wait_failures(c, "service hosted", &[])?,
        &[("listen skipped", "the host's network")],
    )?;

    let drop_rule = "table ip doctor { chain in { type filter hook input priority 1; \
                tcp dport 7 drop; }; }";
    c.in_task("web.2", &["nft", drop_rule])?.ok()?;
    let (rows, _) = doctor(c, "m1", "service web --from shell --port 7")?;
    check_rows(&rows, &[("call ok", "(web.1 on"), ("call failed", "(web.2 on")])?;
    check_rows(&rows, &[("call failed", "no answer: web.2 on")])?;
    let first = rows.iter().find(|row| row.contains(" failed "));
    ensure!(first.is_some_and(|row| row.starts_with("counter failed  -> web.2")), "{rows:#?}");
    a_full_queue_is_the_only_row(c)?;
    aliases_are_accepted_and_flagged(c)?;
    c.meshctl("m1", "doctor service nobody")?.refused(&["nobody", "not found"])
}

fn faults_of_dependencies_are_named(c: &Cluster) -> Result<()> {
    c.web("--replicas 2")?;
    c.meshctl("m1", "service update --detach --lb source-hash web")?.ok()?;
    let script = "while :; do curl -s web/[1-20] >/dev/null; curl -sm 0.3 web:7 || \
                  echo it failed; done";
    let options = ["--name", "front", "--network", "app", "--allow-to", "web:80"];
    c.service_args(&options, &["sh", "-c", script])?;
    let expected = [
        ("flow warning front -> web:7/tcp", "front's mesh.allow-to"),
        ("log warning  -> front.1", "look like errors: `it failed`"),
        ("change ok  -> web", "changed label mesh.lb;"),
        ("balance", "source-hash sends all"),
    ];
    eventually("the faults to be named", SOON * 2, || {
        check_rows(&doctor(c, "m1", "service front")?.0, &expected)
    })
}

fn a_full_queue_is_the_only_row(c: &Cluster) -> Result<()> {
    let _sockets = Lab::inside_netns(&netns(c, &c.running("shell")?.remove(0))?, || {
        let server = TcpListener::bind("[::]:5432")?;
        listen(&server, Backlog::new(0)?)?;
        Ok((server, TcpStream::connect("127.0.0.1:5432")?))
    })?;
    let result = c.meshctl("m1", "doctor service shell --from web")?;
    let rows: Vec<_> = result
        .stdout
        .lines()
        .filter(|row| matches!(row.split_whitespace().nth(1), Some("failed" | "ok")))
        // Beside an overload, the doctor says where the load comes from.
        .filter(|row| !(row.starts_with("load ") && row.contains(" note: ")))
        .collect();
    ensure!(matches!(rows[..], [row] if row.contains("queue of 5432/tcp is full")), "{result:?}");
    ensure!(result.status == 1 && result.stdout.contains("explained by the above"), "{result:?}");
    Ok(())
}

fn aliases_are_accepted_and_flagged(c: &Cluster) -> Result<()> {
    check_rows(
        &doctor(c, "m1", "service db")?.0,
        &[("alias ok  -> db (other)", "leads to apart")],
    )?;
    c.service("--name twin --network name=other,alias=db", "sleep infinity")?;
    let shared =
        [("alias warning", "apart, twin share it"), ("task ok", "apart.1"), ("task ok", "twin.1")];
    check_rows(&doctor(c, "m1", "service db")?.0, &shared)?;
    c.meshctl("m1", "doctor service web --from db")?.refused(&["apart, twin", "name one"])
}
