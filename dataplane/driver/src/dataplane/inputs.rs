//! What the driver watches, and passes on to the engine.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
};

use mesh_linux::{AddressWatch, Engine};
use mesh_net_types::{Mtu, NodeNumber, egress::Holders, multicast::Groups};
use tokio::{sync::watch, time::Instant};

use super::{
    leases::Leases,
    name_gate::{NameGate, ResolverStatus},
    withdrawals,
};
use crate::{
    encryption::ForEngine,
    records::{AllRecords, Version},
    throttle::Throttle,
};

/// The multicast groups that each peer has reported, and when.
pub type GroupReports = BTreeMap<NodeNumber, (Groups, Instant)>;

/// An input that is written through the driver's handle, which gets a copy of the sender.
type Channel<T> = (watch::Sender<T>, watch::Receiver<T>);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    Records,
    Peers,
    Addresses,
}

/// The inputs of a driver.
#[derive(Debug)]
pub struct Inputs {
    pub(super) records: AllRecords,
    /// The version of the records that was last passed to the engine.
    pub(super) engine_version: Version,
    name_gate: NameGate,
    /// Nodes that do not answer probes on the unencrypted data path.
    pub(super) withdrawn: watch::Receiver<BTreeSet<NodeNumber>>,
    pub(super) encryptor: ForEngine,
    /// See [`withdrawals::start`].
    patched: watch::Receiver<()>,
    /// See [`Self::watch_addresses`].
    addresses: Option<AddressWatch>,
    pub(super) clear_path_mtu: Channel<BTreeMap<NodeNumber, Mtu>>,
    pub(super) groups: Channel<GroupReports>,
    pub(super) holders: Channel<Option<Holders>>,
    /// Each announced attach holds a receiver of this channel.
    pub(super) expected: watch::Sender<()>,
}

impl Inputs {
    /// Builds the inputs for a node without a membership, which has no tunnels. So all peers that
    /// its records name are withdrawn.
    #[must_use]
    pub fn without_peers(records: AllRecords, resolver: ResolverStatus) -> Self {
        let withdrawn = watch::channel(records.peers()).1;
        let encryptor = ForEngine {
            link: watch::channel(None).1,
            withdrawn: withdrawn.clone(),
            path_mtu: watch::channel(BTreeMap::new()).1,
            attached: watch::Sender::default(),
        };
        Self::new(records, resolver, withdrawn, encryptor)
    }

    pub(crate) fn new(
        records: AllRecords,
        resolver: ResolverStatus,
        withdrawn: watch::Receiver<BTreeSet<NodeNumber>>,
        encryptor: ForEngine,
    ) -> Self {
        Self {
            records,
            engine_version: Version::default(),
            name_gate: NameGate::new(resolver),
            withdrawn,
            encryptor,
            patched: watch::channel(()).1,
            addresses: None,
            clear_path_mtu: watch::channel(BTreeMap::new()),
            groups: watch::channel(BTreeMap::new()),
            holders: watch::channel(None),
            expected: watch::Sender::new(()),
        }
    }

    pub(super) fn start_withdrawals(&mut self, engine: &Engine) -> io::Result<()> {
        self.patched = withdrawals::start(
            engine.withdrawals(),
            self.records.cluster().clone(),
            self.withdrawn.clone(),
            self.encryptor.withdrawn.clone(),
        )?;
        Ok(())
    }

    /// Makes a change of the host's addresses start a round at once, as IPVS needs.
    ///
    /// Until IPVS has a new address, the BPF programs balance it, and choose other backends. So the
    /// connections that have moved here with the address break if they send before that round.
    pub(super) fn watch_addresses(&mut self) -> io::Result<()> {
        self.addresses = Some(AddressWatch::open()?);
        Ok(())
    }

    pub(super) async fn changed(&mut self, throttle: &Throttle) -> Change {
        // If the watch fails, the periodic round still finds the address.
        let address_changed = async { self.addresses.as_ref()?.changed().await.ok() };

        let routine = async {
            tokio::select! {
                () = self.records.changed() => Change::Records,
                Ok(()) = self.withdrawn.changed() => Change::Peers,
                () = self.encryptor.changed() => Change::Peers,
                Ok(()) = self.clear_path_mtu.1.changed() => Change::Peers,
                Ok(()) = self.groups.1.changed() => Change::Peers,
                Some(()) = address_changed => Change::Addresses,
            }
        };

        tokio::select! {
            change = throttle.after_pause(routine) => change,
            Ok(()) = self.patched.changed() => Change::Peers,
            Ok(()) = self.holders.1.changed() => Change::Peers,
        }
    }

    /// See [`Handle::expect_attach`](super::Handle::expect_attach).
    pub(super) fn expects_attach(&self) -> bool {
        self.expected.receiver_count() > 0
    }

    /// Whether the records or the peers' reachability have changed.
    pub(super) fn is_urgent(&self) -> bool {
        self.records.has_changed()
            || self.holders.1.has_changed().unwrap_or(false)
            || self.withdrawn.has_changed().unwrap_or(false)
            || self.encryptor.withdrawn.has_changed().unwrap_or(false)
    }

    pub(super) fn mark_unchanged(&mut self) {
        self.records.mark_unchanged();
        self.withdrawn.mark_unchanged();
        self.patched.mark_unchanged();
        self.encryptor.mark_unchanged();
    }

    pub(super) async fn pass_to(&mut self, engine: &mut Engine, leases: &Leases) {
        let version = self.records.version();
        let records = Arc::clone(&version.records);
        let interfaces = leases.interfaces();
        self.name_gate.pass(&records, interfaces.map(|interface| interface.identity)).await;

        engine.update_records(records, |_| self.records.difference(&self.engine_version, &version));
        self.engine_version = version;

        engine.follow_withdrawn(|| withdrawals::read(&self.withdrawn, &self.encryptor.withdrawn));
        engine.set_encrypted_link(self.encryptor.link.borrow().clone());
        engine.set_path_mtu(self.encryptor.path_mtu.borrow().clone());
        engine.set_clear_path_mtu(self.clear_path_mtu.1.borrow().clone());

        if let Some(holders) = self.holders.1.borrow().clone() {
            engine.set_egress_holders(holders);
        }

        let reports = self.groups.1.borrow().clone().into_iter();
        engine.set_groups(reports.map(|(peer, (groups, _))| (peer, groups)).collect());
    }
}
