//! Pings the routers of the links that have floating addresses.

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, SocketAddr, SocketAddrV6},
    time::Duration,
};

use mesh_dataplane::floating::election::{DefaultRoute, Sites};
use tokio::{net::UdpSocket, task::JoinSet, time::timeout};

use crate::node::base::echo::Echo;

const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// A link's index, and the router's address there.
type Router = (u32, IpAddr);

#[derive(Default)]
pub(super) struct Pings {
    routers: BTreeSet<Router>,
    running: JoinSet<io::Result<Router>>,
}

impl Pings {
    /// Pings each new router once, so that a standby too knows whether it answers pings at all.
    pub(super) fn follow(&mut self, sites: &Sites) {
        let known = std::mem::take(&mut self.routers);
        for candidacy in sites.values() {
            let DefaultRoute::Via(address) = candidacy.route else { continue };
            let router = (candidacy.site.link, address);
            if self.routers.insert(router) && !known.contains(&router) {
                self.send(router);
            }
        }
    }

    /// Sends a ping. An error counts as a lost packet.
    pub(super) fn send(&mut self, router: Router) {
        self.running.spawn(async move { timeout(REPLY_TIMEOUT, ping(router)).await? });
    }

    /// Waits for a router's reply. Returns `None` once no ping is under way.
    pub(super) async fn reply(&mut self) -> Option<Router> {
        loop {
            if let Ok(Ok(router)) = self.running.join_next().await? {
                return Some(router);
            }
        }
    }
}

async fn ping(router @ (link, address): Router) -> io::Result<Router> {
    let peer = match address {
        IpAddr::V4(_) => SocketAddr::new(address, 0),
        IpAddr::V6(address) => SocketAddrV6::new(address, 0, 0, link).into(),
    };

    let echo = Echo::new(address);
    let socket = echo.open()?;
    socket.set_nonblocking(true)?;
    socket.connect(peer)?;

    let socket = UdpSocket::from_std(socket)?;
    socket.send(&echo.request()).await?;

    let mut packet = [0; 128];
    loop {
        let length = socket.recv(&mut packet).await?;
        if echo.is_reply(&packet[..length]) {
            return Ok(router);
        }
    }
}
