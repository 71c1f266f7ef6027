//! Remembers which labels of a service's previous spec were in effect. A label that was ignored,
//! because an older release had stored it, must stay ignored after a rollback.
//!
//! Release 0.4 stores a field for each such label. All later ones share one set of keys.

use std::collections::BTreeSet;

use mesh_types::{
    autoscale::AUTOSCALE_LABEL,
    binding::BINDINGS_LABEL,
    egress::{EGRESS_LABEL, EGRESS_TO_LABEL},
    floating::ADDRESS_LABEL,
    policy::{ALLOW_FROM, ALLOW_TO, POLICY},
    routes::ROUTES_LABEL,
    spec::{ServiceSpec, VIP_LABEL},
    zone::NAME_LABEL,
};

use super::{
    ignored::{ignored_in, is_dormant},
    table::TABLE,
};
use crate::{model::Service, store::Store};

impl Store {
    /// The keys of the labels that could be ignored, and that act on this service.
    pub(crate) fn labels_in_effect(&self, service: &Service) -> Vec<&'static str> {
        let acting =
            TABLE.iter().filter(|label| label.in_effect.is_some_and(|acts| acts(self, service)));
        acting.map(|label| label.key).collect()
    }
}

impl Service {
    /// Records [`Store::labels_in_effect`] for the spec that has become the previous one.
    pub(crate) fn remember_in_effect(&mut self, keys: &[&str]) {
        let mut keys: BTreeSet<&str> = keys.iter().copied().collect();

        self.previous_has_policy =
            keys.remove(ALLOW_FROM) | keys.remove(ALLOW_TO) | keys.remove(POLICY);
        self.previous_binds = keys.remove(BINDINGS_LABEL);
        self.previous_has_dns_names = keys.remove(NAME_LABEL);
        self.previous_has_routes = keys.remove(ROUTES_LABEL);
        self.previous_labels = keys.into_iter().map(str::to_owned).collect();
    }

    pub(super) fn was_in_effect(&self, key: &str) -> bool {
        match key {
            ALLOW_FROM | ALLOW_TO | POLICY => self.previous_has_policy,
            BINDINGS_LABEL => self.previous_binds,
            NAME_LABEL => self.previous_has_dns_names,
            ROUTES_LABEL => self.previous_has_routes,
            _ => self.previous_labels.contains(key),
        }
    }

    /// The keys of the labels that a rollback would leave without effect. `current` has those of
    /// [`Store::ignored_labels`].
    pub(crate) fn ignored_in_previous(&self, current: &BTreeSet<&str>) -> BTreeSet<&'static str> {
        let Some(previous) = &self.previous_spec else { return BTreeSet::new() };

        ignored_in(previous, |label, value| match label.key {
            // Nothing records these two, so they act unless the present spec shows otherwise.
            VIP_LABEL | AUTOSCALE_LABEL => {
                !current.contains(label.key) || self.spec.labels[label.key] != value
            }
            ADDRESS_LABEL => !self.previous_floating.is_empty(),
            EGRESS_TO_LABEL => self.was_in_effect(EGRESS_LABEL) || is_dormant(previous),
            key => label.in_effect.is_none() || self.was_in_effect(key),
        })
    }

    /// The service's `previous` spec without the labels that were ignored.
    pub(crate) fn without_ignored_labels(&self, previous: &ServiceSpec) -> ServiceSpec {
        let mut active = previous.clone();
        for label in TABLE {
            if label.in_effect.is_some() && !self.was_in_effect(label.key) {
                active.labels.remove(label.key);
            }
        }
        active
    }
}
