//! One node of the library, with a peer that never answers: its start, its handover and its errors.
//!
//! A node starts its own executable again, so this test cannot have the usual harness.

use std::{
    env,
    fs::File,
    net::{IpAddr, Ipv4Addr},
    process::{self, Command},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use mesh_driver::{
    Call, Cluster, Config, Node, Peers, async_trait,
    keys::{Answer, Failure, Request},
    linux::{Balancer, RawMap},
    records::Versions,
    types::{ids::*, record::*},
};
use mesh_ebpf_abi::map;
use tokio::{
    runtime::Runtime,
    sync::watch,
    task::yield_now,
    time::{sleep, timeout},
};

/// Names the case that a process runs in its private namespaces.
const ISOLATED_CASE: &str = "MESH_TESTS_ISOLATED_CASE";
const STATE_DIR: &str = "/run/node";
const PIN_DIR: &str = "/run/node/bpf";

/// A transport that ignores its timeout.
#[derive(Debug, Default)]
struct Stuck {
    calls: watch::Sender<u32>,
}

#[async_trait]
impl Peers for Stuck {
    async fn keys(&self, _: Call, _: Request) -> Result<Answer, Failure> {
        self.calls.send_modify(|calls| *calls += 1);
        std::future::pending().await
    }
}

/// Node 1, which shares an encrypted network with node 2.
struct Host {
    records: Versions,
    peers: Arc<Stuck>,
}

impl Host {
    fn new() -> Result<Self> {
        sh("mount -t tmpfs run /run; mkdir /run/node; ip link set lo up
            ip link add eth0 up type veth peer name lan; ip link set lan up
            ip address add 192.0.2.1/24 dev eth0")?;

        let gateway = "10.0.0.254".parse()?;
        let network = NetworkRecord::new(Vni::new(5000)?, "10.0.0.0/24".parse()?, gateway);
        let mut upserts = vec![Record::Network(network.clone())];
        for host in [1_u8, 2] {
            let node = NodeNumber::new(host.into())?;
            upserts.push(Record::Node(NodeRecord::new(node, [192, 0, 2, host].into())));

            let id = EndpointId::new(host.into())?;
            let task = TaskId::from_bits(host.into());
            let endpoint = EndpointRecord::new(network.id, id, node, task, [10, 0, 0, host].into());
            upserts.push(Record::Endpoint(endpoint));
        }

        let records = Versions::new(RecordSet::default());
        records.apply(Delta { to: Revision::new(1)?, upserts, ..Delta::default() });
        Ok(Self { records, peers: Arc::default() })
    }

    async fn start(&self, balancer: Balancer) -> Result<Node> {
        let address = IpAddr::from([192, 0, 2, 1]);
        let number = NodeNumber::new(1)?;
        let mut config = Config::new(number, address, STATE_DIR.into(), PIN_DIR.into());
        config.balancer = balancer;

        let cluster = Cluster::new(&self.records, self.peers.clone());
        let node = Node::start(config, cluster).await?;
        if let Some(why) = node.encryptor.missing() {
            bail!("the node cannot encrypt: {why}");
        }
        Ok(node)
    }
}

async fn a_second_node_is_refused_until_the_first_is_dropped(host: &Host) -> Result<()> {
    let first = host.start(Balancer::Ebpf).await?;

    let refusal = host.start(Balancer::Ebpf).await.err().context("two nodes run")?;
    ensure!(refusal.to_string().starts_with("another node runs with"), "{refusal:#}");
    first.dataplane.converge().await?;

    drop(first);
    host.start(Balancer::Ebpf).await?.dataplane.converge().await
}

async fn the_lock_is_held_until_a_teardown_has_ended(host: &Host) -> Result<()> {
    let node = host.start(Balancer::Ebpf).await?;
    let directory = File::open(STATE_DIR)?;
    let locked = async {
        while directory.try_lock().is_err() {
            yield_now().await;
        }
    };

    tokio::select! {
        biased;
        ended = node.teardown() => ended?,
        () = locked => bail!("a successor could start during the teardown"),
    }

    host.start(Balancer::Ebpf).await?.teardown().await
}

async fn a_stuck_key_request_is_repeated(host: &Host) -> Result<()> {
    let _node = host.start(Balancer::Ebpf).await?;

    let mut calls = host.peers.calls.subscribe();
    let repeated = timeout(Duration::from_secs(90), calls.wait_for(|calls| *calls > 1));
    repeated.await.context("the first request has blocked all later ones")??;
    Ok(())
}

async fn a_failed_attach_names_its_cause_once(host: &Host) -> Result<()> {
    let node = host.start(Balancer::Ebpf).await?;

    let records = host.records.current();
    let endpoint = records.endpoints.values().next().context("no endpoint")?;
    let network = &records.networks[&endpoint.network];
    let interfaces = endpoint.interface("eth0", network, node.dataplane.underlay_mtu());

    let attached =
        node.dataplane.attach(endpoint.task, "/run/missing".into(), Vec::from_iter(interfaces));
    let message = format!("{:#}", attached.await.err().context("the namespace exists")?);
    ensure!(message.matches("No such file or directory").count() == 1, "{message}");
    Ok(())
}

/// The periodic round alone would need a second for each address. The round that lists an address
/// also gives it to IPVS, which this kernel need not have: the group `ipvs` checks that.
async fn with_ipvs_a_new_address_waits_for_no_timer(host: &Host) -> Result<()> {
    const ADDRESSES: u8 = 20;

    let node = host.start(Balancer::Ipvs).await?;
    node.dataplane.converge().await?;

    let pin = format!("{PIN_DIR}/v{}/maps/{}", map::version(map::LOCAL_ADDRS), map::LOCAL_ADDRS);
    let listed = RawMap::open(pin.as_ref())?;

    let add_in_turn = async {
        for number in 1..=ADDRESSES {
            let address = Ipv4Addr::new(198, 51, 100, number);
            sh(&format!("ip address add {address}/32 dev eth0"))?;

            while listed.get(&address.to_ipv6_mapped().octets())?.is_none() {
                sleep(Duration::from_millis(1)).await;
            }
        }
        Ok(())
    };

    let limit = Duration::from_secs(ADDRESSES.into()) / 2;
    timeout(limit, add_in_turn).await.context("the addresses are listed too slowly")?
}

type Case = for<'a> fn(&'a Host) -> futures::future::LocalBoxFuture<'a, Result<()>>;

macro_rules! cases {
    ($($name:ident),+ $(,)?) => {
        &[$((stringify!($name), |host| Box::pin($name(host)))),+]
    };
}

const CASES: &[(&str, Case)] = cases![
    a_second_node_is_refused_until_the_first_is_dropped,
    the_lock_is_held_until_a_teardown_has_ended,
    a_stuck_key_request_is_repeated,
    a_failed_attach_names_its_cause_once,
    with_ipvs_a_new_address_waits_for_no_timer,
];

fn main() -> Result<()> {
    mesh_driver::run_helper();

    if let Ok(wanted) = env::var(ISOLATED_CASE) {
        ensure!(process::id() == 1, "{ISOLATED_CASE} is only for this test's own use");
        let (_, case) = CASES.iter().find(|(name, _)| *name == wanted).context("no such case")?;
        return Runtime::new()?.block_on(case(&Host::new()?));
    }

    // Only the first argument can be a filter, since a later one may be the value of an option.
    let filter = env::args().nth(1).filter(|it| !it.starts_with('-')).unwrap_or_default();
    let only_lists = env::args().any(|argument| argument == "--list");

    for (name, _) in CASES.iter().filter(|(name, _)| name.contains(&filter)) {
        println!("{name}: test");
        if !only_lists {
            run_isolated(name)?;
        }
    }
    Ok(())
}

/// Runs a case in private namespaces, so that every link, file and process ends with it.
fn run_isolated(name: &str) -> Result<()> {
    let mut unshare = Command::new("unshare");
    unshare.args(["--net", "--pid", "--mount-proc", "--kill-child"]);
    unshare.arg(env::current_exe()?).env(ISOLATED_CASE, name);

    ensure!(unshare.status().context("running unshare")?.success(), "{name} has failed");
    Ok(())
}

fn sh(script: &str) -> Result<()> {
    ensure!(Command::new("sh").args(["-ec", script]).status()?.success(), "failed: {script}");
    Ok(())
}
