//! The kinds of traffic that `mesh-bench encrypted` generates. Each has a server and a client, and
//! one run of the client yields one sample.

use std::{
    fs, thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::{
    carrier::{Carrier, Shaper},
    postgres::Postgres,
};
use crate::{
    cluster::{HTTP_PORT, Via, published},
    peers::Path,
    shell::Server,
    subject::Subject,
    work::{CONN_PORT, DOWNLOAD_PORT},
};

/// The directory of the servers' files.
pub(super) const DIRECTORY: &str = "/run/mesh-bench-encrypted";
pub(super) const CLIENT_CPU: usize = 0;
pub(super) const SERVER_CPU: usize = 1;
/// The size of the page that nginx serves, in bytes. It matches nginx's default welcome page.
const PAGE: usize = 615;
/// The key that redis-benchmark reads.
const KEY: &str = "key:__rand_int__";
/// The size of redis's value in bytes.
const VALUE: usize = 100;
/// The number of redis requests for each second that a sample should last. redis-benchmark accepts
/// only a request count, not a duration.
const REDIS_REQUESTS: f64 = 30_000.0;
/// The bytes in each direction of [`Load::Transfers`], for each second that a sample should last.
const TRANSFER_BYTES: f64 = 200e6;
/// The rate of the shaper, in bits per second.
const SHAPED_RATE: f64 = 500e6;

/// The kind of traffic that the client and the server exchange.
#[derive(Debug, Clone, Copy)]
pub(super) enum Load {
    /// A workload of `mesh-bench work`, with its arguments. It connects directly to the server's
    /// address.
    Work(&'static str),
    /// wrk against nginx, through a published port.
    Http { keep_alive: bool },
    /// redis-benchmark against redis, through a VIP.
    Redis,
    /// A download through a published port.
    Download,
    /// A download and then an upload of the same size, through a published port.
    Transfers,
    /// One stream to the server's address, behind a shaper.
    Shaped,
    /// Responses of one size from the server's address.
    Responses { bytes: u32, connections: u32 },
    /// New connections to a published port.
    Connections,
    /// pgbench against PostgreSQL, through a VIP.
    Postgres,
    /// No traffic. A sample measures the CPU use of mesh's packet processes, or of the competing
    /// tunnel's daemons.
    Idle,
}

/// How long one sample runs, or how many bytes it transfers if it is a download.
#[derive(Debug, Clone, Copy)]
pub(super) struct Size {
    secs: f64,
    download_bytes: u64,
}

impl Size {
    pub(super) const WARM_UP: Self = Self { secs: 0.1, download_bytes: 10_000_000 };

    pub(super) fn of(secs: f64) -> Self {
        Self { secs, download_bytes: 1_000_000_000 }
    }
}

/// A measurement of one kind of traffic over one of the compared networks. The traffic's server
/// runs until this is dropped.
pub(super) struct Session<'a> {
    load: Load,
    carrier: &'a Carrier,
    path: Path,
    _server: Option<Server>,
    postgres: Option<Postgres>,
    _shaper: Option<Shaper>,
}

impl<'a> Session<'a> {
    /// Starts the server. It may not be listening yet on return.
    pub(super) fn start(load: Load, carrier: &'a Carrier, subject: Subject) -> Result<Self> {
        let via = match load {
            Load::Work(_) | Load::Idle | Load::Shaped | Load::Responses { .. } => Via::Address,
            Load::Http { .. } | Load::Download | Load::Transfers | Load::Connections => {
                Via::PublishedPort
            }
            Load::Redis | Load::Postgres => Via::Vip,
        };
        let path = carrier.path(subject.name(), via)?;
        if matches!(load, Load::Http { keep_alive: false }) {
            // wrk sometimes closes a connection before nginx does, which leaves wrk's source port
            // in `TIME_WAIT` for a minute. Allow such ports to be reused. Otherwise finding a free
            // port gets slow, most of all on the fastest setup, which uses up the most ports.
            path.client.sh("sysctl -qw net.ipv4.tcp_tw_reuse=1")?;
        }
        let dir = format!("{DIRECTORY}/{subject:?}");
        fs::create_dir_all(&dir).with_context(|| format!("making {dir}"))?;
        let server = match load {
            Load::Work(_)
            | Load::Download
            | Load::Transfers
            | Load::Shaped
            | Load::Responses { .. }
            | Load::Connections => Some(path.server.serve(SERVER_CPU, "--bind 0.0.0.0")?),
            Load::Http { .. } => Some(path.server.start(SERVER_CPU, &nginx(&dir)?)?),
            Load::Redis => Some(path.server.start(SERVER_CPU, &redis(&dir)?)?),
            Load::Idle | Load::Postgres => None,
        };
        let postgres = match load {
            Load::Postgres => Some(Postgres::start(&path, &dir)?),
            _ => None,
        };
        let shaper = match load {
            Load::Shaped => Some(carrier.shape(SHAPED_RATE)?),
            _ => None,
        };
        Ok(Self { load, carrier, path, _server: server, postgres, _shaper: shaper })
    }

    /// Runs the client once, and returns its figures as a JSON object.
    pub(super) fn sample(&self, Size { secs, download_bytes }: Size) -> Result<Value> {
        let Path { client, to, .. } = &self.path;
        match self.load {
            Load::Work(args) => client.work(CLIENT_CPU, &format!("{args} --to {to} --secs {secs}")),
            Load::Download => {
                let port = published(DOWNLOAD_PORT);
                let args = format!("download --to {to} --port {port} --bytes {download_bytes}");
                client.work(CLIENT_CPU, &args)
            }
            Load::Transfers => transfers(&self.path, secs),
            Load::Shaped => {
                let bytes = (secs * SHAPED_RATE / 8.0).ceil();
                client.work(CLIENT_CPU, &format!("upload --to {to} --bytes {bytes}"))
            }
            Load::Responses { bytes, connections } => {
                let load = format!("--bytes {bytes} --connections {connections}");
                client.work(CLIENT_CPU, &format!("responses --to {to} --secs {secs} {load}"))
            }
            Load::Connections => {
                let port = published(CONN_PORT);
                client.work(CLIENT_CPU, &format!("conn --to {to} --port {port} --secs {secs}"))
            }
            Load::Postgres => self.postgres.as_ref().context("no server")?.sample(&self.path, secs),
            Load::Http { keep_alive } => {
                let page = if keep_alive { "page" } else { "close" };
                let url = format!("http://{to}:{}/{page}", published(HTTP_PORT));
                let line = format!("wrk --threads 1 --duration {} {url}", secs.ceil());
                wrk_figures(&client.client(CLIENT_CPU, &line)?)
            }
            Load::Redis => {
                // Set the key first, or GET would return no value. This also checks that the server
                // is up: redis-cli fails if it is not, whereas redis-benchmark would spin until it
                // is killed.
                let value = "x".repeat(VALUE);
                client.client(CLIENT_CPU, &format!("redis-cli -h {to} set {KEY} {value}"))?;
                let requests = (secs * REDIS_REQUESTS).ceil();
                let line = format!("redis-benchmark -h {to} --csv -t get -n {requests}");
                redis_figures(&client.client(CLIENT_CPU, &line)?)
            }
            Load::Idle => idle(&self.carrier.processes()?, secs),
        }
    }
}

/// Measures both directions in one sample, so that the machine's changing speed affects both alike.
fn transfers(Path { client, to, .. }: &Path, secs: f64) -> Result<Value> {
    let bytes = (secs * TRANSFER_BYTES).ceil();
    let args = format!("--to {to} --port {} --bytes {bytes}", published(DOWNLOAD_PORT));
    let download = client.work(CLIENT_CPU, &format!("download {args}"))?;
    let upload = client.work(CLIENT_CPU, &format!("upload {args}"))?;

    let download_cpu = download["cpu_s_per_gb"].as_f64().context("no CPU time")?;
    let upload_cpu = upload["cpu_s_per_gb"].as_f64().context("no CPU time")?;
    Ok(json!({
        "download": download["gbit_s"],
        "upload": upload["gbit_s"],
        "download_cpu": download_cpu,
        "upload_cpu": upload_cpu,
        "ratio": upload_cpu / download_cpu,
    }))
}

/// Writes nginx's configuration and page, and returns the command line that runs nginx as a single
/// process.
fn nginx(dir: &str) -> Result<String> {
    fs::write(format!("{dir}/page"), [b'x'; PAGE])?;
    let config = format!(
        "daemon off; master_process off; pid {dir}/nginx.pid;
        events {{ worker_connections 1024; }}
        http {{
            access_log off;
            server {{
                listen {HTTP_PORT} backlog=4096;
                location = /page {{ alias {dir}/page; }}
                location = /close {{ alias {dir}/page; keepalive_timeout 0; }}
            }}
        }}\n"
    );
    fs::write(format!("{dir}/nginx.conf"), config)?;
    Ok(format!("nginx -e stderr -c {dir}/nginx.conf"))
}

/// Writes redis's configuration, and returns its command line.
fn redis(dir: &str) -> Result<String> {
    fs::write(format!("{dir}/redis.conf"), format!("dir {dir}\nsave \"\"\nprotected-mode no\n"))?;
    Ok(format!("redis-server {dir}/redis.conf"))
}

/// Reads the rate and the number of errors from wrk's report.
fn wrk_figures(report: &str) -> Result<Value> {
    let after = |label: &str| report.lines().find_map(|line| line.trim().strip_prefix(label));
    let rate = after("Requests/sec:").and_then(|rate| rate.trim().parse::<f64>().ok());
    let rate = rate.filter(|rate| *rate > 0.0).with_context(|| format!("no answers: {report}"))?;
    ensure!(after("Non-2xx").is_none(), "nginx does not serve the page: {report}");
    let counts = after("Socket errors:").unwrap_or_default().split([' ', ',']);
    let errors: u64 = counts.filter_map(|word| word.parse::<u64>().ok()).sum();
    Ok(json!({ "per_s": rate, "errors": errors }))
}

/// Reads the rate from redis-benchmark's CSV.
fn redis_figures(report: &str) -> Result<Value> {
    let row = report.lines().find_map(|line| line.strip_prefix("\"GET\",\""));
    let rate = row.and_then(|row| row.split('"').next()?.parse::<f64>().ok());
    Ok(json!({ "per_s": rate.with_context(|| format!("no rate of GET: {report}"))? }))
}

/// Measures the CPU use of `processes` for `secs` seconds. Returns the average per process, in
/// percent of a core.
fn idle(processes: &[u32], secs: f64) -> Result<Value> {
    ensure!(!processes.is_empty(), "no packet process runs");
    let (start, before) = (Instant::now(), cpu_secs(processes)?);
    thread::sleep(Duration::from_secs_f64(secs));
    let share = (cpu_secs(processes)? - before) / start.elapsed().as_secs_f64();
    Ok(json!({ "percent": 100.0 * share / processes.len() as f64 }))
}

/// Returns the total CPU seconds that `processes` have used since they started.
fn cpu_secs(processes: &[u32]) -> Result<f64> {
    let mut nanos = 0.0;
    for process in processes {
        let threads = fs::read_dir(format!("/proc/{process}/task"));
        for thread in threads.with_context(|| format!("process {process} is gone"))? {
            // The first field is the CPU time in nanoseconds (the kernel's sched-stats.rst).
            let stat = fs::read_to_string(thread?.path().join("schedstat"))?;
            nanos += stat.split_whitespace().next().unwrap_or("0").parse::<f64>()?;
        }
    }
    Ok(nanos / 1e9)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_requests_are_counted_or_refused() {
        let errors = "  Socket errors: connect 1, read 20, write 0, timeout 3\n";
        let report = format!("{errors}Requests/sec:   8123.50\nTransfer/sec: 6.59MB\n");
        assert_eq!(wrk_figures(&report).unwrap(), json!({ "per_s": 8123.5, "errors": 24 }));
        assert!(wrk_figures(&format!("  Non-2xx or 3xx responses: 9\n{report}")).is_err());
        assert!(wrk_figures("Requests/sec:      0.00\n").is_err());
    }
}
