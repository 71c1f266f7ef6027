//! The state that a member persists besides its identity, so that it can run without any manager:
//! its addresses, the managers that it knows, and its records.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::{Context, Result};
use mesh_control::{
    level::Level,
    model::{GatewayRange, GossipKeys},
    stream::NeededImages,
};
use mesh_executor::{journal::Journal, persist::write_atomic};
use mesh_types::{
    Encryption, NodeNumber, Revision,
    nat::Nat,
    record::GossipPort,
    record::{Delta, Record, RecordSet},
};
use serde::{
    Deserialize, Serialize,
    de::{DeserializeOwned, IgnoredAny},
};

use crate::rpc::messages::ManagerAddress;

/// A member's addresses, and what it knows about its cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Settings {
    /// The feature level of the meshd that persisted the records. If it is lower than this
    /// daemon's, the records may lack fields that the older meshd did not know.
    #[serde(default)]
    pub(crate) level: Level,
    /// The advertised address with the managers' port.
    pub(crate) address: SocketAddr,
    /// The address at which the node listens for other nodes. `None` means all its addresses.
    #[serde(default)]
    pub(crate) listen: Option<IpAddr>,
    /// The node's tunnel endpoint.
    pub(crate) vtep: IpAddr,
    /// The local addresses, if `address` and `vtep` are public ones behind NAT.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) nat: Option<Nat>,
    /// The interface on which each local address was last seen. If the address disappears, the node
    /// looks for a replacement on that interface.
    #[serde(default)]
    pub(crate) links: BTreeMap<IpAddr, String>,
    /// Addresses from the daemon's configuration that the join command overrode. If the node loses
    /// its address, it never falls back to one of these.
    #[serde(default)]
    pub(crate) overruled: BTreeSet<IpAddr>,
    /// VXLAN's UDP port in this cluster.
    pub(crate) data_path_port: u16,
    /// The gossip port in this cluster.
    #[serde(default, skip_serializing_if = "GossipPort::is_default")]
    pub(crate) gossip_port: GossipPort,
    /// The address range of the tasks' `gw0` interfaces on this node. It is fixed when the node
    /// joins, since running tasks keep their addresses across restarts of meshd.
    #[serde(default)]
    pub(crate) gateway_range: GatewayRange,
    /// The cluster's settings for encrypted networks.
    #[serde(default)]
    pub(crate) encryption: Encryption,
    /// Whether published ports answer on all host interfaces when `publish_on` is not set. Older
    /// releases used only the underlay interface. This is false on nodes that joined under such a
    /// release, so that an upgrade exposes nothing new.
    #[serde(default)]
    pub(crate) publishes_everywhere: bool,
    /// Whether published ports also answer in three places that release 2 did not cover: at
    /// addresses that the host has only through a `local` route, on a macvlan's parent, and on an
    /// uplink without Ethernet headers. This is false on nodes that joined under release 2, so that
    /// an upgrade exposes nothing new.
    #[serde(default)]
    pub(crate) publishes_at_routes: bool,
    /// The gossip keys.
    #[serde(flatten)]
    pub(crate) gossip: GossipKeys,
    /// The last known root certificates that the cluster trusts, in PEM. The last in the list signs
    /// new certificates.
    #[serde(default)]
    pub(crate) roots: Vec<String>,
    /// The last known managers.
    pub(crate) managers: Vec<ManagerAddress>,
    /// Whether a manager reported that this node was removed. This is persisted because a removed
    /// manager's own store never learns of the removal, and after a restart there may be no other
    /// manager to ask.
    #[serde(default)]
    pub(crate) removed: bool,
    /// The shared images that this node keeps, also after a restart without a manager.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) needed_images: NeededImages,
}

impl Settings {
    /// The address that the sockets for connections and gossip bind. Behind NAT, it is the private
    /// address.
    pub(crate) fn local_address(&self) -> IpAddr {
        self.nat.map_or(self.address.ip(), |nat| nat.address)
    }

