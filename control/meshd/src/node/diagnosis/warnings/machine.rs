//! Warnings about the machine: full disks and kernel tables, overlapping routes, expiring
//! certificates.
//!
//! A warning's text names the exceeded limit instead of the current reading, so that the text stays
//! the same. Each new text is a write to the raft log, which may be on the very disk that is full.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime},
};

use ipnetwork::IpNetwork;
use mesh_control::{
    schedule::utc,
    warnings::{
        Kind, NodeWarning,
        overlaps::{self, Overlap},
    },
};
use mesh_driver::{encryption::bpf::Refusal, limits};
use mesh_executor::persist;
use mesh_linux::HostRoutes;
use mesh_types::record::{RecordSet, Scope};
use nix::sys::statvfs::statvfs;
use tokio::sync::watch;

use super::{default_routes::DefaultRoutes, finding::Finding, sources::Sources};
use crate::{
    identity::Identity,
    node::base::{clock, damaged},
    pki,
};

/// The usage of disks and kernel tables is read only once in this many calls of `Machine::poll`.
const READ_EVERY: u64 = 3;
/// A disk is nearly full if its free space is below both this many bytes and 5 % of its size.
const DISK_FREE: u64 = 1 << 30;
/// Managers start to warn this long before the root certificate expires, because an operator must
/// replace it by hand.
const ROOT_NOTICE: Duration = Duration::from_secs(30 * 24 * 3600);

/// Finds problems of this machine, such as a nearly full disk. Caches the findings that are not
/// recomputed at every poll.
#[derive(Default)]
pub(super) struct Machine {
    read: Vec<Finding>,
    routes: Option<watch::Receiver<HostRoutes>>,
    /// The subnets that were last checked for overlaps with host routes. Each entry is a network's
    /// name, one of its subnets, and whether it is the ingress network. `overlapping` has the
    /// results.
    networks: Vec<(String, IpNetwork, bool)>,
    overlapping: Vec<Finding>,
    default_routes: DefaultRoutes,
    /// The cached expiry times of this node's certificate and of the last root in its trust list,
    /// with the identity that they were read from.
    expiries: Option<(Arc<Identity>, Option<SystemTime>, Option<SystemTime>)>,
}

impl Machine {
    pub(super) async fn poll(
        &mut self,
        sources: &Sources<'_>,
        records: &RecordSet,
        poll: u64,
    ) -> Vec<Finding> {
        if poll.is_multiple_of(READ_EVERY) {
            let options = sources.options;
            let dirs = [options.state_dir.clone(), options.raft_dir(), options.volumes_dir()];
            let read = move || disks(&dirs).into_iter().chain(host_tables()).collect();
            self.read = tokio::task::spawn_blocking(read).await.unwrap_or_default();
        }
        self.check_routes(sources, records);
        let mut found: Vec<Finding> = self.read.iter().chain(&self.overlapping).cloned().collect();
        found.extend(persist::failing().map(|(path, error)| {
            let text = format!(
                "meshd cannot persist {}: {error}; free some space or repair the disk, and do not \
                 restart meshd until this warning has ended",
                path.display()
            );
            Finding::new(Kind::Disk, 2, "write", &text).until_restart()
        }));
        found.extend(
            damaged::all()
                .into_iter()
                .map(|(path, text)| Finding::new(Kind::Damaged, 1, path.display(), &text)),
        );
        found.extend(self.default_routes.poll(&sources.dataplane.activity.borrow().default_routes));
        found.extend(self.certificates(sources));
        let (flows, max) = *sources.dataplane.flows().borrow();
        let limit = "`conntrack_entries` in meshd.toml, and restart meshd";
        found.extend(table("flow table", flows, max, limit));
        for (at, why) in sources.dataplane.policy_failures.borrow().iter().enumerate() {
            found.push(Finding::new(Kind::TableFull, 2, format!("policy {at}"), why));
        }
        found.extend(sources.dataplane.failure().map(|why| {
            let text = format!(
                "the kernel rejects a change, so packets may be misrouted: {why}; meshd retries, \
                 and its log has all failures"
            );
            Finding::new(Kind::Kernel, 4, "", &text)
        }));
        found.extend(sources.encryptor.bpf_refusal().as_ref().map(bpf_refused));
        found
    }

