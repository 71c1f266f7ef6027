//! Connects tasks' network namespaces to the data plane, and disconnects them. A [`Lease`] records
//! each attached namespace.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Path, PathBuf},
};

use mesh_dataplane::{Attachment, Hook, Key, NetnsId, Ns, Op, Stray};
use mesh_net_types::{bandwidth::Bandwidth, ids::EndpointId, task::InterfaceSpec};

pub use super::lease::Lease;
use super::{Engine, Report, blocking, lease::limits};
use crate::{
    error::Failure,
    netns::{Netns, NetnsPath},
    netns_cache::TaskCache,
};

/// Why interfaces could not be attached. The failed request leaves nothing behind.
#[derive(Debug, thiserror::Error)]
pub enum AttachError {
    /// The namespace cannot be opened.
    #[error("cannot open the network namespace {}: {source}", path.display())]
    Netns {
        /// The namespace's path.
        path: PathBuf,
        /// The underlying error. The message quotes it, so it is not the error's `source()` too.
        r#source: io::Error,
    },
    /// The request is inconsistent, or conflicts with a namespace that is already attached.
    #[error("{0}")]
    Invalid(String),
    /// The kernel refused.
    #[error("cannot plug into {}: {}", path.display(), reasons.join("; "))]
    Failed {
        /// The namespace's path.
        path: PathBuf,
        /// One sentence per failure.
        reasons: Vec<String>,
    },
}

impl Report {
    /// Returns `lease` if its namespace was attached successfully. Otherwise returns the failures
    /// in this report that affect it. `senders` are the interfaces with an outgoing address.
    fn result_for(
        &self,
        lease: Lease,
        before: &[Lease],
        senders: &BTreeSet<EndpointId>,
        limit_failures: &BTreeMap<NetnsId, String>,
    ) -> Result<Lease, AttachError> {
        let endpoints = lease.interfaces.iter().map(|i| i.endpoint).collect();
        let same_netns = before.iter().filter(|old| same(old, &lease));
        let attached = same_netns.flat_map(|old| &old.interfaces).map(|spec| spec.endpoint);
        let adds_interface = !BTreeSet::from_iter(attached).is_superset(&endpoints);

        let concerns_lease = |failure: &&Failure| match &failure.key {
            None => self.applied.is_empty(),
            Some(Key::Vlan(name)) => {
                lease.interfaces.iter().flat_map(|it| &it.parent).any(|it| it.link == *name)
            }
            Some(Key::Nft(_)) => adds_interface && !senders.is_disjoint(&endpoints),
            Some(key) => concerns(key, lease.netns, &endpoints),
        };
        let mut reasons: Vec<String> = self
            .failures
            .iter()
            .filter(concerns_lease)
            .map(|failure| failure.message.clone())
            .collect();

        // No interface is added without its limit. A running task keeps those that it has, and the
        // rounds go on reporting the failure.
        if adds_interface && let Some(failure) = limit_failures.get(&lease.netns) {
            reasons.push(failure.clone());
        }

        if reasons.is_empty() {
            Ok(lease)
        } else {
            Err(AttachError::Failed { path: lease.path, reasons })
        }
    }
}

/// The tasks' namespaces.
#[derive(Debug)]
pub(super) struct Tasks {
    pub(super) leases: Vec<Lease>,
    /// The task namespaces that are being detached, and still have to be cleaned up.
    leaving: Vec<Lease>,
    /// The cached state of the tasks' namespaces.
    pub(super) cache: TaskCache,
    /// The bandwidth limits that the last round wanted.
    pub(super) limits: BTreeMap<NetnsId, Bandwidth>,
    /// Why that round could not set some of them.
    pub(super) limit_failures: BTreeMap<NetnsId, String>,
}

impl Tasks {
    pub(super) fn new() -> Self {
        Self {
            leases: Vec::new(),
            leaving: Vec::new(),
            cache: TaskCache::new(),
            limits: BTreeMap::new(),
            limit_failures: BTreeMap::new(),
        }
    }

    /// Opens the task namespaces that are attached or being detached, skipping those that no longer
    /// exist.
    pub(super) fn open(&self) -> BTreeMap<NetnsId, Netns> {
        let leases = self.leases.iter().chain(&self.leaving);
        leases.filter_map(|lease| Some((lease.netns, open_netns(lease)?))).collect()
    }

    /// Returns the leases whose namespace is gone, meaning that it is not in `tasks`.
    pub(super) fn gone(&self, tasks: &BTreeMap<NetnsId, Netns>) -> Vec<Lease> {
        self.leases.iter().filter(|lease| !tasks.contains_key(&lease.netns)).cloned().collect()
    }

    /// What the desired state needs of the leases whose namespace is in `tasks`.
    pub(super) fn attachments(&self, tasks: &BTreeMap<NetnsId, Netns>) -> Vec<Attachment> {
        let live = self.leases.iter().filter(|lease| tasks.contains_key(&lease.netns));
        let attachment = |lease: &Lease| Attachment {
            netns: lease.netns,
            interfaces: lease.interfaces.clone(),
            closed: lease.closed,
        };
        live.map(attachment).collect()
    }

