//! Network policy, from labels to real connections. The labs have the nodes `m1`, `w1` and `w2`.
//! The kernel tests of `mesh-linux` cover single packets.

mod adoption;
mod labels;
mod names;
mod peers;
pub mod ports;
mod restarts;

use std::{io::ErrorKind, net::TcpStream, thread, time::Duration};

use anyhow::{Result, anyhow, ensure};
use mesh_lab::Lab;

use self::{
    adoption::suggested_rules_are_audited_and_enforced,
    labels::{mistakes_are_refused_or_flagged, rules_do_not_cut_the_cluster},
    names::a_name_is_allowed_without_the_daemon,
    peers::{a_first_packet_is_filtered, a_network_closes_its_members, rules_follow_services},
    restarts::a_failed_write_opens_nothing,
};
use super::{
    group,
    ipv6::{answered, from_task},
};
use crate::{
    cluster::{Cluster, SOON, Task, eventually},
    dialer::Dialer,
};

group!("policy": mistakes_are_refused_or_flagged, rules_do_not_cut_the_cluster,
    a_name_is_allowed_without_the_daemon, a_failed_write_opens_nothing;
    tunnel: suggested_rules_are_audited_and_enforced, rules_follow_services,
    a_first_packet_is_filtered, a_network_closes_its_members);

/// A connection attempt with no answer after this time counts as denied by policy. A broken network
/// would look the same, so the cases also check that the connection works while it is allowed, or
/// find the denial in `meshctl flows`.
const DROP_TIMEOUT: Duration = Duration::from_millis(300);

/// The command of a task that only provides a network namespace, from which a case opens
/// connections.
const IDLE: &str = "sleep infinity";

/// Checks that a new connection from each dialer is dropped silently.
fn are_denied(dialers: &[Dialer]) -> Result<()> {
    let is_denied = |dialer: &Dialer| {
        let connect = || Ok(TcpStream::connect_timeout(&dialer.to, DROP_TIMEOUT));
        let outcome = Lab::inside_netns(&dialer.from, connect)?;
        let is_dropped = outcome.as_ref().is_err_and(|error| error.kind() == ErrorKind::TimedOut);
        ensure!(is_dropped, "{dialer:?} is not denied: {outcome:?}");
        Ok(())
    };
    thread::scope(|scope| {
        let probes =
            Vec::from_iter(dialers.iter().map(|dialer| scope.spawn(move || is_denied(dialer))));
        probes.into_iter().try_for_each(|it| it.join().map_err(|_| anyhow!("a probe panicked"))?)
    })
}

pub(super) fn become_denied(dialers: &[Dialer]) -> Result<()> {
    eventually("the rules to deny", SOON, || are_denied(dialers))
}

/// Waits until each dialer gets an answer from the echo server.
pub(super) fn become_allowed(dialers: &[Dialer]) -> Result<()> {
    for dialer in dialers {
        // Retry with a new connection, which is quicker than waiting for TCP to retransmit a
        // dropped SYN.
        eventually(&format!("{dialer:?} to be allowed"), SOON, || {
            Lab::inside_netns(&dialer.from, || {
                Ok(TcpStream::connect_timeout(&dialer.to, DROP_TIMEOUT)?)
            })
        })?;
        answered(dialer)?.close()?;
    }
    Ok(())
}

/// Returns one dialer for each of the service's VIPs on the network `app`. Each connects from
/// `task` to `port`.
fn to_vips(c: &Cluster, task: &Task, service: &str, port: u16) -> Result<Vec<Dialer>> {
    c.vips(service, "app")?.into_iter().map(|vip| from_task(c, task, vip, port)).collect()
}

fn update(c: &Cluster, service: &str, options: &str) -> Result<()> {
    c.meshctl("m1", &format!("service update --detach {options} {service}"))?.ok().map(drop)
}
