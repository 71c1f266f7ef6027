//! The faults in which something waits: paused or queuing readers, and a stalled disk.

use std::{any::Any, cell::RefCell, collections::BTreeMap};

use anyhow::{Context as _, Result};

use super::traffic::services::EACH;
use crate::{
    cases::stalls::{disk::Frozen, readers::PausedReaders},
    cluster::Cluster,
};

/// The nodes whose state is on a disk that can be frozen.
pub(super) const FREEZABLE: &[&str] = &["m2", "w1"];

thread_local! {
    /// Each node's fault, which lasts until its value is dropped.
    static ACTIVE: RefCell<BTreeMap<&'static str, Box<dyn Any>>> = RefCell::default();
}

pub(super) fn freeze_disk(c: &Cluster, node: &'static str) -> Result<()> {
    keep(node, Frozen::freeze(c, node)?);
    Ok(())
}

/// Fails if a reader gets no output, so no other fault may have begun.
pub(super) fn pause_readers(c: &Cluster, node: &'static str) -> Result<()> {
    let task = c.running(EACH)?.into_iter().find(|task| task.node == node);
    let line = format!("task exec {} -- yes", task.context("the node has no task")?.id);

    keep(node, PausedReaders::start(c, "m2", &line)?);
    Ok(())
}

/// Lets a node's fault last until [`end`].
pub(super) fn keep(node: &'static str, fault: impl Any) {
    ACTIVE.with_borrow_mut(|active| active.insert(node, Box::new(fault)));
}

pub(super) fn end(node: &str) {
    ACTIVE.with_borrow_mut(|active| active.remove(node));
}
