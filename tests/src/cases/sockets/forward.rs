//! A forwarded port reaches a ready task, and passes on how each connection ends.

use std::{
    io::{ErrorKind, Read as _, Write as _},
    net::{Shutdown, TcpListener, TcpStream},
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use mesh_lab::Lab;

use super::commands::{Capture, Forward, frozen, local, remote};
use crate::{
    cases::{containers::push, group, restart::netns, roles::wait_role, team::user::User},
    cluster::{Cluster, SOON, WHOAMI, eventually},
};

group!("forward": psql_reaches_a_database_behind_nat, half_closes_and_resets_are_passed_on,
    stalled_connections_delay_no_other, no_connection_fails_during_an_update,
    both_verbs_end_with_a_deployers_rights, a_frozen_node_is_passed_over,
    both_verbs_outlast_a_lost_quorum, the_task_of_a_named_node_is_followed);

const ON_WORKER: &str = "--constraint node.hostname==w1";

fn expect_reset(mut stream: TcpStream) -> Result<()> {
    let end = stream.read_to_end(&mut Vec::new()).map_err(|error| error.kind());
    ensure!(end == Err(ErrorKind::ConnectionReset), "the connection ended with {end:?}");
    Ok(())
}

fn psql_reaches_a_database_behind_nat(c: &Cluster) -> Result<()> {
    push(c, "postgres")?;
    c.meshctl("m1", &format!("service create --detach --name db {ON_WORKER} postgres"))?.ok()?;
    eventually("the database", 3 * SOON, || c.wait_running("db", 1))?;

    let admin = User::create(c, "ada", "--role admin")?;
    let forward = Forward::start(c, remote(c, &admin), "db", 5432)?;
    let url = format!("postgresql://postgres@{}", forward.address);
    let psql = |query: &str| c.on("client", &["psql", &url, "-XqtAc", query]);
    eventually("an answer from the database", 3 * SOON, || psql("select 1")?.ok())?;

    psql("select pg_terminate_backend(pg_backend_pid())")?.refused(&["terminating connection"])?;
    let rows = psql("select generate_series(1, 200000)")?.ok()?;
    ensure!(rows.lines().count() == 200_000);

    let mut capture = Capture::start(c, remote(c, &admin), "--port 5432 db", 1)?;
    psql("select 6 * 7")?.ok()?;
    ensure!(capture.interrupt()?["Complete"] == true);
    let queries = capture.tshark("pgsql.query", "pgsql.query")?;
    ensure!(queries.trim() == "select 6 * 7", "{queries}");

    let trail = c.meshctl("m1", "audit --user ada db")?.ok()?;
    for words in ["service forward", "service capture", "5432"] {
        ensure!(trail.contains(words), "{trail}");
    }
    Ok(())
}

fn half_closes_and_resets_are_passed_on(c: &Cluster) -> Result<()> {
    c.web(ON_WORKER)?;
    let task = c.wait_running("web", 1)?.remove(0);
    let forward = Forward::start(c, local(c), "web", 99)?;
    expect_reset(forward.connect(c)?)?;
    forward.process.wait_for("nothing listens on TCP port 99", 1)?;

    // This server does not listen on the task's loopback address.
    let address = (task.addresses_on("app")?[0], 99);
    let listener = Lab::inside_netns(&netns(c, &task)?, || Ok(TcpListener::bind(address)?))?;
    listener.set_nonblocking(true)?;
    let pair = |is_reversed: bool| -> Result<(TcpStream, TcpStream)> {
        let client = forward.connect(c)?;
        let (server, _) = eventually("the connection", SOON, || Ok(listener.accept()?))?;
        server.set_read_timeout(Some(SOON))?;
        Ok(if is_reversed { (server, client) } else { (client, server) })
    };

    for is_reversed in [false, true] {
        // Closing a socket with unread data resets its connection.
        let (mut near, far) = pair(is_reversed)?;
        near.write_all(b"unread")?;
        far.peek(&mut [0])?;
        drop(far);
        expect_reset(near)?;

        let (first, second) = pair(is_reversed)?;
        for (mut from, to) in [(&first, &second), (&second, &first)] {
            from.write_all(b"all")?;
            from.shutdown(Shutdown::Write)?;
            ensure!(std::io::read_to_string(to)? == "all");
        }
    }

    let (client, server) = pair(false)?;
    drop(forward);
    expect_reset(client)?;
    expect_reset(server)
}

fn stalled_connections_delay_no_other(c: &Cluster) -> Result<()> {
    c.web(ON_WORKER)?;
    let forward = Forward::start(c, local(c), "web", 7)?;

    // Nobody reads the echo, so every buffer fills up in both directions.
    let mut stalled = Vec::new();
    for _ in 0..5 {
        let mut stream = forward.greeted(c)?;
        stream.set_write_timeout(Some(Duration::from_millis(500)))?;

        let mut sent = 0;
        while let Ok(length) = stream.write(&[7; 16 << 10]) {
            sent += length;
        }
        stalled.push((stream, sent));
    }

    forward.greeted(c)?;
    c.in_task("web.1", &["true"])?.ok()?;

    let (mut stream, sent) = stalled.remove(0);
    stream.shutdown(Shutdown::Write)?;
    let echoed = stream.read_to_end(&mut Vec::new())?;
    ensure!(echoed == sent, "{echoed} of {sent} bytes came back");
    Ok(())
}

fn no_connection_fails_during_an_update(c: &Cluster) -> Result<()> {
    c.web("--update-order stop-first")?;
    forward_through_an_update(c, "web")
}

fn the_task_of_a_named_node_is_followed(c: &Cluster) -> Result<()> {
    c.service(&format!("--name web --mode global {ON_WORKER}"), WHOAMI)?;
    forward_through_an_update(c, "web.w1")
}

fn forward_through_an_update(c: &Cluster, target: &str) -> Result<()> {
    let old = c.wait_running("web", 1)?.remove(0);
    let mut forward = Forward::start(c, local(c), target, 7)?;
    c.meshctl("m1", "service update --detach --force web")?.ok()?;

    let began = Instant::now();
    while c.running("web")?.iter().all(|task| task.id == old.id) {
        forward.greeted(c)?;
        ensure!(began.elapsed() < SOON, "the task was not replaced");
    }
    forward.greeted(c)?;

    c.meshctl("m1", "service rm web")?.ok()?;
    ensure!(forward.process.status()? == 1);
    Ok(())
}

fn both_verbs_end_with_a_deployers_rights(c: &Cluster) -> Result<()> {
    const STACK: &str = "com.docker.stack.namespace";
    push(c, "busybox")?;
    let deployer = User::create(c, "dan", "--role deployer --stack shop")?;
    let create = format!(
        "service create --detach --name shop_web --label {STACK}=shop --stop-signal KILL busybox \
         busybox nc -ll -p 7 -e busybox cat"
    );
    deployer.run("meshctl", &create, "")?.ok()?;
    c.wait_running("shop_web", 1)?;

    c.service("--name other", WHOAMI)?;
    c.service(&format!("--name shop_host --label {STACK}=shop --network host"), "sleep 1d")?;
    for (service, word) in [("other", "permission denied"), ("shop_host", "host's network")] {
        for line in [format!("forward {service} 0:7"), format!("capture -w - {service}")] {
            deployer.run("meshctl", &line, "")?.refused(&[word])?;
        }
    }
    c.meshctl("m1", "capture -w - shop_host")?.refused(&["--port"])?;

    let start = |_| Capture::start(c, remote(c, &deployer), "shop_web", 1);
    let share = (0..8).map(start).collect::<Result<Vec<_>>>()?;
    deployer.run("meshctl", "capture --duration 1s -w - shop_web", "")?.refused(&["8 captures"])?;
    drop(share);

    let move_to = |stack| format!("service update --detach --label-add {STACK}={stack} shop_web");
    for change in [move_to("blog"), "user rm dan".to_owned()] {
        c.meshctl("m1", &move_to("shop"))?.ok()?;
        let mut capture = Capture::start(c, remote(c, &deployer), "shop_web", 1)?;
        let mut forward = Forward::start(c, remote(c, &deployer), "shop_web", 7)?;
        let mut stream = forward.connect(c)?;
        stream.write_all(b"?")?;
        stream.read_exact(&mut [0])?;

        c.meshctl("m1", &change)?.ok()?;
        expect_reset(stream)?;
        ensure!(forward.process.status()? == 1, "after {change}");
        ensure!(capture.process.status()? == 1, "after {change}");
    }
    Ok(())
}

fn a_frozen_node_is_passed_over(c: &Cluster) -> Result<()> {
    c.web("--replicas 2 --constraint node.role==worker")?;
    let mut tasks = c.wait_running("web", 2)?;
    tasks.sort_by_key(|task| task.name.clone());
    let forward = Forward::start(c, local(c), "web", 7)?;
    let open = forward.greeted(c)?;

    frozen(c, &tasks[0].node, || {
        let began = Instant::now();
        forward.greeted(c)?;
        ensure!(began.elapsed() < Duration::from_secs(3), "it took {:?}", began.elapsed());
        expect_reset(open)
    })
}

fn both_verbs_outlast_a_lost_quorum(c: &Cluster) -> Result<()> {
    c.meshctl("m1", "node promote w2")?.ok()?;
    wait_role(c, "m1", "w2", true)?;

    let result = lose_the_quorum_briefly(c);

    eventually("a demotion", SOON, || c.meshctl("m1", "node demote w2")?.ok())?;
    wait_role(c, "m1", "w2", false)?;
    result
}

fn lose_the_quorum_briefly(c: &Cluster) -> Result<()> {
    c.web("--constraint node.hostname==m1")?;
    c.service("--name later --constraint node.hostname==m1", WHOAMI)?;
    c.scale("later", 0)?;

    // A request that arrives without a quorum is refused, so the capture's start must follow it.
    let forward = Forward::start(c, local(c), "later", 7)?;
    let mut waiting = forward.connect(c)?;
    let mut capture = Capture::start(c, local(c), "web", 1)?;

    let report = frozen(c, "w2", || {
        eventually("the loss of the quorum", SOON, || {
            c.meshctl("m1", "capture -w - nothing")?.refused(&["leader"])
        })?;
        capture.interrupt()
    })?;
    ensure!(report["Complete"] == false && report["WithoutQuorum"] == true, "{report}");

    eventually("the quorum", SOON, || c.meshctl("m1", "service scale --detach later=1")?.ok())?;
    let greeting = waiting.read_exact(&mut [0]);
    ensure!(greeting.is_ok(), "{greeting:?}: {}", forward.process.stderr());
    Ok(())
}