    fn check(&self, lease: &Lease) -> Result<(), AttachError> {
        let invalid = |text: String| Err(AttachError::Invalid(text));
        let mut names = BTreeSet::new();
        for interface in &lease.interfaces {
            let name = &interface.ifname;
            let is_valid = !name.is_empty()
                && name.len() < 16
                && name != "lo"
                && name.bytes().all(|b| b.is_ascii_graphic() && b != b'/' && b != b':');
            if !is_valid {
                return invalid(format!("`{name}` is not a valid network interface name"));
            }
            if !names.insert(name) {
                return invalid(format!("two interfaces are named `{name}`"));
            }
            let conflict = self.leases.iter().find(|existing| {
                existing.netns != lease.netns
                    && existing.interfaces.iter().any(|i| i.endpoint == interface.endpoint)
                    && open_netns(existing).is_some()
            });
            if let Some(existing) = conflict {
                let (id, path) = (interface.endpoint, existing.path.display());
                return invalid(format!("endpoint {id} is plugged into {path}: detach it first"));
            }
        }
        Ok(())
    }

    /// Drops the cached state of the task namespaces that these operations change.
    pub(super) fn forget_changed(&mut self, ops: &[Op]) {
        let all = || self.leases.iter().chain(&self.leaving);
        let netns_by_endpoint: BTreeMap<EndpointId, NetnsId> = match ops {
            [] => BTreeMap::new(),
            _ => all()
                .flat_map(|lease| lease.interfaces.iter().map(|i| (i.endpoint, lease.netns)))
                .collect(),
        };
        let task = |key: &Key| match (task_of(key), key.veth()) {
            (None, Some(endpoint)) => netns_by_endpoint.get(&endpoint).copied(),
            (task, _) => task,
        };

        let changed: BTreeSet<NetnsId> = ops.iter().filter_map(|op| task(op.key())).collect();
        for netns in changed {
            self.cache.forget(netns);
        }
    }
}

impl Engine {
    /// Takes over the namespaces that an earlier daemon had attached, from their persisted leases.
    pub fn restore(&mut self, leases: Vec<Lease>) {
        self.tasks.limits = limits(&leases);
        self.tasks.leases = leases;
    }

    /// The attached task namespaces, each with its interfaces.
    #[must_use]
    pub fn leases(&self) -> &[Lease] {
        &self.tasks.leases
    }

    /// Creates a task's interfaces in its namespace. On return they are up, and have their BPF
    /// programs and map entries. Repeating the call changes nothing. The task should start once
    /// [`Engine::is_swept`].
    ///
    /// # Errors
    /// See [`AttachError`]. A failed call leaves nothing behind.
    pub async fn attach(
        &mut self,
        netns: &NetnsPath,
        interfaces: &[InterfaceSpec],
    ) -> Result<Lease, AttachError> {
        let mut results = self.attach_all(&[(netns.to_owned(), interfaces.to_vec())]).await;
        results.pop().unwrap_or_else(|| Err(AttachError::Invalid("the request is empty".into())))
    }

    /// Like [`Engine::attach`] for several namespaces, at little more than the cost of one. Returns
    /// one result per namespace, in the same order.
    pub async fn attach_all(
        &mut self,
        wanted: &[(PathBuf, Vec<InterfaceSpec>)],
    ) -> Vec<Result<Lease, AttachError>> {
        blocking(|| self.attach_now(wanted)).unwrap_or_else(|error| {
            let reasons = vec![error.to_string()];
            let failed = |path: &PathBuf| AttachError::Failed {
                path: path.clone(),
                reasons: reasons.clone(),
            };
            wanted.iter().map(|(path, _)| Err(failed(path))).collect()
        })
    }

    fn attach_now(
        &mut self,
        wanted: &[(PathBuf, Vec<InterfaceSpec>)],
    ) -> Vec<Result<Lease, AttachError>> {
        let before = self.tasks.leases.clone();
        let leases: Vec<_> =
            wanted.iter().map(|(path, interfaces)| self.add_lease(path, interfaces)).collect();
        let report = self.round_now();
        self.introduce_routers(&before);

        let senders = self.local_senders();
        let results: Vec<_> = leases
            .into_iter()
            .map(|lease| report.result_for(lease?, &before, &senders, self.limit_failures()))
            .collect();
        let failed: BTreeSet<&Path> = wanted
            .iter()
            .zip(&results)
            .filter(|(_, result)| matches!(result, Err(AttachError::Failed { .. })))
            .map(|((path, _), _)| path.as_path())
            .collect();
        if !failed.is_empty() {
            let is_failed = |lease: &Lease| failed.contains(lease.path.as_path());
            let all = std::mem::take(&mut self.tasks.leases);
            (self.tasks.leaving, self.tasks.leases) = all.into_iter().partition(is_failed);
            // Roll the failed namespaces back to the interfaces that they had before this call.
            self.tasks.leases.extend(before.into_iter().filter(is_failed));
            self.round_now();
            self.tasks.leaving.clear();
        }
        let round_failed =
            report.applied.is_empty() && report.failures.iter().any(|f| f.key.is_none());
        if wanted.len() == 1 || round_failed {
            return results;
        }
        // A request may have failed only because of another request in the batch, or because of an
        // unrelated error. So retry each failed request alone.
        let retry_alone =
            |(result, request): (Result<Lease, AttachError>, &(PathBuf, Vec<_>))| match result {
                Err(AttachError::Failed { .. }) => {
                    self.attach_now(std::slice::from_ref(request)).pop().unwrap_or(result)
                }
                result => result,
            };
        results.into_iter().zip(wanted).map(retry_alone).collect()
    }

