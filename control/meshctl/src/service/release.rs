//! Ties a wait to the change that it began with. A service also converges after a rollback or after
//! somebody else's update, and neither is a success of that change.

use std::{fmt, time::Duration};

use anyhow::{Result, bail};
use jiff::Timestamp;
use mesh_api::{InspectedService, Service, UpdateStatus};
use serde_json::Value;
use tokio::time::Instant;

use super::{
    overwrite::{Edit, is_same_version},
    view::View,
};
use crate::client::{Client, escape};

/// How long tasks must keep running before the service counts as stable, unless the service sets
/// its own monitor period.
pub(crate) const MONITOR: Duration = Duration::from_secs(5);

/// The outcome to wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Goal {
    /// The tasks of the submitted spec run.
    Update,
    /// The tasks of the previous spec run.
    Rollback,
}

/// A change has failed, so further waiting is pointless.
#[derive(Debug)]
pub(crate) struct Stopped(pub(crate) String);

impl fmt::Display for Stopped {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Stopped {}

/// The version of a service that a command waits for.
#[derive(Debug)]
pub(crate) struct Release {
    pub(crate) id: String,
    pub(crate) name: String,
    /// The name or id by which the command knows the service.
    pub(super) reference: String,
    goal: Goal,
    /// The service when it last had this version.
    seen: Service,
    /// The latest rollout that is known to be of this version.
    rollout: Option<String>,
    edit: Edit,
    /// The number of replicas, if the command has asked for one.
    replicas: Option<u64>,
    /// Why the release is being rolled back. Only a canary's final message repeats that.
    rollback: Option<String>,
    pub(crate) restarts: Restarts,
}

impl Release {
    pub(crate) fn of(service: Service, goal: Goal) -> Self {
        Self {
            id: service.id.clone(),
            name: service.spec["Name"].as_str().unwrap_or(&service.id).to_owned(),
            reference: service.id.clone(),
            goal,
            rollout: rollout(&service),
            edit: Edit::default(),
            seen: service,
            replicas: None,
            rollback: None,
            restarts: Restarts::default(),
        }
    }

    /// Reads the version that a service has now.
    pub(super) async fn read(client: &Client, reference: &str, goal: Goal) -> Result<Self> {
        let service = fetch(client, reference).await?;
        Ok(Self { reference: reference.to_owned(), ..Self::of(service, goal) })
    }

    /// The version that a request has written, by the daemon's `response` to it.
    pub(crate) async fn written(
        client: &Client,
        reference: &str,
        response: &Value,
        goal: Goal,
    ) -> Result<Self> {
        let mut release = Self::read(client, reference, goal).await?;
        // Without a written spec, the version that was just read is the release.
        let Some((id, spec)) = response["ID"].as_str().zip(response.get("Spec")) else {
            return Ok(release);
        };

        // What was just read may already be of another update, or of another service of this name.
        release.id = id.to_owned();
        release.seen.spec.clone_from(spec);
        release.rollout = None;
        release.edit = Edit::new(&response["PreviousSpec"], spec)?;

        // A write that replaces no task lets an earlier rollback go on. A rollback of the write
        // itself shows in the spec, and an automatic one leaves no previous spec.
        if is_rollback(&release.seen) && release.seen.previous_spec.is_some() {
            release.goal = Goal::Rollback;
        }
        Ok(release)
    }

    pub(super) fn scaled_to(self, replicas: u64) -> Self {
        Self { replicas: Some(replicas), ..self }
    }

    pub(super) fn scales(&self) -> bool {
        self.replicas.is_some()
    }

    /// The service as it was last read.
    pub(crate) fn service(&self) -> &Service {
        &self.seen
    }

    /// Reads the service again. Fails with [`Stopped`] once the release cannot succeed, but lets a
    /// rollback finish first, so that the next command finds the service at rest.
    pub(crate) async fn poll(&mut self, client: &Client) -> Result<(Service, Update)> {
        let service = fetch(client, &self.id).await?;
        let update = self.follow(&service).map_err(|error| Stopped(error.to_string()))?;
        Ok((service, update))
    }

