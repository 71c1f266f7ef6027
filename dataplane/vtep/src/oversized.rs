//! Sends the datagrams that exceed the path MTU, as IP fragments through a raw socket.
//!
//! The UDP sockets cannot do this. Linux can clear DF only for a whole socket, which would also
//! affect the probes that other threads send through it. An IPv4 socket also has no option for the
//! fragment size.

use std::{io, net::SocketAddr, os::fd::OwnedFd};

use mesh_esp::fragment;

use crate::{
    socket::{self, Outer, Send, Sender, to_sockaddr},
    state::Drop,
};

/// A thread's socket and buffers for fragments. They are created for the first oversized datagram.
#[derive(Debug, Default)]
pub(crate) struct Oversized {
    raw: Option<OwnedFd>,
    packets: Vec<u8>,
    sends: Vec<Send>,
}

impl Oversized {
    /// Sends a datagram from the address and the port of the socket `udp`. `limit` is the longest
    /// UDP payload that the path carries.
    pub(crate) fn send(
        &mut self,
        sender: &mut Sender,
        (udp, to): (&OwnedFd, SocketAddr),
        datagram: &[u8],
        limit: usize,
    ) -> Result<(), Drop> {
        // After a switch to a new source port (`SparePort`), the socket has port 0 until it sends
        // its first keepalive.
        let from = socket::local_address(udp).filter(|it| it.port() != 0).ok_or(Drop::NotSent)?;
        let segment = fragment::split((from, to), datagram, limit, &mut self.packets);
        let segment = segment.ok_or(Drop::TooBig)?;
        if self.raw.is_none() {
            self.raw = socket::raw(from.ip())
                .inspect_err(|error| tracing::debug!(%error, "cannot open a socket for fragments"))
                .ok();
        }
        let raw = self.raw.as_ref().ok_or(Drop::NotSent)?;
        let len = self.packets.len();
        let all = Send {
            start: 0,
            len,
            segment,
            count: len.div_ceil(segment),
            peer: 0,
            outer: Outer::default(),
        };
        self.sends.clear();
        self.sends.extend(all.pieces());
        // A raw socket would interpret the port as a protocol number.
        let address = to_sockaddr((to.ip(), 0).into());
        let mut result = Ok(());
        let failed = |_: &Send, error: io::Error| result = Err(Drop::of_send(&error));
        sender.send(raw, &self.packets, &self.sends, |_| &address, failed);
        result
    }
}
