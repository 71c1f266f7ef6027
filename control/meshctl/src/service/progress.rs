//! Waits until a service's tasks run and shows the progress: as bars on a terminal, and as lines
//! otherwise. As in the Docker CLI, a service has converged when all its desired tasks run.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::IsTerminal as _,
    time::Duration,
};

use anyhow::{Result, anyhow, bail};
use clap::Args;
use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use mesh_api::UpdateStatus;
use mesh_types::error_chain;
use serde_json::Value;
use tokio::{task::JoinSet, time::Instant};

use super::{
    job,
    release::{Goal, Release, Update, monitor},
    task_state::POLL_INTERVAL,
    view::{Place, STATES, View, fetch_view, label, place_status},
};
use crate::{
    client::Client,
    interrupt::until_ctrl_c,
    output::{escaped, print_line, warning},
    warnings,
};

/// With more tasks than this, only the overall progress is shown.
const LINES_MAX: usize = 20;
/// Flags that control how commands wait for tasks.
#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct WaitArgs {
    /// Do not wait for the tasks to converge
    #[arg(short, long)]
    pub(super) detach: bool,
    /// Do not show progress
    #[arg(short, long)]
    quiet: bool,
    /// Do not pin the image to a digest; each node resolves the tag itself
    #[arg(long)]
    pub(super) no_resolve_image: bool,
}

/// Prints the warnings from a daemon's response on standard error.
pub(super) fn warn(warnings: &Value) {
    warnings.as_array().into_iter().flatten().filter_map(Value::as_str).for_each(warning);
}

/// Waits until the service has converged and is stable, unless `--detach` was given. Ctrl-C ends
/// the wait but does not affect the service.
pub(crate) async fn wait(
    client: &Client,
    id: &str,
    response: &Value,
    goal: Goal,
    args: WaitArgs,
) -> Result<()> {
    if args.detach {
        return Ok(());
    }
    wait_for(client, Release::written(client, id, response, goal).await?, args).await
}

/// Like [`wait`], for a release that the caller has already read.
pub(super) async fn wait_for(client: &Client, release: Release, args: WaitArgs) -> Result<()> {
    if args.detach {
        return Ok(());
    }

    let check = format!("meshctl service ps {}", release.name);
    until_ctrl_c(&check, converge(client, release, Reporter::new(args.quiet))).await
}

/// Waits for several services concurrently. Each must stay stable for a while, and in sequence
/// those waits would add up.
pub(crate) async fn wait_for_all(
    client: &Client,
    releases: Vec<Release>,
    quiet: bool,
) -> Result<()> {
    let mut is_waiting = JoinSet::new();
    for release in releases {
        let name = release.name.clone();
        let client = client.clone();
        is_waiting.spawn(async move {
            let converged = converge(&client, release, Reporter::summary(&name, quiet));
            converged.await.map_err(|err| anyhow!("{name}: {}", error_chain(&err)))
        });
    }
    let all = async {
        while let Some(result) = is_waiting.join_next().await {
            result??;
        }
        Ok(())
    };
    until_ctrl_c("meshctl service ps SERVICE", all).await
}

