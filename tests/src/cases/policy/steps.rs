//! The steps that the policy cases share.

use std::{io::ErrorKind, net::TcpStream, thread, time::Duration};

use anyhow::{Result, anyhow, ensure};
use mesh_lab::Lab;

use crate::{
    cases::ipv6::{answered, from_task},
    cluster::{Cluster, SOON, Task, eventually},
    dialer::Dialer,
};

/// A connection attempt with no answer after this time counts as denied by policy. A broken network
/// would look the same, so the cases also check that the connection works while it is allowed, or
/// find the denial in `meshctl flows`.
const DROP_TIMEOUT: Duration = Duration::from_millis(300);

/// The command of a task that only provides a network namespace, from which a case opens
/// connections.
pub(super) const IDLE: &str = "sleep infinity";

/// Checks that a new connection from each dialer is dropped silently.
pub(crate) fn are_denied(dialers: &[Dialer]) -> Result<()> {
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

pub(crate) fn become_denied(dialers: &[Dialer]) -> Result<()> {
    eventually("the rules to deny", SOON, || are_denied(dialers))
}

/// Waits until each dialer gets an answer from the echo server.
pub(crate) fn become_allowed(dialers: &[Dialer]) -> Result<()> {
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
pub(super) fn to_vips(c: &Cluster, task: &Task, service: &str, port: u16) -> Result<Vec<Dialer>> {
    c.vips(service, "app")?.into_iter().map(|vip| from_task(c, task, vip, port)).collect()
}

pub(super) fn update(c: &Cluster, service: &str, options: &str) -> Result<()> {
    c.meshctl("m1", &format!("service update --detach {options} {service}"))?.ok().map(drop)
}
