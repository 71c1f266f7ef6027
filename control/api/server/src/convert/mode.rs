//! Converts service modes between the API's form and the store's, and reports a job's progress.

use mesh_api as api;
use mesh_control::{leader::JobProgress, model::Service, schedule, store::Store};
use mesh_types::spec::ServiceMode;

use super::time;
use crate::{error::ApiError, time::now_ms};

/// The mode that a spec asks for, with Docker's defaults.
pub(super) fn mode(spec: &api::ServiceSpec) -> Result<ServiceMode, ApiError> {
    let api::ServiceMode { replicated, global, replicated_job, global_job } = spec.mode;
    let mode = match (replicated, global, replicated_job, global_job) {
        (replicated, None, None, None) => ServiceMode::Replicated {
            replicas: replicated.and_then(|mode| mode.replicas).unwrap_or(1),
        },
        (None, Some(_), None, None) => ServiceMode::Global,
        (None, None, Some(job), None) => {
            let max_concurrent = job.max_concurrent.unwrap_or(1);
            let completions = job.total_completions.unwrap_or(max_concurrent.max(1));
            ServiceMode::ReplicatedJob { max_concurrent, completions }
        }
        (None, None, None, Some(_)) => ServiceMode::GlobalJob,
        _ => {
            return Err(ApiError::bad_request(
                "Mode: several of Replicated, Global, ReplicatedJob and GlobalJob are set: choose \
                 one",
            ));
        }
    };
    if mode.is_job() && (spec.update_config.is_some() || spec.rollback_config.is_some()) {
        return Err(ApiError::bad_request(
            "jobs may not have an update or rollback config, since each update runs the whole job \
             again: leave out --update-* and --rollback-*",
        ));
    }
    if let Some(cron) = spec.labels.get(schedule::LABEL) {
        let refuse =
            |reason: &str| ApiError::bad_request(format!("label {}: {reason}", schedule::LABEL));
        if !mode.is_job() {
            return Err(refuse("only jobs have a schedule: use --mode replicated-job"));
        }
        let now_ms = now_ms();
        schedule::next(cron, now_ms).map_err(|reason| {
            refuse(&format!("{reason}; use a cron expression like `30 2 * * *`"))
        })?;
    }
    Ok(mode)
}

/// Reports an autoscaled service's minimum and maximum replicas, and the autoscaler's last
/// decision.
pub(super) fn autoscale_status(service: &Service) -> Option<api::AutoscaleStatus> {
    let settings = service.autoscale()?;
    let last_decision = service.last_scaled().map(|last| api::AutoscaleDecision {
        at: time(last.at_ms),
        from: last.from,
        to: last.to,
        reason: last.reason.clone(),
    });
    Some(api::AutoscaleStatus { min: settings.min, max: settings.max, last_decision })
}

/// Converts a service mode to the API's form. All numbers are filled in, since Docker's CLI does
/// not check for missing ones.
pub(super) fn to_api(mode: ServiceMode) -> api::ServiceMode {
    let mut view = api::ServiceMode::default();
    match mode {
        ServiceMode::Replicated { replicas } => {
            view.replicated = Some(api::ReplicatedMode { replicas: Some(replicas) });
        }
        ServiceMode::Global => view.global = Some(api::GlobalMode {}),
        ServiceMode::ReplicatedJob { max_concurrent, completions } => {
            view.replicated_job = Some(api::ReplicatedJob {
                max_concurrent: Some(max_concurrent),
                total_completions: Some(completions),
            });
        }
        ServiceMode::GlobalJob => view.global_job = Some(api::GlobalMode {}),
    }
    view
}

/// The current run of a job.
pub(super) fn job_status(store: &Store, service: &Service) -> Option<api::JobStatus> {
    let (run, progress) = (service.job?, JobProgress::of(store, service)?);
    Some(api::JobStatus {
        job_iteration: api::Version { index: run.iteration },
        last_execution: if run.waits { String::new() } else { time(run.started_ms) },
        next_execution: service.due_ms(store, now_ms()).map(time).unwrap_or_default(),
        total_tasks: progress.total,
        completed_tasks: progress.completed,
        failed_tasks: progress.failed,
    })
}
