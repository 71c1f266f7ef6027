//! Decides which bandwidth limit a service has. Nodes get it in their tasks' assignments.

use mesh_types::{
    bandwidth::{BANDWIDTH_LABEL, Bandwidth},
    spec::ServiceSpec,
};

use super::{Store, sets_label};
use crate::{command::Rejection, model::Service};

/// The limit that a spec's label asks for. A bad value is refused before it is proposed.
pub(super) fn requested_bandwidth(spec: &ServiceSpec) -> Bandwidth {
    spec.labels.get(BANDWIDTH_LABEL).and_then(|label| label.parse().ok()).unwrap_or_default()
}

impl Store {
    /// The limit that a service has with `spec`. A label that an older release has stored stays
    /// ignored until its value changes.
    pub(super) fn choose_bandwidth(&self, spec: &ServiceSpec, old: Option<&Service>) -> Bandwidth {
        let is_wanted = is_limited(old) || sets_label(BANDWIDTH_LABEL, spec, old);

        if is_wanted && self.level.limits_bandwidth() {
            requested_bandwidth(spec)
        } else {
            Bandwidth::default()
        }
    }
}

/// Refuses a limit that cannot hold. The label's row checks the nodes' releases, so that those keep
/// no rollback from replacing a bad release.
pub(super) fn check_bandwidth(spec: &ServiceSpec, limit: Bandwidth) -> Result<(), Rejection> {
    if spec.task.host_network && !limit.is_unlimited() {
        return Err(Rejection::Invalid(format!(
            "the label {BANDWIDTH_LABEL} cannot limit tasks on the host's network: remove the \
             label, or use another network"
        )));
    }
    Ok(())
}

fn is_limited(service: Option<&Service>) -> bool {
    service.is_some_and(|service| !service.bandwidth.is_unlimited())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        command::Command,
        fixtures::{Bench, service},
        level::Level,
    };

    #[test]
    fn a_label_from_before_the_upgrade_acts_only_once_it_changes() {
        let labelled = |value: &str| {
            let mut spec = service("web", 1, &[]);
            spec.labels.insert(BANDWIDTH_LABEL.into(), value.into());
            spec
        };
        let mut bench = Bench::at_level(1, Level::FIRST);
        let id = bench.create_service(1, labelled("in=1mbit"));

        bench.apply(Command::RaiseLevel(Level::OLDEST)).unwrap();
        bench.node_level(1, Level::OWN);

        for (update, expected) in [
            (Some("in=1mbit"), ""),
            (Some("in=2mbit"), "in=2000000bit"),
            (None, ""),
            (None, "in=2000000bit"),
            (Some("in=2mbit"), "in=2000000bit"),
        ] {
            let version = bench.version(id);
            let command = match update.map(labelled) {
                Some(spec) => Command::UpdateService { id, version, spec: Box::new(spec) },
                None => Command::RollBackService { id, version },
            };
            bench.apply(command).unwrap();

            assert_eq!(bench.store.services[&id].bandwidth.to_string(), expected);
            assert_eq!(bench.warnings().contains(BANDWIDTH_LABEL), expected.is_empty());
        }
    }
}
