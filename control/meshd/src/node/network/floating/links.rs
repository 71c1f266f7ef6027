//! The packet sockets on the links that have floating addresses.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    future::poll_fn,
    net::IpAddr,
    task::Poll,
};

use anyhow::{Context, Result};
use mesh_dataplane::floating::election::{Candidacy, Sites, frames};
use mesh_linux::PacketSocket;
use tokio::io::unix::AsyncFd;

/// Enough of a frame for [`frames::decode`].
const FRAME_MAX: usize = 128;
/// After so many frames without a pause, the link counts as flooded.
const BURST_MAX: usize = 1024;

/// One socket for each link and EtherType. A socket for all EtherTypes would see every packet.
pub(super) struct Links {
    sockets: BTreeMap<(u32, u16), AsyncFd<PacketSocket>>,
    /// The frames received since all sockets were last empty.
    burst: usize,
}

impl Links {
    pub(super) fn new() -> Self {
        Self { sockets: BTreeMap::new(), burst: 0 }
    }

    /// Opens the sockets that `sites` need, and closes the others. A site whose socket cannot be
    /// opened is removed, because a deaf node would take every address for free.
    pub(super) fn open(&mut self, sites: &mut Sites) -> Result<()> {
        let needs = |address: &IpAddr, Candidacy { site, .. }: &Candidacy| {
            let answers = if address.is_ipv4() { frames::ARP } else { frames::IPV6 };
            [(site.link, answers), (site.link, frames::BID)]
        };
        let wanted: BTreeSet<_> =
            sites.iter().flat_map(|(address, candidacy)| needs(address, candidacy)).collect();
        self.sockets.retain(|key, _| wanted.contains(key));
        let opened = wanted.into_iter().try_for_each(|key @ (link, ethertype)| {
            if let Entry::Vacant(entry) = self.sockets.entry(key) {
                entry.insert(mesh_linux::floating::socket(link, ethertype)?.registered()?);
            }
            std::io::Result::Ok(())
        });
        sites.retain(|address, candidacy| {
            needs(address, candidacy).iter().all(|key| self.sockets.contains_key(key))
        });
        opened.context("opening a packet socket")
    }

    /// Sends a frame. An error counts as a lost frame, which the election tolerates.
    pub(super) fn send(&self, link: u32, frame: &[u8]) {
        if let Some(socket) = self.sockets.get(&(link, frames::BID)) {
            let _ = socket.get_ref().send(frame);
        }
    }

    /// Waits for a frame, and returns it with its link.
    pub(super) async fn receive(&mut self) -> (u32, Vec<u8>) {
        poll_fn(|context| {
            let mut frame = [0; FRAME_MAX];
            // The first socket takes turns, so that a flood of one kind of frame hides no other.
            let count = self.sockets.len();
            let sockets = self.sockets.iter().cycle().skip(self.burst % count.max(1)).take(count);
            for ((link, _), socket) in sockets {
                while let Poll::Ready(Ok(mut ready)) = socket.poll_read_ready(context) {
                    // An error says once that the link went down.
                    if let Ok(Ok(length)) = ready.try_io(|it| it.get_ref().receive(&mut frame)) {
                        self.burst += 1;
                        return Poll::Ready((*link, frame[..length].to_vec()));
                    }
                }
            }
            self.burst = 0;
            Poll::Pending
        })
        .await
    }

    /// Whether frames arrive faster than they are read.
    pub(super) fn is_flooded(&self) -> bool {
        self.burst >= BURST_MAX
    }
}
