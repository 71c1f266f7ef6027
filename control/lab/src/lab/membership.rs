//! Adds nodes to a running lab, and removes them.

use std::fs;

use anyhow::{Context, Result, bail, ensure};

use super::Lab;
use crate::{
    cluster,
    host::{self, DirLock},
    init, machine, preflight, provider,
    record::Record,
    shape::Shape,
    topology::{MANAGERS_MAX, Member, Role, WORKERS_MAX},
};

impl Lab {
    /// Adds a node under the first free name. If the lab has a cluster, joins the node to it and
    /// waits until the node is Ready.
    ///
    /// # Errors
    /// When the lab is full, the cluster has no majority, or the node does not come up.
    pub fn add_node(&self, role: Role, meshd_args: Vec<String>) -> Result<Member> {
        self.add_shaped_node(role, &Shape::Flat, meshd_args)
    }

    /// Like [`Self::add_node`], but `shape` says how the node is attached to the underlay.
    ///
    /// # Errors
    /// As [`Self::add_node`]. It also fails if the host or the lab's underlay does not support
    /// `shape`.
    pub fn add_shaped_node(
        &self,
        role: Role,
        shape: &Shape,
        meshd_args: Vec<String>,
    ) -> Result<Member> {
        let (letter, max) = match role {
            Role::Manager => ('m', MANAGERS_MAX),
            Role::Worker => ('w', WORKERS_MAX),
            Role::Client | Role::Router => bail!("a lab has one client and one router"),
        };
        let _lock = DirLock::wait(&self.places.run)?;
        let mut record = Record::read(&self.places)?;
        let others: Vec<_> = record.nodes().collect();
        let free = (1..=max).map(|number| format!("{letter}{number}"));
        let node = free
            .filter(|name| !record.nodes.contains(name))
            .filter_map(|name| Member::named(&name))
            .find(|node| !record.layout.holds_number_of(node))
            .with_context(|| {
                format!("lab {} already has the maximum of {max} {}s", self.name, role.as_str())
            })?;
        record.layout.add(&node, shape, record.topology.underlay)?;
        let node = record.layout.node(&node.name).unwrap_or(node);
        if *shape != Shape::Flat {
            preflight::check(&record.meshd, &record.layout)?;
        }
        let in_cluster = others.iter().any(|other| cluster::is_in_cluster(&self.places, other));
        let manager = cluster::find_manager(&self.places, &others);
        ensure!(
            manager.is_some() || !in_cluster,
            "no manager of lab {} has a quorum, so no node can join. Nothing was changed",
            self.name
        );
        record.nodes.push(node.name.clone());
        record.node_args.insert(node.name.clone(), meshd_args);
        record.nodes.sort_by_key(|name| Member::named(name).map(|node| node.address));
        record.write(&self.places)?;
        init::update_hosts(&self.places, &record)?;
        machine::boot(&self.record.meshctl, &self.name, &self.places, &node.name)?;
        self.connect(&node)?;
        self.start_daemon(&node, &[])?;
        if let Some(manager) = manager {
            cluster::join(&self.places, &record, manager, std::slice::from_ref(&node))?;
            cluster::wait_until_ready(&self.places, manager, std::slice::from_ref(&node))?;
        }
        Ok(node)
    }

    /// Removes a node from the cluster, and then deletes its machine, state and logs.
    ///
    /// # Errors
    /// Fails without changing anything if the node does not exist, is the last manager, or no other
    /// manager can remove it. Fails later if the node does not leave, or a resource cannot be
    /// removed.
    pub fn remove_node(&self, node: &str) -> Result<()> {
        let node = self.node(node)?;
        let _lock = DirLock::wait(&self.places.run)?;
        let mut record = Record::read(&self.places)?;
        let others: Vec<_> = record.nodes().filter(|other| *other != node).collect();
        ensure!(
            others.iter().any(|other| other.role == Role::Manager),
            "{} is the last manager of lab {lab}; `meshctl lab down --name {lab}` removes the \
             whole lab",
            node.name,
            lab = self.name
        );
        let in_cluster = std::iter::once(&node).chain(&others);
        if in_cluster.into_iter().any(|member| cluster::is_in_cluster(&self.places, member)) {
            let manager = cluster::find_manager(&self.places, &others).with_context(|| {
                format!("no other manager can remove {}. Nothing was changed", node.name)
            })?;
            let active = cluster::is_in_cluster(&self.places, &node);
            cluster::remove(&self.places, manager, &node, active)?;
        }
        self.clear_machine(&node)?;
        let state = self.places.state_dir(&node.name);
        if state.exists() {
            fs::remove_dir_all(&state).with_context(|| format!("remove {}", state.display()))?;
        }
        for dir in [&self.places.run, &self.places.state] {
            let prefix = format!("{}.", node.name);
            for file in host::list(dir)?.iter().filter(|file| file.starts_with(&prefix)) {
                let path = dir.join(file);
                fs::remove_file(&path).with_context(|| format!("remove {}", path.display()))?;
            }
        }
        record.nodes.retain(|name| *name != node.name);
        record.node_args.remove(&node.name);
        record.faults.forget(&node.name);
        provider::disconnect(&self.name, &self.places, &mut record.layout, &node)?;
        self.apply_faults(&record)?;
        init::update_hosts(&self.places, &record)
    }
}
