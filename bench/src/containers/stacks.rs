//! `mesh-bench stacks`: compares how long mesh and Docker Swarm take for a stack deployment and for
//! a rolling update.

use std::{
    fs,
    io::{self, Read as _, Write as _},
    net::{SocketAddr, TcpStream},
    path::Path,
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, ensure};
use mesh_lab::{Lab, http};
use serde_json::{Map, Value, json};

use super::{
    DOCKER, MESH, Options, engine, in_turns,
    side::{NETWORK, Side},
};
use crate::table::{self, Figure, Row, Verdict};

/// The number of services in the timed deployment. It is also the number of replicas in the timed
/// rolling update.
const COUNT: usize = 10;
/// The target: a deployment and a rolling update each take at most this fraction of Docker's time.
const TARGET: f64 = 0.25;
/// The pause between the HTTP requests that are sent to a service during its rolling update.
const PAUSE: Duration = Duration::from_millis(10);
const FILE: &str = "target/bench-stack.json";

pub(crate) fn run(options: &Options) -> Result<()> {
    let rounds = in_turns(options, |side, _| Ok([deployment(side)?, rolling_update(side)?]))?;
    let row = |at: usize, measure: &str| {
        let figure = |(name, rounds): (&str, &Vec<[(f64, u64); 2]>)| {
            let failed = rounds.iter().map(|round| round[at].1).sum();
            Figure::new(name, rounds.iter().map(|round| round[at].0).collect(), 0, failed)
        };
        let figures: Vec<_> = [MESH, DOCKER].into_iter().zip(&rounds).map(figure).collect();
        let verdicts = Verdict::of(&figures, MESH, DOCKER, -TARGET).into_iter().collect();
        Row { measure: measure.to_owned(), unit: "ms".to_owned(), figures, verdicts }
    };
    let rows = [
        row(0, "stack deploy of 10 services, until all run"),
        row(1, "rolling update of 10 replicas, start-first"),
    ];
    let heading = format!(
        "# Stacks, side by side\n\nMedians (least–greatest) of {} interleaved rounds in one run. \
         Two nodes each, in namespaces of this machine, image present; Docker is {}. The update \
         replaces one task at a time, without delay. Meanwhile a task sends an HTTP request to the \
         VIP of mesh's service every 10 ms. Docker gets no requests: its VIPs need `ip_vs`.\n",
        options.rounds,
        engine::version()?,
    );
    let details = &[format!("Docker {}", engine::version()?)];
    let report = table::Report {
        stem: "stacks",
        heading: &heading,
        details,
        failures: "stalled / failed requests",
    };
    report.write(Some(&options.out), rows.into())
}

/// Returns the milliseconds that a deployment takes, and the number of failed requests. That number
/// is always zero, because no requests are sent during a deployment.
fn deployment(side: &Side) -> Result<(f64, u64)> {
    let took = deploy(side, COUNT, 1, "1")?;
    remove(side)?;
    Ok((took, 0))
}

/// Returns the milliseconds that a rolling update takes, and the number of failed requests.
/// Requests are sent only to mesh, so that number is always 0 for Docker.
fn rolling_update(side: &Side) -> Result<(f64, u64)> {
    deploy(side, 1, COUNT, "1")?;
    let update = || deploy(side, 1, COUNT, "2");
    let measured = match side.name {
        MESH => under_load(&side.prober()?, vip(side)?, update)?,
        _ => (update()?, 0),
    };
    remove(side)?;
    Ok(measured)
}

/// Deploys the stack, and returns the milliseconds until all tasks of `version` run and no task of
/// another version does.
fn deploy(side: &Side, services: usize, replicas: usize, version: &str) -> Result<f64> {
    let service = json!({
        "image": "busybox",
        "command": "busybox httpd -f -p 80 -h /etc",
        // As PID 1, httpd ignores SIGTERM. Without SIGKILL, the benchmark would measure only the
        // stop grace period.
        "stop_signal": "SIGKILL",
        "labels": { "version": version },
        "deploy": { "replicas": replicas, "update_config": { "order": "start-first" } },
    });
    let all: Map<_, _> = (0..services).map(|n| (format!("s{n}"), service.clone())).collect();
    let networks = json!({ "default": { "external": true, "name": NETWORK } });
    fs::write(FILE, json!({ "services": all, "networks": networks }).to_string())?;
    let begin = Instant::now();
    side.run_cli(&format!("stack deploy --detach --resolve-image never -c {FILE} bench"))?;
    side.until("the stack to run", || Ok(running(side)? == vec![version; services * replicas]))?;
    Ok(begin.elapsed().as_secs_f64() * 1000.0)
}

fn remove(side: &Side) -> Result<()> {
    side.run_cli("stack rm bench")?;
    side.until("the stack to go", || Ok(running(side)?.is_empty()))
}

/// Returns the `version` label of each running task of the stack.
fn running(side: &Side) -> Result<Vec<String>> {
    let tasks = http::call(&side.socket, "GET", "/tasks", None)?;
    let version = |task: &Value| {
        let version = task["Spec"]["ContainerSpec"]["Labels"]["version"].as_str()?;
        (task["Status"]["State"] == "running").then(|| version.to_owned())
    };
    Ok(tasks.as_array().into_iter().flatten().filter_map(version).collect())
}

fn vip(side: &Side) -> Result<SocketAddr> {
    let service = http::call(&side.socket, "GET", "/services/bench_s0", None)?;
    let address = service["Endpoint"]["VirtualIPs"][0]["Addr"].as_str();
    let (ip, _) =
        address.and_then(|text| text.split_once('/')).context("the service has no VIP")?;
    Ok(SocketAddr::new(ip.parse()?, 80))
}

/// Runs `work` while sending requests from a namespace to a server, and counts failed requests.
fn under_load<T>(
    netns: &Path,
    server: SocketAddr,
    work: impl FnOnce() -> Result<T>,
) -> Result<(T, u64)> {
    let (working, ended) = mpsc::channel::<()>();
    let load = move || {
        let (mut sent, mut failed) = (0, 0);
        while ended.recv_timeout(PAUSE) == Err(RecvTimeoutError::Timeout) {
            sent += 1;
            failed += u64::from(!answers(server).unwrap_or(false));
        }
        ensure!(sent > failed, "none of {sent} requests to {server} was answered");
        Ok(failed)
    };
    thread::scope(|scope| {
        let load = scope.spawn(|| Lab::inside_netns(netns, load));
        let result = work();
        drop(working);
        Ok((result?, load.join().map_err(|_| anyhow!("the load panicked"))??))
    })
}

fn answers(server: SocketAddr) -> io::Result<bool> {
    // TCP retransmits a lost SYN after one second, so a longer timeout would hide the loss.
    let timeout = Duration::from_millis(900);
    let mut stream = TcpStream::connect_timeout(&server, timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.write_all(b"GET /hostname HTTP/1.0\r\n\r\n")?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    Ok(answer.contains(" 200 OK"))
}
