//! Evaluates each node's clock, and whether the node reaches the managers, its name servers and its
//! gateways.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv6Addr, SocketAddr},
};

use mesh_api::{Finding, Verdict};
use mesh_types::{
    NodeId,
    counters::Counter,
    doctor::{Gateway, NodeAddress, Outcome},
};

use super::{
    finding::finding,
    responses::{NodeResponse, Responses},
};
use crate::listed::listed;

/// The largest acceptable clock skew, in milliseconds.
const SKEW_MS: i64 = 1000;

/// Turns each node's checks of its own host into findings. `down` lists the nodes that are already
/// reported as failed. A failure to reach such a node is marked `secondary`, meaning that another
/// finding explains it.
pub(super) fn evaluate(
    answers: &Responses,
    managers: &[(NodeId, &str, SocketAddr)],
    down: &BTreeSet<NodeId>,
) -> Vec<Finding> {
    let mut findings = clocks(answers.values());
    for NodeResponse { name, answer, .. } in answers.values() {
        let Some(facts) = &answer.node else { continue };
        let needs_ipv4 = !is_ipv6_only(facts.gateway6.as_ref(), &answer.addresses);
        let lacks_route = |to| needs_ipv4 && facts.gateway.is_none() && facts.unrouted.contains(to);
        let mut cut_off = Vec::new();
        for (id, reason) in &facts.managers {
            let Some((_, manager, address)) = managers.iter().find(|(it, ..)| it == id) else {
                continue;
            };
            let to = format!("{manager} ({address})");
            let port = address.port();
            findings.push(match reason {
                None => finding("manager", (name, &to), Verdict::Ok, "it accepts new connections"),
                Some(reason) => {
                    let detail = format!("{reason}. Is it running, and is TCP port {port} open?");
                    let failed = finding("manager", (name, &to), Verdict::Failed, detail);
                    cut_off.extend(lacks_route(address).then(|| format!("manager {manager}")));
                    Finding { secondary: down.contains(id) || lacks_route(address), ..failed }
                }
            });
        }
        if facts.servers.is_empty() {
            let reason =
                "/etc/resolv.conf names no server: tasks resolve only names inside the cluster";
            findings.push(finding("dns", (name, ""), Verdict::Warning, reason));
        }
        for (server, outcome) in &facts.servers {
            let (result, detail) = name_server(outcome);
            let row = finding("dns", (name, &server.ip().to_string()), result, detail);
            cut_off.extend(lacks_route(server).then(|| format!("name server {}", server.ip())));
            findings.push(Finding { secondary: lacks_route(server), ..row });
        }
        if facts.gateway.is_some() || needs_ipv4 {
            let to = facts.gateway.as_ref().map(|it| format!("{} ({})", it.address, it.link));
            let (result, detail) = check_gateway(facts.gateway.as_ref(), &cut_off);
            findings.push(finding("way out", (name, &to.unwrap_or_default()), result, detail));
        }
        // A node that has IPv4 needs an IPv6 gateway only if its tasks use IPv6.
        if let Some(gateway) = &facts.gateway6
            && (gateway.from_task.is_some() || facts.gateway.is_none())
        {
            let to = format!("{} ({})", gateway.address, gateway.link);
            let (result, detail) = check_gateway6(gateway);
            findings.push(finding("way out", (name, &to), result, detail));
        }
        let advice = facts.advice.iter();
        findings.extend(advice.map(|text| finding("host", (name, ""), Verdict::Warning, text)));
    }
    findings
}

/// Reports each node whose clock differs from the median of all nodes' clocks. If no majority
/// agrees with the median, it reports only the spread and blames no node.
fn clocks<'a>(answers: impl Iterator<Item = &'a NodeResponse>) -> Vec<Finding> {
    // Estimate each clock's offset as NTP does (RFC 5905 section 8). The error is at most half the
    // round-trip time.
    let measured = answers.map(|response| {
        let signed = |(from, to): (u64, u64)| (i128::from(from), i128::from(to));
        let ((t1, t4), (t2, t3)) = (signed(response.call_ms), signed(response.answer.clock_ms));
        ((t2 - t1 + t3 - t4) / 2, (t4 - t1 - (t3 - t2)).max(0) / 2, &response.name)
    });
    let measured: Vec<_> = measured.collect();
    let mut sorted = measured.clone();
    sorted.sort_unstable();
    let median = sorted.get(sorted.len() / 2).filter(|_| sorted.len() > 1);
    let Some(&(median, median_error, _)) = median else { return Vec::new() };
    let agrees = |offset: i128, error: i128| {
        (offset - median).abs() <= i128::from(SKEW_MS) + error + median_error
    };
    let agreeing = sorted.iter().filter(|(offset, error, _)| agrees(*offset, *error)).count();
    if let [(min, _, behind), .., (max, _, ahead)] = sorted[..]
        && 2 * agreeing <= sorted.len()
    {
        let detail = format!(
            "{ahead} is {:.1} s ahead of {behind}: there is no majority to decide which is right. \
             Run NTP on all nodes",
            (max - min) as f64 / 1000.0
        );
        return vec![finding("clock", ("", ""), Verdict::Failed, detail)];
    }
    let findings = measured.into_iter().map(|(offset, error, name)| {
        let skew = offset - median;
        if agrees(offset, error) {
            let detail =
                format!("within {} ms of the others", skew.abs() + error + median_error + 1);
            return finding("clock", (name, ""), Verdict::Ok, detail);
        }
        let detail = format!(
            "it is {:.1} s {} the others: certificates, schedules and logs depend on the clock. \
             Run NTP on that node",
            skew.abs() as f64 / 1000.0,
            if skew > 0 { "ahead of" } else { "behind" }
        );
        finding("clock", (name, ""), Verdict::Failed, detail)
    });
    findings.collect()
}