    fn follow(&mut self, service: &Service) -> Result<Update> {
        let status = service.update_status.as_ref();
        let message = status.map_or("", |status| &status.message);
        let is_rolling_back = status.is_some_and(|status| status.state == "rollback_started");
        if is_rolling_back && self.goal == Goal::Update {
            self.rollback.get_or_insert_with(|| message.to_owned());
            return Ok(Update::InProgress);
        }

        let update = match (Update::from_status(status, self.goal), &self.rollback) {
            (Err(error), Some(cause)) if cause != message => bail!("{error} ({cause})"),
            (Ok(_), Some(cause)) => bail!("service rolled back: {cause}"),
            (update, _) => update?,
        };

        self.check_not_replaced(service)?;
        self.seen.clone_from(service);
        self.rollout = rollout(service);
        Ok(update)
    }

    fn check_not_replaced(&self, service: &Service) -> Result<()> {
        let name = &self.name;
        // Docker's CLI spells a template anew whatever it changes, but that begins no rollout.
        let is_same_rollout = self.rollout.is_some() && self.rollout == rollout(service);
        if !is_same_rollout && !is_same_version(&self.seen.spec, &service.spec)? {
            bail!(
                "another update of service {name} has replaced this one: see `meshctl service ps \
                 {name}`"
            );
        }

        self.check_replicas(service)?;

        let is_autoscaled = service.autoscale_status.is_some();
        if let Some(setting) = self.edit.lost_in(&service.spec, is_autoscaled)? {
            bail!(
                "another update of service {name} has overwritten {setting}: see `meshctl service \
                 inspect {name}`"
            );
        }
        Ok(())
    }

    fn check_replicas(&self, service: &Service) -> Result<()> {
        let name = &self.name;
        let Some(now) = replicas(service) else { return Ok(()) };

        let is_overridden = self.replicas.is_some_and(|wanted| wanted != now);
        if is_overridden && service.autoscale_status.is_some() {
            bail!(
                "service {name} is autoscaled now, so its number of replicas is {now}: to set \
                 another, run `meshctl service update --autoscale off --replicas N {name}`"
            );
        }

        // A service without tasks converges at once, whether or not its version can run.
        let is_emptied = now == 0 && replicas(&self.seen) != Some(0);
        if is_emptied || is_overridden {
            bail!(
                "another update has scaled service {name} to {now}: see `meshctl service ps {name}`"
            );
        }
        Ok(())
    }
}

/// Watches the restarts of a service's tasks.
#[derive(Debug, Default)]
pub(crate) struct Restarts {
    /// The latest restart of a task, and when it was first seen.
    latest: Option<(Timestamp, Instant)>,
}

impl Restarts {
    /// Says so while a restarted task is too young to trust: one that keeps crashing also runs now
    /// and then.
    pub(crate) fn recent(&mut self, service: &Service, view: &View) -> Option<String> {
        let started = view.restarted?;
        self.latest.take_if(|(known, _)| *known != started);
        let (_, noticed) = self.latest.get_or_insert_with(|| (started, Instant::now()));

        // This machine's clock may be behind the cluster's, so the time watched counts too.
        let age = Duration::try_from(Timestamp::now().duration_since(started)).unwrap_or_default();
        let is_young = age.max(noticed.elapsed()) < monitor(&service.spec).min(MONITOR);
        is_young.then(|| "a task has just been restarted".to_owned())
    }
}

pub(crate) async fn fetch(client: &Client, service: &str) -> Result<Service> {
    Ok(inspect(client, service).await?.service)
}

pub(crate) async fn inspect(client: &Client, service: &str) -> Result<InspectedService> {
    let path = format!("/services/{}?insertDefaults=false", escape(service));
    let mut found: InspectedService = client.get(&path).await?;

    // A stored rollback may name no failure, but only an automatic rollback leaves no previous
    // spec.
    let service = &found.service;
    if found.failed_update.is_none() && is_rollback(service) && service.previous_spec.is_none() {
        found.failed_update = service.update_status.as_ref().map(|status| status.message.clone());
    }
    Ok(found)
}

/// Why the last update has failed, if the leader has finished rolling it back.
pub(crate) fn failed_update(found: &InspectedService) -> Option<&str> {
    match &found.service.update_status {
        Some(status) if status.state != "rollback_completed" => None,
        _ => found.failed_update.as_deref(),
    }
}

/// Whether the last update has failed, and the service is set to this number of replicas.
pub(super) fn has_failed_at_scale(found: &InspectedService, count: u64) -> bool {
    found.failed_update.is_some()
        && found.service.autoscale_status.is_none()
        && replicas(&found.service) == Some(count)
}

/// Whether the last change is a rollback that a user has asked for, or has accepted by an update.
pub(crate) fn is_rollback_requested(found: &InspectedService) -> bool {
    is_rollback(&found.service) && found.failed_update.is_none()
}

fn is_rollback(service: &Service) -> bool {
    service.update_status.as_ref().is_some_and(|status| status.state.starts_with("rollback"))
}

/// Changes whenever the leader begins to replace the service's tasks.
fn rollout(service: &Service) -> Option<String> {
    match &service.job_status {
        Some(run) => Some(run.job_iteration.index.to_string()),
        None => service.update_status.as_ref()?.started_at.clone(),
    }
}

fn replicas(service: &Service) -> Option<u64> {
    service.spec.pointer("/Mode/Replicated/Replicas").and_then(Value::as_u64)
}

pub(crate) fn monitor(spec: &Value) -> Duration {
    let nanos = spec.pointer("/UpdateConfig/Monitor").and_then(Value::as_u64);
    nanos.filter(|nanos| *nanos > 0).map_or(MONITOR, Duration::from_nanos)
}

/// The state of an update, as the leader reports it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Update {
    /// The leader reports no update state that meshctl knows, so progress is judged by the tasks
    /// alone.
    Unknown,
    /// Tasks are being replaced.
    InProgress,
    /// All tasks have been replaced.
    Complete,
}

