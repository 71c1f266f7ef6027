//! Attaches network namespaces that other programs created to the cluster's networks, for
//! `mesh-cni`. [`standalone`] containers lease their overlay interfaces here too.
//!
//! The node knows which namespaces exist, and the store knows who owns each address. An attach
//! first leases an interface and then plugs it in, through the same `Plumber` as for tasks. A
//! detach first unplugs the interface and then releases its lease. If either sequence is
//! interrupted, [`Attached::run`] makes the store match the node.

mod addresses;
mod api;
mod error;
pub(crate) mod managers;
mod namespace;
mod standalone;
pub(crate) mod state_file;

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{BuildHasher, RandomState},
    net::IpAddr,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::{StreamExt as _, stream};
use mesh_agent::{AgentHandle, Plumber};
use mesh_api::{Attach, AttachmentKey};
use mesh_control::model::{Attachment, AttachmentSpec, Interface};
use mesh_driver::{dataplane, timer::sleep_aligned};
use mesh_executor::persist::may_block;
use mesh_types::{
    TaskId,
    bandwidth::Bandwidth,
    error_chain,
    record::{RecordSet, Subnet},
    task::{EndpointLease, TaskAssignment},
};
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{Instant, timeout},
};

use self::{
    error::AttachError,
    managers::{ManagerError, Managers},
    namespace::NamespaceState,
    state_file::{Files, Record},
};
use super::plumbing::has_interfaces;
use crate::{node::base::damaged::read_all, options::Options, rpc::messages::AttachmentsRequest};

/// How often to check whether attached network namespaces still exist.
const TICK: Duration = Duration::from_secs(1);
/// How often this node's attachments are compared with the store even if no difference is known.
/// They can diverge unnoticed if a write that timed out is applied late, or if a backup is
/// restored.
const COMPARE_EVERY: Duration = Duration::from_secs(30);
/// How long to wait for a newly leased endpoint to arrive in the revision stream.
const RECORDS_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a detach waits for the managers to release its lease. After that, the release is
/// retried in the background.
const DETACH_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of locks that serialize changes to attachments. A container's id is hashed to pick
/// its lock, so this also bounds the number of concurrent changes.
const LOCK_COUNT: usize = 256;
/// The maximum number of attachment updates in flight to the managers. Sending them concurrently
/// lets the managers write them in one batch.
const UPDATES_MAX: usize = 32;
/// The maximum number of DNS servers per attachment, which is what `resolv.conf` allows. Services
/// have the same limit.
const DNS_SERVERS_MAX: usize = 3;

/// The attachments of this node.
pub(crate) struct Attached {
    /// The attachments by container id.
    all: Mutex<BTreeMap<String, Record>>,
    /// These locks serialize the changes to each attachment. A hash of the container's id picks the
    /// lock.
    locks: Vec<tokio::sync::Mutex<()>>,
    hasher: RandomState,
    /// Set when the store may differ from `all`.
    needs_sync: AtomicBool,
    leaving: AtomicBool,
    containers_changed: watch::Sender<()>,
    boot: String,
    files: Files,
    /// The directory in which clients queue detach requests while the daemon is down. See
    /// [`mesh_api::pending_detaches`].
    detaches: PathBuf,
    managers: Managers,
    records: watch::Receiver<Arc<RecordSet>>,
    plumber: Arc<dyn Plumber>,
    dataplane: dataplane::Handle,
    agent: AgentHandle,
}

impl Attached {
    /// Loads the attachments that an earlier daemon persisted.
    pub(crate) fn new(
        options: &Options,
        managers: Managers,
        records: watch::Receiver<Arc<RecordSet>>,
        plumber: Arc<dyn Plumber>,
        dataplane: dataplane::Handle,
        agent: AgentHandle,
    ) -> Self {
        let files = Files(options.state_dir.join(state_file::DIR));
        let all = read_all::<Record>(&files.0, "its container has lost its addresses").into_iter();
        Self {
            all: Mutex::new(
                all.map(|(_, record)| (record.container().to_owned(), record)).collect(),
            ),
            locks: (0..LOCK_COUNT).map(|_| tokio::sync::Mutex::default()).collect(),
            hasher: RandomState::new(),
            needs_sync: AtomicBool::new(true),
            leaving: AtomicBool::new(false),
            containers_changed: watch::Sender::default(),
            boot: namespace::boot(),
            files,
            detaches: mesh_api::pending_detaches(&options.socket),
            managers,
            records,
            plumber,
            dataplane,
            agent,
        }
    }

