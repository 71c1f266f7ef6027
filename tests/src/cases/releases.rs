//! Safe releases: a replica that passes its checks and fails its clients is named and ejected, and
//! such a version is stopped as a canary.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::group;
use crate::{
    cluster::{Cluster, SOON, WHOAMI, eventually, list, row_of},
    load::{Load, Report},
};

group!("releases": a_resetting_replica_is_named_and_ejected,
    a_bad_canary_is_rolled_back_and_a_good_one_fails_no_request, a_changed_secret_is_rotated;
    long: ejection_takes_less_than_two_seconds, a_trial_keeps_its_share_and_outlives_the_leader,
    answers_decide_a_canarys_verdict, a_frozen_replica_is_ejected,
    a_file_that_drops_the_canary_label_is_warned_of, a_good_canary_outlives_its_node,
    a_server_that_stops_greeting_is_noticed, a_sink_at_full_share_is_good_once_compared,
    answers_count_over_ipv6_and_on_shared_ports, keep_alive_requests_are_kept_or_warned_of,
    a_canary_that_greets_half_stays_open, a_scale_hides_no_failed_update,
    an_exit_that_cuts_a_request_is_warned_of);

/// An HTTP server that answers with its `VERSION`. It resets each connection instead if that is
/// `bad`, or after SIGUSR1. The versions `mute`, `slow` and `500` do as they are called.
const SERVER: &str = r#"use IO::Socket; $bad = $ENV{VERSION} eq "bad";
    $SIG{USR1} = sub { $bad = !$bad }; $SIG{PIPE} = "IGNORE"; $body = qq({"task":"$ENV{VERSION}"});
    $server = IO::Socket::INET->new(LocalPort => 80, Listen => 512);
    while (1) { $c = $server->accept or next; sysread $c, $_, 999;
        if ($ENV{VERSION} eq "mute") { push @held, $c; next }
        select undef, undef, undef, 0.3 if $ENV{VERSION} eq "slow";
        if ($bad) { setsockopt $c, SOL_SOCKET, SO_LINGER, pack "ii", 1, 0 } else {
            print $c "HTTP/1.1 ", $ENV{VERSION} eq "500" ? 500 : 200, " OK\r\n";
            print $c "Connection: close\r\n";
            print $c "Content-Length: ", length $body, "\r\n\r\n$body" }
        close $c }"#;

fn web(c: &Cluster, more: &str) -> Result<()> {
    c.network("app")?;
    let options = format!(
        "--name web --network app --replicas 3 --publish 8080:80 --env VERSION=1 \
         --update-monitor 100ms --rollback-monitor 100ms {more}"
    );
    c.service_args(&Vec::from_iter(options.split_whitespace()), &["perl", "-e", SERVER])?;
    c.wait_running("web", 3).map(drop)
}

/// Makes `web.2` reset its connections, or serve them again.
fn toggle_fault(c: &Cluster) -> Result<()> {
    signal_second_task(c, "-USR1")
}

fn signal_second_task(c: &Cluster, signal: &str) -> Result<()> {
    let tasks = c.api("GET", "/tasks")?;
    let task = list(&tasks).iter().find(|task| task["Slot"] == 2).context("no second task")?;
    let pid = task["Status"]["ContainerStatus"]["PID"].as_u64().filter(|pid| *pid > 1);

    // That process is the task's init, which cannot pass SIGSTOP on.
    let server = c.on("m1", &["pgrep", "-P", &pid.context("no process")?.to_string()])?.ok()?;
    c.on("m1", &["kill", signal, server.trim()])?.ok().map(drop)
}

/// Waits until a command prints these words.
fn prints(c: &Cluster, line: &str, words: &[&str]) -> Result<()> {
    eventually(line, SOON * 3, || {
        let result = c.meshctl("m1", line)?;
        let output = result.stdout + &result.stderr;
        ensure!(words.iter().all(|word| output.contains(word)), "{words:?} are not in {output}");
        Ok(())
    })
}

fn answers_of(report: &Report, version: &str) -> usize {
    report.requests.iter().filter(|request| request.task.as_deref() == Some(version)).count()
}

