//! A PostgreSQL server, and pgbench's read-only transactions against it.

use std::{fs, path::PathBuf, time::Duration};

use anyhow::{Context, Result};
use serde_json::{Value, json};

use super::load::{CLIENT_CPU, SERVER_CPU};
use crate::{
    peers::Path,
    shell::{Server, retry, sh},
    work::Stopwatch,
};

/// Debian has a directory for each version here. The server's programs are not on the `PATH`.
const VERSIONS: &str = "/usr/lib/postgresql";
/// PostgreSQL refuses to run as root.
const UNPRIVILEGED: &str = "setpriv --reuid nobody --regid nogroup --clear-groups env --chdir /";
const LOGIN: &str = "env PGUSER=postgres PGDATABASE=postgres";
const START_TIMEOUT: Duration = Duration::from_secs(20);
const CLIENTS: u32 = 4;

/// A running server with pgbench's tables.
pub(super) struct Postgres {
    server: Server,
    /// The command line of pgbench, up to its options for the load.
    pgbench: String,
}

impl Postgres {
    pub(super) fn start(path: &Path, dir: &str) -> Result<Self> {
        let programs = programs()?.display().to_string();
        let data = format!("{dir}/postgres");
        sh(&format!("install --directory --owner nobody {data}"))?;
        sh(&format!("{UNPRIVILEGED} {programs}/initdb --no-sync --no-locale -U postgres {data}"))?;
        fs::write(format!("{data}/pg_hba.conf"), "host all all all trust\n")?;

        let settings = "-h 0.0.0.0 -F --log-min-messages=panic --autovacuum=off";
        let line = format!("{UNPRIVILEGED} {programs}/postgres -D {data} -k {data} {settings}");
        let postgres = Self {
            server: path.server.start(SERVER_CPU, &line)?,
            pgbench: format!("{LOGIN} {programs}/pgbench -h {}", path.to),
        };

        let fill = format!("{} --initialize --unlogged-tables", postgres.pgbench);
        retry(START_TIMEOUT, || path.client.client(CLIENT_CPU, &fill))?;
        Ok(postgres)
    }

    pub(super) fn sample(&self, path: &Path, secs: f64) -> Result<Value> {
        let load = format!("--select-only --no-vacuum -M prepared -c {CLIENTS} -T {}", secs.ceil());
        let stopwatch = Stopwatch::start()?;
        let report = path.client.client(CLIENT_CPU, &format!("{} {load}", self.pgbench))?;
        let spent = stopwatch.read()?;

        let rate = number_after(&report, "tps =")?;
        let transactions = number_after(&report, "actually processed:")?;
        Ok(json!({ "per_s": rate, "cpu_us": spent.cpu_secs * 1e6 / transactions }))
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        // A killed server would leave its shared memory behind.
        if sh(&format!("kill -QUIT {}", self.server.0.id())).is_ok() {
            let _ = self.server.0.wait();
        }
    }
}

fn programs() -> Result<PathBuf> {
    let versions = fs::read_dir(VERSIONS).into_iter().flatten().flatten();
    let dirs = versions.map(|version| version.path().join("bin"));
    let newest = dirs.filter(|dir| dir.join("initdb").exists()).max();
    newest.context("PostgreSQL's server is missing: install the package postgresql")
}

fn number_after(report: &str, label: &str) -> Result<f64> {
    let word = report.split_once(label).and_then(|(_, rest)| rest.split_whitespace().next());
    Ok(word.with_context(|| format!("pgbench printed no `{label}`: {report}"))?.parse()?)
}
