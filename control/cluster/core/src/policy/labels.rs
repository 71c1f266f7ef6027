//! Finds labels that are meant as network policy but have no effect. Such a label leaves a service
//! unprotected without its owner noticing.

use mesh_types::{
    policy::{ALLOW_FROM, ALLOW_TO, DENY, POLICY},
    spec::{Labels, ServiceSpec},
    template::quoted,
};

use crate::labels::ignored::original;

/// The policy labels of a service.
pub(crate) const LABELS: [&str; 3] = [ALLOW_FROM, ALLOW_TO, POLICY];
/// The maximum number of label warnings for one service or network.
const WARNINGS_MAX: usize = 8;

/// Warns about network policy labels that are misspelt, or that are set on the container instead of
/// the service.
#[must_use]
pub fn label_warnings(spec: &ServiceSpec) -> Vec<String> {
    let unknown = spec.labels.keys().filter(|key| !LABELS.contains(&key.as_str()));
    let misspelt = unknown.filter_map(|key| {
        let fix = match guess_intent(key)? {
            Intent::Label(label) => format!("did you mean {label}?"),
            Intent::OtherRules => {
                format!("list what is allowed in {ALLOW_FROM} or {ALLOW_TO}, which deny the rest")
            }
        };
        Some(format!("the label {} is unknown and has no effect: {fix}", quoted(key)))
    });
    let misplaced = spec.task.labels.keys().filter_map(|key| {
        let label = match guess_intent(key)? {
            Intent::Label(label) => label.to_owned(),
            Intent::OtherRules => format!("{ALLOW_FROM} or {ALLOW_TO}"),
        };
        Some(format!(
            "the container label {} has no effect: set {label} on the service instead, with \
             --label or under `deploy.labels` in a Compose file",
            quoted(key)
        ))
    });
    misspelt.chain(misplaced).take(WARNINGS_MAX).collect()
}

/// Warns about policy labels on a network that are misspelt, or that work only on services.
pub(crate) fn network_label_warnings(labels: &Labels) -> Vec<String> {
    let ineffective = labels.keys().filter(|key| *key != POLICY && guess_intent(key).is_some());
    let warning = |key: &String| {
        format!(
            "the label {} has no effect: a network takes only {POLICY}={DENY}, when it is \
             created, and rules are labels of services",
            quoted(key)
        )
    };
    ineffective.map(warning).take(WARNINGS_MAX).collect()
}

/// What the author of a label probably wanted.
enum Intent {
    Label(&'static str),
    /// A kind of rule that does not exist, such as `mesh.deny-from`.
    OtherRules,
}

fn guess_intent(key: &str) -> Option<Intent> {
    // A label that the migration has renamed is no typo, and has a warning of its own.
    if original(key).is_some() {
        return None;
    }

    let normalize = |text: &str| -> String {
        text.chars().filter(char::is_ascii_alphanumeric).map(|it| it.to_ascii_lowercase()).collect()
    };
    let key = normalize(key);
    // Tolerate fewer typos if the key does not start with `mesh`. Otherwise another tool's label,
    // such as `test.policy`, would pass for a misspelt `mesh.policy`.
    let typos = if key.starts_with("mesh") { 2 } else { 1 };
    let is_meant = |label: &&str| {
        let correct = normalize(label);
        let is_close = key.len().abs_diff(correct.len()) <= typos
            && strsim::osa_distance(&key, &correct) <= typos;
        let has_wrong_prefix =
            key.ends_with(&correct) || correct.strip_prefix("mesh") == Some(&key);
        is_close || key.starts_with(&correct) || (has_wrong_prefix && *label != POLICY)
    };
    if ["meshdeny", "meshblock", "meshallowin"].iter().any(|start| key.starts_with(start)) {
        return Some(Intent::OtherRules);
    }
    let is_about_rules = ["meshallow", "meshpolic"].iter().any(|start| key.starts_with(start));
    let label = LABELS.into_iter().find(is_meant).map(Intent::Label);
    label.or(is_about_rules.then_some(Intent::OtherRules))
}
