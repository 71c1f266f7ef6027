//! Reads and caches the rtnetlink state of network namespaces. The node's namespace is read in
//! every reconciliation. A node may have hundreds of tasks, so their namespaces are read only after
//! a change.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    net::IpAddr,
    ops::Bound,
    os::fd::AsFd,
    time::{Duration, Instant},
};

use ipnetwork::IpNetwork;
use mesh_dataplane::{NetnsId, desired::LOOPBACK_IFINDEX};
use mesh_net_types::ids::EndpointId;

use crate::{
    error::OpError,
    netlink::{NetlinkError, Socket},
    netns::Netns,
    notifications::{Notifications, PeerId},
    rtnl::{self, Filter, Link, Route, rules},
};

/// The minimum number of task namespaces that each reconciliation rereads without a change
/// notification.
///
/// The kernel sends no notification for some changes (`accept_ra`, `gso_max_size`), so all
/// namespaces are reread in turn. More are read if that is needed to cover them all within
/// [`ROTATION_PERIOD`].
const REREADS_PER_ROUND: usize = 4;
const ROTATION_PERIOD: Duration = Duration::from_secs(30);
/// The rare rounds of an idle node do not catch up with the rotation.
const ROTATION_SHARE_MAX: f64 = 0.3;

/// The links, addresses and routes of one namespace.
#[derive(Debug, Default)]
pub(crate) struct Tables {
    pub(crate) links: Vec<Link>,
    pub(crate) addresses: Vec<(u32, IpNetwork)>,
    /// The addresses for which duplicate address detection is still running or has failed.
    pub(crate) tentative: BTreeSet<(u32, IpNetwork)>,
    pub(crate) routes: Vec<Route>,
}

impl Tables {
    pub(crate) fn read(socket: &mut Socket) -> Result<Self, NetlinkError> {
        let mut tables = Self { links: rtnl::links(socket)?, ..Self::default() };
        for (index, address, is_tentative) in rtnl::addresses_with_state(socket)? {
            tables.addresses.push((index, address));
            tables.tentative.extend(is_tentative.then_some((index, address)));
        }
        tables.routes = rtnl::routes(socket)?;
        Ok(tables)
    }
}

/// The state of a task's namespace.
#[derive(Debug)]
pub(crate) struct TaskTables {
    /// The id by which netlink notifications refer to this namespace. Without one, the namespace is
    /// read in every reconciliation.
    id: Option<PeerId>,
    pub(crate) tables: Tables,
    /// The sysctls that apply to all links.
    pub(crate) all: Link,
    /// The policy routing rules that mesh added to this namespace, as `(source, destination)`.
    pub(crate) rules: Vec<(IpAddr, IpNetwork)>,
    /// The egress filters of `lo`.
    pub(crate) filters: Vec<Filter>,
    /// The ingress tc filters, by interface index. They are read only if one of the task's
    /// interfaces has a fixed MAC.
    pub(crate) ingress_filters: BTreeMap<u32, Vec<Filter>>,
    /// The result of setting the bandwidth limit, if that was tried since this was read.
    pub(crate) shaped: Option<Result<(), String>>,
}

/// The state of each task's namespace as last read.
#[derive(Debug)]
pub(crate) struct TaskCache {
    /// Netlink notifications that say which namespaces have changed. `None` if subscribing failed,
    /// in which case every update rereads all namespaces.
    notifications: Option<Notifications>,
    tasks: BTreeMap<NetnsId, TaskTables>,
    /// The last namespace that was reread in rotation.
    last_reread: Option<NetnsId>,
    /// When the cache was last updated.
    updated: Instant,
}

impl TaskCache {
    /// Creates an empty cache. The calling thread must be in the node's namespace.
    pub(crate) fn new() -> Self {
        Self {
            notifications: Notifications::open().ok(),
            tasks: BTreeMap::new(),
            last_reread: None,
            updated: Instant::now(),
        }
    }

    /// The time since the last update.
    pub(crate) fn age(&self) -> Duration {
        self.updated.elapsed()
    }

    /// Whether any namespace, including the node's, may have changed since the last update.
    pub(crate) fn has_notifications(&self) -> bool {
        self.notifications.as_ref().is_none_or(Notifications::is_waiting)
    }

    /// Makes the next reconciliation reread a task's namespace. Use it if a new namespace may have
    /// reused this id (an inode number), or after a change for which the kernel sends no
    /// notification.
    pub(crate) fn forget(&mut self, task: NetnsId) {
        self.tasks.remove(&task);
    }

