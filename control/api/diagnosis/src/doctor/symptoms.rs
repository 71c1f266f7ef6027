//! Reports the counters that show a problem, and the names that were not found.

use mesh_api::{Counters, Finding, MissedName, Verdict};

use super::finding::{finding, note};

/// Of several symptoms of one task or node, all but the first count as its consequences.
pub fn findings(counters: &Counters) -> Vec<Finding> {
    let nodes = counters.nodes.iter().map(|it| ("host", it.name.clone(), &it.counters));
    let tasks = counters
        .tasks
        .iter()
        .map(|it| ("counter", format!("{} on {}", it.name, it.node), &it.counters));
    let mut findings = Vec::new();
    for (check, subject, readings) in nodes.chain(tasks) {
        for (index, reading) in readings.iter().filter(|it| !it.symptom.is_empty()).enumerate() {
            let detail = format!("it {}", reading.symptom);
            let row = finding(check, ("", &subject), Verdict::Warning, detail);
            findings.push(Finding { secondary: index > 0, ..row });
        }
    }
    findings.extend(counters.missed_names.iter().map(missed));
    findings
}

fn missed(
    MissedName { service, name, count, age, nearest, network, joined }: &MissedName,
) -> Finding {
    let asked = format!("not found ({count} queries, the last {age} s ago)");
    let detail = match (nearest.is_empty(), joined) {
        (true, _) => {
            return note(
                "name",
                (service, name),
                &format!("{asked}, and no name in the cluster is similar"),
            );
        }
        (_, true) => format!("{asked}; network {network} has {nearest}: correct the name"),
        (_, false) => format!(
            "{asked}; {nearest} is on network {network}, and {service} is not: use `meshctl \
             service update --network-add {network} {service}`"
        ),
    };
    finding("name", (service, name), Verdict::Warning, detail)
}
