//! Compares the API's responses, and what a container sees, with recordings from Docker Engine.

use std::{fs, path::Path};

use anyhow::{Context, Result, ensure};

use super::{containers::push, group};
use crate::{
    cluster::{Cluster, SOON, eventually, list},
    oracle,
};

group!("oracle": answers_are_those_of_docker, a_container_sees_what_it_sees_in_docker,
    standalone_containers_answer_as_in_docker);

fn answers_are_those_of_docker(c: &Cluster) -> Result<()> {
    push(c, "busybox")?;
    let engine = serde_json::from_str(&read("engine.json")?).context("engine.json")?;
    // Remove what earlier cases left, or it would appear in the responses.
    eventually("the node to be empty", SOON, || {
        c.docker("m1", "system prune --all --force")?.ok()?;
        c.docker("m1", "volume prune --all --force")?.ok()?;
        let holds = c.api("GET", "/system/df")?;
        let held = ["Containers", "Images", "Volumes"].map(|what| list(&holds[what]).len());
        ensure!(held == [0; 3], "{holds}");
        Ok(())
    })?;
    let ours = oracle::ask(&c.lab.places().socket("m1"))?;
    let differences = oracle::differences(&engine, &ours);
    oracle::validate(&differences, &read("differences.txt")?)
}

fn a_container_sees_what_it_sees_in_docker(c: &Cluster) -> Result<()> {
    push(c, "busybox")?;
    let engine = serde_json::from_str(&read("view.json")?).context("view.json")?;
    let ours = oracle::view::ask(&c.lab.places().socket("m1"))?;
    oracle::validate(&oracle::view::differences(&engine, &ours), &read("view-differences.txt")?)
}

fn standalone_containers_answer_as_in_docker(c: &Cluster) -> Result<()> {
    push(c, "busybox")?;
    c.docker("m1", "pull --quiet busybox")?.ok()?;
    let engine = serde_json::from_str(&read("standalone.json")?).context("standalone.json")?;
    let ours = oracle::standalone::ask(&c.lab.places().socket("m1"))?;
    oracle::validate(&oracle::differences(&engine, &ours), &read("standalone-differences.txt")?)
}

fn read(name: &str) -> Result<String> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("oracle").join(name);
    fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))
}