fn a_resetting_replica_is_named_and_ejected(c: &Cluster) -> Result<()> {
    web(c, "--lb rr")?;
    c.shell()?;
    c.task_sh("shell.1", "dig +short wbe")?;
    toggle_fault(c)?;
    let load = Load::start(c, 8080, 50)?;
    let named = ["web.2 on", "then resets them", "unlike 2 of its", "network app has web"];
    prints(c, "doctor service --from shell web", &named)?;
    drop(load);

    c.meshctl("m1", "service update --detach --lb-eject=5s web")?.ok()?;
    let served = || -> Result<usize> {
        Ok(c.task_sh("shell.1", "curl -s 'web/[1-30]'; true")?.matches("task").count())
    };
    eventually("the VIP to avoid web.2", SOON, || {
        ensure!(served()? == 30, "requests fail");
        let (status, table) =
            (c.meshctl("m1", "status")?.ok()?, c.meshctl("m1", "service lb web")?.ok()?);
        ensure!(status.contains("web.2 is ejected, because it resets"), "{status}");
        ensure!(row_of(&table, "web.2").contains("ejected"), "{table}");
        Ok(())
    })?;
    toggle_fault(c)?;
    prints(
        c,
        "service lb --format {{.Name}}={{.State}}/{{.Reset}} web",
        &["web.2=active", "web.1=active/0"],
    )
}

fn a_bad_canary_is_rolled_back_and_a_good_one_fails_no_request(c: &Cluster) -> Result<()> {
    let ctl = |line: &str| c.meshctl("m1", &format!("service {line} web"))?.ok();
    web(c, "")?;
    let load = Load::start(c, 8080, 50)?;
    ctl("update --detach --canary 30% --canary-for 1h --env-add VERSION=bad")?;
    prints(c, "status", &["update was rolled back: the canary resets connections"])?;
    drop(load);

    let load = Load::start(c, 8080, 50)?;
    ctl("update --canary 0% --canary-for off --env-add VERSION=bad")?;
    ctl("rollback")?;
    ctl("update --canary 50% --env-add VERSION=2")?;
    prints(c, "service canary --format {{.Share}}={{.Healthy}} web", &["50%=3/3\n50%=2/2"])?;
    ctl("promote")?;
    let report = load.stop()?;
    ensure!(answers_of(&report, "1") > 0 && answers_of(&report, "2") > 0);
    c.wait_running("web", 3)?;
    report.none_failed()
}

fn a_changed_secret_is_rotated(c: &Cluster) -> Result<()> {
    let dir = &c.lab.places().state;
    let stack = "services: {api: {image: $IMAGE, secrets: [key], deploy: {replicas: 0}}}\n\
                 secrets: {key: {file: rotated.key}}";
    std::fs::write(dir.join("rotated.yml"), stack)?;
    std::fs::write(dir.join("rotated.env"), "IMAGE='none'")?;
    let deploy = |value: &str, flag: &str| {
        std::fs::write(dir.join("rotated.key"), value)?;
        let files = format!("-c {0}/rotated.yml --env-file {0}/rotated.env", dir.display());
        c.meshctl("m1", &format!("stack deploy -d --resolve-image never {files} {flag} keys"))
    };
    deploy("one", "")?.ok()?;
    deploy("two", "")?.refused(&["--rotate"])?;
    deploy("two", "--rotate")?.ok()?;
    deploy("three", "--rotate")?.ok()?;
    ensure!(deploy("three", "")?.ok()?.contains("up to date"));
    deploy("two", "")?.refused(&["--rotate"])?;
    let names = c.meshctl("m1", "secret ls --format {{.Name}}")?.ok()?;
    // No task has run, so any version may be the only good one.
    ensure!(names == "keys_key\nkeys_key.v2\nkeys_key.v3", "{names}");
    c.meshctl("m1", "service rollback --detach keys_api")?.ok()?;
    ensure!(deploy("two", "--rotate")?.ok()?.contains("up to date"));
    c.meshctl("m1", "stack rm keys")?.ok().map(drop)
}

