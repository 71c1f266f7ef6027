//! A node's part in [test traffic](mesh_types::measure). It opens stations and sends from them as a
//! manager directs, and closes them itself if the manager falls silent.
//!
//! The only path to a station's own namespace is a file descriptor of this process. So if the
//! daemon is killed, the next one removes the attachment as it does any whose namespace has ended.

use std::{
    collections::BTreeMap,
    fs::File,
    io,
    net::{IpAddr, SocketAddr},
    os::fd::AsRawFd as _,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, Result, anyhow, ensure};
use mesh_api::{Attach, AttachmentKey};
use mesh_driver::dataplane;
use mesh_linux::{
    measure::{self, Client, Server},
    netns::{Netns, scratch},
};
use mesh_server::node_api::attachments::Attachments;
use mesh_types::{
    NodeId, error_chain,
    measure::{LEASE, MeasureRequest, MeasureResponse, Place, Site, Step},
    record::RecordSet,
};
use tokio::{
    sync::{Mutex, watch},
    task::spawn_blocking,
    time::{Instant, sleep_until, timeout},
};

use crate::node::diagnosis::traffic;

/// The maximum number of stations on a node. One run of the doctor opens at most half as many.
const STATIONS_MAX: usize = 64;
/// How long to wait for the other node's new endpoint to reach this node's kernel.
const RECORDS_TIMEOUT: Duration = Duration::from_secs(2);

/// The stations on this node.
pub(crate) struct Stations {
    open: Mutex<BTreeMap<(u64, Place), Station>>,
    records: watch::Receiver<Arc<RecordSet>>,
    dataplane: dataplane::Handle,
    attachments: Arc<dyn Attachments>,
}

struct Station {
    _server: Server,
    netns: Arc<Netns>,
    /// The interface to detach, and the file that the attachment's path leads to.
    attachment: Option<(AttachmentKey, File)>,
    /// Ends the tests that send from this station.
    stop: Arc<AtomicBool>,
    until: Instant,
}

impl Stations {
    pub(crate) fn new(
        records: watch::Receiver<Arc<RecordSet>>,
        dataplane: dataplane::Handle,
        attachments: Arc<dyn Attachments>,
    ) -> Arc<Self> {
        Arc::new(Self { open: Mutex::default(), records, dataplane, attachments })
    }

    /// Takes one step. The step is spawned, so it completes even if the caller disconnects.
    pub(super) async fn serve(self: &Arc<Self>, request: MeasureRequest) -> MeasureResponse {
        let done = tokio::spawn(Arc::clone(self).step(request)).await;
        let done = done.unwrap_or_else(|error| Err(error.into()));
        done.unwrap_or_else(|error| MeasureResponse::Failed(error_chain(&error)))
    }

    async fn step(self: Arc<Self>, request: MeasureRequest) -> Result<MeasureResponse> {
        let MeasureRequest { run, step } = request;
        let mut open = self.open.lock().await;
        for (_, station) in open.iter_mut().filter(|((owner, _), _)| *owner == run) {
            station.until = Instant::now() + LEASE;
        }
        Ok(match step {
            Step::Open(Place::Host, _) if open.keys().any(|(_, it)| *it == Place::Host) => {
                MeasureResponse::Busy
            }
            Step::Open(place, port) => {
                let key = (run, place);
                ensure!(!open.contains_key(&key), "the test is open already");
                ensure!(open.len() < STATIONS_MAX, "it runs {STATIONS_MAX} tests: try again later");
                let (station, site) = self.open_station(run, &key.1, port).await?;
                open.insert(key.clone(), station);
                tokio::spawn(Arc::clone(&self).expire(key));
                MeasureResponse::Opened(site)
            }
            Step::Send { from, to, load, duration } => {
                let station = open.get(&(run, from.clone())).context(
                    "the test has ended there, because meshd restarted or the manager was too \
                     slow: try again",
                )?;
                let (netns, stop) = (Arc::clone(&station.netns), Arc::clone(&station.stop));
                drop(open);
                let to = self.target(&from, to).await;
                let is_probe = from != Place::Host;
                let send = move || {
                    let client = Client { run, to, duration, is_probe, stop: &stop };
                    netns.run(|| Ok(client.send(load)))
                };
                MeasureResponse::Sent(spawn_blocking(send).await??)
            }
            Step::Sample => {
                MeasureResponse::Sample(measure::cpu_times().context("reading /proc/stat")?)
            }
            Step::Close(only) => {
                let is_selected = |(owner, place): &(u64, Place), _: &mut Station| {
                    *owner == run && only.as_ref().is_none_or(|only| only == place)
                };
                let closing: Vec<_> = open.extract_if(.., is_selected).collect();
                drop(open);
                for (_, station) in closing {
                    self.close(station).await;
                }
                MeasureResponse::Closed
            }
        })
    }

