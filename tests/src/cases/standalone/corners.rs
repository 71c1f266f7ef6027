//! Corners of Docker's behaviour that tools rely on, and where a difference raises no error.

use anyhow::Result;

use super::{NODE, Node, all, cases};
use crate::cases::join;

cases!("corners": the_exit_is_known_when_a_stream_ends, save_takes_every_tag,
    filters_select_or_are_refused, a_volume_without_its_directory_is_removed,
    a_bind_of_the_root_shows_later_mounts, an_id_comes_before_a_name,
    a_created_container_has_its_working_directory, links_name_both_ends,
    log_collectors_find_names_but_no_environment, cni_attaches_only_a_container_without_networks);

const CURL: &str = "curl -fsS --unix-socket ${DOCKER_HOST#unix://}";

/// One `curl` makes both requests, since starting another would hide the race.
fn the_exit_is_known_when_a_stream_ends(n: &Node<'_>) -> Result<()> {
    n.ok("docker create --name box -p 8080:80 busybox sh -c 'sleep 1; exit 3'")?;

    let url = "http://mesh/containers/box";
    let options = CURL.trim_start_matches("curl");
    all([("POST", "attach?stream=1"), ("GET", "logs?follow=1")].map(|(method, stream)| {
        let script = format!(
            "docker stop box >&2; docker start box >&2
            {CURL} -X {method} '{url}/{stream}&stdout=1' --next {options} {url}/json |
                grep -oE '\"(ExitCode|Running)\":\\w+' | sort"
        );
        n.prints(&script, r#""ExitCode":3 "Running":false"#)
    }))
}

fn save_takes_every_tag(n: &Node<'_>) -> Result<()> {
    n.ok("for name in app app:1 apple reg:5000/app:2; do docker tag busybox $name; done")?;

    let saves = |names: &str, tags: &str| {
        let load = "docker load | cut -d ' ' -f 3 | sort";
        n.prints(&format!("docker save {names} | {load}"), tags)
    };
    all([
        saves("app", "app:1 app:latest"),
        saves("app app:1", "app:1 app:latest"),
        saves("app:latest", "app:latest"),
        saves("reg:5000/app", "reg:5000/app:2"),
        n.ok("docker rmi app app:1 apple reg:5000/app:2").map(drop),
    ])
}

fn filters_select_or_are_refused(n: &Node<'_>) -> Result<()> {
    n.ok("docker volume create unused; docker create --name box -v used:/a -v $PWD:/b busybox")?;

    let with_slash = r#"-G http://mesh/v1.44/networks/ --data-urlencode 'filters={"name":["no"]}'"#;
    all([
        n.refuses("docker volume ls -f dangling=True", &["dangling=True"]),
        n.refuses("docker network ls -f dangling=True", &["dangling=True"]),
        n.refuses("docker volume prune -f --filter all=yes", &["all=yes"]),
        n.refuses("docker ps -f publish=80:80", &["publish=80:80"]),
        n.prints("docker volume ls -qf dangling=true", "unused"),
        n.prints("docker volume ls -qf dangling=False", "used"),
        n.prints("docker volume ls -qf 'name=^used$'", "used"),
        n.prints("docker ps -af volume=$PWD --format {{.Names}}", "box"),
        n.prints(&format!(r#"{CURL} {with_slash} | grep -o '"Name":"\w*"'"#), r#""Name":"none""#),
    ])
}

fn a_volume_without_its_directory_is_removed(n: &Node<'_>) -> Result<()> {
    let volumes = n.c.lab.places().state_dir(NODE).join("volumes");
    n.ok("for name in gone lost whole; do docker volume create $name; done")?;
    n.ok("docker create --name box -v held:/data busybox")?;
    n.ok(&format!("cd {}; rm -r gone held lost", volumes.display()))?;

    n.ok("docker volume rm -f gone; docker rm box; docker volume prune -af")?;
    n.prints("docker volume ls -q", "")
}

/// The root of a lab's machine is not shared, as that of a real one is, so a shared disk stands in.
fn a_bind_of_the_root_shows_later_mounts(n: &Node<'_>) -> Result<()> {
    let on_node = |script: &str| {
        let script = format!("cd {}; {script}", n.scratch().display());
        n.c.on(NODE, &["sh", "-ec", &script])?.ok()
    };
    on_node("mkdir disk; mount -t tmpfs --make-shared none disk; mkdir disk/late")?;
    n.ok("docker run -d --name box -v /:/host:ro -v /:/own:ro,rprivate -v $PWD:/near $SERVER")?;

    on_node("mount -t tmpfs none disk/late; echo word >disk/late/file")?;
    all([
        n.prints("docker exec box cat /host$PWD/disk/late/file", "word"),
        n.prints("docker exec box ls /own$PWD/disk/late; docker exec box ls /near/disk/late", ""),
        on_node("umount -l disk").map(drop),
    ])
}

fn an_id_comes_before_a_name(n: &Node<'_>) -> Result<()> {
    join::init(n.c, NODE)?;

    // Local networks are ordered by their random ids, so one round could pass by luck.
    let networks = "for driver in overlay bridge bridge bridge bridge; do
            id=$(docker network create -d $driver first)
            second=$(docker network create $id)
            docker network rm $id $second
        done";
    let images = "id=$(tar -cT /dev/null | docker import -); docker tag busybox $id
        test $(docker image inspect -f {{.Id}} $id) = $id
        docker rmi $id | grep Deleted; docker rmi $id";
    all([networks, images].map(|script| n.ok(script).map(drop)))
}

fn a_created_container_has_its_working_directory(n: &Node<'_>) -> Result<()> {
    n.ok("mkdir host; echo word >file")?;

    let copies = ["", "-v /project"].map(|mount| {
        let script = format!(
            "box=$(docker create -w /project/src {mount} busybox cat file)
            docker cp file $box:/project/src/; docker start -a $box"
        );
        n.prints(&script, "word")
    });
    all(copies)?;

    n.ok("docker create --name box -w /project/src -v $PWD/host:/project busybox")?;
    n.prints("docker cp box:/project copy; ls host", "")
}

fn links_name_both_ends(n: &Node<'_>) -> Result<()> {
    n.ok("id=$(docker run -d --name db $SERVER)
        docker create --name app --link db:sql --link $id:other busybox")?;

    n.prints("docker inspect -f {{.HostConfig.Links}} app", "[/db:/app/sql /db:/app/other]")?;

    n.ok("docker rename db pg")?;
    n.prints("docker inspect -f {{.HostConfig.Links}} app", "[/pg:/app/sql /pg:/app/other]")
}

fn log_collectors_find_names_but_no_environment(n: &Node<'_>) -> Result<()> {
    let id = n.ok("docker run -d --name app -l tier=web -e KEY=hidden busybox echo hidden")?;
    n.ok("docker run -d --name collector -v /var/lib/docker/containers:/logs:ro $SERVER")?;

    let read = format!(
        r#"docker exec collector cat /logs/{id}/config.v2.json |
            grep -oE 'hidden|"(Image|tier|Name)":"[/a-z]*"'"#
    );
    n.prints(&read, r#""Image":"busybox" "tier":"web" "Name":"/app""#)?;

    n.prints(&format!("docker exec collector cat /logs/{id}/config.v2.json | wc -l"), "1")?;
    n.ok(&format!("docker exec collector cat /logs/{id}/config.v2.json | grep -w Env"))?;

    n.ok("docker rename app shop")?;
    n.prints(&read, r#""Image":"busybox" "tier":"web" "Name":"/shop""#)?;

    n.ok(&format!("docker rm -f shop; docker exec collector test ! -e /logs/{id}")).map(drop)
}

fn cni_attaches_only_a_container_without_networks(n: &Node<'_>) -> Result<()> {
    join::init(n.c, NODE)?;
    n.ok("docker network create -d overlay --attachable app")?;
    n.serve("pod", "--network none")?;
    n.serve("peer", "--network app")?;

    let plugin = n.c.lab.meshctl().with_file_name("mesh-cni");
    let socket = n.c.lab.places().socket(NODE);
    let config = serde_json::json!({
        "cniVersion": "1.0.0", "name": "app", "type": "mesh-cni", "socket": socket,
    });
    let add = |name: &str| -> Result<String> {
        let netns = n.inspect(name, "NetworkSettings.SandboxKey")?;
        Ok(format!(
            "CNI_COMMAND=ADD CNI_CONTAINERID={name} CNI_NETNS={netns} CNI_IFNAME=net0 CNI_PATH=/ \
             {} <<<'{config}' >&2",
            plugin.display()
        ))
    };
    n.refuses(&add("peer")?, &["belongs to container peer"])?;
    n.ok(&add("pod")?)?;
    n.reaches("peer", "pod", "pod")?;

    n.ok("docker network disconnect none pod")?;
    n.refuses("docker network connect bridge pod", &["mesh-cni"])?;
    n.c.lab.restart_daemon_with(NODE, &[])?;
    n.reaches("peer", "pod", "pod")?;

    n.ok("docker rm -f pod peer")?;
    n.soon_prints("docker network rm app", "app")
}