    /// Lists the namespaces that other runtimes have attached since the machine booted, so that
    /// this daemon's `Plumber` can take them over.
    pub(super) fn plugged(&self) -> Vec<(TaskAssignment, PathBuf)> {
        let all = self.all.lock();
        let of_this_boot =
            all.values().filter(|record| record.boot == self.boot && !record.standalone);
        of_this_boot.map(|record| (record.task(), record.path.clone())).collect()
    }

    /// Removes attachments whose namespace is gone, and keeps the store in sync with this node's
    /// attachments. Runs until aborted.
    pub(crate) async fn run(self: Arc<Self>) {
        self.resume().await;
        // Run both loops concurrently. Each unresponsive manager delays a comparison with the store
        // by seconds, which must not hold up the removal of ended attachments.
        tokio::join!(self.remove_ended(), self.compare_periodically());
    }

    async fn remove_ended(&self) {
        loop {
            self.run_queued_detaches().await;
            let ended = |record: &Record| !record.is_alive(&self.boot);
            self.end_where("its namespace has ended", ended).await;
            sleep_aligned(TICK).await;
        }
    }

    async fn compare_periodically(&self) {
        let mut compared = Instant::now();
        loop {
            let due = compared.elapsed() >= COMPARE_EVERY;
            if (self.needs_sync.swap(false, Ordering::SeqCst) || due) && self.files.is_used() {
                compared = Instant::now();
                if let Err(error) = self.compare().await {
                    tracing::debug!(%error, "cannot compare attachments with the store yet");
                    self.needs_sync.store(true, Ordering::SeqCst);
                }
            }
            sleep_aligned(TICK).await;
        }
    }

    /// Removes all attachments and refuses new ones, for `swarm leave`.
    pub(crate) async fn leave(&self) {
        self.leaving.store(true, Ordering::SeqCst);
        self.disconnect_containers().await;
        self.end_where("the node is leaving", |_| true).await;
        // Ask the managers to release the attachments' leases. If that fails, they are released
        // when the node is removed with `node rm`.
        if self.files.is_used() {
            let _ = timeout(DETACH_TIMEOUT, self.compare()).await;
        }
    }

    /// Whether another runtime has attached the namespace at `path`.
    pub(super) fn has_namespace(&self, path: &Path) -> bool {
        let Ok(id) = namespace::identify(path) else { return false };
        self.all.lock().values().any(|record| record.netns == id && record.boot == self.boot)
    }

    fn get(&self, container: &str) -> Option<Record> {
        self.all.lock().get(container).cloned()
    }