    async fn open_station(&self, run: u64, place: &Place, port: u16) -> Result<(Station, Site)> {
        let underlay = self.dataplane.with_engine(|engine| engine.underlay()).await?;
        let underlay = underlay.map_err(|error| anyhow!(error))?;
        // Test traffic on an overlay is marked, so that `meshctl flows` leaves it out.
        traffic::expect_probes(&self.dataplane).await;
        let (netns, ip, attachment) = match *place {
            Place::Host => (Netns::current()?, underlay.vtep, None),
            Place::Task(endpoint, ip) => {
                let found = self.dataplane.with_engine(move |engine| engine.namespace_of(endpoint));
                (found.await?.context("the task is gone")?, ip, None)
            }
            Place::Network(ref network) => {
                let (netns, ip, attachment) = self.attach(network).await?;
                (netns, ip, Some(attachment))
            }
        };
        let (netns, at) = (Arc::new(netns), SocketAddr::new(ip, port));
        // The doctor sends no datagrams, so it need not take a UDP port from a task.
        let (inside, echo) = (Arc::clone(&netns), !matches!(place, Place::Task(..)));
        let started = spawn_blocking(move || {
            let server = inside.run(|| Server::start(run, at, echo))?;
            io::Result::Ok((server, measure::nic(underlay.name, underlay.mtu.get())))
        });
        let (server, nic) = started.await?.with_context(|| format!("cannot listen on {at}"))?;
        let site = Site { address: server.address(), nic };
        let (stop, until) = (Arc::default(), Instant::now() + LEASE);
        Ok((Station { _server: server, netns, attachment, stop, until }, site))
    }

    /// Creates a namespace, and plugs it into a network as a container of another runtime would be.
    async fn attach(&self, network: &str) -> Result<(Netns, IpAddr, (AttachmentKey, File))> {
        let created = spawn_blocking(|| scratch(|| File::open("/proc/thread-self/ns/net"))).await?;
        let file = created.context("creating a network namespace")?;
        let path = PathBuf::from(format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd()));
        let netns = Netns::open(&path)?;
        let name = network.to_owned();
        let key = AttachmentKey {
            network: name.clone(),
            container: name.clone(),
            interface: "eth0".to_owned(),
        };
        let request = Attach { key: key.clone(), netns: path, name, ..Attach::default() };
        let attached = Arc::clone(&self.attachments).attach(request).await;
        let address = attached.map_err(|error| anyhow!(error.message))?.address;
        let ip = address.split('/').next().unwrap_or_default().parse()?;
        Ok((netns, ip, (key, file)))
    }

    /// Returns the address at which this node reaches another node's station.
    async fn target(&self, from: &Place, (peer, mut to): (NodeId, SocketAddr)) -> SocketAddr {
        let mut records = self.records.clone();
        match from {
            // Behind NAT, a node listens at another address than its peers send to.
            Place::Host => {
                let found = records.borrow().nodes.values().find(|it| it.id == peer).cloned();
                to.set_ip(found.map_or(to.ip(), |node| node.vtep));
            }
            // Without this wait, the first packet would be lost and cost a second. After a timeout
            // the test itself shows whether the path works.
            Place::Network(_) => {
                let has =
                    |set: &Arc<RecordSet>| set.endpoints.values().any(|it| it.address == to.ip());
                let applied = async {
                    let since = records.wait_for(has).await.ok()?.revision;
                    self.dataplane
                        .applied()
                        .wait_for(|applied| *applied >= since)
                        .await
                        .map(drop)
                        .ok()
                };
                let _ = timeout(RECORDS_TIMEOUT, applied).await;
            }
            Place::Task(..) => {}
        }
        to
    }

    async fn close(&self, station: Station) {
        station.stop.store(true, Ordering::Relaxed);
        if let Some((key, _)) = &station.attachment {
            // If this fails, the attachment ends with its namespace when the station is dropped.
            let _ = Arc::clone(&self.attachments).detach(key.clone()).await;
        }
    }

    /// Closes a station when its manager has not sent the next step in time.
    async fn expire(self: Arc<Self>, key: (u64, Place)) {
        loop {
            let mut open = self.open.lock().await;
            let Some(until) = open.get(&key).map(|station| station.until) else { return };
            let expired = (until <= Instant::now()).then(|| open.remove(&key)).flatten();
            drop(open);
            if let Some(station) = expired {
                tracing::info!("stopping test traffic: its manager is silent");
                return self.close(station).await;
            }
            sleep_until(until).await;
        }
    }
}