fn ejection_takes_less_than_two_seconds(c: &Cluster) -> Result<()> {
    web(c, "--lb-eject")?;
    let load = Load::start(c, 8080, 300)?;
    prints(c, "service lb web", &["HANDSHAKE"])?;
    let began = load.elapsed();
    toggle_fault(c)?;
    // The time includes one return of the backend, which still fails.
    eventually("the load", SOON * 6, || {
        (load.elapsed().as_secs() > 45).then_some(()).context("it runs")
    })?;
    let report = load.stop()?;
    let late = [&report.failed, &report.requests]
        .map(|all| all.iter().filter(|it| it.start > began + Duration::from_secs(2)).count());
    println!("    {} failed in all; after 2 s, {} of {}", report.failed.len(), late[0], late[1]);
    ensure!(late[0] > 0 && late[0] * 100 <= late[1], "{late:?}");
    c.meshctl("m1", "service update --detach --lb-eject=false web")?.ok()?;
    let _load = Load::start(c, 8080, 50)?;
    prints(c, "status", &["task web.2 accepts connections and then resets them"])
}

fn a_trial_keeps_its_share_and_outlives_the_leader(c: &Cluster) -> Result<()> {
    web(c, "")?;
    c.meshctl("m1", "service update --canary 100% --env-add VERSION=2 web")?.ok()?;
    // This connection must not count once the share has changed.
    c.fetch("client", "http://192.0.2.11:8080/")?;
    prints(c, "service canary web", &["has had 1 of"])?;
    c.meshctl("m1", "service update --canary 10% web")?.ok()?;
    prints(c, "service canary web", &["has had 0 of"])?;
    let load = Load::start(c, 8080, 500)?;
    let status =
        || -> Result<Value> { Ok(c.api("GET", "/mesh/service/web/outcomes")?["Canary"].take()) };
    let counted =
        |version: &str| status()?[version]["Outcomes"]["Connections"].as_u64().context("no canary");
    eventually("10,000 connections", SOON * 6, || {
        (counted("Stable")? > 9600).then_some(()).context("too few")
    })?;
    let report = load.stop()?;
    let (new, all) = (answers_of(&report, "2"), report.requests.len());
    println!("    the canary got {new} of {all}");
    ensure!((all * 9..=all * 11).contains(&(new * 100)));
    let leader = c.leader("m1")?;
    c.lab.restart_daemon_with(&leader, &[])?;
    eventually("the counts to return", SOON * 3, || {
        (counted("Canary")? >= new as u64).then_some(()).context("too few")
    })?;
    // The load reuses its ports, which meet connections in TIME-WAIT. Those have not failed.
    let stable = status()?["Stable"]["Outcomes"].take();
    ensure!(stable["Unanswered"].as_u64() < Some(10), "{stable}");
    c.meshctl("m1", "service update --detach --canary-for 10s web")?.ok()?;
    prints(c, "service inspect web", &["update completed"])
}

fn answers_decide_a_canarys_verdict(c: &Cluster) -> Result<()> {
    web(c, "--drain-timeout 0s")?;
    for (version, rate, reason) in [
        ("mute", 50, "rolled back: the canary does not answer"),
        ("500", 50, "rolled back: the canary answers with HTTP 5xx"),
        ("slow", 8, "rolled back: the canary is slow"),
    ] {
        let _load = Load::start(c, 8080, rate)?;
        let trial = format!("--canary 50% --canary-for 3s --env-add VERSION={version}");
        c.meshctl("m1", &format!("service update --detach {trial} web"))?.ok()?;
        prints(c, "service canary web", &[reason])?;
    }
    Ok(())
}

fn a_frozen_replica_is_ejected(c: &Cluster) -> Result<()> {
    web(c, "--lb-eject")?;
    // At this rate the listener's queue does not fill, so every handshake succeeds.
    let _load = Load::through(c, &[c.lab.node("m1")?.address], 8080, 15)?;

    signal_second_task(c, "-STOP")?;
    let states = "service lb --format {{.Name}}={{.State}}/{{.Unanswered}} web";
    let ejected = prints(c, states, &["web.1=active", "web.2=ejected/0", "web.3=active"]);
    signal_second_task(c, "-CONT")?;
    ejected
}

