//! A container's life cycle commands. The containers have no network, so these cases need no data
//! plane.

use anyhow::{Result, ensure};

use super::{NODE, Node, all, cases};

cases!("lifecycle": run_passes_streams_and_status, a_program_that_cannot_run_has_dockers_status,
    a_second_start_keeps_files_and_output, stop_restart_and_kill, pause_and_unpause,
    a_name_has_one_container, failures_are_restarted_up_to_the_limit, update_changes_a_live_limit,
    rm_and_prune_spare_what_runs, anonymous_volumes_go_only_on_request, a_container_holds_its_image,
    every_step_is_an_event, volumes_and_terminals_have_events, an_exec_says_why_it_cannot_run,
    unsupported_routes_answer_501);

const STATE: &str = "docker inspect -f '{{.State.Status}} {{.State.ExitCode}}' box";

fn run_passes_streams_and_status(n: &Node<'_>) -> Result<()> {
    let run = "docker run --rm --network none";
    let streams = "sh -c 'echo out; echo err >&2; exit 3' 2>err || echo $?; cat err";
    all([
        n.prints(&format!("{run} busybox {streams}"), "out 3 err"),
        n.prints(&format!("seq 100000 | {run} -i busybox cat | wc -l"), "100000"),
        n.prints(&format!("{run} -t busybox sh -c 'test -t 1 && echo terminal'"), "terminal"),
        n.prints("docker ps -aq", ""),
    ])
}

fn a_program_that_cannot_run_has_dockers_status(n: &Node<'_>) -> Result<()> {
    let statuses = [("no-such-image", "125"), ("busybox /etc/hosts", "126"), ("busybox no", "127")];
    all(statuses.map(|(what, status)| {
        n.prints(&format!("docker run --rm --network none {what} || echo $?"), status)
    }))?;
    n.soon_prints("docker ps -aq", "")
}

fn a_second_start_keeps_files_and_output(n: &Node<'_>) -> Result<()> {
    n.ok("docker create --name box --network none busybox sh -c 'echo >>/runs; wc -l </runs'")?;
    n.prints(STATE, "created 0")?;
    n.prints("docker start -a box; docker start -a box", "1 2")?;
    all([n.prints("docker logs box", "1 2"), n.prints(STATE, "exited 0")])
}

fn stop_restart_and_kill(n: &Node<'_>) -> Result<()> {
    let program = r#"sh -c 'trap "exit 7" TERM; echo ready; sleep 600 & wait'"#;
    n.ok(&format!("docker run -d --name box --network none --restart always busybox {program}"))?;
    n.soon_prints("docker logs box", "ready")?;
    n.ok("docker restart box")?;
    n.soon_prints("docker logs box", "ready ready")?;
    n.ok("docker stop box; docker stop box")?;
    n.prints(STATE, "exited 7")?;
    n.refuses("docker kill box", &["not running"])?;
    n.ok("docker start box; docker kill box")?;
    all([n.prints("docker wait box", "137"), n.prints(STATE, "exited 137")])
}

fn pause_and_unpause(n: &Node<'_>) -> Result<()> {
    n.ok("docker run -d --name box --network none $SERVER; docker pause box")?;
    all([
        n.prints(STATE, "paused 0"),
        n.refuses("docker exec box true", &["paused"]),
        n.refuses("docker start box", &["paused"]),
    ])?;
    n.ok("docker unpause box; docker exec box true; docker pause box; docker stop box")?;
    n.prints(STATE, "exited 137")
}

fn a_name_has_one_container(n: &Node<'_>) -> Result<()> {
    n.ok("for name in one two; do docker create --network none --name $name busybox; done")?;
    all([
        n.refuses("docker create --name one busybox", &["one", "already in use"]),
        n.refuses("docker rename two one", &["one", "already in use"]),
        n.refuses("docker create --name 'a b' busybox", &["invalid", "name"]),
    ])?;
    n.ok("docker rename one three; docker rename two one")?;
    n.prints("docker ps -a --format '{{.Names}}' | sort", "one three")
}

fn failures_are_restarted_up_to_the_limit(n: &Node<'_>) -> Result<()> {
    n.ok("docker run -d --name box --network none --restart on-failure:2 \
          busybox sh -c 'echo run; exit 4'")?;
    n.soon_prints(STATE, "exited 4")?;
    n.prints("docker logs box; docker inspect -f '{{.RestartCount}}' box", "run run run 2")
}

