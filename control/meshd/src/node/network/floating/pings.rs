//! Pings the routers of the links that have floating addresses: see [`PingHistory`].

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, SocketAddr, SocketAddrV6, UdpSocket},
    time::Duration,
};

use mesh_dataplane::floating::{
    election::{Candidacy, DefaultRoute, Sites},
    pings::PingHistory,
};
use mesh_linux::Echo;

/// How long a reply may take.
const REPLY_TIMEOUT: Duration = Duration::from_millis(900);
/// The interval between pings that are not urgent.
const RARELY: Duration = Duration::from_secs(60);
/// The most packets that are searched for a reply.
const PACKETS_MAX: usize = 256;

/// A link's index, and the router's address there.
type Router = (u32, IpAddr);

#[derive(Default)]
pub(super) struct Pings(BTreeMap<Router, Watched>);

#[derive(Default)]
struct Watched {
    history: PingHistory,
    sent_at: Duration,
    /// The last ping, and the socket in which its reply waits.
    open: Option<(Echo, UdpSocket)>,
}

impl Pings {
    /// Reads the replies, and sends the pings that are due. Marks the sites whose routers are
    /// silent as obstructed.
    pub(super) fn poll(&mut self, now: Duration, sites: &mut Sites, held: &BTreeSet<IpAddr>) {
        let mut routers: BTreeMap<Router, bool> = BTreeMap::new();
        for (address, candidacy) in sites.iter() {
            if let Some(router) = router_of(candidacy) {
                *routers.entry(router).or_default() |= held.contains(address);
            }
        }

        self.0.retain(|router, _| routers.contains_key(router));
        for (router, is_holder) in routers {
            self.0.entry(router).or_default().poll(now, router, is_holder);
        }

        for candidacy in sites.values_mut() {
            let watched = router_of(candidacy).and_then(|router| self.0.get(&router));
            candidacy.is_obstructed |= watched.is_some_and(|watched| watched.history.is_silent());
        }
    }

    /// The routers that have stopped answering.
    pub(super) fn silent(&self) -> BTreeSet<IpAddr> {
        let silent = self.0.iter().filter(|(_, watched)| watched.history.is_silent());
        silent.map(|((_, address), _)| *address).collect()
    }
}

impl Watched {
    fn poll(&mut self, now: Duration, router: Router, is_holder: bool) {
        if now < self.sent_at + REPLY_TIMEOUT {
            return;
        }

        if let Some((echo, socket)) = self.open.take() {
            self.history.record(has_reply(echo, &socket));
        }

        if self.history.is_urgent(is_holder) || now >= self.sent_at + RARELY {
            self.sent_at = now;
            // A ping that this host refuses to send shows nothing about the router.
            self.open = send(router).ok();
        }
    }
}

fn router_of(candidacy: &Candidacy) -> Option<Router> {
    let DefaultRoute::Via(address) = candidacy.route else { return None };
    Some((candidacy.site.link, address))
}

fn send((link, address): Router) -> io::Result<(Echo, UdpSocket)> {
    let peer = match address {
        IpAddr::V4(_) => SocketAddr::new(address, 0),
        IpAddr::V6(address) => SocketAddrV6::new(address, 0, 0, link).into(),
    };

    let echo = Echo::new(address, rand::random());
    let socket = echo.open()?;
    socket.set_nonblocking(true)?;
    socket.connect(peer)?;
    socket.send(&echo.request())?;
    Ok((echo, socket))
}

fn has_reply(echo: Echo, socket: &UdpSocket) -> bool {
    let mut packet = [0; 128];
    for _ in 0..PACKETS_MAX {
        match socket.recv(&mut packet) {
            Ok(length) if echo.is_reply(&packet[..length]) => return true,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return false,
            _ => {}
        }
    }
    false
}
