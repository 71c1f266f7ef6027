//! The kernel's side of floating addresses. `mesh_dataplane::floating` decides who holds them.
//!
//! All functions work in the calling thread's network namespace, which the async ones must share
//! with the runtime's other threads.

pub(crate) mod arp;
mod bgp;
pub mod resets;
pub mod too_big;

use std::{
    collections::BTreeSet,
    io,
    net::IpAddr,
    thread::{self, JoinHandle},
};

use mesh_dataplane::{
    Family,
    floating::{Site, election::frames, silent_link::Neighbour},
};
use tokio::{runtime::Handle, task::spawn_blocking};

pub use self::{arp::ArpFilter, bgp::BgpSession};
use crate::{
    OpError, PacketSocket,
    netlink::{NetlinkError, Socket},
    probing::attach_match_filter,
    rtnl,
};
pub use crate::{bpf::FlowTable, rtnl::Purpose};

/// Opens a socket for the election's frames of one EtherType on a link.
///
/// # Errors
/// Fails if the link does not exist or permission is denied.
pub fn socket(link: u32, ethertype: u16) -> io::Result<PacketSocket> {
    let socket = PacketSocket::open(link, ethertype)?;
    if let Some((at, bytes)) = frames::signature(ethertype) {
        attach_match_filter(&socket, at, &bytes)?;
    }
    Ok(socket)
}

/// The floating addresses that the kernel has, each with its link's index.
///
/// # Errors
/// Fails if the kernel did not answer.
pub fn assigned() -> Result<BTreeSet<(u32, IpAddr)>, OpError> {
    Ok(rtnl::floating_addresses(&mut Socket::route()?)?.into_iter().collect())
}

/// The hosts on a link for which the kernel has asked by ARP or NDP.
///
/// # Errors
/// Fails if the kernel did not answer.
pub fn neighbours(link: u32, family: Family) -> Result<Vec<Neighbour>, OpError> {
    Ok(rtnl::asked_neighbours(&mut Socket::route()?, link, family)?)
}

/// The routes that the kernel has for routed addresses.
///
/// # Errors
/// Fails if the kernel did not answer.
pub fn routes() -> Result<BTreeSet<(Purpose, IpAddr)>, OpError> {
    Ok(rtnl::routed_routes(&mut Socket::route()?)?.into_iter().collect())
}

/// One rtnetlink connection for all changes of addresses and their routes. It opens with the first
/// of them, so a node without floating addresses has none.
#[derive(Debug, Default)]
pub struct Connection {
    open: Option<(rtnetlink::Handle, JoinHandle<()>)>,
}

impl Connection {
    /// Adds an address to its link. Returns `false` if the link has no carrier, which is then the
    /// reason why nobody answered for the address.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub async fn assign(&mut self, address: IpAddr, site: Site) -> Result<bool, OpError> {
        // `rtnetlink` would drop the reply if it could not parse one of the link's attributes.
        let link = spawn_blocking(move || rtnl::link_named(&mut Socket::route()?, &site.name));
        let link = link.await.map_err(io::Error::from)??;
        if !link.is_some_and(|link| link.is_running()) {
            return Ok(false);
        }

        let message = rtnl::floating_address_message(site.link, address);
        let request = self.handle()?.address().add(message);
        request.execute().await.map_err(NetlinkError::from)?;
        Ok(true)
    }

    /// Removes an address from a link.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub async fn remove(&mut self, (link, address): (u32, IpAddr)) -> Result<(), OpError> {
        let request = self.handle()?.address().del(rtnl::address_message(link, address.into()));
        Ok(request.execute().await.map_err(NetlinkError::from)?)
    }

    /// Adds a route of a routed address.
    ///
    /// # Errors
    /// Fails if the kernel refuses, as it does if another program has the same route.
    pub async fn add_route(&mut self, purpose: Purpose, address: IpAddr) -> Result<(), OpError> {
        let request = self.handle()?.route().add(rtnl::routed_message(purpose, address));
        Ok(request.execute().await.map_err(NetlinkError::from)?)
    }

    /// Removes a route of a routed address.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub async fn remove_route(&mut self, purpose: Purpose, address: IpAddr) -> Result<(), OpError> {
        let request = self.handle()?.route().del(rtnl::routed_message(purpose, address));
        Ok(request.execute().await.map_err(NetlinkError::from)?)
    }

    fn handle(&mut self) -> io::Result<rtnetlink::Handle> {
        // An error of the socket ends a connection for good.
        if let Some((handle, thread)) = &self.open
            && !thread.is_finished()
        {
            return Ok(handle.clone());
        }

        let (handle, _) = self.open.insert(connect()?);
        Ok(handle.clone())
    }
}

/// Opens a connection that lasts as long as the handle or one of its requests.
fn connect() -> io::Result<(rtnetlink::Handle, JoinHandle<()>)> {
    let (connection, handle, _) = rtnetlink::new_connection()?;

    // Sending waits for the kernel's RTNL lock even on a non-blocking socket, so it must not happen
    // on one of the runtime's workers.
    let runtime = Handle::current();
    let serve = move || {
        if let Err(error) = runtime.block_on(connection) {
            tracing::warn!(%error, "the rtnetlink connection broke, and will be opened again");
        }
    };

    let thread = thread::Builder::new().name("rtnetlink".into()).spawn(serve)?;
    Ok((handle, thread))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_keeps_its_explanation_and_the_connection_ends() {
        let work = || {
            let (link, address) = (1, IpAddr::from([192, 0, 2, 1]));
            let mut socket = Socket::route()?;
            rtnl::add_address(&mut socket, link, address.into()).unwrap();
            let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;

            let mut connection = Connection::default();
            runtime.block_on(connection.remove((link, address))).unwrap();
            let first = connection.open.as_ref().unwrap().1.thread().id();

            let refused = runtime.block_on(connection.remove((link, address))).unwrap_err();
            let expected = rtnl::delete_address(&mut socket, link, address.into()).unwrap_err();
            assert_eq!(refused.to_string(), expected.to_string());

            let (handle, thread) = connection.open.unwrap();
            assert_eq!(thread.thread().id(), first, "the second request opened a connection");
            drop(handle);
            thread.join().unwrap();
            Ok(())
        };
        crate::netns::scratch(work).unwrap();
    }
}
