//! Measures how long a floating address is away after its node's crash, beside keepalived.
//!
//! Both hold an address on the same node, so one crash gives both figures.

use std::{
    env, fs,
    io::{BufRead as _, BufReader, ErrorKind, Read as _, Write as _},
    net::{Ipv4Addr, TcpStream},
    path::{self, Path},
    process::Stdio,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, ensure};
use mesh_harness::cluster::{Cluster, WHOAMI, field};
use mesh_lab::{Lab, Topology, UpOptions};

use crate::{
    cluster,
    shell::{Server, retry},
    table::{Figure, Report, Row, Verdict},
};

pub(crate) const STEM: &str = "trust-floating";
const LAB: &str = "float";
const NODES: [&str; 3] = ["m1", "m2", "m3"];
const MESH: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 100);
const KEEPALIVED: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 101);
/// Where `cargo xtask bench` unpacks keepalived.
const PACKAGE: &str = "target/peers/multicast/package/usr";
const ECHO_PORT: u16 = 7;
const CONNECTIONS: usize = 60;
/// How often the client tries each address, which is the precision of the times.
const INTERVAL: Duration = Duration::from_millis(10);
const WATCHED: Duration = Duration::from_secs(8);
const TIMEOUT: Duration = Duration::from_secs(60);

fn clean() {
    cluster::Cluster::remove(LAB);
}

pub(crate) fn run(rounds: usize, out: &Path) -> Result<()> {
    clean();
    let rows = measure(rounds);
    clean();
    let heading = &format!(
        "# A floating address after its node's crash\n\nMedians (least–greatest) of {rounds} crashes \
         among three nodes. The time is the longest gap between two answers to a client that \
         connects every {INTERVAL:?}.\n"
    );
    let details = &["keepalived with its default timers".to_owned()];
    Report { stem: STEM, heading, details, failures: "stalled / errors" }.write(Some(out), rows?)
}

fn measure(rounds: usize) -> Result<Vec<Row>> {
    let up = UpOptions {
        registry: false,
        topology: Topology { workers: 0, ..Topology::FIVE },
        cluster: true,
        meshctl: env::current_exe()?.with_file_name("meshctl"),
        meshd_args: Vec::new(),
    };
    let lab = Lab::up(&LAB.parse()?, up, &|step| eprintln!("{step}"))?;
    let c = &Cluster::new(lab, false);
    c.meshctl("m1", &format!("swarm update --address-pool {MESH}"))?.ok()?;
    c.service(&format!("--name web --mode global -p {ECHO_PORT}:7 --address {MESH}"), WHOAMI)?;
    let (mut mesh, mut keepalived, mut broken) = (Vec::new(), Vec::new(), 0);
    for round in 0..rounds {
        eprintln!("floating address · round {}/{rounds}", round + 1);
        let open = retry(TIMEOUT, || c.lab.inside("client", connections))?;
        let node = retry(TIMEOUT, || holder(c, MESH))?;
        let daemons: Result<Vec<_>> =
            NODES.iter().map(|it| start_keepalived(c, it, node)).collect();
        let _daemons = daemons?;
        retry(TIMEOUT, || {
            ensure!(holder(c, KEEPALIVED)? == node, "keepalived has another master");
            Ok(())
        })?;
        // The rounds spread their crashes over the second between keepalived's advertisements.
        let delay = Duration::from_secs_f64(1.0 + round as f64 / rounds as f64);
        let [ours, theirs] = thread::scope(|scope| {
            let watch = |to| scope.spawn(move || c.lab.inside("client", || longest_gap(to)));
            let watchers = [MESH, KEEPALIVED].map(watch);
            thread::sleep(delay);
            c.lab.crash(node)?;
            anyhow::Ok(watchers.map(|it| it.join().map_err(|_| anyhow!("a client panicked"))?))
        })?;
        mesh.push(ours?);
        keepalived.push(theirs?);
        broken += open.iter().filter(|(stream, on)| on != node && !echoes(stream)).count();
        c.lab.start(node)?;
    }
    let figures =
        vec![Figure::new("mesh", mesh, 0, 0), Figure::new("keepalived", keepalived, 0, 0)];
    let verdicts = [
        Verdict::below(&figures, "mesh", 1.0, "s"),
        Verdict::of(&figures, "mesh", "keepalived", -0.3),
    ];
    let verdicts = verdicts.into_iter().flatten().collect();
    let gap = Row { measure: "time without an answer".into(), unit: "s".into(), figures, verdicts };
    let figures = vec![Figure::new("mesh", vec![broken as f64], 0, 0)];
    let verdicts = Vec::from_iter(Verdict::below(&figures, "mesh", 0.0, "connections"));
    let measure = "broken though their backend survived, in all rounds".into();
    Ok(vec![gap, Row { measure, unit: "connections".into(), figures, verdicts }])
}

