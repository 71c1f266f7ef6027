//! Chooses the packet that a trace sends.

use std::net::SocketAddr;

use mesh_types::trace::{Probe, SIZES};

use super::plan::{Origin, Plan};
use crate::{exposure::Family, query_error::QueryError};

/// The probe to send; `None` if the trace only watches for a packet.
pub fn probe(plan: &Plan, watch: bool, size: Option<u64>) -> Result<Option<Probe>, QueryError> {
    if size.is_some() && (watch || plan.transport.connects()) {
        return Err(QueryError::invalid(
            "--size applies only to a ping or a datagram that the trace sends",
        ));
    }
    let sizes = match plan.family {
        Family::V4 => SIZES,
        Family::V6 => SIZES.start() + 20..=*SIZES.end(),
    };
    let size = size.map(|size| {
        u16::try_from(size).ok().filter(|size| sizes.contains(size)).ok_or_else(|| {
            QueryError::invalid(format!(
                "--size must be {} to {} bytes",
                sizes.start(),
                sizes.end()
            ))
        })
    });
    let size = size.transpose()?;
    let from = if let Origin::Task(_, own) = &plan.origin { own.first().copied() } else { None };
    let to = plan.addresses.first().filter(|_| !watch).map(|to| SocketAddr::new(*to, plan.port));
    Ok(to.map(|to| Probe { from, transport: plan.transport, to, size }))
}