    /// Finds host routes that overlap a network's subnet. A subnet is chosen to avoid the existing
    /// routes, but a route that is added later can still overlap it.
    fn check_routes(&mut self, sources: &Sources<'_>, records: &RecordSet) {
        let routes = self.routes.get_or_insert_with(|| sources.dataplane.host_routes());
        let own = records.scopes.iter().filter_map(|scope| match scope {
            Scope::Network(id) => records.networks.get(id),
            Scope::Cluster => None,
        });
        let subnets = own.flat_map(|it| {
            it.subnets().map(move |subnet| (it.name.clone(), subnet.range, it.ingress))
        });
        let networks: Vec<_> = subnets.collect();
        if networks == self.networks && !routes.has_changed().unwrap_or_default() {
            return;
        }
        let servers = sources.description.borrow().dns_servers.clone();
        let routes = routes.borrow_and_update();
        let find_overlap = |(name, subnet, ingress): &(String, IpNetwork, bool)| {
            let overlap =
                Overlap::find(*subnet, routes.main.iter().chain(&routes.extra), &servers)?;
            let text = format!(
                "subnet {subnet} of network {name} overlaps {overlap} of the host, so its tasks do \
                 not reach those addresses; {}, or change the host",
                overlaps::remedy(*ingress)
            );
            Some(Finding::new(Kind::SubnetOverlap, 2, name, &text))
        };
        self.overlapping = networks.iter().filter_map(find_overlap).collect();
        self.networks = networks;
    }

    fn certificates(&mut self, sources: &Sources<'_>) -> Vec<Finding> {
        let identity = sources.identity();
        self.expiries.take_if(|(known, ..)| !Arc::ptr_eq(known, &identity));
        let (_, own, root) = self.expiries.get_or_insert_with(|| {
            let end = |pem: &str| {
                let certs = pki::parse_pems(pem).unwrap_or_default();
                Some(pki::validity(certs.last()?).ok()?.1)
            };
            let leaf = pki::parse_pem(&identity.cert_pem).and_then(|cert| pki::validity(&cert));
            (Arc::clone(&identity), leaf.ok().map(|(_, end)| end), end(&identity.ca_pem))
        });
        let (at, now) = (|time| utc(clock::epoch_ms(time)), SystemTime::now());
        let early = identity.valid_only_from(now).map(|from| {
            let text = format!(
                "its certificate is valid only from {}, so it and other nodes may reject each \
                 other; set its clock, or if that is right, see \
                 /usr/share/doc/mesh/docs/troubleshooting.md#wrong-clocks",
                at(from)
            );
            Finding::new(Kind::Certificate, 1, "early", &text)
        });
        let own = own.filter(|end| *end < now).map(|end| {
            let text = format!(
                "its certificate expired at {}, so other nodes reject it; if its clock is right, \
                 `meshctl swarm leave --force` and join again",
                at(end)
            );
            Finding::new(Kind::Certificate, 1, "own", &text)
        });
        // The root certificate belongs to the whole cluster, so only managers warn about its
        // expiry.
        let root = root.filter(|end| *end < now + ROOT_NOTICE && (sources.manager)().is_some());
        let root = root.map(|end| {
            let text = format!(
                "the root certificate expires at {}, and nodes then reject each other; `meshctl \
                 swarm ca --rotate` replaces it",
                at(end)
            );
            Finding::new(Kind::Certificate, 1, "root", &text)
        });
        [early, own, root].into_iter().flatten().collect()
    }
}