fn name_server(outcome: &Outcome) -> (Verdict, String) {
    const REMEDY: &str = "Repair it, or name another in /etc/resolv.conf";
    match outcome {
        Outcome::Resolved(_) | Outcome::Answered(_) | Outcome::Listeners(_) => {
            (Verdict::Ok, "it answers".to_owned())
        }
        // The DNS server rejected the test query, which asks for the root zone. Only warn, because
        // a healthy server also rejects that query if it serves just its own zone.
        Outcome::Denied(code) => (
            Verdict::Warning,
            format!(
                "it answers {code} for the root zone: it may be unable to resolve external names"
            ),
        ),
        Outcome::Refused => (Verdict::Failed, format!("nothing listens on its port 53. {REMEDY}")),
        Outcome::Silent => (Verdict::Failed, format!("it does not answer. {REMEDY}")),
        Outcome::Failed(reason) => (Verdict::Failed, format!("{reason}. {REMEDY}")),
        Outcome::Untried(reason) => (Verdict::Skipped, reason.clone()),
    }
}

/// Whether the node is IPv6-only, and so needs no IPv4 default route.
///
/// It is if the interface towards its IPv6 gateway has no IPv4 address. Other interfaces are
/// ignored, because even an IPv6-only host may have IPv4 on a local bridge.
fn is_ipv6_only(gateway: Option<&Gateway<Ipv6Addr>>, addresses: &[NodeAddress]) -> bool {
    let is_ipv4 = |it: &NodeAddress| matches!(it.ip, IpAddr::V4(ip) if !ip.is_link_local());
    gateway.is_some_and(|out| !addresses.iter().any(|it| it.link == out.link && is_ipv4(it)))
}

/// `cut_off` names what the node needs and cannot reach without a default route.
fn check_gateway(gateway: Option<&Gateway>, cut_off: &[String]) -> (Verdict, String) {
    let Some(Gateway { from_node, from_task, is_neighbour, .. }) = gateway else {
        let (result, effect) = match cut_off {
            [] => (
                Verdict::Warning,
                "tasks reach only the networks that the node has routes to".into(),
            ),
            _ => (Verdict::Failed, format!("the node cannot reach {}", listed(cut_off))),
        };
        let remedy = Counter::NoRoute.row().remedy;
        return (result, format!("no IPv4 default route: {effect}; {remedy}"));
    };
    let (result, detail) = match (from_node, from_task) {
        (_, Some(Outcome::Answered(_))) => (Verdict::Ok, "the gateway answers tasks"),
        (Outcome::Answered(_), None) => {
            (Verdict::Ok, "the gateway answers the node; no task here has outbound access")
        }
        (Outcome::Answered(_), Some(_)) => (
            Verdict::Failed,
            "the gateway answers the node, but not its tasks: the host's firewall may drop or \
             reject forwarded packets",
        ),
        (Outcome::Untried(reason), _) => (Verdict::Skipped, &reason[..]),
        _ if *is_neighbour => {
            (Verdict::Skipped, "the gateway's MAC is known, but it does not answer pings")
        }
        _ => (Verdict::Failed, "the gateway answers neither echo nor ARP: check the route"),
    };
    (result, detail.to_owned())
}

