//! Explains a list of flows: the period it covers, the gaps in its counts, and why it is empty.

use std::collections::BTreeMap;

use mesh_api::{Flows, NoFlows, UncountedNode};

const SECOND: u64 = 1_000_000_000;
/// The maximum number of nodes to name in the warning that some nodes' flow history is too short.
const NAMED_MAX: usize = 5;

/// Formats nanoseconds in the two largest units: `45s`, `10m`, `1h5m`, `6d23h`.
pub(crate) fn length(nanos: u64) -> String {
    let s = (nanos / SECOND).max(1);
    let parts = [(s / 86_400, 'd'), (s / 3600 % 24, 'h'), (s / 60 % 60, 'm'), (s % 60, 's')];
    let largest = parts.into_iter().skip_while(|(number, _)| *number == 0).take(2);
    let nonzero = largest.filter(|(number, _)| *number > 0);
    Vec::from_iter(nonzero.map(|(number, unit)| format!("{number}{unit}"))).concat()
}

/// Formats a number of nodes.
pub(crate) fn nodes(count: usize) -> String {
    format!("{count} node{}", if count == 1 { "" } else { "s" })
}

/// Returns the longest period that any node's flow counts cover, in nanoseconds.
pub(crate) fn longest(report: &Flows) -> Option<u64> {
    report.nodes.iter().map(|node| node.covered).max()
}

/// Returns the summary line below the table of flows. It states the period and the number of nodes
/// that the counts cover, or why there are no flows.
pub(super) fn summary(report: &Flows, service: Option<&str>, denied: bool) -> String {
    let Some(time) = longest(report).map(length) else {
        return "No flows: no node reported its counts.".to_owned();
    };
    let counted = nodes(report.nodes.len());
    let scope = service.map(|name| format!(" from or to {name}")).unwrap_or_default();
    let noun = if denied { "denied or audited flows" } else { "flows" };
    let none = format!("No {noun}{scope} in the last {time}");
    let has_violations = report.flows.iter().any(|flow| !flow.forbidden_by.is_empty());
    match report.empty {
        None if has_violations && !denied => format!(
            "Counted on {counted} over the last {time}. `--denied` shows the labels responsible."
        ),
        None => format!("Counted on {counted} over the last {time}."),
        Some(NoFlows::NoTraffic) => format!("{none}: no task has made or received a connection."),
        Some(NoFlows::NoRules) => format!("{none}: no service has rules."),
        Some(NoFlows::AllAllowed) => format!("{none}: the rules allowed every connection."),
        Some(NoFlows::Filtered) if denied => format!("{none}, and no allowed flows either."),
        Some(NoFlows::Filtered) => format!("{none}. There are others: `meshctl flows` shows all."),
        Some(NoFlows::Uncounted) => {
            format!("{none} on {counted}, but {} did not report.", nodes(report.uncounted.len()))
        }
    }
}

/// Returns a warning for each reason why the flow counts are incomplete.
pub(crate) fn warnings(report: &Flows) -> Vec<String> {
    let mut messages = uncounted(&report.uncounted);
    // Warn about nodes whose flow counts cover less than the requested period. If no period was
    // requested, the threshold is half of the longest history on any node. Smaller differences are
    // normal, because nodes never start at the same moment.
    let watched = report.nodes.iter().map(|node| node.watched).max().unwrap_or(0);
    let expected = report.window.unwrap_or(watched / 2);
    let mut short: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for node in report.nodes.iter().filter(|node| node.covered < expected.saturating_sub(SECOND)) {
        let why = match node.covered < node.watched {
            true => "the counts go back only to the restart of meshd",
            false => "the history is shorter",
        };
        short.entry(why).or_default().push(format!("{} ({})", node.node, length(node.covered)));
    }
    for (why, mut nodes) in short {
        if nodes.len() > NAMED_MAX {
            let more = nodes.split_off(NAMED_MAX).len();
            nodes.push(format!("and {more} more"));
        }
        messages.push(format!("{why} on {}", nodes.join(", ")));
    }
    for node in report.nodes.iter().filter(|node| node.unlisted > 0) {
        messages.push(format!(
            "{} connections on {} are not listed, because there are too many different flows. \
             See /usr/share/doc/mesh/docs/limits.md#flows",
            node.unlisted, node.node
        ));
    }
    messages
}

/// Returns a warning for each node that did not report its flows.
pub(crate) fn uncounted(nodes: &[UncountedNode]) -> Vec<String> {
    let describe = |node: &UncountedNode| {
        format!("the flows of {} are not counted: {}", node.node, node.reason)
    };
    nodes.iter().map(describe).collect()
}

#[cfg(test)]
mod tests {
    use mesh_api::FlowNode;

    use super::*;

    fn node(name: &str, watched: u64, covered: u64) -> FlowNode {
        let (watched, covered) = (watched * SECOND, covered * SECOND);
        FlowNode { node: name.into(), watched, covered, unlisted: 0 }
    }

    #[test]
    fn an_empty_list_says_why() {
        for (why, end) in [
            (NoFlows::NoTraffic, ": no task has made or received a connection."),
            (NoFlows::Filtered, ". There are others: `meshctl flows` shows all."),
            (NoFlows::Uncounted, " on 1 node, but 2 nodes did not report."),
        ] {
            let (nodes, uncounted) = (vec![node("m1", 9999, 3905)], vec![Default::default(); 2]);
            let report = Flows { nodes, uncounted, empty: Some(why), ..Flows::default() };
            let expected = format!("No flows from or to web in the last 1h5m{end}");
            assert_eq!(summary(&report, Some("web"), false), expected);
        }
        for (why, end) in [
            (NoFlows::NoRules, ": no service has rules."),
            (NoFlows::AllAllowed, ": the rules allowed every connection."),
            (NoFlows::Filtered, ", and no allowed flows either."),
        ] {
            let report =
                Flows { nodes: vec![node("m1", 60, 60)], empty: Some(why), ..Flows::default() };
            let expected = format!("No denied or audited flows in the last 1m{end}");
            assert_eq!(summary(&report, None, true), expected);
        }
    }

    #[test]
    fn nodes_that_cover_less_than_the_window_are_named() {
        let nodes = vec![node("m1", 9999, 600), node("w1", 9999, 120), node("w2", 45, 45)];
        assert_eq!(
            warnings(&Flows { nodes, window: Some(600 * SECOND), ..Flows::default() }),
            [
                "the counts go back only to the restart of meshd on w1 (2m)",
                "the history is shorter on w2 (45s)"
            ]
        );
    }
}
