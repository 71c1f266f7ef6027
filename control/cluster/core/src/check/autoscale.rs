//! Refuses autoscaling settings with which the replica count could never follow the load.
//!
//! The store also uses these rules to decide whether the autoscaling label takes effect. All
//! managers must decide alike, so changing the rules needs a new feature level (`Store::level`).

use mesh_types::{
    autoscale::{AUTOSCALE_LABEL, Autoscale, Metric, OFF},
    spec::{EndpointMode, ServiceMode, ServiceSpec},
};

use crate::{model::full_cpu, store::MAX_REPLICAS};

/// The highest CPU target, in percent of the CPU limit. The autoscaler adds replicas only when
/// usage exceeds the target by a tolerance. With a higher target, tasks would hit their limit
/// first.
const TARGET_PERCENT_MAX: u64 = 90;

/// Parses the spec's autoscaling label. Returns `None` if autoscaling is off, and an error message
/// if the settings are invalid.
pub(crate) fn settings(spec: &ServiceSpec) -> Result<Option<Autoscale>, String> {
    let Some(text) = spec.labels.get(AUTOSCALE_LABEL).filter(|text| *text != OFF) else {
        return Ok(None);
    };
    let refuse =
        |reason: String| format!("invalid label {AUTOSCALE_LABEL} (--autoscale): {reason}");
    let settings = text.parse::<Autoscale>().map_err(|error| refuse(error.to_string()))?;
    settings_error(spec, &settings).map_or(Ok(Some(settings)), |reason| Err(refuse(reason)))
}

fn settings_error(spec: &ServiceSpec, settings: &Autoscale) -> Option<String> {
    if !matches!(spec.mode, ServiceMode::Replicated { .. }) {
        let mode = spec.mode.name();
        return Some(format!(
            "the service's mode must be replicated, not {mode}: remove the label"
        ));
    }
    if settings.max > MAX_REPLICAS {
        return Some(format!("max={} is too high: use at most {MAX_REPLICAS}", settings.max));
    }
    let has_vip = spec.endpoint_mode == EndpointMode::Vip && !spec.networks.is_empty();
    if settings.counts_flows() && !has_vip && spec.ports.is_empty() {
        let reason = "connections are counted at a VIP or a port of the routing mesh, and the \
                   service has neither: add one, or scale by cpu=";
        return Some(reason.to_owned());
    }
    let target = *settings.targets.get(&Metric::Cpu)?;
    let limit = spec.task.resources.limits.amount.nano_cpus;
    let max_target = limit.saturating_mul(TARGET_PERCENT_MAX) / full_cpu(&spec.task);
    (limit > 0 && target > max_target).then(|| {
        format!("cpu={target}% leaves no room below the CPU limit: use at most {max_target}%")
    })
}
