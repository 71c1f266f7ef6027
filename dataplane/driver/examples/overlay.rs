//! Two nodes with an encrypted overlay, a VIP and a published port, without meshd. It needs root.
//!
//! Node `n` is the network namespace `node{n}`, and has one task in the namespace `task{n}`. Task 1
//! serves `web`. The other tasks call its VIP, and an outside client calls each node's port.

use std::{
    collections::BTreeMap,
    env,
    io::{self, Write as _},
    net::{IpAddr, SocketAddr, TcpListener, TcpStream},
    os::unix::process::CommandExt as _,
    process::{self, Command},
    sync::{Arc, OnceLock},
    thread,
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use mesh_driver::{
    Call, Cluster, Config, Node, Peers, async_trait,
    keys::{Answer, Failure, Request},
    linux::netns::{self, Netns},
    records::Versions,
    types::{Protocol, ids::*, record::*, spec::PortSpec},
};
use tokio::{runtime::Runtime, time::timeout};

const HOSTS: &[u8] = &[1, 2];
const WEB: ServiceId = ServiceId::from_bits(1);
const VIP: [u8; 4] = [10, 0, 0, 100];

static NODES: OnceLock<BTreeMap<NodeNumber, Node>> = OnceLock::new();

/// Calls within one process need no authentication. Between hosts, use mutual TLS.
#[derive(Debug)]
struct CallsFrom(NodeNumber);

#[async_trait]
impl Peers for CallsFrom {
    async fn keys(&self, call: Call, request: Request) -> Result<Answer, Failure> {
        let nodes = NODES.get().ok_or(Failure::Unsent("the peer has not started".into()))?;
        let answer = timeout(call.timeout, nodes[&call.number].answer_keys(self.0, request)).await;
        let answer = answer.map_err(|error| Failure::Unknown(error.to_string()))?;
        answer.map_err(|error| Failure::Unknown(error.to_string()))
    }
}

/// The whole control plane: what exists, and where.
fn plan() -> Result<Vec<Record>> {
    let app = NetworkRecord::new(Vni::new(5000)?, "10.0.0.0/24".parse()?, "10.0.0.254".parse()?);
    let edge = NetworkRecord::new(Vni::new(5001)?, "10.0.1.0/24".parse()?, "10.0.1.254".parse()?);
    let port = PortSpec { protocol: Protocol::Tcp, published: 8080, target: 80 };

    let mut records = vec![
        Record::Network(app.clone()),
        Record::Network(NetworkRecord { ingress: true, ..edge.clone() }),
        Record::Service(ServiceRecord { vip: Some(VIP.into()), ..ServiceRecord::new(app.id, WEB) }),
        Record::Service(ServiceRecord { ports: vec![port], ..ServiceRecord::new(edge.id, WEB) }),
    ];

    for &host in HOSTS {
        let node = NodeNumber::new(host.into())?;
        records.push(Record::Node(NodeRecord::new(node, [192, 0, 2, host].into())));

        let task = TaskId::from_bits(host.into());
        let service = if host == 1 { WEB } else { NO_SERVICE };
        for (network, address) in [(app.id, [10, 0, 0, host]), (edge.id, [10, 0, 1, host])] {
            let id = EndpointId::new(u32::from_be_bytes(address).into())?;
            let endpoint = EndpointRecord::new(network, id, node, task, address.into());
            records.push(Record::Endpoint(EndpointRecord { service, ..endpoint }));
        }
    }
    Ok(records)
}

/// Starts a node, and attaches its task.
async fn start(host: u8, records: &Versions) -> Result<Node> {
    let number = NodeNumber::new(host.into())?;
    let dir = format!("/run/node{host}");
    let address = IpAddr::from([192, 0, 2, host]);
    let config = Config::new(number, address, dir.clone().into(), format!("{dir}/bpf").into());

    let node = Node::start(config, Cluster::new(records, Arc::new(CallsFrom(number)))).await?;
    if let Some(why) = node.encryptor.missing() {
        bail!("node {number} cannot encrypt: {why}");
    }

    let records = records.current();
    let mut interfaces = Vec::new();
    for endpoint in records.endpoints.values().filter(|endpoint| endpoint.node == number) {
        let network = &records.networks[&endpoint.network];
        let name = if network.ingress { "gw0" } else { "eth0" };
        interfaces.extend(endpoint.interface(name, network, node.dataplane.underlay_mtu()));
    }

    let namespace = netns::create(&format!("task{host}"))?;
    node.dataplane.attach(TaskId::from_bits(host.into()), namespace, interfaces).await?;
    Ok(node)
}

pub(crate) fn main() -> Result<()> {
    mesh_driver::run_helper();

    // Start again in private namespaces, so that every link, file and process ends with this one.
    if process::id() != 1 || env::args().nth(1).as_deref() != Some("--isolated") {
        let mut unshare = Command::new("unshare");
        unshare.args(["--net", "--pid", "--mount-proc", "--kill-child"]).arg(env::current_exe()?);
        return Err(unshare.arg("--isolated").exec()).context("running unshare");
    }
    sh("mount -t tmpfs run /run; ip link add lan up type bridge
        ip address add 192.0.2.254/24 dev lan")?;

    let records = Versions::new(RecordSet::default());
    records.apply(Delta { to: Revision::new(1)?, upserts: plan()?, ..Delta::default() });

    let mut nodes = BTreeMap::new();
    let mut runtimes = Vec::new();
    for &host in HOSTS {
        let name = format!("node{host}");
        sh(&format!(
            "mkdir /run/{name}; ip netns add {name}
             ip link add {name} up master lan type veth peer name eth0 netns {name}
             ip -n {name} address add 192.0.2.{host}/24 dev eth0
             ip -n {name} link set eth0 up; ip -n {name} link set lo up"
        ))?;

        // A runtime's threads stay in the namespace in which it was made.
        let runtime = inside(&name, Runtime::new)??;
        let node = inside(&name, || runtime.block_on(start(host, &records)))??;
        nodes.insert(NodeNumber::new(host.into())?, node);
        runtimes.push(runtime);
    }
    let nodes = NODES.get_or_init(|| nodes);

    let listener = inside("task1", || TcpListener::bind("0.0.0.0:80"))??;
    thread::spawn(move || {
        while let Ok((mut stream, client)) = listener.accept() {
            let _ = write!(stream, "web sees {}", client.ip());
        }
    });

    for host in &HOSTS[1..] {
        inside(&format!("task{host}"), || fetch((VIP, 80).into()))??;
    }
    for &host in HOSTS {
        fetch(([192, 0, 2, host], 8080).into())?;
    }

    for ((number, node), runtime) in nodes.iter().zip(runtimes) {
        inside(&format!("node{number}"), || runtime.block_on(node.teardown()))??;
    }
    Ok(())
}

/// Prints a server's answer. Connections fail until the nodes have agreed on keys.
fn fetch(server: SocketAddr) -> Result<()> {
    for _ in 0..100 {
        if let Ok(stream) = TcpStream::connect_timeout(&server, Duration::from_secs(1)) {
            println!("{server}: {}", io::read_to_string(stream)?);
            return Ok(());
        }
        thread::sleep(Duration::from_millis(200));
    }
    bail!("{server} does not answer")
}

fn inside<T: Send>(namespace: &str, work: impl FnOnce() -> T + Send) -> io::Result<T> {
    Netns::open(format!("/run/netns/{namespace}").as_ref())?.run(|| Ok(work()))
}

fn sh(script: &str) -> Result<()> {
    ensure!(Command::new("sh").args(["-ec", script]).status()?.success(), "failed: {script}");
    Ok(())
}