    /// The address of this machine's tunnel endpoint. Behind NAT, it is the private address.
    pub(crate) fn local_vtep(&self) -> IpAddr {
        self.nat.map_or(self.vtep, |nat| nat.vtep)
    }

    /// Replaces the local addresses. Each advertised address changes with its local address, unless
    /// NAT translates it.
    pub(crate) fn set_local(&mut self, address: IpAddr, vtep: IpAddr) {
        let Some(nat) = &mut self.nat else {
            self.address.set_ip(address);
            self.vtep = vtep;
            return;
        };
        if self.vtep != self.address.ip() {
            self.vtep = vtep;
        }
        (nat.address, nat.vtep) = (address, vtep);
    }

    /// Adopts the public address that the managers have stored for a node behind NAT.
    pub(crate) fn set_public(&mut self, public: IpAddr) {
        if self.nat.is_none() {
            return;
        }
        if self.vtep == self.address.ip() {
            self.vtep = public;
        }
        self.address.set_ip(public);
    }

    /// Returns the socket address on which the node listens for other nodes at `port`.
    pub(crate) fn listening(&self, port: u16) -> SocketAddr {
        let everywhere = match self.address.ip() {
            IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        SocketAddr::new(self.listen.unwrap_or(everywhere), port)
    }

    /// Returns the revision up to which the records are complete. Records that an older meshd
    /// persisted count as missing, so that the managers send them again.
    pub(crate) fn complete_revision(&self, records: &RecordSet) -> Revision {
        if self.level == Level::OWN { records.revision } else { Revision::MIN }
    }
}

pub(crate) const SETTINGS: &str = "member.json";
const STAGED: &str = "member.staged.json";
pub(crate) const RECORDS: &str = "records.msgpack";
pub(crate) const NEIGHBOURS: &str = "neighbours.json";
/// The file with the names of the workloads that appear in the flow history.
pub(crate) const FLOW_NAMES: &str = "flow-names.json";
/// The floating addresses that the node's hooks know it to hold.
pub(crate) const FLOATING: &str = "floating.json";
/// The links of outgoing addresses that may be dead.
pub(crate) const UNCONFIRMED_LINKS: &str = "unconfirmed-links.json";
/// The node's current warnings.
pub(crate) const WARNINGS: &str = "warnings.json";

/// Reads the settings.
pub(crate) fn settings(dir: &Path) -> Result<Settings> {
    let path = dir.join(SETTINGS);
    let bytes = fs::read(&path).with_context(|| format!("reading {}", path.display()))?;
    serde_json::from_slice(&bytes).with_context(|| format!("{} is damaged", path.display()))
}

/// Persists the settings.
pub(crate) fn save_settings(dir: &Path, settings: &Settings) -> Result<()> {
    let bytes = serde_json::to_vec_pretty(settings)?;
    save(dir, SETTINGS, &bytes)
}

/// Writes the settings for a recovered cluster to a separate file, where they wait until the
/// recovery is committed. They list this node as the only manager.
pub(crate) fn stage_settings(dir: &Path, settings: &Settings) -> Result<()> {
    save(dir, STAGED, &serde_json::to_vec_pretty(settings)?)
}

/// Finishes a cluster recovery that has saved new settings with [`stage_settings`]. They take
/// effect if the recovery was committed, and are deleted otherwise.
///
/// A recovery commits by saving an identity with a new raft voter number. `voter` comes from the
/// saved identity, so the recovery was committed if the staged settings list a manager with that
/// number.
pub(crate) fn settle(dir: &Path, voter: NodeNumber) -> Result<()> {
    let path = dir.join(STAGED);
    let settle = || {
        let staged: Settings = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            read => serde_json::from_slice(&read?)?,
        };
        if staged.managers.iter().any(|manager| manager.number == voter) {
            fs::rename(&path, dir.join(SETTINGS))?;
        } else {
            fs::remove_file(&path)?;
        }
        fs::File::open(dir)?.sync_all()
    };
    settle().with_context(|| format!("finishing a recovery with {}", path.display()))
}

