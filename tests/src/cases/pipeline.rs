//! What a script relies on: the manual's pipeline, waits that fail with their release, and the
//! commands that warnings advise.

mod labs;

use std::{env, fs, thread};

use anyhow::{Context, Result, anyhow, ensure};

use self::labs::only_a_lab_that_comes_up_exits_with_zero;
use super::group;
use crate::{
    cluster::{Cluster, CommandResult, SOON, eventually, row_of, run},
    load::Load,
    manual,
};

group!("pipeline": five_bad_versions_are_stopped_and_twenty_good_ones_pass,
    a_wait_fails_with_its_release, a_dependent_waits_for_an_idle_canary,
    a_repeated_deployment_fails_with_the_first, a_wait_fails_only_if_its_label_is_overwritten,
    a_failed_update_fails_waits_until_it_is_accepted, only_a_lab_that_comes_up_exits_with_zero,
    advice_restores_a_policy, advice_ends_its_warning, a_crashed_node_runs_no_replica);

/// An HTTP server that answers with its `VERSION`, unless that is one of [`BAD_VERSIONS`].
const SERVER: &str = r#"use IO::Socket; $v = $ENV{VERSION}; exit 1 if $v eq "exits";
    $SIG{PIPE} = "IGNORE"; $body = qq({"task":"$v"}); $status = $v eq "errs" ? 500 : 200;
    $server = IO::Socket::INET->new(LocalPort => $v eq "refuses" ? 81 : 80, Listen => 512);
    while (1) { my $c = $server->accept or next; sysread $c, $_, 999;
        if ($v eq "hangs") { push @held, $c }
        elsif ($v eq "resets") { setsockopt $c, SOL_SOCKET, SO_LINGER, pack "ii", 1, 0 }
        else { syswrite $c, "HTTP/1.1 $status OK\r\nConnection: close\r\n" .
            "Content-Length: " . length($body) . "\r\n\r\n$body" } }"#;

const BAD_VERSIONS: [&str; 5] = ["exits", "refuses", "resets", "hangs", "errs"];

fn server(c: &Cluster, name: &str, more: &str) -> Result<()> {
    let options = format!(
        "--name {name} --env VERSION=0 --update-monitor 500ms --rollback-monitor 100ms \
         --drain-timeout 1s {more}"
    );
    c.service_args(&Vec::from_iter(options.split_whitespace()), &["perl", "-e", SERVER])
}

fn ctl(c: &Cluster, line: &str) -> Result<String> {
    c.meshctl("m1", line)?.ok()
}

/// Runs a script in which `meshctl` calls `m1`.
fn shell(c: &Cluster, script: &str) -> Result<CommandResult> {
    let programs = c.lab.meshctl().parent().context("meshctl has no directory")?;

    let mut command = c.host_command("sh".into(), "m1");
    command.env("PATH", format!("{}:{}", programs.display(), env::var("PATH")?));
    command.args(["-c", script]);
    run(command, b"")
}

/// Runs the manual's script. The versions of a host program differ by a variable, not by an image.
fn release(c: &Cluster, service: &str, version: &str) -> Result<CommandResult> {
    let page = fs::read_to_string(manual::root().join("docs/canaries.md"))?;
    let (_, rest) = page.split_once("#!/bin/sh\n").context("the page has no pipeline")?;
    let (script, _) = rest.split_once("```").context("the pipeline has no end")?;

    let script = script.replace("--image ", "--env-add VERSION=");
    shell(c, &format!("set -- {service} {version}\n{script}"))
}

fn five_bad_versions_are_stopped_and_twenty_good_ones_pass(c: &Cluster) -> Result<()> {
    server(c, "web", "--replicas 2 --publish 8080:80")?;
    let _load = Load::start(c, 8080, 200)?;

    let mut good = 0;
    for bad in BAD_VERSIONS {
        let result = release(c, "web", bad)?;
        println!("    {bad}: {}", result.stderr.trim());
        result.refused(&[if bad == "exits" { "exit" } else { "is bad" }])?;
        only_serves(c, good).with_context(|| format!("after the version that {bad}"))?;

        for _ in 0..4 {
            good += 1;
            release(c, "web", &good.to_string())?.ok()?;
            only_serves(c, good)?;
        }
    }
    Ok(())
}

