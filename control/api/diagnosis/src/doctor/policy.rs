//! Skips the doctor's test connections that network policy would deny. They would time out, and
//! make a healthy service look broken.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use mesh_api::{PolicyResult, Verdict};
use mesh_control::store::Store;
use mesh_types::{
    NodeId, Protocol, ServiceId, doctor::CheckKind, policy::Remote, traffic::Identity,
};

use super::{
    finding::{finding, note},
    plan::{Plan, Purpose, Step},
};
use crate::policy::{
    connection::{Connection, own_node},
    workloads::Workloads,
};

fn tasks_of(service: ServiceId) -> Remote<'static> {
    Remote::of_workload(Identity::of_service(service))
}

fn call(client: Remote<'_>, server: ServiceId, port: Option<u16>) -> Connection<'_> {
    Connection::new(client, tasks_of(server), port.map(|port| (Protocol::Tcp, port)))
}

/// Whether network policy lets the service `from` ping the service `to`, or connect to at least one
/// of its TCP `ports`.
pub(super) fn may_call(
    workloads: &Workloads,
    from: ServiceId,
    to: ServiceId,
    ports: &[u16],
) -> bool {
    let mut ports = ports.iter().copied().map(Some).chain([None]);
    ports.any(|port| call(tasks_of(from), to, port).denial(workloads).is_none())
}

/// Says which rule keeps one service from another's port, and how to allow that.
pub(super) fn denial(
    workloads: &Workloads,
    (from, to): (ServiceId, ServiceId),
    port: (Protocol, u16),
) -> Option<String> {
    let end = Connection::new(tasks_of(from), tasks_of(to), Some(port)).denial(workloads)?;
    Some(format!("{}; {}", end.reason, end.fix))
}

/// Reports whether network policy lets the service `from` connect to each of the `ports` of `to`. A
/// client seldom needs all ports of a server, so the check fails only if everything is denied.
pub(super) fn check_pair(
    workloads: &Workloads,
    (from, to): (ServiceId, ServiceId),
    ports: &[u16],
    plan: &mut Plan,
) {
    let is_cut_off = !may_call(workloads, from, to, ports);
    for &port in ports {
        let ends = call(tasks_of(from), to, Some(port)).ends(workloads);
        let [client, server] = &ends[..] else { continue };
        let target = format!("{}:{port}", server.workload);
        let pair = (client.workload.as_str(), target.as_str());
        plan.findings.extend(ends.iter().filter_map(|end| {
            let detail = format!("{}; {}", end.reason, end.fix);
            match end.result {
                PolicyResult::Allowed => None,
                PolicyResult::Audited => Some(note("policy", pair, &end.reason)),
                PolicyResult::Denied => {
                    is_cut_off.then(|| finding("policy", pair, Verdict::Failed, detail))
                }
            }
        }));
    }
}

/// Removes the planned test connections that network policy would deny. Each is reported as
/// skipped, with the rule that denies it.
pub(super) fn skip_denied(store: &Store, workloads: &Workloads, plan: &mut Plan) {
    for (node, (_, steps)) in &mut plan.nodes {
        steps.retain(|step| {
            let Some((check, client)) = client_of(store, *node, step) else { return true };
            let denial = call(client, step.callee.service, step.callee.port).denial(workloads);
            let Some(end) = denial else { return true };
            let reason = format!("network policy denies the doctor's call: {}", end.reason);
            plan.findings.push(finding(check, (&step.from, &step.to), Verdict::Skipped, reason));
            false
        });
    }
}

/// For a planned test connection, returns two things: the check's name in the report, and the
/// client as the server's network policy would see it.
fn client_of(store: &Store, node: NodeId, step: &Step) -> Option<(&'static str, Remote<'static>)> {
    let target = match (&step.purpose, &step.tried.what) {
        (Purpose::Port(_), CheckKind::Connect(to)) => to.ip(),
        (Purpose::Call, _) => {
            return Some(("call", tasks_of(store.tasks.get(&step.tried.from?)?.service)));
        }
        _ => return None,
    };
    let caller = store.nodes.get(&node)?;
    let is_own = step.callee.entry == Some(node);
    // Predict the source address that the server will see. Where that is impossible, as behind NAT,
    // use the unspecified address. `doctor` then makes the test connection only if the server's
    // policy allows every address.
    let source = match target {
        _ if caller.description.nat.is_none() && is_own && !target.is_loopback() => target,
        _ if caller.description.nat.is_none() && caller.vtep.is_ipv4() == target.is_ipv4() => {
            caller.vtep
        }
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    Some(("port", if is_own { own_node(source) } else { Remote::of_address(source) }))
}

#[cfg(test)]
mod tests {
    use mesh_types::policy::{ALLOW_FROM, POLICY};

    use super::*;
    use crate::policy::tests::{cluster, label};

    #[test]
    fn a_named_caller_fails_only_if_it_may_call_no_port() {
        let mut workloads = cluster();
        label(&mut workloads, "shop_db", ALLOW_FROM, "api:5432");
        let [web, api, db] = [1, 2, 3].map(ServiceId::from_bits);
        let results = |workloads: &Workloads, from, ports: &[u16]| {
            let mut plan = Plan::default();
            check_pair(workloads, (from, db), ports, &mut plan);
            assert!(
                plan.findings.iter().all(|it| it.detail.contains("mesh.allow-from (api:5432)"))
            );
            Vec::from_iter(plan.findings.iter().map(|it| it.result))
        };
        assert_eq!(results(&workloads, api, &[5432, 9187]), []);
        assert_eq!(results(&workloads, web, &[5432]), [Verdict::Failed]);
        label(&mut workloads, "shop_db", POLICY, "audit");
        assert_eq!(results(&workloads, web, &[5432]), [Verdict::Ok]);
    }
}