fn a_file_that_drops_the_canary_label_is_warned_of(c: &Cluster) -> Result<()> {
    let file = c.lab.places().state.join("unlabelled.yml");
    let stack = |verb: &str, image: &str| {
        let unplaced = "deploy: {placement: {constraints: [node.hostname==none]}}";
        std::fs::write(&file, format!("services: {{api: {{image: {image}, {unplaced}}}}}"))?;
        c.meshctl("m1", &format!("stack {verb} --resolve-image never -c {} s", file.display()))
    };
    let deploy = |image: &str| stack("deploy -d", image);
    deploy("one")?.ok()?;
    c.meshctl("m1", "service update --detach --canary 50% --env-add VERSION=2 s_api")?.ok()?;

    for (image, is_new) in [("one", false), ("two", true)] {
        let diff = stack("diff", image)?.ok()?;
        ensure!(diff.contains("without a verdict") == is_new, "{diff}");
    }

    let advice = "service rollback s_api";
    let output = deploy("two")?.stderr;
    ensure!(output.contains("without a verdict") && output.contains(advice), "{output}");

    c.meshctl("m1", &format!("{advice} --detach"))?.ok()?;
    let spec = c.api("GET", "/services/s_api")?["Spec"].to_string();
    ensure!(spec.contains("\"one") && spec.contains("mesh.canary"), "{spec}");
    ensure!(!spec.contains("VERSION"), "{spec}");
    c.meshctl("m1", "stack rm s")?.ok().map(drop)
}

fn a_scale_hides_no_failed_update(c: &Cluster) -> Result<()> {
    let run = |line: &str| c.meshctl("m1", line)?.ok();
    let wait_fails = || -> Result<()> {
        let wait = c.meshctl("m1", "wait service web")?;
        ensure!(wait.status == 1 && wait.stderr.contains("progress deadline"), "{wait:?}");
        Ok(())
    };

    web(c, "")?;
    run("service update --detach --rollback-monitor 3s web")?;
    run("service update --detach --update-failure-action rollback --label-add \
         mesh.progress-deadline=1s --constraint-add node.hostname==none web")?;
    prints(c, "service inspect web", &["rollback_"])?;

    // The first scale comes during the rollback, and the last repeats the one before it.
    for scale in ["--detach web=4", "web=2", "web=2"] {
        run(&format!("service scale {scale}"))?;
        wait_fails()?;
    }
    prints(c, "status", &["its last update was rolled back"])?;

    run("service update web")?;
    run("wait service web").map(drop)
}

fn a_good_canary_outlives_its_node(c: &Cluster) -> Result<()> {
    let victim = if c.leader("m1")? == "m3" { "m2" } else { "m3" };
    web(c, "--constraint node.hostname==m1 --restart-delay 100ms")?;
    let place =
        format!("--constraint-rm node.hostname==m1 --constraint-add node.hostname=={victim}");
    c.meshctl("m1", &format!("service update --canary 30% --canary-for 1h {place} web"))?.ok()?;
    let _load = Load::through(c, &[c.lab.node("m1")?.address], 8080, 100)?;
    prints(c, "service canary web", &["it does well"])?;

    c.lab.crash(victim)?;
    let undecided = prints(c, "service canary web", &["has not reported"]);
    c.lab.start(victim)?;
    prints(c, "service canary web", &["it does well"])?;
    undecided
}

fn a_server_that_stops_greeting_is_noticed(c: &Cluster) -> Result<()> {
    const GREETER: &str = r#"use IO::Socket;
        $server = IO::Socket::INET->new(LocalPort => 25, Listen => 4000); sleep if $ENV{FROZEN};
        while (1) { $c = $server->accept or next; print $c "220 ready\r\n"; close $c }"#;
    const CALLER: &str = r#"use IO::Socket; while (1) { select undef, undef, undef, 0.05;
        push @held, scalar IO::Socket::INET->new("mail:25"); shift @held if @held > 60 }"#;

    c.network("app")?;
    let mail = ["--name=mail", "--network=app", "--replicas=3", "--lb-eject=1h"];
    c.service_args(&mail, &["perl", "-e", GREETER])?;
    c.service_args(&["--name=caller", "--network=app"], &["perl", "-e", CALLER])?;

    let states = "service lb --format {{.Name}}={{.State}}/{{.Unanswered}} mail";
    signal_second_task(c, "-STOP")?;
    let ejected = prints(c, states, &["mail.1=active", "mail.2=ejected/0", "mail.3=active"]);
    signal_second_task(c, "-CONT")?;
    ejected?;
    prints(c, states, &["mail.2=active"])?;

    let trial = "--lb-eject=false --canary 50% --canary-for 3s --env-add FROZEN=1";
    c.meshctl("m1", &format!("service update --detach {trial} mail"))?.ok()?;
    prints(c, "service canary mail", &["rolled back: the canary does not greet"])
}