impl Update {
    /// Returns an error if the update was paused, or was rolled back when that was not the goal.
    fn from_status(status: Option<&UpdateStatus>, goal: Goal) -> Result<Self> {
        let Some(status) = status else { return Ok(Self::Unknown) };
        match status.state.as_str() {
            "updating" | "rollback_started" => Ok(Self::InProgress),
            "completed" => Ok(Self::Complete),
            "rollback_completed" if goal == Goal::Rollback => Ok(Self::Complete),
            "rollback_completed" => bail!("service rolled back: {}", status.message),
            "rollback_paused" => bail!("service rollback paused: {}", status.message),
            "paused" => bail!("service update paused: {}", status.message),
            _ => Ok(Self::Unknown),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_update_status_ends_the_wait() {
        let update = |state: &str, goal| {
            let status = UpdateStatus {
                state: state.into(),
                message: "m".into(),
                ..UpdateStatus::default()
            };
            Update::from_status(Some(&status), goal).map_err(|err| err.to_string())
        };
        assert_eq!(Update::from_status(None, Goal::Update).unwrap(), Update::Unknown);
        assert_eq!(update("updating", Goal::Update), Ok(Update::InProgress));
        assert_eq!(update("completed", Goal::Update), Ok(Update::Complete));
        assert_eq!(update("paused", Goal::Update), Err("service update paused: m".into()));
        assert_eq!(update("rollback_started", Goal::Update), Ok(Update::InProgress));
        assert_eq!(
            update("rollback_completed", Goal::Update),
            Err("service rolled back: m".into())
        );
        assert_eq!(update("rollback_completed", Goal::Rollback), Ok(Update::Complete));
        assert_eq!(
            update("rollback_paused", Goal::Rollback),
            Err("service rollback paused: m".into())
        );
    }
}