/// Waits until all tasks of a release have reached `state`, which is one of [`STATES`].
///
/// For `running`, so must the stable tasks that get connections beside a canary. With `must_serve`,
/// a canary that gets no connections must also be promoted.
pub(crate) async fn wait_for_state(
    client: &Client,
    release: &mut Release,
    state: &str,
    must_serve: bool,
    timeout: Duration,
    quiet: bool,
) -> Result<()> {
    let mut reporter = Reporter::summary(&release.name, quiet);
    let started = Instant::now();
    let mut target_states: Vec<_> =
        STATES.into_iter().skip_while(|known| *known != state).collect();
    if state == "starting" {
        target_states.push("unhealthy");
    }

    loop {
        let (service, update) = release.poll(client).await?;
        if service.job_status.is_some() {
            let mut last = String::new();
            let report = |line: String| {
                last.clone_from(&line);
                reporter.line(line)
            };
            let result =
                tokio::time::timeout(timeout, job::wait(client, release, &target_states, report))
                    .await;
            return result.map_err(|_| anyhow!("after {} s, {last}", timeout.as_secs_f64()))?;
        }
        let view = fetch_view(client, &service, reporter.shows_old()).await?;
        let reached =
            view.places.values().filter(|(state, _)| target_states.contains(&&state[..])).count();
        // Keep waiting while an update is in progress, because it may still be rolled back.
        let rests = update != Update::InProgress || view.canary.is_some();
        let mut missing = view.summary();

        if reached.min(view.started) >= view.desired && !view.is_unplaced && rests {
            if state != "running" {
                return Ok(());
            }

            let obstacle = if must_serve && view.canary == Some(0) {
                Some(format!(
                    "its canary gets no connections until `meshctl service promote {}`",
                    release.name
                ))
            } else {
                view.stable_shortfall().or_else(|| release.restarts.recent(&service, &view))
            };
            let Some(obstacle) = obstacle else { return Ok(()) };
            reporter.once(&obstacle)?;
            missing = obstacle;
        }

        reporter.view(&view)?;
        view.check_limit()?;
        if let Some(failed) = view.failed {
            bail!(failed);
        }
        if started.elapsed() >= timeout {
            bail!("after {} s, {missing}", timeout.as_secs_f64());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits for a service, and then warns of the harm that its change has done, even if it has failed.
async fn converge(client: &Client, mut release: Release, reporter: Reporter) -> Result<()> {
    let result = poll_until_stable(client, &mut release, reporter).await;

    warnings::print_side_effects(client, &release.id).await;
    result
}

async fn poll_until_stable(
    client: &Client,
    release: &mut Release,
    mut reporter: Reporter,
) -> Result<()> {
    let mut stable_since: Option<Instant> = None;
    loop {
        let (service, update) = release.poll(client).await?;

        if let Some(run) = &service.job_status {
            reporter.bars = None;
            if !run.next_execution.is_empty() {
                return reporter.line(format!("job scheduled for {}", run.next_execution));
            }
            return job::wait(client, release, &["complete"], |line| reporter.line(line)).await;
        }
        let view = fetch_view(client, &service, reporter.shows_old()).await?;
        reporter.update(service.update_status.as_ref())?;
        reporter.view(&view)?;
        view.check_limit()?;
        if let Some(failed) = &view.failed {
            bail!(
                "{failed}; it is not started again: see --restart-condition and \
                 --restart-max-attempts"
            );
        }

        // Only scaling waits for the stable version too, because a canary may be its repair.
        let shortfall = if release.scales() { view.stable_shortfall() } else { None };
        if let Some(shortfall) = &shortfall {
            reporter.once(shortfall)?;
        }

        let has_restarted = release.restarts.recent(&service, &view).is_some();
        let converged = view.converged() && !view.is_unplaced && shortfall.is_none();
        if converged && (update != Update::InProgress || view.canary.is_some()) {
            // The leader completes an update only after it has watched the new tasks for failures,
            // so there is no need to watch them again.
            let done = update == Update::Complete && stable_since.is_none();
            let monitor = if done { Duration::ZERO } else { monitor(&service.spec) };
            let since = *stable_since.get_or_insert_with(Instant::now);
            if since.elapsed() >= monitor && !has_restarted {
                let Some(percent) = view.canary else {
                    return reporter.converged(&release.reference);
                };
                let name = &release.name;
                return reporter.line(format!(
                    "the canary gets {percent}% of new connections: see `meshctl service canary \
                     {name}`"
                ));
            }
            if !monitor.is_zero() {
                reporter.verify(monitor)?;
            }
        } else if stable_since.take().is_some() {
            reporter.line("verify: Detected task failure".to_owned())?;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Displays progress.
#[derive(Default)]
struct Reporter {
    /// The service's name, if several services are shown. Each change then prints one line that
    /// starts with this name.
    name: Option<String>,
    quiet: bool,
    bars: Option<Bars>,
    last: Option<View>,
    /// The summaries that were printed since the number of running tasks last changed. Tasks that
    /// keep failing cycle through the same few.
    printed: BTreeSet<String>,
    verifying: bool,
    rolling_back: bool,
}

struct Bars {
    all: MultiProgress,
    overall: ProgressBar,
    places: BTreeMap<Place, ProgressBar>,
}

impl Reporter {
    fn new(quiet: bool) -> Self {
        let bars = (!quiet && std::io::stdout().is_terminal()).then(|| {
            let all = MultiProgress::new();
            let overall = all.add(ProgressBar::new(0));
            overall.set_style(style("overall progress: {pos} out of {len} tasks"));
            Bars { all, overall, places: BTreeMap::new() }
        });
        Self { quiet, bars, ..Self::default() }
    }

    fn summary(name: &str, quiet: bool) -> Self {
        Self { name: Some(name.to_owned()), quiet, ..Self::default() }
    }

    /// Whether this display prints [`View::summary`], which needs the count of tasks of earlier
    /// specs.
    fn shows_old(&self) -> bool {
        self.name.is_some() && !self.quiet
    }

    fn line(&self, text: String) -> Result<()> {
        match &self.bars {
            _ if self.quiet => Ok(()),
            // Ignore errors: a closed terminal does not mean that the service failed.
            Some(bars) => {
                let _ = bars.all.println(escaped(&text));
                Ok(())
            }
            None => match &self.name {
                Some(name) => print_line(format!("{name}: {text}")),
                None => print_line(text),
            },
        }
    }

    /// Prints a line, unless that would repeat it.
    fn once(&mut self, text: &str) -> Result<()> {
        if self.printed.insert(text.to_owned()) { self.line(text.to_owned()) } else { Ok(()) }
    }

    fn update(&mut self, status: Option<&UpdateStatus>) -> Result<()> {
        match status {
            Some(status) if status.state == "rollback_started" => {
                if std::mem::replace(&mut self.rolling_back, true) {
                    return Ok(());
                }
                self.line(format!("rollback: {}", status.message))
            }
            _ => Ok(()),
        }
    }

    fn view(&mut self, view: &View) -> Result<()> {
        if self.quiet || self.last.as_ref() == Some(view) {
            return Ok(());
        }
        match &mut self.bars {
            Some(bars) => bars.update(view),
            None => self.print(view)?,
        }
        self.last = Some(view.clone());
        Ok(())
    }

    /// Prints the changes since the last poll.
    fn print(&mut self, view: &View) -> Result<()> {
        let last = self.last.as_ref();
        if self.name.is_some() {
            if last.is_some_and(|last| last.running != view.running) {
                self.printed.clear();
            }
            return self.once(&view.summary());
        }
        if last.is_none_or(|last| (last.running, last.desired) != (view.running, view.desired)) {
            self.line(format!("overall progress: {} out of {} tasks", view.running, view.desired))?;
        }
        if view.places.len() > LINES_MAX {
            return Ok(());
        }
        for (place, status) in &view.places {
            if last.and_then(|last| last.places.get(place)) != Some(status) {
                self.line(format!("{}: {}", label(place, view), place_status(status)))?;
            }
        }
        Ok(())
    }

    fn verify(&mut self, monitor: Duration) -> Result<()> {
        if std::mem::replace(&mut self.verifying, true) {
            return Ok(());
        }
        self.line(format!(
            "verify: Waiting {} seconds to verify that tasks are stable...",
            monitor.as_secs_f64()
        ))
    }

    fn converged(&self, id: &str) -> Result<()> {
        if let Some(bars) = &self.bars {
            bars.places.values().chain([&bars.overall]).for_each(ProgressBar::abandon);
        }
        self.line(format!("verify: Service {id} converged"))
    }
}

impl Bars {
    fn update(&mut self, view: &View) {
        self.overall.set_length(view.desired as u64);
        self.overall.set_position(view.running as u64);
        if view.places.len() > LINES_MAX {
            return;
        }
        let stale: Vec<_> =
            self.places.keys().filter(|place| !view.places.contains_key(*place)).cloned().collect();
        for place in stale {
            if let Some(bar) = self.places.remove(&place) {
                self.all.remove(&bar);
            }
        }
        for (place, status) in &view.places {
            let bar = self.places.entry(place.clone()).or_insert_with(|| {
                let bar = self.all.add(ProgressBar::new(STATES.len() as u64 - 1));
                bar.set_style(style("{prefix}: [{bar:36.=>}] {msg}"));
                bar
            });
            let rank = STATES.iter().position(|known| *known == status.0).unwrap_or(0);
            bar.set_prefix(escaped(&label(place, view)));
            bar.set_position(rank as u64 + 1);
            bar.set_message(escaped(&place_status(status)));
        }
    }
}

/// Builds a progress bar's style. Falls back to indicatif's default if `template` does not parse,
/// which should not happen because callers pass constants.
fn style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar())
}