fn a_canary_that_greets_half_stays_open(c: &Cluster) -> Result<()> {
    const GREETER: &str = r#"use IO::Socket;
        $server = IO::Socket::INET->new(LocalPort => 25, Listen => 512);
        while (1) { $c = $server->accept or next;
            print $c "220 ready\r\n" unless $ENV{HALF} && $n++ % 2; close $c }"#;
    const CALLER: &str = r#"use IO::Socket; while (1) { select undef, undef, undef, 0.01;
        $c = IO::Socket::INET->new("mail:25") or next; <$c> }"#;

    c.network("app")?;
    let mail = ["--name=mail", "--network=app", "--update-monitor=100ms"];
    c.service_args(&mail, &["perl", "-e", GREETER])?;
    c.meshctl("m1", "service update --canary 100% --env-add HALF=1 mail")?.ok()?;

    c.service_args(&["--name=caller", "--network=app"], &["perl", "-e", CALLER])?;
    prints(c, "service canary mail", &["Verdict: open", "may not greet", "a lower `--canary`"])
}

fn a_sink_at_full_share_is_good_once_compared(c: &Cluster) -> Result<()> {
    let update = |flags: &str| c.meshctl("m1", &format!("service update {flags} web"))?.ok();
    let sink = ["--name=web", "--publish=8080:80", "--env=VERSION=mute", "--update-monitor=100ms"];
    c.service_args(&sink, &["perl", "-e", SERVER])?;
    update("--canary 100% --env-add BUILD=2")?;
    let _load = Load::start(c, 8080, 40)?;
    prints(c, "service canary web", &["Verdict: open", "a lower `--canary` share"])?;

    update("--canary 50%")?;
    prints(c, "service canary web", &["Verdict: good"])?;

    update("--detach --canary 100% --canary-for 3s")?;
    prints(c, "service inspect web", &["update completed"])
}

fn answers_count_over_ipv6_and_on_shared_ports(c: &Cluster) -> Result<()> {
    c.network("--ipv6 app")?;
    c.shell()?;
    let addresses = |last: u8| [format!("192.0.2.{last}:443"), format!("[2001:db8:1::{last}]:443")];
    for (name, last) in [("shop", 11), ("blog", 12)] {
        let [four, six] = addresses(last);
        let ports = format!("-p {four}:80 -p {six}:80 -p 80{last}:80");
        c.service(&format!("--name {name} --network app --mode global --lb rr {ports}"), WHOAMI)?;
    }

    // Only one service is watched at a time, because replies find the port's entry of either.
    for (name, last) in [("shop", 11), ("blog", 12)] {
        c.meshctl("m1", &format!("service update --detach --lb-eject {name}"))?.ok()?;
        let unshared = format!("[2001:db8:1::13]:80{last}");
        for address in addresses(last).into_iter().chain([unshared]) {
            let url = format!("http://{address}/");
            each_backend_answers(c, name, || c.fetch("client", &url)).context(address)?;
        }

        let vip = format!("http://{name}/");
        each_backend_answers(c, name, || c.fetch_in_task_over("-6", "shell.1", &vip))?;
        c.meshctl("m1", &format!("service update --detach --lb-eject=false {name}"))?.ok()?;
    }
    Ok(())
}