/// Decodes the first value of `bytes`, and leaves the rest in it. Decoding from a reader would be
/// simpler, but would compile a second decoder for each type of record.
fn next_value<T: DeserializeOwned>(bytes: &mut &[u8]) -> Result<T, rmp_serde::decode::Error> {
    let all = *bytes;
    let IgnoredAny = rmp_serde::from_read(&mut *bytes)?;
    rmp_serde::from_slice(all)
}

/// Reads this node's saved copy of the cluster's records. If the file is missing or unreadable,
/// this returns an empty set, so that a manager sends all records again.
pub(crate) fn records(dir: &Path) -> RecordSet {
    let path = dir.join(RECORDS);
    let Ok(bytes) = fs::read(&path) else { return RecordSet::default() };
    let mut bytes = bytes.as_slice();
    let mut records: RecordSet = match next_value(&mut bytes) {
        Ok(records) => records,
        Err(error) => {
            tracing::warn!(path = %path.display(), %error, "ignoring an unreadable state file");
            return RecordSet::default();
        }
    };
    // Stop at a delta that does not parse. A crash may have truncated the last delta, and a manager
    // will send it again.
    while let Ok(delta) = next_value::<Delta>(&mut bytes) {
        records.apply(delta);
    }
    records
}

/// Whether a delta adds or changes rules of network policy.
pub(crate) fn sets_rules(delta: &Delta) -> bool {
    delta.upserts.iter().any(|record| matches!(record, Record::Policy(_)))
}

/// Persists the records as a snapshot followed by deltas.
///
/// If new rules cannot be written, the file is deleted, which needs no free space. After a reboot,
/// the daemon would trust it, and run its tasks under the earlier rules.
#[derive(Debug)]
pub(crate) struct PersistedRecords {
    journal: Journal,
    path: PathBuf,
}

impl PersistedRecords {
    /// Uses the records file in `dir`.
    pub(crate) fn new(dir: &Path) -> Self {
        let path = dir.join(RECORDS);
        Self { journal: Journal::new(path.clone()), path }
    }

    /// Persists a delta. `records` returns all records with the delta applied, and is called only
    /// when a new snapshot is written.
    pub(crate) fn append(
        &mut self,
        delta: &Delta,
        records: impl FnOnce() -> Arc<RecordSet>,
    ) -> Result<()> {
        let change = rmp_serde::to_vec_named(delta)?;
        let mut result = self.journal.persist(&change, || snapshot(&records()));
        // Most deltas need no fsync, since a manager resends what a power cut loses. There are two
        // exceptions. A reset is synced because it replaces the old records. Network policy rules
        // are synced because a node that lost them would run its tasks unprotected until it reaches
        // a manager.
        if sets_rules(delta) || !delta.reset.is_empty() {
            result = result.and_then(|()| self.journal.sync());
        }
        if result.is_err() && sets_rules(delta) {
            self.discard();
        }
        result.context("writing the records")
    }

    /// Deletes the file, because it lacks rules that are in use.
    pub(crate) fn discard(&self) {
        if fs::remove_file(&self.path).is_ok() {
            // A power cut must not bring the file back.
            let _ = self.path.parent().map(|dir| fs::File::open(dir)?.sync_all());
        }
    }

    /// Replaces the file with a snapshot of `records`.
    pub(crate) fn rewrite(&mut self, records: &RecordSet) -> Result<()> {
        self.journal = Journal::new(self.path.clone());
        self.journal.persist(&[], || snapshot(records)).context("writing the records")
    }
}

pub(super) fn snapshot(records: &RecordSet) -> io::Result<Vec<u8>> {
    rmp_serde::to_vec_named(records).map_err(io::Error::other)
}