/// The only node that has an address.
fn holder(c: &Cluster, address: Ipv4Addr) -> Result<&'static str> {
    let show = ["ip", "-o", "address", "show", "to", &address.to_string()];
    let has = |node: &&str| c.on(node, &show).is_ok_and(|it| !it.stdout.is_empty());
    match Vec::from_iter(NODES.into_iter().filter(has))[..] {
        [node] => Ok(node),
        ref all => Err(anyhow!("{all:?} have {address}")),
    }
}

fn start_keepalived(c: &Cluster, node: &str, master: &str) -> Result<Server> {
    let file = c.lab.places().state.join(format!("keepalived-{node}"));
    let priority = if node == master { 101 } else { 100 };
    let settings = format!(
        "vrrp_instance bench {{\n interface eth0\n virtual_router_id 1\n priority {priority}\n \
         virtual_ipaddress {{\n {KEEPALIVED}/24\n }}\n}}\n"
    );
    fs::write(&file, settings).with_context(|| format!("writing {}", file.display()))?;
    let script = r#"rm -f "$1".*; LD_LIBRARY_PATH="$0/lib/$(uname -m)-linux-gnu" \
        exec "$0/sbin/keepalived" -nP -f "$1" -p "$1.pid" -r "$1.vrrp""#;
    let mut command = c.lab.exec(node, &["sh", "-c", script]);
    command.arg(path::absolute(PACKAGE)?).arg(file).stdin(Stdio::null());
    Ok(Server(command.spawn().context("starting keepalived")?))
}

/// Opens connections, each with the node of its backend. Fails unless every node has some.
fn connections() -> Result<Vec<(TcpStream, String)>> {
    let open = |_| {
        let stream = TcpStream::connect_timeout(&(MESH, ECHO_PORT).into(), WATCHED)?;
        stream.set_read_timeout(Some(WATCHED))?;
        let mut line = String::new();
        BufReader::new(&stream).read_line(&mut line)?;
        Ok((stream, field(&serde_json::from_str(&line)?, "node")?))
    };
    let all: Vec<_> = (0..CONNECTIONS).map(open).collect::<Result<_>>()?;
    ensure!(NODES.iter().all(|node| all.iter().any(|(_, on)| on == node)), "a backend is missing");
    Ok(all)
}

fn echoes(mut stream: &TcpStream) -> bool {
    stream.write_all(b"x").and_then(|()| stream.read_exact(&mut [0])).is_ok()
}

/// The longest time without an answer, in seconds. Nothing listens at keepalived's address, so a
/// refusal is its answer.
fn longest_gap(address: Ipv4Addr) -> Result<f64> {
    let (start, mut answers) = (Instant::now(), Vec::new());
    while start.elapsed() < WATCHED {
        let began = Instant::now();
        let is_answered = match TcpStream::connect_timeout(&(address, ECHO_PORT).into(), INTERVAL) {
            Ok(_) => true,
            Err(error) => address == KEEPALIVED && error.kind() == ErrorKind::ConnectionRefused,
        };
        answers.extend(is_answered.then(|| start.elapsed().as_secs_f64()));
        thread::sleep(INTERVAL.saturating_sub(began.elapsed()));
    }
    let is_back = answers.last().is_some_and(|last| *last > WATCHED.as_secs_f64() - 1.0);
    ensure!(is_back, "{address} did not come back");
    Ok(answers.windows(2).map(|pair| pair[1] - pair[0]).fold(0.0, f64::max))
}