/// Sends requests until each backend, local or remote, has three more answers and lacks none.
fn each_backend_answers(
    c: &Cluster,
    service: &str,
    request: impl Fn() -> Result<Value>,
) -> Result<()> {
    let counts = || -> Result<Vec<Value>> {
        let report = c.api("GET", &format!("/mesh/service/{service}/outcomes"))?;
        let backends = report["Answers"]["Backends"].as_object().context("no backends")?;
        Ok(backends.values().cloned().collect())
    };
    let answered = |backend: &Value| backend["Answered"].as_u64().unwrap_or(0);

    let before = counts()?;
    ensure!(before.len() == 3, "{before:?}");
    eventually("the answers to be counted", SOON, || {
        request()?;
        for (new, old) in counts()?.iter().zip(&before) {
            ensure!(answered(new) >= answered(old) + 3, "{new} after {old}");
            ensure!(new["Requests"] == new["Answered"], "{new}");
        }
        Ok(())
    })
}

fn keep_alive_requests_are_kept_or_warned_of(c: &Cluster) -> Result<()> {
    /// SIGTERM kills it. After SIGUSR1 it ends its connection with the next answer, and exits.
    const KEEPER: &str = r#"use IO::Socket; $SIG{USR1} = sub { $ends = 1; exit unless $c };
        $server = IO::Socket::INET->new(LocalPort => 80, Listen => 9);
        while ($c = $server->accept) { while (<$c>) { select undef, undef, undef, 0.02;
            if ($ends) { print $c "close\n"; exit } print $c "keep\n" } exit if $ends; undef $c }"#;
    /// It never retries a request.
    const CALLER: &str = r#"use IO::Socket; $| = 1; $SIG{PIPE} = "IGNORE";
        while (1) { $c = IO::Socket::INET->new("web:80") or next; print "open ", ++$n, "\n";
            do { print $c "get\n"; $_ = <$c> } while /keep/; print $_ ? "closed" : "lost", " $n\n" }
        "#;

    c.network("app")?;
    let options = "--name web --network app --drain-timeout 1s --update-monitor 100ms --replicas 1";
    c.service_args(&Vec::from_iter(options.split_whitespace()), &["perl", "-e", KEEPER])?;
    c.service_args(&["--name=caller", "--network=app"], &["perl", "-e", CALLER])?;
    prints(c, "service logs caller", &["open 1"])?;

    let abrupt = c.meshctl("m1", "service update --stop-signal SIGUSR1 web")?;
    ensure!(abrupt.stderr.contains("requests may be lost"), "{}", abrupt.stderr);
    prints(c, "service logs caller", &["lost 1", "open 2"])?;

    let orderly = c.meshctl("m1", "service update --force web")?;
    ensure!(!orderly.stderr.contains("requests may be lost"), "{}", orderly.stderr);
    prints(c, "service logs caller", &["closed 2", "open 3"])
}

fn an_exit_that_cuts_a_request_is_warned_of(c: &Cluster) -> Result<()> {
    /// After SIGTERM it exits with status 0 in place of its next answer.
    const QUITTER: &str = r#"use IO::Socket; $SIG{TERM} = sub { $ends = 1; exit unless $c };
        $server = IO::Socket::INET->new(LocalPort => 80, Listen => 9); $c = $server->accept;
        while (<$c>) { select undef, undef, undef, 0.02; exit if $ends; print $c "keep\n" }"#;
    const CALLER: &str = r#"use IO::Socket; $| = 1; $SIG{PIPE} = "IGNORE";
        while (1) { select undef, undef, undef, 0.1; $c = IO::Socket::INET->new("web:80") or next;
            print "open ", ++$n, "\n"; do { print $c "get\n" } while <$c> }"#;
    let run = |line: &str| c.meshctl("m1", line)?.ok();

    c.network("app")?;
    let web = ["--name=web", "--network=app", "--drain-timeout=1s", "--update-monitor=100ms"];
    c.service_args(&web, &["perl", "-e", QUITTER])?;
    c.service_args(&["--name=caller", "--network=app"], &["perl", "-e", CALLER])?;
    prints(c, "service logs caller", &["open 1"])?;

    run("service update --canary 0% --env-add VERSION=2 web")?;
    run("service promote --at-once web")?;
    prints(c, "status", &["requests may be lost"])?;
    prints(c, "service logs caller", &["open 2"])?;

    run("service update --drain-timeout 2s web")?;
    let status = run("status")?;
    ensure!(!status.contains("requests may be lost"), "{status}");

    run("service scale --detach web=0")?;
    prints(c, "status", &["requests may be lost"])
}