/// Deletes the settings and the records.
pub(crate) fn remove(dir: &Path) -> io::Result<()> {
    let files =
        [SETTINGS, STAGED, RECORDS, NEIGHBOURS, FLOW_NAMES, FLOATING, UNCONFIRMED_LINKS, WARNINGS];

    for file in files {
        match fs::remove_file(dir.join(file)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

fn save(dir: &Path, file: &str, bytes: &[u8]) -> Result<()> {
    let path = dir.join(file);
    write_atomic(&path, bytes).with_context(|| format!("writing {}", path.display()))
}

#[cfg(test)]
mod tests {
    use mesh_types::{
        NetworkId,
        record::{NetworkRecord, Scope},
    };
    use serde_json::json;

    use super::*;

    #[test]
    fn records_are_persisted_delta_by_delta() {
        let dir = std::env::temp_dir().join(format!("meshd-persist-{}", std::process::id()));
        fs::create_dir_all(&dir).unwrap();
        assert_eq!(records(&dir), RecordSet::default());
        let mut persisted = PersistedRecords::new(&dir);
        let mut held = RecordSet::default();
        for number in 1..=5_u128 {
            let network = NetworkRecord {
                id: NetworkId::from_bits(number),
                name: format!("net{number}"),
                vni: mesh_types::Vni::MIN,
                subnet: "10.9.0.0/24".parse().unwrap(),
                gateway: "10.9.0.1".parse().unwrap(),
                more_subnets: Vec::new(),
                publish_ipv6: false,
                floating: Default::default(),
                routed: Default::default(),
                dns_names: Default::default(),
                egress: Default::default(),
                routes: Default::default(),
                multicast: None,
                mtu: None,
                internal: false,
                ingress: false,
                encrypted: false,
                rotated: None,
                local: None,
            };
            let delta = Delta {
                to: Revision::new(number as u64).unwrap(),
                scopes: [Scope::Cluster].into(),
                upserts: vec![Record::Network(network)],
                ..Delta::default()
            };
            held.apply(delta.clone());
            persisted.append(&delta, || Arc::new(held.clone())).unwrap();
            assert_eq!(records(&dir), held);
        }
        let path = dir.join(RECORDS);
        let bytes = fs::read(&path).unwrap();
        fs::write(&path, &bytes[..bytes.len() - 3]).unwrap();
        assert_eq!(records(&dir).revision, Revision::new(4).unwrap(), "a partial delta");
        fs::remove_dir_all(&dir).unwrap();
    }

    #[test]
    fn staged_settings_count_only_with_their_identity() {
        let dir = std::env::temp_dir().join(format!("meshd-staged-{}", std::process::id()));
        fs::create_dir_all(&dir).unwrap();
        let settings_for = |voter: u64| -> Settings {
            let (node, address) = (mesh_types::NodeId::from_bits(1), "192.0.2.11:2377");
            let settings = json!({
                "address": address, "vtep": "192.0.2.11", "data_path_port": 4789,
                "gossip_key": vec![0; 32],
                "managers": [{"node": node, "number": voter, "address": address}],
            });
            serde_json::from_value(settings).unwrap()
        };
        save_settings(&dir, &settings_for(1)).unwrap();
        // Simulate a crash before the new identity was saved, and then a crash after that.
        for voter in [1, 9] {
            stage_settings(&dir, &settings_for(9)).unwrap();
            settle(&dir, NodeNumber::new(voter).unwrap()).unwrap();
            assert_eq!(settings(&dir).unwrap(), settings_for(voter));
            assert!(!dir.join(STAGED).exists());
        }
        fs::remove_dir_all(&dir).unwrap();
    }

    #[test]
    fn records_from_an_older_meshd_are_fetched_again() {
        let written_by = |level: Option<Level>| {
            let mut settings = json!({
                "address": "192.0.2.11:2377", "vtep": "192.0.2.11", "data_path_port": 4789,
                "gossip_key": vec![0; 32], "managers": [],
            });
            if let Some(level) = level {
                settings["level"] = json!(level);
            }
            serde_json::from_value::<Settings>(settings).unwrap()
        };
        let revision = Revision::new(7).unwrap();
        let records = RecordSet { revision, ..RecordSet::default() };
        assert_eq!(written_by(Some(Level::OWN)).complete_revision(&records), revision);
        assert_eq!(written_by(None).complete_revision(&records), Revision::MIN);
    }
}
