//! What `use`, `move`, `backup` and `restore` share: their flags, and how they end.

use std::time::Duration;

use anyhow::{Result, bail};
use clap::Args;
use mesh_api::{Service, VolumeResult};
use mesh_types::error_chain;
use tokio::time::{Instant, sleep, timeout_at};

use super::progress::Progress;
use crate::{
    client::{Client, escape},
    flags::duration,
    output::{ObjectFormat, note, object, print_line, warning},
    service::{
        release::Restarts,
        view::{View, fetch_view},
    },
};

/// How long the stopped services get to run again. Their new node may have to pull the images.
const RESTART_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, Default, Args)]
pub(super) struct OperationArgs {
    /// How long to wait for the volume's writers to end [default: 2m, plus their grace period]
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    timeout: Option<u64>,
    /// Do not wait for the stopped services to run again
    #[arg(short, long)]
    detach: bool,
    /// Print the result as `json`, or with a Go template
    #[arg(long, value_name = "FORMAT")]
    pub(super) format: Option<ObjectFormat>,
    /// Whether standard output is reserved for something else, such as an archive.
    #[arg(skip)]
    is_stdout_reserved: bool,
}

impl OperationArgs {
    /// Sends the summary to standard error.
    pub(super) fn reserve_stdout(&mut self) {
        self.is_stdout_reserved = true;
    }

    pub(super) fn path(&self, volume: &str, verb: &str, node: Option<&str>) -> String {
        let mut query = Vec::new();
        if let Some(node) = node {
            query.push(format!("node={}", escape(node)));
        }
        if let Some(nanos) = self.timeout {
            query.push(format!("timeout={}", nanos.div_ceil(1_000_000_000)));
        }

        format!("/mesh/volume/{}/{verb}?{}", escape(volume), query.join("&"))
    }

    /// Prints the result, and waits for the services. `summary` says what has succeeded.
    pub(super) async fn finish(
        &self,
        client: &Client,
        result: &VolumeResult,
        summary: &str,
    ) -> Result<()> {
        match &self.format {
            Some(format) => object(result, format)?,
            None if self.is_stdout_reserved => note(format!("{summary}.")),
            None => print_line(format!("{summary}."))?,
        }
        result.warnings.iter().for_each(warning);

        if !result.from.is_empty() {
            note(format!(
                "Node {} keeps the old copy. To remove it, run `meshctl volume rm {}` there.",
                result.from,
                result.volumes.join(" ")
            ));
        }
        if self.detach {
            return Ok(());
        }

        let deadline = Instant::now() + RESTART_TIMEOUT;
        for service in &result.services {
            if let Err(error) = wait_until_running(client, service, deadline).await {
                bail!(
                    "{summary}, but service {service} does not run again: {error}. See `meshctl \
                     service ps {service}`"
                );
            }
        }
        Ok(())
    }
}

/// Returns `volume rows`, or `host path /srv/rows`.
pub(super) fn describe(name: &str) -> String {
    let kind = if is_host_path(name) { "host path" } else { "volume" };
    format!("{kind} {name}")
}

pub(super) fn is_host_path(name: &str) -> bool {
    name.starts_with('/')
}

/// Unlike the wait after an update, this ignores how the service's last update has ended.
async fn wait_until_running(client: &Client, service: &str, deadline: Instant) -> Result<()> {
    let mut progress = Progress::new();
    let mut restarts = Restarts::default();
    let mut state = "the daemon does not answer".to_owned();

    while let Ok(answer) = timeout_at(deadline, view_of(client, service)).await {
        state = match answer {
            Ok(Some((_, view))) if !view.has_all_replicas() => match &view.failed {
                Some(failed) => bail!("{failed}"),
                None => view.summary(),
            },
            Ok(Some((current, view))) => match restarts.recent(&current, &view) {
                Some(restart) => restart,
                None => return Ok(()),
            },
            Ok(None) => return Ok(()),
            // The managers may be electing a leader.
            Err(error) => error_chain(&error),
        };
        if Instant::now() >= deadline {
            break;
        }

        progress.show(&format!("waiting for service {service}: {state}"), 0, 0);
        sleep(POLL_INTERVAL).await;
    }
    bail!("after {} s, {state}", RESTART_TIMEOUT.as_secs())
}

/// Returns `None` for a job or a removed service, which are not expected to run.
async fn view_of(client: &Client, name: &str) -> Result<Option<(Service, View)>> {
    match client.find::<Service>(&format!("/services/{}", escape(name))).await? {
        Some(service) if service.job_status.is_none() => {
            let view = fetch_view(client, &service, true).await?;
            Ok(Some((service, view)))
        }
        _ => Ok(None),
    }
}
