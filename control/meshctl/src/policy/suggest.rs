//! Writes suggested network policy labels as a Compose file or as shell commands. Control
//! characters are escaped when the lines are printed, so a newline in a name cannot break out of a
//! `#` comment.

use std::collections::BTreeSet;

use mesh_api::{Flows, PolicySuggestion, SuggestedPolicy};

use crate::{flows::coverage, stack::quoted};

/// Returns the `#` comments that begin the output. They say over what period and on how many nodes
/// flows were observed, and which flows may be missing.
fn header_comments(suggestion: &PolicySuggestion) -> Vec<String> {
    let (nodes, uncounted) = (suggestion.nodes.clone(), suggestion.uncounted.clone());
    let flows = Flows { nodes, uncounted, window: suggestion.window, ..Flows::default() };
    let watched = match coverage::longest(&flows).map(coverage::length) {
        Some(time) => format!("watched for {time} on {}", coverage::nodes(flows.nodes.len())),
        None => "which no node reported".to_owned(),
    };
    let mut lines = vec![
        format!("# Rules suggested from the flows of these services, {watched}."),
        "# Pings are missing, and so are rare jobs that did not run then, such as a backup.".into(),
        "# Enforce the rules once `meshctl flows --denied` shows nothing that you need.".into(),
    ];
    lines.extend(coverage::warnings(&flows).iter().map(|gap| format!("# warning: {gap}")));
    lines
}

/// Returns the lines of a Compose file that adds the suggested network policy labels to a stack's
/// services.
pub(crate) fn compose(suggestion: &PolicySuggestion, stack: &str) -> Vec<String> {
    let mut lines = header_comments(suggestion);
    lines.extend([
        format!("# From now on, deploy with: meshctl stack deploy -c FILE -c THIS_FILE {stack}"),
        "# If FILE has a line `version:`, `docker` needs the same line here.".into(),
    ]);
    let mut entries = Vec::new();
    for it in &suggestion.services {
        let key = it.service.strip_prefix(stack).and_then(|rest| rest.strip_prefix('_'));
        // A Compose file can refer only to services named `STACK_KEY`. A service with another name
        // was added to the stack by hand, so print a commented-out command for it instead.
        let Some(key) = key.filter(|_| !it.labels.is_empty()) else {
            lines.extend(comments(it).chain(command(it).map(|command| format!("# {command}"))));
            continue;
        };
        entries.push(format!("  {}:", quoted(key)));
        entries.extend(it.notes.iter().map(|note| format!("    # {note}")));
        entries.extend(["    deploy:".into(), "      labels:".into()]);
        for (label, value) in &it.labels {
            entries.push(format!("        {label}: {}", quoted(&value.replace('$', "$$"))));
        }
    }
    lines.push(if entries.is_empty() { "services: {}" } else { "services:" }.into());
    lines.extend(entries);
    lines
}

/// Returns a shell script that labels the services that belong to no stack. Services in stacks get
/// no command, because the next `stack deploy` would undo it.
pub(super) fn commands(suggestion: &PolicySuggestion) -> Vec<String> {
    let mut lines = header_comments(suggestion);
    let (standalone, stacked): (Vec<_>, Vec<_>) =
        suggestion.services.iter().partition(|it| it.stack.is_empty());
    if standalone.is_empty() {
        lines.push("# There is no service outside a stack.".into());
    }
    for stack in stacked.iter().map(|it| &it.stack).collect::<BTreeSet<_>>() {
        lines.push(format!("# For the stack {stack}, run: meshctl policy suggest {stack}"));
    }
    for service in standalone {
        lines.push(String::new());
        lines.extend(comments(service).chain(command(service)));
    }
    lines
}

fn comments(service: &SuggestedPolicy) -> impl Iterator<Item = String> {
    service.notes.iter().map(|note| format!("# {}: {note}", service.service))
}

fn command(service: &SuggestedPolicy) -> Option<String> {
    let quote = |text: &str| match text.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
        true => text.to_owned(),
        false => format!("'{}'", text.replace('\'', r"'\''")),
    };
    let flags = service.labels.iter();
    let flags =
        flags.map(|(label, value)| format!("{} {}", label.replace("mesh.", "--"), quote(value)));
    let flags = flags.collect::<Vec<_>>().join(" ");
    (!flags.is_empty()).then(|| format!("meshctl service update {flags} {}", service.service))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn commands_are_quoted_and_comments_describe_the_coverage() {
        let labels = json!({"mesh.allow-to": "label=a=it's, *.b.org", "mesh.policy": "audit"});
        let suggestion = json!({
            "Services": [
                {"Service": "web", "Labels": labels},
                {"Service": "agent", "Notes": ["on the host"]},
                {"Service": "shop_db", "Stack": "shop", "Labels": labels},
            ],
            "Nodes": [{"Node": "m1", "Covered": 600_000_000_000_u64}],
            "Uncounted": [{"Node": "w1", "Reason": "it is down"}],
        });
        let mut lines = commands(&serde_json::from_value(suggestion).unwrap());
        for fragment in
            ["10m on 1 node", "w1 are not counted", "suggest shop", "agent: on the host"]
        {
            assert!(lines.iter().any(|line| line.contains(fragment)), "{fragment}: {lines:?}");
        }
        lines.retain(|line| !line.is_empty() && !line.starts_with('#'));
        let flags = r"--allow-to 'label=a=it'\''s, *.b.org' --policy audit";
        assert_eq!(lines, [format!("meshctl service update {flags} web")]);
    }
}
