//! Removes a link without waiting until the kernel has freed it.
//!
//! `RTM_DELLINK` removes a link from its namespace within a millisecond and sends a notification.
//! It then waits about 30 ms, without holding a lock, for all RCU callbacks on the machine
//! (`rcu_barrier` in `netdev_run_todo`, net/core/dev.c). So a background thread sends the request,
//! and the caller waits only for the notification.

use std::{
    io,
    sync::atomic::{AtomicUsize, Ordering},
    thread,
};

use crate::{
    netlink::{NetlinkError, Socket},
    rtnl,
};

/// The maximum number of background threads that may be blocked in `RTM_DELLINK` at once. The call
/// can block for long if something still references the link.
const WAITING_MAX: usize = 64;
static WAITING: AtomicUsize = AtomicUsize::new(0);

/// A permit for one of the [`WAITING_MAX`] threads.
struct Permit;

impl Permit {
    fn take() -> Option<Self> {
        let one_more = |waiting| (waiting < WAITING_MAX).then_some(waiting + 1);
        WAITING.try_update(Ordering::Relaxed, Ordering::Relaxed, one_more).ok().map(|_| Self)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        WAITING.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Deletes a link, and returns once the link and its veth peer, if any, have left their namespaces.
/// The socket must be in the calling thread's namespace.
pub(crate) fn unlink(socket: &mut Socket, index: u32) -> Result<(), NetlinkError> {
    match delete_in_background(index) {
        Ok(()) => Ok(()),
        // The background deletion failed or could not start. Delete the link synchronously, so that
        // the caller gets the kernel's error if that fails too.
        Err(_) => rtnl::delete_link(socket, index),
    }
}

fn delete_in_background(index: u32) -> Result<(), NetlinkError> {
    let permit =
        Permit::take().ok_or_else(|| io::Error::other("too many deletions are pending"))?;
    let mut receiver = Socket::route()?;
    receiver.join(&[libc::RTNLGRP_LINK.cast_signed()])?;
    // Send on a clone of the receiving socket, so that `receiver` gets the kernel's error reply if
    // the deletion fails.
    let mut sender = receiver.try_clone()?;
    let deletion = rtnl::deletion(index)?;
    thread::Builder::new().name("unlink".to_owned()).spawn(move || {
        let _ = sender.post(deletion);
        drop(permit);
    })?;
    receiver.wait_for(|kind, body| rtnl::is_deletion_of(index, kind, body))
}