fn only_serves(c: &Cluster, version: u8) -> Result<()> {
    let answers = c.on("client", &["curl", "-s", "-m5", "http://192.0.2.11:8080/[1-20]"])?.ok()?;
    let expected = format!(r#"{{"task":"{version}"}}"#);

    ensure!(answers.matches(&expected).count() == 20, "not only version {version}: {answers}");
    Ok(())
}

fn a_wait_fails_with_its_release(c: &Cluster) -> Result<()> {
    server(c, "web", "--publish 8080:80")?;
    ctl(c, "service update --canary 50% --canary-for 1h --env-add VERSION=resets web")?;

    let output = c.lab.places().state.join("wait.out");
    let script = format!("meshctl wait service --timeout 1m web > {}", output.display());
    thread::scope(|scope| {
        let wait = scope.spawn(|| shell(c, &script));
        eventually("the wait to begin", SOON, || {
            ensure!(fs::read_to_string(&output)?.contains("updating"));
            Ok(())
        })?;

        let _load = Load::start(c, 8080, 50)?;
        wait.join().map_err(|_| anyhow!("the wait panicked"))??.refused(&["rolled back"])
    })?;

    // Docker's CLI returns once the canary has all replicas, as the manual says.
    c.docker("m1", "service update --no-resolve-image --env-add VERSION=2 web")?.ok()?;
    let status = ctl(c, "status")?;
    let row = row_of(&status, "replicated");
    ensure!(row.contains("canary 1/1 at 50%") && !row.contains("2/1"), "{status}");

    let stale = c.api("POST", "/mesh/service/web/promote?version=1");
    ensure!(stale.is_err(), "a canary was promoted by the verdict on another version");

    ctl(c, "service rollback --detach web")?;
    ctl(c, "wait service web")?;

    ctl(c, "service update --detach web")?;
    let same = c.meshctl("m1", "service rollback --detach web")?;
    ensure!(same.stderr.contains("restores nothing"), "{same:?}");
    ctl(c, "service update --label-add during=rollback web").map(drop)
}

fn a_wait_fails_only_if_its_label_is_overwritten(c: &Cluster) -> Result<()> {
    server(c, "web", "--constraint node.hostname==w1")?;

    let race = |value: &str, other: &str| {
        // No task runs on a drained node, so the wait lasts until the other update is in.
        ctl(c, "node update --availability drain w1")?;
        ctl(c, "wait node --for drained w1")?;

        thread::scope(|scope| {
            let line = format!("service update --label-add mine={value} web");
            let wait = scope.spawn(move || c.meshctl("m1", &line));
            eventually("the label to be set", SOON, || {
                ensure!(c.api("GET", "/services/web")?["Spec"]["Labels"]["mine"] == value);
                Ok(())
            })?;

            c.docker("m1", &format!("service update -d --label-add {other} web"))?.ok()?;
            ctl(c, "node update --availability active w1")?;
            wait.join().map_err(|_| anyhow!("the wait panicked"))?
        })
    };

    race("1", "other=1")?.ok()?;
    race("2", "mine=3")?.refused(&["overwritten Labels.mine"])
}

fn a_dependent_waits_for_an_idle_canary(c: &Cluster) -> Result<()> {
    let file = c.lab.places().state.join("dependent.yml");
    let deploy = |api: u8, front: u8, timeout: &str| {
        let task = "image: host, labels: {mesh.runtime: process}, command: [sleep, infinity]";
        let stack = format!(
            "services: {{api: {{{task}, environment: [V={api}], \
             deploy: {{labels: [mesh.canary=0%], update_config: {{monitor: 100ms}}}}}}, \
             front: {{{task}, environment: [V={front}], \
             depends_on: {{api: {{condition: service_healthy}}}}}}}}"
        );
        fs::write(&file, stack)?;

        let flags = format!("-d --resolve-image never --dependency-timeout {timeout}");
        c.meshctl("m1", &format!("stack deploy {flags} -c {} shop", file.display()))
    };

    deploy(1, 1, "1m")?.ok()?;
    deploy(2, 1, "1m")?.ok()?;

    let held = deploy(2, 2, "1s")?;
    held.clone().refused(&["shop_front was not deployed"])?;
    follow(c, &held.stderr, "gets no connections")?;
    deploy(2, 2, "1m")?.ok().map(drop)
}

fn a_repeated_deployment_fails_with_the_first(c: &Cluster) -> Result<()> {
    let file = c.lab.places().state.join("repeated.yml");
    let deploy = |lifetime: &str, flag: &str| {
        let stack = format!(
            "services: {{api: {{image: host, labels: {{mesh.runtime: process}}, \
             command: sleep {lifetime}, deploy: {{update_config: {{monitor: 1m}}}}}}}}"
        );
        fs::write(&file, stack)?;
        c.meshctl(
            "m1",
            &format!("stack deploy --resolve-image never {flag} -c {} shop", file.display()),
        )
    };

    deploy("infinity", "-d")?.ok()?;
    let old = c.wait_running("shop_api", 1)?.into_iter().map(|task| task.id).collect();

    deploy("6", "-d")?.ok()?;
    c.wait_replaced("shop_api", 1, &old, SOON)?;
    deploy("6", "")?.refused(&["paused"])
}

fn a_failed_update_fails_waits_until_it_is_accepted(c: &Cluster) -> Result<()> {
    let file = c.lab.places().state.join("accepted.yml");
    let deploy = |lifetime: &str, flag: &str| {
        let stack = format!(
            "services: {{api: {{image: host, labels: {{mesh.runtime: process}}, \
             command: sleep {lifetime}, deploy: {{rollback_config: {{monitor: 100ms}}, \
             update_config: {{monitor: 10s, failure_action: rollback}}}}}}}}"
        );
        fs::write(&file, stack)?;

        let line = format!("stack deploy --resolve-image never {flag} -c {} shop", file.display());
        c.meshctl("m1", &line)
    };
    let wait = || c.meshctl("m1", "wait service --timeout 1m shop_api");

    deploy("infinity", "-d")?.ok()?;
    wait()?.ok()?;

    deploy("wrong", "")?.refused(&["rolled back"])?;
    let failed = wait()?;
    failed.clone().refused(&["was rolled back"])?;
    follow(c, &failed.stderr, "keep this version")?;
    wait()?.ok()?;

    deploy("wrong", "")?.refused(&["rolled back"])?;
    deploy("infinity", "-d")?.ok()?;
    wait()?.ok().map(drop)
}

/// Runs the first command that is named after `words`, in their line.
fn follow(c: &Cluster, output: &str, words: &str) -> Result<()> {
    let advice = output.lines().find_map(|line| line.split_once(words)?.1.split('`').nth(1));
    let advice = advice.with_context(|| format!("no command follows {words:?} in {output}"))?;
    shell(c, advice)?.ok().map(drop)
}

/// Waits for a warning, runs its command, and waits until no warning is left of that object.
fn follow_status(c: &Cluster, object: &str, words: &str) -> Result<()> {
    let warnings = || -> Result<String> {
        let status = ctl(c, "status")?;
        let prefix = format!("Warning: {object}");
        Ok(Vec::from_iter(status.lines().filter(|line| line.starts_with(&prefix))).join("\n"))
    };

    let shown = eventually(words, SOON * 3, || {
        let shown = warnings()?;
        ensure!(shown.contains(words), "{shown}");
        Ok(shown)
    })?;
    follow(c, &shown, words)?;

    eventually("the warning to end", SOON, || {
        let left = warnings()?;
        ensure!(left.is_empty(), "{left}");
        Ok(())
    })
}

fn advice_restores_a_policy(c: &Cluster) -> Result<()> {
    let becomes_open = |is_open: bool| {
        eventually("the policy to apply", SOON, || {
            let result = c.on("client", &["curl", "-s", "-m1", "http://192.0.2.11:8080/"])?;
            ensure!((result.status == 0) == is_open, "curl exits with {}", result.status);
            Ok(())
        })
    };
    let undo = |change: &str| {
        let result = c.meshctl("m1", &format!("service {change} web"))?;
        becomes_open(true)?;
        follow(c, &result.stderr, "opens it")?;
        becomes_open(false)
    };
    server(c, "web", "--publish 8080:80")?;

    ctl(c, "service update -d --canary 50% --env-add VERSION=2 web")?;
    ctl(c, "service update -d --label-add mesh.allow-from=none web")?;
    ctl(c, "service rollback web")?;
    let labels = c.api("GET", "/services/web")?["Spec"]["Labels"].take();
    ensure!(labels["mesh.allow-from"] == "none", "the rollback dropped the rule: {labels}");
    becomes_open(false)?;

    undo("update -d --label-add mesh.policy=audit")?;

    // A rule that comes with the version also goes with it.
    ctl(c, "service update -d --label-rm mesh.allow-from web")?;
    ctl(c, "service update -d --label-add mesh.allow-from=none --env-add VERSION=2 web")?;
    undo("rollback")
}

fn advice_ends_its_warning(c: &Cluster) -> Result<()> {
    server(c, "web", "--constraint node.hostname==w1")?;
    let fail = |flags: &str| {
        let line =
            format!("service update --update-monitor 20s --env-add VERSION=exits {flags} web");
        c.meshctl("m1", &line)?.refused(&[])
    };

    fail("")?;
    follow_status(c, "service web", "its update is paused")?;

    fail("--update-failure-action rollback")?;
    follow_status(c, "service web", "its last update was rolled back")?;

    ctl(c, "node update --availability drain w1")?;
    follow_status(c, "service web", "its availability is drain")?;

    // After two failed updates, a rollback would only return to the first.
    fail("")?;
    fail("--env-add TRY=2")?;
    let status = ctl(c, "status")?;
    ensure!(status.contains("is paused") && !status.contains("service rollback"), "{status}");
    Ok(())
}

/// This case is last, because it removes the worker.
fn a_crashed_node_runs_no_replica(c: &Cluster) -> Result<()> {
    server(c, "web", "--constraint node.hostname==w1")?;
    ctl(c, "service update -d --update-monitor 100ms web")?;

    c.lab.crash("w1")?;
    eventually("the crash to be noticed", SOON, || {
        ensure!(ctl(c, "service ls")?.contains("0/1"));
        Ok(())
    })?;

    let scaled = shell(c, "timeout 3 meshctl service scale web=1")?;
    ensure!(scaled.status == 124, "{scaled:?}");
    follow_status(c, "node w1", "gone for good")
}
