//! Serves the zone ([`mesh_dns::zone`]) from this node's records and probes.

use std::{net::SocketAddr, sync::Weak, thread};

use anyhow::{Context, Result};
use mesh_dns::zone::{
    Zone,
    contents::Contents,
    server::{Sockets, serve},
};

use super::state::{Node, State};
use crate::options::Options;

/// The zone's sockets, before they are served.
#[derive(Debug)]
pub struct ZoneServer {
    zone: Zone,
    sockets: Vec<Sockets>,
}

impl ZoneServer {
    /// Returns `None` if the node serves no zone.
    ///
    /// # Errors
    /// An address cannot be used.
    pub fn bind(options: &Options) -> Result<Option<Self>> {
        let Some(origin) = &options.dns_zone else { return Ok(None) };
        let addresses = options.zone_sockets();
        let own = addresses.iter().map(SocketAddr::ip).collect();
        let zone = Zone::new(origin, &options.dns_zone_servers.0, own).context("`dns_zone`")?;
        let bind = |address: &SocketAddr| {
            Sockets::bind(*address).with_context(|| {
                format!("cannot serve the zone at {address}, so choose another `dns_zone_addr`")
            })
        };
        Ok(Some(Self { zone, sockets: addresses.iter().map(bind).collect::<Result<_>>()? }))
    }

    /// Serves the zone on a thread of its own, so that a flood of queries delays neither probes nor
    /// raft.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn start(self, node: Weak<Node>) -> Result<()> {
        let Self { zone, sockets } = self;
        let run = move || {
            let derive = |rotation| {
                let State::Active(member) = node.upgrade()?.state() else { return None };
                let silent = member.paths.borrow().missed.clone();
                let contents = Contents::new(&zone, &member.records(), &silent, rotation);
                contents.filter(|_| !member.is_removed())
            };
            if let Err(error) = serve(&zone, sockets, &derive) {
                tracing::error!(%error, "cannot serve the zone");
            }
        };
        thread::Builder::new()
            .name("zone".into())
            .spawn(run)
            .context("starting the zone's thread")?;
        Ok(())
    }
}
