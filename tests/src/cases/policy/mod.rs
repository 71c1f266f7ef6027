//! Network policy, from labels to real connections. The labs have the nodes `m1`, `w1` and `w2`.
//! The kernel tests of `mesh-linux` cover single packets.

mod adoption;
mod labels;
mod names;
mod peers;
pub mod ports;

use std::{io::ErrorKind, net::TcpStream, thread, time::Duration};

use anyhow::{Result, anyhow, ensure};
use mesh_lab::Lab;

use self::{
    adoption::suggested_rules_are_audited_and_enforced,
    labels::{mistakes_are_refused_or_flagged, rules_do_not_cut_the_cluster},
    names::a_name_is_allowed_without_the_daemon,
    peers::{a_first_packet_is_filtered, a_network_closes_its_members, rules_follow_services},
};
use super::{
    group,
    ipv6::{answered, from_task},
};
use crate::{
    cluster::{Cluster, SOON, Task, eventually},
    door::Door,
};

group!("policy": mistakes_are_refused_or_flagged, rules_do_not_cut_the_cluster,
    a_name_is_allowed_without_the_daemon;
    tunnel: suggested_rules_are_audited_and_enforced, rules_follow_services,
    a_first_packet_is_filtered, a_network_closes_its_members);

/// A connection that has no answer after this time was dropped. A broken path looks the same, so
/// the cases also use each path while it is allowed, or find the denial in `flows`.
const SILENCE: Duration = Duration::from_millis(300);

/// The command of a task in whose namespace a case opens connections.
const IDLE: &str = "sleep infinity";

/// Checks that a new connection on each path is dropped silently.
fn are_denied(doors: &[Door]) -> Result<()> {
    let is_denied = |door: &Door| {
        let connect = || Ok(TcpStream::connect_timeout(&door.to, SILENCE));
        let outcome = Lab::inside_netns(&door.from, connect)?;
        let is_dropped = outcome.as_ref().is_err_and(|error| error.kind() == ErrorKind::TimedOut);
        ensure!(is_dropped, "{door:?} is not denied: {outcome:?}");
        Ok(())
    };
    thread::scope(|scope| {
        let probes = Vec::from_iter(doors.iter().map(|door| scope.spawn(move || is_denied(door))));
        probes.into_iter().try_for_each(|it| it.join().map_err(|_| anyhow!("a probe panicked"))?)
    })
}

fn become_denied(doors: &[Door]) -> Result<()> {
    eventually("the rules to deny", SOON, || are_denied(doors))
}

/// Waits until the echo server answers on each path.
fn become_allowed(doors: &[Door]) -> Result<()> {
    for door in doors {
        // A new attempt is quicker than TCP's retransmission of a denied one.
        eventually(&format!("{door:?} to be allowed"), SOON, || {
            Lab::inside_netns(&door.from, || Ok(TcpStream::connect_timeout(&door.to, SILENCE)?))
        })?;
        answered(door)?.hang_up()?;
    }
    Ok(())
}

/// Returns the paths from a task to a port at each of a service's VIPs on `app`.
fn to_vips(c: &Cluster, task: &Task, service: &str, port: u16) -> Result<Vec<Door>> {
    c.vips(service, "app")?.into_iter().map(|vip| from_task(c, task, vip, port)).collect()
}

fn update(c: &Cluster, service: &str, options: &str) -> Result<()> {
    c.meshctl("m1", &format!("service update --detach {options} {service}"))?.ok().map(drop)
}
