//! Runs the commands of `tests/guides.txt` through the Docker CLI, in a lab whose nodes have not
//! yet formed a cluster.

use std::{env, fs, path::Path};

use anyhow::{Context, Result, bail, ensure};
use mesh_lab::DaemonSignal;

use super::{containers::push_as, group};
use crate::{
    cluster::{Cluster, SOON, eventually},
    manual::root,
};

group!("guides": every_command_works);

/// Pairs of a test image and the names under which it is pushed. The commands in `tests/guides.txt`
/// use these names.
const IMAGES: [(&str, &str); 4] = [
    ("busybox", "docker/docker-bench-security"),
    ("redis", "redis db"),
    ("postgres", "postgres postgres:15"),
    (
        "nginx",
        "nginx nginx:alpine alpine my-api my-app myapi myapp myapp:v2.0 prometheus \
         prometheus/node-exporter hashicorp/vault",
    ),
];

/// A shell function that adds `--detach` to `docker service` commands. Without that flag, the
/// Docker CLI watches each changed service for five seconds, which adds up to minutes. Setting
/// `MESH_TESTS_ATTACHED` turns the function off.
const DETACHED: &str = r#"docker() { case "$1 $2" in
    "service create" | "service update" | "service scale" | "service rollback")
        command docker "$1" "$2" --detach "${@:3}";;
    *) command docker "$@";;
esac; }"#;

const CONVERGED: &str = "meshctl service ls -q | xargs -r meshctl wait service --timeout 1m";

fn every_command_works(c: &Cluster) -> Result<()> {
    for (image, names) in IMAGES {
        names.split(' ').try_for_each(|name| push_as(c, image, name))?;
    }
    let dir = c.lab.places().state.join("guides");
    fs::create_dir_all(&dir)?;
    let (mut work, mut refused, mut missing, mut failures) = (0, 0, 0, Vec::new());
    let script = fs::read_to_string(root().join("tests/guides.txt"))?.replace("\n    ", " ");
    let mut lines = script.lines().filter(|l| !l.is_empty() && !l.starts_with('#')).peekable();
    while let Some(line) = lines.next() {
        if line == "restart" {
            c.lab.end_daemon("m1", DaemonSignal::Stop)?;
            c.lab.start("m1")?;
            continue;
        }
        let prints = lines.next_if(|next| next.starts_with("> ")).map_or("", |next| &next[2..]);
        let (head, command) = line.split_once(' ').context("a line without a mark")?;
        let (node, mark) = head.split_at(head.len() - 1);
        let node = if node.is_empty() { "m1" } else { node };
        let run = |succeeds| shell(c, node, &dir, command, succeeds, prints);
        let converged = |()| shell(c, "m1", &dir, CONVERGED, true, "");
        let result = match mark {
            "$" => run(true).and_then(converged).map(|()| work += 1),
            "!" => run(false).map(|()| refused += 1),
            "-" => run(false).map(|()| missing += 1),
            "+" => eventually("the command to succeed", SOON, || run(true)),
            _ => bail!("unknown mark: {line}"),
        };
        if let Err(e) = result {
            failures.push(format!("{line}\n  {e:#}"));
            // Stop early: later commands depend on earlier ones, and each would time out.
            if failures.len() == 5 {
                break;
            }
        }
    }
    let failed = failures.len();
    println!("    {work} work, the stock CLI refuses {refused}, mesh {missing}, {failed} fail");
    ensure!(failed == 0, "{}", failures.join("\n"));
    Ok(())
}

fn shell(
    c: &Cluster,
    node: &str,
    dir: &Path,
    command: &str,
    succeeds: bool,
    prints: &str,
) -> Result<()> {
    let detached = if env::var_os("MESH_TESTS_ATTACHED").is_some() { "" } else { DETACHED };
    let script = format!("exec 2>&1; cd {}\n{detached}\n{command}", dir.display());
    let result = c.on(node, &["bash", "-c", &script])?;
    ensure!((result.status == 0) == succeeds, "exit {}: {}", result.status, result.stdout);
    ensure!(result.stdout.contains(prints), "{prints:?} is not in {}", result.stdout);
    Ok(())
}