    async fn lock_container(&self, container: &str) -> tokio::sync::MutexGuard<'_, ()> {
        self.locks[self.hasher.hash_one(container) as usize % LOCK_COUNT].lock().await
    }

    /// Restores the attachments after a restart of the daemon. If the previous daemon stopped in
    /// the middle of an attach, that interface is removed. All other interfaces are plugged in
    /// again, as the agent does for tasks.
    async fn resume(&self) {
        let containers: Vec<String> = self.all.lock().keys().cloned().collect();
        let resume = async |container: &String| {
            let _guard = self.lock_container(container).await;
            let Some(record) = self.get(container).filter(|record| record.is_alive(&self.boot))
            else {
                return;
            };
            let result = match record.unfinished.clone() {
                Some(key) => self.unplug(record, &key.interface).await,
                None => self.plug(&record).await,
            };
            if let Err(error) = result {
                tracing::warn!(%error, "cannot restore an attachment");
            }
        };
        futures::future::join_all(containers.iter().map(resume)).await;
    }

    /// Performs the detaches that clients queued while no daemon was answering.
    async fn run_queued_detaches(&self) {
        for (path, key) in read_all::<AttachmentKey>(&self.detaches, "an interface is not detached")
        {
            let _guard = self.lock_container(&key.container).await;
            // If the queued file is gone, another caller did this detach while we waited for the
            // lock. Repeating it could remove a new interface of the same name.
            if !path.exists() {
                continue;
            }
            let result = match self.find(&key) {
                Some((record, _)) => self.unplug(record, &key.interface).await,
                None => Ok(()),
            };
            match result {
                Ok(()) => drop(may_block(|| std::fs::remove_file(path))),
                Err(error) => tracing::warn!(%error, "a queued detach failed, and will be retried"),
            }
        }
    }

    async fn end_where(&self, reason: &str, has_ended: impl Fn(&Record) -> bool) {
        let ended: Vec<String> = self
            .all
            .lock()
            .iter()
            .filter(|(_, record)| has_ended(record))
            .map(|(id, _)| id.clone())
            .collect();
        let end = async |container: &String| {
            let _guard = self.lock_container(container).await;
            if let Some(record) = self.get(container).filter(&has_ended)
                && let Err(error) = self.end(&record, reason).await
            {
                tracing::warn!(task = %record.attachment.id, %error, "cannot remove an attachment");
            }
        };
        // Remove the attachments concurrently, so that the data plane handles many in one
        // reconciliation round.
        futures::future::join_all(ended.iter().map(end)).await;
    }

    /// Compares this node's attachments with their copies in the cluster's store, and sends the
    /// managers an update for each difference.
    async fn compare(&self) -> Result<(), ManagerError> {
        let stored = match self.managers.ask(&AttachmentsRequest::List).await {
            // The managers no longer know this node, and will lease its attachments' addresses to
            // others. So end all attachments.
            Err(ManagerError::Unknown(why)) => {
                self.end_where(&why, |_| true).await;
                return Ok(());
            }
            stored => stored?,
        };
        let stored: BTreeMap<TaskId, Attachment> = stored.into_iter().map(|a| (a.id, a)).collect();
        let differing: BTreeSet<(String, TaskId)> = {
            let all = self.all.lock();
            let own = all.values().map(|record| &record.attachment);
            let same = |attachment: &Attachment| {
                stored.get(&attachment.id)
                    == all.get(&attachment.spec.container).map(|record| &record.attachment)
                    && stored.get(&attachment.id) == Some(attachment)
            };
            let unbound = all.values().filter(|record| record.has_lost_bindings());
            let differing = own.chain(stored.values()).filter(|attachment| !same(attachment));
            let differing = differing.chain(unbound.map(|record| &record.attachment));
            differing.map(|attachment| (attachment.spec.container.clone(), attachment.id)).collect()
        };
        let has_failed = &AtomicBool::new(false);
        let update_store = |(container, id): (String, TaskId)| async move {
            // The list of differences may be stale by now. That is harmless, because `update_store`
            // reads the attachment again under the lock.
            let _guard = self.lock_container(&container).await;
            self.update_store(&container, id)
                .await
                .inspect_err(|_| has_failed.store(true, Ordering::SeqCst))
        };
        // After a failure no new update starts, but running updates finish.
        let differing =
            differing.into_iter().take_while(move |_| !has_failed.load(Ordering::SeqCst));
        let results =
            stream::iter(differing).map(update_store).buffer_unordered(UPDATES_MAX).boxed();
        let results: Vec<_> = results.collect().await;
        results.into_iter().collect()
    }

    /// Writes this node's version of an attachment to the store, or removes the attachment from the
    /// store if this node no longer has it.
    async fn update_store(&self, container: &str, id: TaskId) -> Result<(), ManagerError> {
        let Some(record) = self.get(container).filter(|record| record.attachment.id == id) else {
            return self.managers.ask(&AttachmentsRequest::End { id }).await.map(drop);
        };
        let result = match self.lease(&record).await {
            Ok(new) if new.attachment.leases == record.attachment.leases => self.save(&new),
            // The store returned different leases, so the interfaces must be updated. This happens
            // if detaching a network also ended the lease of the gateway interface `gw0`, or if the
            // store was restored from a backup and had to lease again.
            Ok(new) => {
                self.wait_for_records(&new).await?;
                match self.save(&new) {
                    Ok(()) => self.plug(&new).await,
                    failed => failed,
                }
            }
            Err(ManagerError::Rejected(why)) => self.end(&record, &why.to_string()).await,
            Err(why) => return Err(why),
        };
        if let Err(error) = result {
            tracing::warn!(task = %id, %error, "an attachment differs from the store");
        }
        Ok(())
    }

    /// Writes the attachment's spec to the store, and returns the attachment with its leases.
    async fn lease(&self, record: &Record) -> Result<Record, ManagerError> {
        let (id, spec) = (record.attachment.id, Box::new(record.spec()));
        let stored = self.managers.ask(&AttachmentsRequest::Set { id, spec }).await?.pop();
        let attachment =
            stored.ok_or_else(|| ManagerError::Unavailable("its leases are gone".into()))?;
        Ok(Record { attachment, ..record.clone() })
    }

    fn save(&self, record: &Record) -> Result<(), AttachError> {
        self.all.lock().insert(record.container().to_owned(), record.clone());
        self.files.save(record).map_err(|error| self.write_error(&error))
    }

    fn write_error(&self, error: &std::io::Error) -> AttachError {
        AttachError::Failed(format!("cannot write in {}: {error}", self.files.0.display()))
    }

    async fn plug(&self, record: &Record) -> Result<(), AttachError> {
        if record.standalone {
            self.containers_changed.send_replace(());
            return Ok(());
        }
        let plugged = self.plumber.attach(&record.task(), &record.path).await;
        plugged.map_err(|error| AttachError::Failed(error_chain(&error)))
    }

    /// Removes one of an attachment's interfaces on this node. The cluster's store learns of this
    /// at the next sync with the managers.
    async fn unplug(&self, record: Record, ifname: &str) -> Result<(), AttachError> {
        let rest = record.without(ifname);
        if rest.attachment.spec.interfaces.is_empty() || !rest.is_alive(&self.boot) {
            return self.end(&rest, "it was detached").await;
        }
        self.plug(&rest).await?;
        self.needs_sync.store(true, Ordering::SeqCst);
        self.save(&rest)
    }

    /// Ends an attachment on this node, and removes its interfaces unless they belong to a
    /// standalone container. The cluster's store learns of this at the next sync with the managers.
    async fn end(&self, record: &Record, reason: &str) -> Result<(), AttachError> {
        if !record.standalone {
            let detached = self.plumber.detach(record.attachment.id).await;
            detached.map_err(|error| AttachError::Failed(error_chain(&error)))?;
        }
        self.forget(record, reason);
        Ok(())
    }

    fn forget(&self, record: &Record, reason: &str) {
        let task = record.attachment.id;
        self.files.remove(task);
        self.all.lock().remove(record.container());
        self.needs_sync.store(true, Ordering::SeqCst);
        tracing::info!(%task, path = %record.path.display(), reason, "an attachment ended");
        if record.standalone {
            self.containers_changed.send_replace(());
        }
    }

    fn find(&self, key: &AttachmentKey) -> Option<(Record, mesh_api::Attached)> {
        let record = self.get(&key.container)?;
        let described = record.api_interfaces().find(|described| described.key == *key)?;
        Some((record, described))
    }

    async fn add(
        &self,
        request: Attach,
        limit: Bandwidth,
    ) -> Result<mesh_api::Attached, AttachError> {
        let key = request.key.clone();
        let (address, address6) = addresses::requested(&request, &self.subnets(&key.network))?;
        let mac = request.mac.as_deref().map(str::parse).transpose();
        let mac = mac.map_err(AttachError::Invalid)?;
        if request.dns_servers.len() > DNS_SERVERS_MAX {
            return Err(AttachError::Invalid(format!(
                "too many DNS servers ({}): the limit is {DNS_SERVERS_MAX}",
                request.dns_servers.len()
            )));
        }
        self.run_queued_detaches().await;
        let _guard = self.lock_container(&key.container).await;
        let observed = namespace::inspect(&request.netns, &key.interface).await?;
        // Remove an old attachment of this container if its namespace is gone. One remains if the
        // runtime restarted the container without detaching it.
        if let Some(old) = self.get(&key.container).filter(|old| !old.is_alive(&self.boot)) {
            self.end(&old, "its namespace has ended").await?;
            self.update_store(&key.container, old.attachment.id).await?;
        }
        let before = self.claim(&request, &observed)?;
        if let Some(existing) = before.requests.iter().find(|it| it.key.interface == key.interface)
        {
            // Repeating a request is allowed if its settings are the same. A stored request may
            // lack the bindings of its ports on `0.0.0.0`, so that difference is ignored.
            let lacks_bindings = existing.bindings.is_empty() && !request.bindings.needs_support();
            let bindings = if lacks_bindings { Default::default() } else { request.bindings };
            let old_limit = before.limits.get(&key.interface).copied().unwrap_or_default();
            if old_limit != limit
                || *existing != (Attach { netns: existing.netns.clone(), bindings, ..request })
            {
                return Err(AttachError::Conflict(format!(
                    "container {} already has {} on network {}, with other settings: detach it \
                     first",
                    key.container, key.interface, existing.key.network
                )));
            }
            self.plug(&before).await?;
            return self.verify(&key).await;
        }
        let mut wanted = Record { unfinished: Some(key.clone()), ..before.clone() };
        wanted.attachment.spec.interfaces.push(Interface {
            ifname: key.interface.clone(),
            network: key.network.clone(),
            address,
            address6,
            mac,
            aliases: request.aliases.clone(),
            dotted_hostname: None,
            service: request.service.clone(),
            ports: request.ports.clone(),
            bindings: request.bindings.clone(),
            starting: request.service.is_some(),
        });
        wanted.requests.push(request);
        if !limit.is_unlimited() {
            wanted.limits.insert(key.interface.clone(), limit);
        }
        let _expected = self.dataplane.expect_attach();
        let leased = match self.files.create_dir() {
            Ok(()) => self.lease(&wanted).await.map_err(AttachError::from),
            Err(error) => Err(self.write_error(&error)),
        };
        let (was_leased, first) = (leased.is_ok(), before.requests.is_empty());
        let Err(error) = async { self.finish(leased?, &key).await }.await else {
            return self.verify(&key).await;
        };
        self.needs_sync.store(true, Ordering::SeqCst);
        if first && !was_leased {
            self.all.lock().remove(&key.container);
        } else if was_leased {
            let rollback = match first {
                true => self.end(&before, "it could not be plugged in").await,
                false => self.save(&before).and(self.plug(&before).await),
            };
            if let Err(error) = rollback {
                tracing::warn!(%error, "cannot roll back a failed attachment");
            }
            // Release the lease now, so that a retry finds its address free.
            let _ =
                timeout(DETACH_TIMEOUT, self.update_store(&key.container, before.attachment.id))
                    .await;
        }
        Err(error)
    }

    /// Waits until the revision stream has delivered the endpoints of an attachment's leases.
    ///
    /// By then the node also has the attachment's network policy rules, and the services and other
    /// endpoints of its networks. Those never arrive later than the attachment's own endpoints.
    async fn wait_for_records(&self, record: &Record) -> Result<(), ManagerError> {
        let has = |set: &RecordSet, lease: &EndpointLease| {
            lease.kind.network().is_none_or(|on| set.endpoints.contains_key(&(on, lease.endpoint)))
        };
        let (mut records, leases) = (self.records.clone(), &record.attachment.leases);
        let received = records.wait_for(|set| leases.iter().all(|lease| has(set, lease)));
        if !matches!(timeout(RECORDS_TIMEOUT, received).await, Ok(Ok(_))) {
            return Err(ManagerError::Unavailable("the records did not arrive".into()));
        }
        Ok(())
    }

    /// Plugs in the leased interface. If the interface backs a service, then tells the managers
    /// that it is ready for traffic.
    async fn finish(&self, mut record: Record, key: &AttachmentKey) -> Result<(), AttachError> {
        self.save(&record)?;
        namespace::prepare(&record.path).await?;
        self.wait_for_records(&record).await?;
        self.plug(&record).await?;
        let interfaces = &mut record.attachment.spec.interfaces;
        if interfaces.last_mut().is_some_and(|new| std::mem::take(&mut new.starting)) {
            record = self.lease(&record).await?;
        }
        let (task, path) = (record.attachment.id, record.path.display());
        tracing::info!(%task, network = key.network, %path, "attached a namespace");
        self.save(&Record { unfinished: None, ..record })
    }

    /// The subnets of a network, or none if this node has not received its record.
    fn subnets(&self, name: &str) -> Vec<Subnet> {
        let records = self.records.borrow();
        let network = records.networks.values().find(|it| it.name.eq_ignore_ascii_case(name));
        network.map(|network| network.subnets().collect()).unwrap_or_default()
    }

    /// Returns the attachment of the request's container, or creates one without interfaces.
    ///
    /// Fails if the namespace belongs to another container or task, because plugging it in again
    /// would remove that owner's interfaces. A standalone container without networks has none:
    /// Nomad starts one to hold the namespace that it then passes to CNI.
    fn claim(&self, request: &Attach, observed: &NamespaceState) -> Result<Record, AttachError> {
        let AttachmentKey { container, interface, .. } = &request.key;
        let conflict = |why: String| {
            Err(AttachError::Conflict(format!("cannot attach {}: {why}", request.netns.display())))
        };
        let tasks = self.agent.snapshot();
        let is_same_netns =
            |path: &PathBuf| namespace::identify(path).is_ok_and(|id| id == observed.id);
        let tasks = tasks.tasks.values().chain(tasks.left.values());
        let mut owners = tasks.filter(|task| has_interfaces(&task.assignment));
        if let Some(task) = owners.find(|task| task.netns.as_ref().is_some_and(is_same_netns)) {
            let name = &task.assignment.name;
            return conflict(match task.assignment.standalone {
                Some(_) => format!("it belongs to container {name}; use `docker network connect`"),
                None => format!("it belongs to task {name}; use `service update --network-add`"),
            });
        }
        let mut all = self.all.lock();
        if self.leaving.load(Ordering::SeqCst) {
            return Err(AttachError::Leaving);
        }
        let owns = |record: &&Record| record.netns == observed.id && record.boot == self.boot;
        if let Some(other) = all.values().find(owns).filter(|it| it.container() != container) {
            return conflict(format!(
                "it belongs to container {}; detach that first",
                other.container()
            ));
        }
        let known = all.get(container);
        if let Some(known) = known.filter(|known| known.netns != observed.id) {
            let path = known.path.display();
            return conflict(format!(
                "container {container} is attached in {path}; detach it first"
            ));
        }
        let ours =
            known.is_some_and(|it| it.requests.iter().any(|a| a.key.interface == *interface));
        if observed.links.contains_key(interface) && !ours {
            return conflict(format!(
                "it already has an interface {interface}; choose another name"
            ));
        }
        let fresh = || Record {
            attachment: Attachment {
                id: TaskId::from_bits(rand::random()),
                node: self.managers.node,
                spec: AttachmentSpec {
                    container: container.clone(),
                    name: request.name.clone(),
                    // Add a default route only if no other CNI plugin has set one already.
                    way_out: !observed.has_default_route,
                    interfaces: Vec::new(),
                },
                leases: Vec::new(),
                services: BTreeMap::new(),
            },
            path: request.netns.clone(),
            netns: observed.id,
            boot: self.boot.clone(),
            requests: Vec::new(),
            limits: BTreeMap::new(),
            unfinished: None,
            standalone: false,
        };
        Ok(all.entry(container.clone()).or_insert_with(fresh).clone())
    }

    /// Checks that all of an attachment's interfaces have their leased addresses and MACs. Returns
    /// the API's description of the interface that `key` names.
    async fn verify(&self, key: &AttachmentKey) -> Result<mesh_api::Attached, AttachError> {
        let AttachmentKey { network, container, interface } = key;
        let found = self.find(key).filter(|(record, _)| record.is_alive(&self.boot));
        let (record, described) = found.ok_or_else(|| {
            AttachError::NotFound(format!(
                "container {container} has no {interface} on network {network}: attach it"
            ))
        })?;
        let observed = namespace::inspect(&record.path, interface).await?;
        let (records, leases) = (Arc::clone(&self.records.borrow()), &record.attachment.leases);
        for lease in leases {
            let (ifname, expected) = (lease.ifname(), addresses::expected(lease, leases, &records));
            let has = |address: IpAddr| observed.addresses.contains(&(ifname.clone(), address));
            if !expected.iter().all(|address| has(address.ip()))
                || observed.links.get(&ifname) != Some(&Some(lease.mac()))
            {
                return Err(AttachError::Conflict(format!(
                    "{ifname} of container {container} is not up with {} and {}: another program \
                     changed it, and meshd restores it within seconds",
                    Vec::from_iter(expected.iter().map(ToString::to_string)).join(", "),
                    lease.mac()
                )));
            }
        }
        Ok(mesh_api::Attached { mtu: observed.mtu, ..described })
    }

    async fn remove(&self, key: AttachmentKey) -> Result<(), AttachError> {
        let _guard = self.lock_container(&key.container).await;
        let Some((record, _)) = self.find(&key) else { return Ok(()) };
        let id = record.attachment.id;
        self.unplug(record, &key.interface).await?;
        // Release the lease right away, because the next attachment may need the same address or
        // port.
        let _ = timeout(DETACH_TIMEOUT, self.update_store(&key.container, id)).await;
        Ok(())
    }
}
