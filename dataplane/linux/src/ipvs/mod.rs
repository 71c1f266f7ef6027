//! IPVS as the balancer of published ports, in a network namespace of its own.
//!
//! `mesh_dataplane::ipvs` computes the desired IPVS table. The host's own IPVS table is never read
//! or changed. If IPVS cannot be set up, that is reported as a [`Problem`] and does not fail the
//! reconciliation. The BPF programs choose the backends until it is resolved.

mod message;
mod namespace;
mod table;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use mesh_dataplane::{
    Desired,
    ipvs::{self, Step, Table, TooLarge},
};

pub(crate) use self::namespace::is_outer_end;
use self::{namespace::Namespace, table::Kernel};
use crate::{error::OpError, netlink::Socket, netns::Netns};

/// The delay before IPVS is retried after a problem. Each attempt may run `modprobe`.
const RETRY: Duration = Duration::from_secs(5);

/// Why IPVS is not in use, and how to fix that.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Problem {
    #[error(
        "the kernel has no IPVS: install its module and run `modprobe ip_vs`, or set `balancer` in \
         meshd.toml to `ebpf`"
    )]
    NoModule,
    #[error("IPVS has no scheduler {0}: install its module and run `modprobe ip_vs_{0}`")]
    NoScheduler(String),
    #[error(
        "the network namespace {0} does not belong to this node: remove it with \
         `ip netns delete {0}`, or set `ipvs_netns` in meshd.toml to another name"
    )]
    Foreign(String),
    #[error(transparent)]
    TooLarge(#[from] TooLarge),
    #[error("cannot {what}: {source}")]
    Failed { what: String, source: OpError },
}

fn cannot<E: Into<OpError>>(what: impl ToString) -> impl FnOnce(E) -> Problem {
    move |source| Problem::Failed { what: what.to_string(), source: source.into() }
}

/// The changes that one reconciliation made to IPVS.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    pub(crate) applied: Vec<String>,
    /// How many of the changes were repairs.
    pub(crate) healed: usize,
    /// Whether IPVS was in use before this reconciliation.
    was_in_use: bool,
}

impl Changes {
    /// Records a change to the setup that does not depend on the published ports, such as IPVS's
    /// namespace or veth pair. If IPVS was already in use, the change counts as a repair.
    fn record_setup(&mut self, what: String) {
        self.applied.push(what);
        self.healed += usize::from(self.was_in_use);
    }
}

/// The node's own network namespace, as opposed to IPVS's, and a netlink socket in it. The calling
/// thread must be allowed to switch namespaces.
pub(crate) type Node<'a> = (&'a Netns, &'a mut Socket);

/// A node's IPVS.
#[derive(Debug)]
pub(crate) struct Ipvs {
    /// The name of IPVS's namespace.
    name: String,
    namespace: Option<Namespace>,
    kernel: Option<Kernel>,
    /// The desired state of the last reconciliation, and the IPVS table that was written for it.
    written: Option<(Arc<Desired>, Arc<Table>)>,
    /// Why IPVS is not in use, and when that was detected.
    problem: Option<(Problem, Instant)>,
    /// Whether all IPVS state is gone, including any that an earlier daemon left.
    removed: bool,
}

impl Ipvs {
    pub(crate) fn new(name: String) -> Self {
        Self { name, namespace: None, kernel: None, written: None, problem: None, removed: false }
    }

    pub(crate) fn problem(&self) -> Option<&Problem> {
        self.problem.as_ref().map(|(problem, _)| problem)
    }

    /// Returns the index of the veth to IPVS's namespace, if an earlier daemon left one.
    pub(crate) fn existing_link(node: &mut Socket) -> Option<u32> {
        namespace::outer(node).ok().flatten().map(|link| link.index)
    }

    /// Reconciles IPVS with `desired`. If IPVS is then ready to balance, returns the index of the
    /// veth that leads to its namespace.
    pub(crate) fn reconcile(
        &mut self,
        (node_netns, node): Node,
        desired: &Arc<Desired>,
        changes: &mut Changes,
    ) -> Option<u32> {
        if self.problem.as_ref().is_some_and(|(_, found)| found.elapsed() < RETRY) {
            return None;
        }
        self.removed = false;
        changes.was_in_use = self.written.is_some();
        let mut result = self.write((node_netns, node), desired, changes);
        if matches!(result, Err(Problem::Failed { .. })) {
            // The failure may come from someone changing IPVS after we read its state. Drop the
            // cache and retry once.
            self.kernel = None;
            result = self.write((node_netns, node), desired, changes);
        }
        let link = result.as_ref().ok().copied();
        self.problem = result.err().map(|problem| (problem, Instant::now()));
        if link.is_none() {
            (self.kernel, self.written) = (None, None);
        }
        link
    }

    fn write(
        &mut self,
        (node_netns, node): Node,
        desired: &Arc<Desired>,
        changes: &mut Changes,
    ) -> Result<u32, Problem> {
        let kernel = match &mut self.kernel {
            Some(kernel) => kernel,
            none => {
                let family = table::family().map_err(cannot("ask the kernel for IPVS"))?;
                none.insert(Kernel::new(family.ok_or(Problem::NoModule)?))
            }
        };
        let wanted = match &self.written {
            Some((from, table)) if Arc::ptr_eq(from, desired) => Arc::clone(table),
            _ => Arc::new(ipvs::table(desired)?),
        };
        let namespace = match &mut self.namespace {
            Some(namespace) => namespace,
            none => none.insert(Namespace::open(&self.name, node_netns)?),
        };
        let pair = namespace.reconcile(&self.name, (node_netns, node), changes)?;
        kernel.reconcile_timeouts(namespace, changes).map_err(cannot("set the IPVS timeouts"))?;
        let held = kernel.read(namespace, pair.inner).map_err(cannot("read IPVS's table"))?;
        for step in ipvs::steps(&wanted, held) {
            kernel.apply(namespace, pair.inner, &step).map_err(|error| refused(&step, error))?;
            changes.applied.push(step.to_string());
            let before = self.written.as_ref().map(|(_, table)| table);
            changes.healed +=
                usize::from(before.is_some_and(|before| step.repairs(before, &wanted)));
        }
        self.written = Some((Arc::clone(desired), wanted));
        Ok(pair.outer)
    }

    /// Removes all IPVS state. Further calls cost nothing.
    pub(crate) fn remove(&mut self, node: Node, changes: &mut Changes) -> Result<(), OpError> {
        if !self.removed {
            *self = Self::new(std::mem::take(&mut self.name));
            namespace::remove(&self.name, node, changes)?;
            self.removed = true;
        }
        Ok(())
    }
}

fn refused(step: &Step, error: OpError) -> Problem {
    match (step, &error) {
        // `ENOENT` means that the scheduler is not installed: the kernel has already tried to load
        // its module.
        (
            Step::AddService(_, scheduler) | Step::SetService(_, scheduler),
            OpError::Netlink(error),
        ) if error.is(libc::ENOENT) => Problem::NoScheduler(scheduler.name.clone()),
        _ => cannot(step)(error),
    }
}