    /// Validates a request to attach a namespace, and records it as a [`Lease`]. The next
    /// reconciliation creates the interfaces.
    fn add_lease(
        &mut self,
        path: &Path,
        interfaces: &[InterfaceSpec],
    ) -> Result<Lease, AttachError> {
        let open = Netns::open(path);
        let failed = |source| AttachError::Netns { path: path.to_owned(), source };
        let netns = open.map_err(failed)?.id();
        let endpoints: BTreeSet<EndpointId> = interfaces.iter().map(|i| i.endpoint).collect();
        // A restarted daemon attaches all tasks again. Copy `closed` from the task's existing
        // lease, or a task that is stopping would get new flows again.
        let closed = self.tasks.leases.iter().any(|existing| {
            let same = |interface: &InterfaceSpec| endpoints.contains(&interface.endpoint);
            existing.closed && existing.netns == netns && existing.interfaces.iter().all(same)
        });
        let lease = Lease { path: path.to_owned(), netns, interfaces: interfaces.to_vec(), closed };
        self.tasks.check(&lease)?;
        for interface in interfaces {
            let mut attached = self.tasks.leases.iter().flat_map(|it| &it.interfaces);
            // A running container outlasts its parent, also across a restart of the daemon.
            if let Some(parent) = &interface.parent
                && attached.all(|it| it.endpoint != interface.endpoint)
            {
                self.host.forget_tables();
                self.check_parent(parent).map_err(AttachError::Invalid)?;
            }
        }
        // Drop any cached state for this id: it may describe a deleted namespace that had the same
        // inode number.
        self.tasks.cache.forget(netns);
        self.tasks.leases.retain(|existing| existing.netns != netns);
        self.tasks.leases.push(lease.clone());
        Ok(lease)
    }

    /// Stops sending new flows to the endpoints in `lease`, wherever the client is. Existing flows
    /// continue. Use it for a task that is about to stop. An unknown lease changes nothing.
    pub async fn close(&mut self, lease: &Lease) -> Report {
        for existing in self.tasks.leases.iter_mut().filter(|existing| same(existing, lease)) {
            existing.closed = true;
        }
        self.follow().await
    }

    /// Detaches the interfaces that `lease` lists from their namespace. A lease that the engine
    /// does not have is ignored.
    pub async fn detach(&mut self, lease: &Lease) -> Report {
        self.detach_all(std::slice::from_ref(lease)).await
    }

    /// Like [`Engine::detach`] for several leases, in one reconciliation.
    pub async fn detach_all(&mut self, leases: &[Lease]) -> Report {
        let is_released = |existing: &Lease| leases.iter().any(|lease| same(existing, lease));
        (self.tasks.leaving, self.tasks.leases) =
            std::mem::take(&mut self.tasks.leases).into_iter().partition(is_released);
        let report = self.follow().await;
        self.tasks.leaving.clear();
        report
    }
}

/// Whether two leases are for the same namespace. The paths are compared too, because the kernel
/// reuses the inode numbers of deleted namespaces.
fn same(existing: &Lease, lease: &Lease) -> bool {
    existing.netns == lease.netns && existing.path == lease.path
}

/// Opens the lease's namespace, if it still exists.
pub(super) fn open_netns(lease: &Lease) -> Option<Netns> {
    Netns::open(&lease.path).ok().filter(|netns| netns.id() == lease.netns)
}

/// Whether the object `key` is needed to attach `endpoints` to the namespace `netns`.
fn concerns(key: &Key, netns: NetnsId, endpoints: &BTreeSet<EndpointId>) -> bool {
    match key {
        Key::Endpoint(endpoint) | Key::FixedMac(endpoint) => endpoints.contains(endpoint),
        Key::HostRoute(_) => true,
        key => {
            task_of(key) == Some(netns)
                || key.veth().is_some_and(|endpoint| endpoints.contains(&endpoint))
        }
    }
}

/// Returns the task namespace that an object is in, if its key names one.
fn task_of(key: &Key) -> Option<NetnsId> {
    match key {
        Key::Sysctl { ns: Ns::Task(netns), .. }
        | Key::Stray(Ns::Task(netns), Stray::Link { .. })
        | Key::Loopback(netns)
        | Key::Route(netns, ..)
        | Key::ReplyRule(netns, ..)
        | Key::Hook(Hook::TaskLo(netns)) => Some(*netns),
        _ => None,
    }
}
