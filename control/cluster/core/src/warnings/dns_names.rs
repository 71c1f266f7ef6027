//! Warns of a label `mesh.dns-name` for which no node answers.

use mesh_types::zone::NAME_LABEL;

use super::{floating::CLAIM_MS, ignored_label};
use crate::{model::Service, store::Store};

pub(super) fn of(store: &Store, service: &Service, now_ms: u64) -> Option<String> {
    service.spec.labels.get(NAME_LABEL)?;
    if store.dns_names_of(service.id).is_empty() {
        return Some(ignored_label(NAME_LABEL));
    }
    let is_served =
        store.nodes.values().any(|it| !it.is_down() && !it.description.zone.serving.is_empty());
    (!is_served && now_ms.abs_diff(service.meta.updated_ms) >= CLAIM_MS).then(|| {
        format!(
            "it has the label {NAME_LABEL}, but no running node serves a zone; set `dns_zone` and \
             `dns_zone_addr` on some. See /usr/share/doc/mesh/docs/zone.md"
        )
    })
}