    /// Sets [`TaskTables::shaped`].
    pub(crate) fn mark_shaped(&mut self, task: NetnsId, result: Result<(), String>) {
        if let Some(cached) = self.tasks.get_mut(&task) {
            cached.shaped = Some(result);
        }
    }

    /// Returns a namespace's cached state, if it has been read.
    pub(crate) fn get(&self, task: NetnsId) -> Option<&TaskTables> {
        self.tasks.get(&task)
    }

    /// Reads the namespaces that are new or have changed. `node_netns` is the node's namespace, and
    /// `node` is a socket in it.
    pub(crate) fn update(
        &mut self,
        node_netns: &Netns,
        node: &mut Socket,
        tasks: &mut BTreeMap<NetnsId, TaskNs>,
        with_fixed_macs: &BTreeSet<NetnsId>,
    ) -> Result<(), OpError> {
        let rotation = self.rotation();
        // Leave the cache empty until this update succeeds. A failed update has consumed the
        // netlink notifications that say which namespaces changed, so the next update must reread
        // them all.
        let mut known_tasks = mem::take(&mut self.tasks);
        known_tasks.retain(|id, _| tasks.contains_key(id));
        // Drain the netlink change notifications before reading the namespaces. A change during the
        // read then leaves a notification for the next update.
        let changed = self.notifications.as_mut().and_then(Notifications::take);
        for (id, task) in tasks {
            let known = known_tasks.get(id).and_then(|cached| cached.id);
            let is_unchanged = known
                .zip(changed.as_ref())
                .is_some_and(|(id, notifications)| !notifications.contains(&id));
            if is_unchanged && !rotation.contains(id) {
                continue;
            }
            let peer = match (&self.notifications, known) {
                (Some(_), None) => Some(rtnl::peer_id(node, task.netns.file().as_fd())?),
                (_, known) => known,
            };
            let socket = task.socket(node_netns)?;
            let tables = Tables::read(socket)?;
            let mut ingress_filters = BTreeMap::new();
            for link in tables.links.iter().filter(|_| with_fixed_macs.contains(id)) {
                ingress_filters
                    .insert(link.index, rtnl::filters(socket, link.index, rtnl::INGRESS)?);
            }
            let cached = TaskTables {
                id: peer,
                tables,
                ingress_filters,
                shaped: None,
                all: rtnl::all_links(socket)?,
                rules: rules::list(socket)?,
                filters: rtnl::filters(socket, LOOPBACK_IFINDEX, rtnl::EGRESS)?,
            };
            known_tasks.insert(*id, cached);
        }
        self.tasks = known_tasks;
        Ok(())
    }

    /// Selects the next namespaces to reread in rotation.
    fn rotation(&mut self) -> BTreeSet<NetnsId> {
        let share = mem::replace(&mut self.updated, Instant::now())
            .elapsed()
            .div_duration_f64(ROTATION_PERIOD)
            .min(ROTATION_SHARE_MAX);
        let count = REREADS_PER_ROUND.max((self.tasks.len() as f64 * share).ceil() as usize);
        let after = self.last_reread.map_or(Bound::Unbounded, Bound::Excluded);
        let later = self.tasks.range((after, Bound::Unbounded));
        let rotation: Vec<NetnsId> =
            later.chain(&self.tasks).map(|(id, _)| *id).take(count.min(self.tasks.len())).collect();
        self.last_reread = rotation.last().copied();
        rotation.into_iter().collect()
    }
}

/// A task's network namespace, opened for one reconciliation round.
#[derive(Debug)]
pub(crate) struct TaskNs {
    pub(crate) netns: Netns,
    /// A socket in the namespace, opened on first use.
    socket: Option<Socket>,
    /// The index of each endpoint's veth in this namespace.
    pub(crate) index_of: BTreeMap<EndpointId, u32>,
}

impl TaskNs {
    pub(crate) fn new(netns: Netns) -> Self {
        Self { netns, socket: None, index_of: BTreeMap::new() }
    }

    /// Returns a socket in the namespace.
    pub(crate) fn socket(&mut self, node_netns: &Netns) -> Result<&mut Socket, OpError> {
        let socket = match self.socket.take() {
            Some(socket) => socket,
            None => self.netns.visit(node_netns, Socket::route)?,
        };
        Ok(self.socket.insert(socket))
    }
}