fn bpf_refused(refusal: &Refusal) -> Finding {
    let (problem, why, remedy) = match refusal {
        Refusal::Programs(why) => ("the kernel refused", why, "upgrade the kernel"),
        Refusal::Maps(why) => ("the packet process lacks the maps of", why, "remove that cause"),
    };
    // Shorten the BPF verifier's message, so that the remedy after it fits into the warning's
    // length limit.
    let why: String = why.chars().take(NodeWarning::LENGTH_MAX / 4).collect();
    let text = format!(
        "{problem} the BPF programs that encrypt single packets ({why}), so requests on encrypted \
         networks take longer; {remedy}, or set `encrypt_in_bpf = false` in meshd.toml, and \
         restart meshd"
    );
    Finding::new(Kind::BpfPath, 1, "", &text)
}

/// Checks the free space of the file systems that hold `dirs`. If directories share a file system,
/// the warning names only the first.
fn disks(dirs: &[PathBuf]) -> Vec<Finding> {
    let mut seen = BTreeSet::new();
    let check = |dir: &PathBuf| {
        let device = std::os::unix::fs::MetadataExt::dev(&dir.metadata().ok()?);
        let disk = statvfs(dir).ok().filter(|_| seen.insert(device))?;
        let bytes = |blocks: u64| blocks.saturating_mul(disk.fragment_size());
        let space = (bytes(disk.blocks_available()), bytes(disk.blocks()));
        check_disk(dir, space, (disk.files_available(), disk.files()))
    };
    dirs.iter().filter_map(check).collect()
}

/// Returns a warning if a disk is nearly out of space or inodes. Both tuples are `(free, total)`. A
/// file system that does not count inodes reports a total of 0, and gets no inode warning.
fn check_disk(dir: &Path, (free, size): (u64, u64), inodes: (u64, u64)) -> Option<Finding> {
    let threshold = if free < DISK_FREE.min(size / 20) {
        "5 % of its space"
    } else if inodes.0 < (inodes.1 / 100).min(10_000) {
        "1 % of its inodes"
    } else {
        return None;
    };
    let text = format!(
        "the disk of {} is nearly full (under {threshold} is free), and a full disk stops new \
         tasks and writes; free some space: on that node, `meshctl system df` shows mesh's usage, \
         and `df` and `du` show the rest",
        dir.display()
    );
    Some(Finding::new(Kind::Disk, 2, dir.display(), &text))
}

/// Checks the kernel's tables that the tasks share with the host.
fn host_tables() -> impl Iterator<Item = Finding> {
    limits::usage(Path::new("/proc"))
        .into_iter()
        .filter_map(|it| table(&format!("host's {}", it.table), it.used, it.max, &it.limit))
}

fn table(name: &str, used: u64, max: u64, limit: &str) -> Option<Finding> {
    (max > 0 && used >= max - max / 10).then(|| {
        let text = format!(
            "the {name} is nearly full (90 % of {max} entries or more), and a full one loses \
             connections; raise {limit}"
        );
        Finding::new(Kind::TableFull, 4, name, &text)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_disk_is_not_full_by_percent_alone() {
        let warning =
            |space, inodes| check_disk(Path::new("/d"), space, inodes).map(|it| it.warning.text);
        assert_eq!(warning((20 << 30, 4 << 40), (0, 0)), None);
        assert_eq!(warning((500 << 20, 1 << 30), (500, 1000)), None);
        assert!(warning((9 << 20, 1 << 30), (0, 0)).unwrap().contains("5 % of its space"));
        assert!(warning((1 << 30, 1 << 30), (3, 1000)).unwrap().contains("1 % of its inodes"));
    }

    #[test]
    fn a_new_reading_does_not_change_the_warning() {
        let disk = |free, inodes| check_disk(Path::new("/d"), (free, 1 << 30), (inodes, 1000));
        let flows = |used| table("table", used, 100, "it");
        for (one, other) in [
            (disk(9 << 20, 500), disk(3 << 20, 400)),
            (disk(1 << 30, 3), disk(1 << 29, 2)),
            (flows(91), flows(97)),
        ] {
            assert_eq!(one.unwrap().warning, other.unwrap().warning);
        }
    }

    #[test]
    fn a_table_is_full_from_nine_tenths() {
        let full = |used, max| table("table", used, max, "it").is_some();
        assert_eq!([full(0, 0), full(89, 100), full(90, 100)], [false, false, true]);
    }
}
