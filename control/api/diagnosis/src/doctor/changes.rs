//! Says what a service's recent update has changed, since most faults begin with a change.

use std::collections::BTreeSet;

use mesh_api::Finding;
use mesh_control::model::Service;
use mesh_types::{plain_text::plain_line, spec::ServiceSpec};

use super::finding::note;
use crate::listed::listed;

const RECENT_MINUTES: u64 = 60;

/// Notes a service's last update, if that is recent or still has a canary.
pub fn recent(service: &Service, now_ms: u64) -> Option<Finding> {
    // The autoscaler and a job's schedule also write to a service, and keep its previous spec.
    let updated_ms = match service.autoscaling.is_some() || service.job.is_some() {
        true => service.update.as_ref()?.started_ms,
        false => service.meta.updated_ms,
    };
    let minutes = now_ms.abs_diff(updated_ms) / 60_000;
    let changes = differences(service.previous_spec.as_deref()?, &service.spec);
    let what = match service.canary {
        _ if changes.is_empty() => return None,
        Some(_) => "it has a canary with a change of".to_owned(),
        None if minutes < RECENT_MINUTES => format!("an update {minutes} min ago changed"),
        None => return None,
    };
    let (name, changes) = (&service.spec.name, plain_line(&listed(changes)));
    let detail = format!("{what} {changes}; `meshctl service rollback {name}` undoes that");
    Some(note("change", ("", name), &detail))
}

/// Values are left out, because they may be secret.
fn differences(old: &ServiceSpec, new: &ServiceSpec) -> Vec<String> {
    let (a, b) = (&old.task, &new.task);
    let parts = [
        ("the image", a.image != b.image),
        ("the command", (&a.command, &a.args) != (&b.command, &b.args)),
        ("the replicas", old.mode != new.mode),
        ("the networks", old.networks != new.networks),
        ("the ports", (&old.ports, old.endpoint_mode) != (&new.ports, new.endpoint_mode)),
        ("the resources", a.resources != b.resources),
        ("the constraints", a.constraints != b.constraints),
        ("DNS or hosts", (&a.dns, &a.container.hosts) != (&b.dns, &b.container.hosts)),
        ("secrets or configs", a.container.secrets != b.container.secrets),
        ("the mounts", a.container.mounts != b.container.mounts),
        ("the health check", a.container.health != b.container.health),
    ];
    let [before, after] = [old, new].map(|spec| {
        let env = spec.task.env.iter().map(|it| it.split_once('=').unwrap_or((it, "")));
        let labels = spec.labels.iter().map(|(key, value)| ("label", (&**key, &**value)));
        BTreeSet::from_iter(env.map(|pair| ("variable", pair)).chain(labels))
    });
    let named = before.symmetric_difference(&after).map(|(kind, it)| format!("{kind} {}", it.0));
    let parts = parts.into_iter().filter(|it| it.1).map(|it| it.0.to_owned());
    let mut all = Vec::from_iter(parts.chain(named));
    all.dedup();
    all.extend((all.is_empty() && a != b).then(|| "the tasks' settings".to_owned()));
    all
}