/// Evaluates a node's IPv6 gateway. A fault is only a warning, because clients can often fall back
/// to IPv4.
fn check_gateway6(gateway: &Gateway<Ipv6Addr>) -> (Verdict, String) {
    let (result, detail) = match (&gateway.from_node, &gateway.from_task) {
        (_, Some(Outcome::Answered(_))) => (Verdict::Ok, "the gateway answers tasks"),
        (Outcome::Answered(_), None) => {
            (Verdict::Ok, "the gateway answers the node; no task here has masqueraded IPv6")
        }
        (Outcome::Answered(_), Some(Outcome::Untried(reason))) => {
            return (Verdict::Ok, format!("the gateway answers the node; {reason}"));
        }
        (Outcome::Answered(_), Some(_)) => (
            Verdict::Warning,
            "the gateway answers the node, but not its tasks: the host's firewall may drop or \
             reject forwarded IPv6 packets",
        ),
        (Outcome::Untried(reason), _) => (Verdict::Skipped, &reason[..]),
        _ => (Verdict::Warning, "the gateway answers no ICMPv6 echo: check the route"),
    };
    (result, detail.to_owned())
}

#[cfg(test)]
mod tests {
    use mesh_types::doctor::DoctorResponse;

    use super::*;

    /// Runs the clock check and returns its problems. Each node is a pair: its clock's offset, and
    /// the delay of the RPC to it, both in ms.
    fn clock_problems(nodes: &[(i64, u64)]) -> Vec<String> {
        let responses = nodes.iter().enumerate().map(|(number, (skew, delay))| {
            let began = (1_000_000 + delay).saturating_add_signed(*skew);
            let answer =
                DoctorResponse { clock_ms: (began, began + 1500), ..DoctorResponse::default() };
            NodeResponse {
                name: format!("n{number}"),
                answer,
                call_ms: (1_000_000, 1_001_500 + delay),
            }
        });
        let findings = clocks(responses.collect::<Vec<_>>().iter()).into_iter();
        let findings = findings.filter(|it| it.result != Verdict::Ok);
        findings
            .map(|it| format!("{}: {}", it.from, it.detail.split(':').next().unwrap()))
            .collect()
    }

    #[test]
    fn the_clock_that_differs_from_most_is_wrong() {
        assert_eq!(
            clock_problems(&[(0, 0), (900, 0), (0, 9000)]),
            [""; 0],
            "a slow call is not clock skew"
        );
        assert_eq!(
            clock_problems(&[(0, 0), (-4000, 0), (0, 0)]),
            ["n1: it is 4.0 s behind the others"]
        );
        // Offsets are relative to n0, which runs the doctor. Both other nodes seem 60 s behind, so
        // n0's own clock must be blamed.
        let own = clock_problems(&[(0, 0), (-60_000, 0), (-60_000, 0)]);
        assert_eq!(own, ["n0: it is 60.0 s ahead of the others"]);
    }

    #[test]
    fn the_ipv6_gateway_verdict_follows_the_probes() {
        let verdict = |from_node: Outcome, from_task: Outcome| {
            let (link, address, from_task) = (String::new(), Ipv6Addr::LOCALHOST, Some(from_task));
            check_gateway6(&Gateway { link, address, from_node, is_neighbour: false, from_task }).0
        };
        let untried = || Outcome::Untried("the gateway is link-local".to_owned());
        assert_eq!(verdict(Outcome::Answered(1), Outcome::Answered(1)), Verdict::Ok);
        assert_eq!(verdict(Outcome::Answered(1), untried()), Verdict::Ok);
        assert_eq!(verdict(Outcome::Answered(1), Outcome::Silent), Verdict::Warning);
        assert_eq!(verdict(Outcome::Silent, untried()), Verdict::Warning);
    }

    #[test]
    fn only_an_uplink_with_ipv4_needs_an_ipv4_default_route() {
        let gateway = Gateway {
            link: "eth0".to_owned(),
            address: Ipv6Addr::LOCALHOST,
            from_node: Outcome::Answered(1),
            is_neighbour: false,
            from_task: None,
        };
        let ipv6_only_with = |link: &str, ip: &str| {
            let address =
                NodeAddress { ip: ip.parse().unwrap(), link: link.into(), publishes: true };
            is_ipv6_only(Some(&gateway), &[address])
        };
        assert!(ipv6_only_with("eth0", "2001:db8::1") && ipv6_only_with("eth0", "169.254.0.7"));
        assert!(ipv6_only_with("docker0", "172.17.0.1") && !ipv6_only_with("eth0", "192.0.2.1"));
        assert!(!is_ipv6_only(None, &[]));
    }

    #[test]
    fn without_a_majority_no_clock_is_blamed() {
        assert_eq!(clock_problems(&[(0, 0), (900, 0)]), [""; 0]);
        assert_eq!(clock_problems(&[(0, 0), (4000, 0)]), [": n1 is 4.0 s ahead of n0"]);
        let split = clock_problems(&[(0, 0), (0, 0), (-4000, 0), (-4000, 0)]);
        assert_eq!(split, [": n1 is 4.0 s ahead of n2"]);
    }
}
