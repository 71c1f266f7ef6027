//! `docker cp`, `diff` and `export`.

use anyhow::Result;

use super::{Node, all, cases};

cases!("files": cp_before_the_first_start, cp_while_running, cp_after_the_end,
    cp_stays_in_the_container, bad_copies_are_refused, diff_lists_only_the_programs_changes,
    export_leaves_mounts_out);

const CREATE: &str = "docker create --name box --network none";

/// Creates a container and runs the script `before`. Then copies a directory into the container's
/// root file system and into its volume, and back out of both.
fn round_trip(n: &Node<'_>, before: &str) -> Result<()> {
    n.ok(&format!("{CREATE} -v /data -u 7:8 $SERVER; {before}"))?;
    n.ok("mkdir in; echo word >in/file; seq 200000 >in/large; ln -s file in/link")?;
    n.ok("docker cp in box:/new; docker cp -a in/. box:/data")?;
    all([
        n.prints("docker cp box:/new one; diff -r --no-dereference in one", ""),
        n.prints("docker cp box:/data/. two; diff -r --no-dereference in two", ""),
        n.prints("docker cp -L box:/new/link three; cat three", "word"),
        n.prints("docker start box; docker exec box cat /new/file /data/file", "box word word"),
        n.prints("docker exec box stat -c %u:%g /new/file /data/file", "0:0 7:8"),
    ])
}

fn cp_before_the_first_start(n: &Node<'_>) -> Result<()> {
    round_trip(n, "")
}

/// The container first looks up the target path, so overlayfs caches it as missing. The copy is
/// then visible only if `docker cp` writes through the container's overlay mount.
fn cp_while_running(n: &Node<'_>) -> Result<()> {
    round_trip(n, "docker start box; docker exec box test ! -e /new")
}

fn cp_after_the_end(n: &Node<'_>) -> Result<()> {
    round_trip(n, "docker start box; docker stop box")
}

/// Symlinks in the container point to a path that exists both on the host and in the container.
/// `docker cp` must resolve them inside the container.
fn cp_stays_in_the_container(n: &Node<'_>) -> Result<()> {
    n.ok(&format!("mkdir host; echo private >host/private; echo new >new; {CREATE} $SERVER"))?;
    n.ok("docker start box; docker exec box mkdir -p $PWD/host")?;
    let links = [("absolute", "$PWD/host"), ("relative", "../../../../../../../../..$PWD/host")];
    all(links.map(|(link, target)| {
        n.ok(&format!("docker exec box busybox ln -s {target} /{link}"))?;
        n.refuses(&format!("docker cp -L box:/{link}/private out"), &["could not find"])?;
        n.ok(&format!("docker cp new box:/{link}/{link}"))?;
        n.prints(&format!("ls host; docker exec box cat $PWD/host/{link}"), "private new")
    }))
}

fn bad_copies_are_refused(n: &Node<'_>) -> Result<()> {
    n.ok(&format!(
        "mkdir host; echo a >a; {CREATE} --read-only -v $PWD/host:/ro:ro -v /rw busybox"
    ))?;
    all([
        n.refuses("docker cp a box:/", &["read-only"]),
        n.refuses("docker cp a box:/ro", &["read-only"]),
        n.refuses("docker cp a box:/rw/no/where", &["/rw/no"]),
        n.refuses("docker cp box:/missing .", &["could not find", "/missing"]),
        n.refuses("seq 999 | docker cp - box:/rw", &["not a tar archive"]),
        n.refuses("tar -cP --transform s,^,../, a | docker cp - box:/rw", &["`..`"]),
        n.prints("docker cp a box:/rw; docker cp box:/rw - | tar -t; ls host", "rw/ rw/a"),
    ])
}

fn diff_lists_only_the_programs_changes(n: &Node<'_>) -> Result<()> {
    n.ok(&format!("{CREATE} busybox sh -c 'rm /etc/group; echo >>/etc/passwd; touch /new'"))?;
    n.prints("docker diff box", "")?;
    n.prints("docker start -a box; docker diff box", "C /etc D /etc/group C /etc/passwd A /new")
}

fn export_leaves_mounts_out(n: &Node<'_>) -> Result<()> {
    n.ok(&format!("{CREATE} -v /data busybox touch /new /data/file; docker start -a box"))?;
    let listed = "docker export box | tar -t | grep -E '^(data/|etc/passwd$|new$|proc/.)'";
    n.prints(listed, "data/ etc/passwd new")
}
