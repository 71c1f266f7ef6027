//! What a lab persists about itself, so that later commands find it.

use std::{collections::BTreeMap, fs, path::PathBuf};

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use crate::{
    faults::Faults,
    host::{self, Places},
    shape::Layout,
    topology::{self, Member, Topology},
};

/// The options of `lab up`.
#[derive(Debug, Clone)]
pub struct UpOptions {
    /// The number of machines, and the underlay's settings such as its MTU.
    pub topology: Topology,
    /// Whether to form a cluster, or leave that to the user.
    pub cluster: bool,
    /// The `meshctl` binary that runs as each machine's init process. `meshd` must be in the same
    /// directory.
    pub meshctl: PathBuf,
    /// Extra command-line arguments for every node's daemon.
    pub meshd_args: Vec<String>,
    /// Whether to run an image registry, which the nodes use as their mirror for docker.io.
    pub registry: bool,
}

/// The persisted description of a lab. Its namespaces, cgroups and files are not listed, because
/// they are found by the lab's name.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) topology: Topology,
    pub(crate) meshctl: PathBuf,
    pub(crate) meshd: PathBuf,
    /// Overrides `meshd` for individual nodes: maps a node's name to the binary that it runs.
    #[serde(default)]
    pub(crate) other_meshds: BTreeMap<String, PathBuf>,
    pub(crate) meshd_args: Vec<String>,
    /// Extra daemon arguments of individual nodes.
    #[serde(default)]
    pub(crate) node_args: BTreeMap<String, Vec<String>>,
    /// The names of the current nodes.
    pub(crate) nodes: Vec<String>,
    #[serde(default)]
    pub(crate) faults: Faults,
    #[serde(default)]
    pub(crate) layout: Layout,
}

impl Record {
    pub(crate) fn nodes(&self) -> impl Iterator<Item = Member> {
        self.nodes.iter().filter_map(|name| self.layout.node(name))
    }

    pub(crate) fn members(&self) -> Vec<Member> {
        self.nodes().chain(topology::outside()).collect()
    }

    pub(crate) fn read(places: &Places) -> Result<Self> {
        let path = places.record();
        let text = fs::read(&path).with_context(|| format!("read {}", path.display()))?;
        serde_json::from_slice(&text).with_context(|| format!("parse {}", path.display()))
    }

    pub(crate) fn write(&self, places: &Places) -> Result<()> {
        host::write_atomically(&places.record(), &serde_json::to_string_pretty(self)?)
    }
}
