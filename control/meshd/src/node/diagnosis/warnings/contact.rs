//! Warnings about this node's contact with the managers: ports, sessions, clocks, certificates.

use std::{collections::BTreeMap, io::ErrorKind, net::SocketAddr, time::Duration};

use mesh_control::warnings::Kind;
use mesh_types::record::RecordSet;
use tokio::{net::TcpStream, task::JoinSet, time::timeout};

use super::{finding::Finding, sources::Sources};
use crate::{node::manager::redirect::MANAGER_SILENCE_MAX, rpc::RpcClient};

/// The timeout for connecting to a manager. It allows for the loss of the first packet.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);
/// The number of polls (one each second) between tests of whether this node can connect to each
/// manager. The manager with which the node has its session needs no test.
const TRY_EVERY: u64 = 4;
/// The same on a metered link.
const TRY_EVERY_METERED: u64 = 120;
/// About how many test connections a manager should get per poll (one second) from all nodes
/// together. In a large cluster, each node tests less often to stay within this number.
const ATTEMPTS_PER_POLL: u64 = 10;
/// How long a comparison with a manager's clock stays valid. The node calls its current manager
/// every second, or every five on a metered link, which refreshes the comparison.
const SKEW_TTL: Duration = Duration::from_secs(7);

/// Checks that this node can connect to every manager. The node's session does not show that, since
/// it uses only one manager.
#[derive(Debug, Default)]
pub(super) struct Managers {
    attempts: JoinSet<(SocketAddr, Option<ErrorKind>)>,
    /// The managers whose last connection attempt failed.
    failing: BTreeMap<SocketAddr, ErrorKind>,
    /// The polls so far. A locked manager has none.
    polls: u64,
}

impl Managers {
    pub(super) fn poll(&mut self, sources: &Sources<'_>, records: &RecordSet) -> Vec<Finding> {
        self.polls += 1;

        let last_update = *sources.manager_tracker.last_update.lock();
        let session = last_update
            .filter(|(_, at)| at.elapsed() < MANAGER_SILENCE_MAX)
            .map(|(address, _)| address);
        let mut others = sources.settings.borrow().managers.clone();
        let own = sources.identity().node;
        others.retain(|manager| manager.node != own);
        // Behind NAT, test a manager's private address if that is where this node reaches it.
        let ports = others.iter().filter(|it| Some(it.address) != session).filter_map(|it| {
            let ip = sources.client.first_address(it.address, it.node)?;
            Some((it.address, SocketAddr::new(ip, it.address.port())))
        });
        let spare: BTreeMap<_, _> = ports.collect();
        let identify = |address: SocketAddr| {
            let id = others.iter().find(|manager| manager.address == address)?.node;
            let record = records.nodes.values().find(|record| record.id == id);
            Some((id, record.map_or_else(|| id.to_string(), |record| record.name.clone())))
        };
        let record = records.nodes.get(&sources.identity().number);
        let is_metered = record.is_some_and(|record| record.is_metered());
        let least = if is_metered { TRY_EVERY_METERED } else { TRY_EVERY };
        let every = least.max(records.nodes.len() as u64 / ATTEMPTS_PER_POLL);
        // The first test comes early, while the node still shows the former daemon's warnings.
        let is_due = self.polls == TRY_EVERY || self.polls.is_multiple_of(every);
        self.try_ports(sources.client, &spare, is_due);

        let mut found = Vec::new();
        for (address, error) in &self.failing {
            let Some((id, name)) = identify(*address) else { continue };
            let why = match error {
                ErrorKind::TimedOut => {
                    "no answer; let firewalls pass that TCP port, and check that its machine runs"
                        .to_owned()
                }
                ErrorKind::ConnectionRefused => {
                    "refused; start or unlock meshd there, or let firewalls pass that TCP port"
                        .into()
                }
                other => format!("{other}; check routes and firewalls"),
            };
            let text = format!("manager {name} cannot be reached at {address}: {why}");
            found.push(Finding::new(Kind::ManagerUnreachable, 3, error, &text).with_peer(id));
        }
        let mut state = sources.contact.lock();
        if session.is_none() {
            let why = state.session.as_deref().unwrap_or("no manager with a quorum answers");
            let text = format!(
                "no session with a manager, so its tasks keep running but get no updates: {why}; \
                 see `meshctl status` on a manager"
            );
            found.push(Finding::new(Kind::NoSession, 5, "", &text).until_restart());
        }
        if let Some(why) = &state.renewal {
            let text = format!(
                "its certificate is not renewed: {why}; fix that before the certificate expires, \
                 or the node has to join again"
            );
            found.push(Finding::new(Kind::Certificate, 4, "renewal", &text));
        }
        state.skews.retain(|_, (_, at)| at.elapsed() < SKEW_TTL);
        for (address, (ahead, _)) in &state.skews {
            let Some((id, name)) = identify(*address) else { continue };
            let direction = if *ahead > 0 { "ahead of" } else { "behind" };
            let text = format!(
                "its clock is {} s {direction} that of manager {name}, which disrupts restart \
                 delays, schedules and certificates; run NTP on both",
                ahead.unsigned_abs().saturating_add(500) / 1000
            );
            found.push(Finding::new(Kind::Clock, 2, direction, &text).with_peer(id));
        }
        let stopped =
            (sources.manager)().and_then(|it| it.raft.leadership().borrow().stopped.clone());
        found.extend(stopped.map(|why| {
            let text = format!("its store has stopped: {why}; it starts again once that is fixed");
            Finding::new(Kind::Store, 3, "", &text)
        }));
        found
    }

    /// Collects the finished connection attempts, and starts new ones. If the periodic check is
    /// `due`, all managers are tried. Otherwise only the failing managers are.
    ///
    /// `managers` maps each manager's advertised address to the address to connect to.
    fn try_ports(
        &mut self,
        client: &RpcClient,
        managers: &BTreeMap<SocketAddr, SocketAddr>,
        due: bool,
    ) {
        while let Some(result) = self.attempts.try_join_next() {
            match result {
                Ok((address, Some(error))) => self.failing.insert(address, error),
                Ok((address, None)) => self.failing.remove(&address),
                Err(_) => None,
            };
        }
        self.failing.retain(|address, _| managers.contains_key(address));
        if !self.attempts.is_empty() {
            return;
        }
        for (&address, &to) in managers.iter().filter(|it| due || self.failing.contains_key(it.0)) {
            let limit = client.timeout(to, CONNECT_TIMEOUT);
            self.attempts.spawn(async move {
                match timeout(limit, TcpStream::connect(to)).await {
                    Ok(connected) => (address, connected.err().map(|error| error.kind())),
                    Err(_) => (address, Some(ErrorKind::TimedOut)),
                }
            });
        }
    }
}
