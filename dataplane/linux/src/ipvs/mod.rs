//! IPVS as the balancer of published ports, in a network namespace of its own.
//!
//! What it should hold is `mesh_dataplane::ipvs`. The host's own IPVS table is never read or
//! changed. Whatever keeps IPVS from being as it should is a [`Trouble`], not a failure: the
//! programs then choose backends themselves, until it is over.

mod message;
mod place;
mod table;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use mesh_dataplane::{
    Desired,
    ipvs::{self, Step, Table, TooLarge},
};

pub(crate) use self::place::is_outer;
use self::{place::Place, table::Kernel};
use crate::{error::OpError, netlink::Socket, netns::Netns};

/// After a trouble IPVS is tried again so much later: each try may start `modprobe`.
const RETRY: Duration = Duration::from_secs(5);

/// Why IPVS does not serve, and what to do about it.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Trouble {
    #[error(
        "the kernel has no IPVS: install its module and run `modprobe ip_vs`, or set `balancer` in \
         meshd.toml to `ebpf`"
    )]
    NoModule,
    #[error("IPVS has no scheduler {0}: install its module and run `modprobe ip_vs_{0}`")]
    NoScheduler(String),
    #[error(
        "the network namespace {0} is somebody else's: remove it by `ip netns delete {0}`, or set \
         `ipvs_netns` in meshd.toml to another name"
    )]
    Foreign(String),
    #[error(transparent)]
    TooLarge(#[from] TooLarge),
    #[error("cannot {what}: {source}")]
    Failed { what: String, source: OpError },
}

fn cannot<E: Into<OpError>>(what: impl ToString) -> impl FnOnce(E) -> Trouble {
    move |source| Trouble::Failed { what: what.to_string(), source: source.into() }
}

/// What was changed.
#[derive(Debug, Default)]
pub(crate) struct Done {
    pub(crate) applied: Vec<String>,
    /// How much of that was repair.
    pub(crate) healed: usize,
    /// Whether IPVS served before.
    served: bool,
}

impl Done {
    /// Notes a change of what is wanted whatever is published.
    fn own(&mut self, what: String) {
        self.applied.push(what);
        self.healed += usize::from(self.served);
    }
}

/// The node's namespace, and a socket in it. The calling thread must be one that may visit others.
pub(crate) type Node<'a> = (&'a Netns, &'a mut Socket);

/// A node's IPVS.
#[derive(Debug)]
pub(crate) struct Ipvs {
    /// Of its namespace.
    name: String,
    place: Option<Place>,
    kernel: Option<Kernel>,
    /// The table that was written last, and what it was made from.
    written: Option<(Arc<Desired>, Arc<Table>)>,
    /// Why it does not serve, and when that was found.
    trouble: Option<(Trouble, Instant)>,
    /// Nothing of it is there, not of an earlier daemon either.
    removed: bool,
}

impl Ipvs {
    pub(crate) fn new(name: String) -> Self {
        Self { name, place: None, kernel: None, written: None, trouble: None, removed: false }
    }

    pub(crate) fn trouble(&self) -> Option<&Trouble> {
        self.trouble.as_ref().map(|(trouble, _)| trouble)
    }

    /// The link that an earlier daemon sent packets into, if it is there.
    pub(crate) fn link_left(node: &mut Socket) -> Option<u32> {
        place::outer(node).ok().flatten().map(|link| link.index)
    }

    /// Brings IPVS to what `desired` says. The kernel index of the link that leads there, if it
    /// serves.
    pub(crate) fn keep(
        &mut self,
        (home, node): Node,
        desired: &Arc<Desired>,
        done: &mut Done,
    ) -> Option<u32> {
        if self.trouble.as_ref().is_some_and(|(_, found)| found.elapsed() < RETRY) {
            return None;
        }
        self.removed = false;
        done.served = self.written.is_some();
        let mut kept = self.write((home, node), desired, done);
        if matches!(kept, Err(Trouble::Failed { .. })) {
            // Somebody may have changed what was not read in this round, or while it went on.
            self.kernel = None;
            kept = self.write((home, node), desired, done);
        }
        let link = kept.as_ref().ok().copied();
        self.trouble = kept.err().map(|trouble| (trouble, Instant::now()));
        if link.is_none() {
            (self.kernel, self.written) = (None, None);
        }
        link
    }

    fn write(
        &mut self,
        (home, node): Node,
        desired: &Arc<Desired>,
        done: &mut Done,
    ) -> Result<u32, Trouble> {
        let kernel = match &mut self.kernel {
            Some(kernel) => kernel,
            none => {
                let family = table::family().map_err(cannot("ask the kernel for IPVS"))?;
                none.insert(Kernel::new(family.ok_or(Trouble::NoModule)?))
            }
        };
        let wanted = match &self.written {
            Some((from, table)) if Arc::ptr_eq(from, desired) => Arc::clone(table),
            _ => Arc::new(ipvs::table(desired)?),
        };
        let place = match &mut self.place {
            Some(place) => place,
            none => none.insert(Place::open(&self.name, home)?),
        };
        let pair = place.keep(&self.name, (home, node), done)?;
        kernel.keep_timeouts(place, done).map_err(cannot("set IPVS's time-outs"))?;
        let held = kernel.read(place, pair.inner).map_err(cannot("read IPVS's table"))?;
        for step in ipvs::steps(&wanted, held) {
            kernel.apply(place, pair.inner, &step).map_err(|error| refused(&step, error))?;
            done.applied.push(step.to_string());
            let before = self.written.as_ref().map(|(_, table)| table);
            done.healed += usize::from(before.is_some_and(|before| step.repairs(before, &wanted)));
        }
        self.written = Some((Arc::clone(desired), wanted));
        Ok(pair.outer)
    }

    /// Removes all of it. Once that is done it costs nothing.
    pub(crate) fn remove(&mut self, node: Node, done: &mut Done) -> Result<(), OpError> {
        if !self.removed {
            *self = Self::new(std::mem::take(&mut self.name));
            place::remove(&self.name, node, done)?;
            self.removed = true;
        }
        Ok(())
    }
}

fn refused(step: &Step, error: OpError) -> Trouble {
    match (step, &error) {
        // The kernel has tried to load it.
        (Step::AddService(_, by) | Step::SetService(_, by), OpError::Netlink(error))
            if error.is(libc::ENOENT) =>
        {
            Trouble::NoScheduler(by.name.clone())
        }
        _ => cannot(step)(error),
    }
}
