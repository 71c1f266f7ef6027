//! Join tokens that expire, used with the stock CLI.

use anyhow::{Result, ensure};

use crate::{
    cases::group,
    cluster::{Cluster, SOON, eventually},
};

group!("tokens": only_a_valid_token_admits_a_node);

fn only_a_valid_token_admits_a_node(c: &Cluster) -> Result<()> {
    let tokens = |flags: &str| c.meshctl("m2", &format!("swarm join-token {flags}"));
    let manager = c.lab.node("m1")?.address;
    let join = |token: &str| c.docker("w1", &format!("swarm join --token {token} {manager}"));
    let leave = || {
        c.docker("w1", "swarm leave")?.ok()?;
        c.docker("m1", "node rm --force w1")?.ok()
    };
    tokens("--uses 0 worker")?.refused(&["--uses"])?;
    tokens("--ttl 0 worker")?.refused(&["--ttl"])?;
    let revoked = tokens("-q --ttl 1h manager")?.ok()?;
    tokens(&format!("--revoke {}", tokens("--list -q")?.ok()?))?.ok()?;
    let (brief, once) = (tokens("-q --ttl 1s worker")?.ok()?, tokens("-q --uses 1 worker")?.ok()?);

    leave()?;
    eventually("one token to be left", SOON, || {
        let listed = tokens("--list --format {{.Role}}:{{.UsesLeft}}")?.ok()?;
        ensure!(listed == "worker:1", "{listed}");
        Ok(())
    })?;
    join(&revoked)?.refused(&["invalid join token"])?;
    join(&brief)?.refused(&["expired"])?;
    join(&once)?.ok()?;
    leave()?;
    join(&once)?.refused(&["used up"])?;
    join(&tokens("-q worker")?.ok()?)?.ok()?;
    c.wait_node("m1", "w1", "Ready")
}
