//! Starts a cluster of two nodes, prints their states, and removes it. It needs root, and takes the
//! path of `meshctl`.

use std::{env, fs};

use anyhow::{Context, Result, ensure};
use mesh_lab::{Lab, LabName, Topology, UpOptions, down, known_labs};

fn main() -> Result<()> {
    let meshctl = env::args_os().nth(1).context("usage: two_nodes PATH_OF_MESHCTL")?;
    let options = UpOptions {
        topology: Topology { managers: 1, workers: 1, ..Topology::FIVE },
        cluster: true,
        meshctl: fs::canonicalize(meshctl).context("find meshctl")?,
        meshd_args: Vec::new(),
        registry: false,
    };
    let name: LabName = "two-nodes".parse()?;
    ensure!(!known_labs()?.contains(&name), "the lab {name} exists already");
    let result = Lab::up(&name, options, &|step| println!("{step}")).and_then(|lab| print(&lab));
    // A lab outlives its program, even a lab that failed to come up.
    down(&name)?;
    result
}

fn print(lab: &Lab) -> Result<()> {
    let nodes = lab.call("m1", "GET", "/nodes", None)?;
    for node in nodes.as_array().context("the answer is no list")? {
        println!("{} is {}", node["Description"]["Hostname"], node["Status"]["State"]);
    }
    Ok(())
}
