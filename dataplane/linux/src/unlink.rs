//! Removes a link without waiting until the kernel has freed it.
//!
//! `RTM_DELLINK` takes a link out of its namespace within a millisecond and says so. Then it waits
//! for all RCU callbacks of the machine (`rcu_barrier` in `netdev_run_todo`, net/core/dev.c), some
//! 30 ms in which it holds no lock. A thread of its own sits that out.

use std::{
    io,
    sync::atomic::{AtomicUsize, Ordering},
    thread,
};

use crate::{
    netlink::{NetlinkError, Socket, u32_at},
    rtnl,
};

/// Threads that wait at a time. They may do so for long, if something holds on to a link.
const WAITING_MAX: usize = 64;
static WAITING: AtomicUsize = AtomicUsize::new(0);

/// One of the [`WAITING_MAX`].
struct Seat;

impl Seat {
    fn take() -> Option<Self> {
        let one_more = |waiting| (waiting < WAITING_MAX).then_some(waiting + 1);
        WAITING.fetch_update(Ordering::Relaxed, Ordering::Relaxed, one_more).ok().map(|_| Self)
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        WAITING.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Returns when the link is gone from the socket's namespace, which must be the calling thread's,
/// and a veth's other end from its own.
pub(crate) fn unlink(socket: &mut Socket, index: u32) -> Result<(), NetlinkError> {
    match aside(index) {
        Ok(()) => Ok(()),
        // Once more, the plain way: that says what the kernel has against it, if anything.
        Err(_) => rtnl::delete_link(socket, index),
    }
}

fn aside(index: u32) -> Result<(), NetlinkError> {
    let seat = Seat::take().ok_or_else(|| io::Error::other("too many wait"))?;
    let mut hears = Socket::route()?;
    hears.join(&[libc::RTNLGRP_LINK.cast_signed()])?;
    // One socket, so that a refusal is heard as well.
    let mut asks = hears.try_clone()?;
    thread::Builder::new().name("unlink".to_owned()).spawn(move || {
        let _ = asks.post(rtnl::deletion(index));
        drop(seat);
    })?;
    // A bridge tells of a port that leaves it by the same message, in a family of its own.
    let is_it = |body: &[u8]| body.first() == Some(&0) && u32_at(body, 4) == Some(index);
    hears.hear(|kind, body| kind == libc::RTM_DELLINK && is_it(body))
}