fn update_changes_a_live_limit(n: &Node<'_>) -> Result<()> {
    n.ok("docker run -d --name box --network none -m 32m $SERVER")?;
    n.ok("docker update -m 48m --restart unless-stopped box")?;
    let inspect =
        "docker inspect -f '{{.HostConfig.Memory}} {{.HostConfig.RestartPolicy.Name}}' box";
    let limit = "cd /sys/fs/cgroup; cat memory.max || cat memory/memory.limit_in_bytes";
    all([
        n.prints(inspect, "50331648 unless-stopped"),
        n.prints(&format!("docker exec box sh -c '{limit}'"), "50331648"),
    ])
}

fn rm_and_prune_spare_what_runs(n: &Node<'_>) -> Result<()> {
    n.ok("docker run -d --name box --network none $SERVER")?;
    n.ok("docker run --network none busybox true; docker create --network none busybox")?;
    n.refuses("docker rm box", &["running"])?;
    n.prints("docker container prune -f >/dev/null; docker ps -a --format '{{.Names}}'", "box")?;
    n.prints("docker rm -f box; docker ps -aq", "box")
}

fn anonymous_volumes_go_only_on_request(n: &Node<'_>) -> Result<()> {
    n.ok("for how in --rm --name=one --name=two; do \
          docker run $how --network none -v /data busybox true; done")?;
    n.ok("docker rm -v one; docker rm two")?;
    n.soon_prints("docker volume ls -q | wc -l", "1")
}

fn a_container_holds_its_image(n: &Node<'_>) -> Result<()> {
    n.ok("docker create --name box --network none busybox echo here")?;
    n.refuses("docker rmi busybox", &["conflict"])?;
    n.prints("docker start -a box", "here")?;
    // A forced removal may untag the image, but must keep the files that the container needs.
    n.ok("docker rmi -f busybox || true; docker image prune -af")?;
    n.prints("docker start -a box", "here")
}

fn every_step_is_an_event(n: &Node<'_>) -> Result<()> {
    let id = n.ok("docker run -d --name box --network none $SERVER")?;
    n.ok("docker pause box; docker unpause box; docker rename box new")?;
    n.ok("docker kill new; docker wait new; docker rm new")?;
    let events = "docker events --since 1 --until $(date +%s.%N) --format '{{.Action}}'";
    let expected = "create start pause unpause rename kill die destroy";
    n.prints(&format!("{events} -f type=container -f container={id}"), expected)
}

fn unsupported_routes_answer_501(n: &Node<'_>) -> Result<()> {
    all(["/build/cancel", "/plugins/pull", "/containers/box/checkpoints"].map(|path| {
        let answer = n.c.raw("POST", path, b"{}")?;
        ensure!(answer.status == 501, "{path}: {} {}", answer.status, answer.message());
        Ok(())
    }))
}

fn volumes_and_terminals_have_events(n: &Node<'_>) -> Result<()> {
    let id = n.ok("docker run -dt --name box --network none -v observed:/a busybox sleep 1d")?;
    n.c.lab.call(NODE, "POST", "/containers/box/resize?h=11&w=77", None)?;
    n.ok("docker rm -f box; docker volume rm observed")?;
    let events = "docker events --since 1 --until $(date +%s.%N) --format";
    let width = format!("'{{{{.Actor.Attributes.width}}}}' -f event=resize -f container={id}");
    all([
        n.prints(
            &format!("{events} '{{{{.Action}}}}' -f volume=observed"),
            "create mount unmount mount unmount destroy",
        ),
        n.prints(&format!("{events} {width}"), "77"),
    ])
}

fn an_exec_says_why_it_cannot_run(n: &Node<'_>) -> Result<()> {
    n.ok("printf '#!/bin/sh\\r\\n' >script; chmod +x script")?;
    let run = "docker run -d --name box --link nosuch:db -v $PWD:/in -w /in/./ busybox sleep 1d";
    n.prints(&format!("{run} 2>&1 | grep -c 'no container.*nosuch'"), "1")?;
    all([
        n.prints("docker inspect -f '{{.Config.WorkingDir}}' box", "/in"),
        n.prints("docker exec box nosuch >/dev/null || echo $?", "127"),
        n.prints("docker exec box /etc/hosts >/dev/null || echo $?", "126"),
        n.prints("docker exec box /in/script >out 2>&1 || grep -c interpreter out", "1"),
    ])
}
