//! Wakes a task when the host gains or loses an IPv4 address.

#![allow(unsafe_code, reason = "registering a descriptor with the runtime")]

use std::{
    io,
    os::fd::{AsRawFd, OwnedFd},
};

use nix::{
    errno::Errno,
    sys::socket::{MsgFlags, recv},
};
use tokio::io::{Interest, unix::AsyncFd};

use crate::netlink::Socket;

/// `RTNLGRP_IPV4_IFADDR`.
const IPV4_ADDRESSES: i32 = 5;

/// A subscription to the IPv4 addresses of one network namespace.
#[derive(Debug)]
pub struct AddressWatch {
    socket: AsyncFd<OwnedFd>,
}

impl AddressWatch {
    /// Subscribes in the calling thread's namespace. Call it within a runtime that has IO enabled.
    ///
    /// # Errors
    /// The netlink socket cannot be opened.
    pub fn open() -> io::Result<Self> {
        let socket = Socket::route()?;
        socket.join(&[IPV4_ADDRESSES])?;

        let fd = socket.fd().try_clone_to_owned()?;
        // SAFETY: `OwnedFd` keeps its descriptor open until it is dropped, and never replaces it.
        let socket = unsafe { AsyncFd::register_with_interest(fd, Interest::READABLE) }?;
        Ok(Self { socket })
    }

    /// Returns once an address has changed since the last return. Cancelling it loses no change.
    ///
    /// # Errors
    /// The socket cannot be read.
    pub async fn changed(&self) -> io::Result<()> {
        self.socket.async_io(Interest::READABLE, discard_one).await?;

        // A burst of notifications counts as one change.
        while discard_one(self.socket.get_ref()).is_ok() {}
        Ok(())
    }
}

fn discard_one(socket: &OwnedFd) -> io::Result<()> {
    match recv(socket.as_raw_fd(), &mut [0], MsgFlags::MSG_DONTWAIT) {
        // An overflow has lost notifications, so something has changed.
        Ok(_) | Err(Errno::ENOBUFS) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}

#[cfg(test)]
mod tests {
    use std::{net::IpAddr, time::Duration};

    use tokio::time::timeout;

    use super::*;
    use crate::rtnl;

    #[test]
    fn a_burst_that_overflows_the_socket_is_one_change() {
        const LOOPBACK: u32 = 1;

        let burst = async {
            let watch = AddressWatch::open()?;
            let mut socket = Socket::route()?;
            for number in 0..2000_u16 {
                let [high, low] = number.to_be_bytes();
                let address = IpAddr::from([10, 0, high, low]);
                rtnl::add_address(&mut socket, LOOPBACK, address.into()).unwrap();
            }

            timeout(Duration::from_secs(60), watch.changed()).await??;
            assert!(timeout(Duration::ZERO, watch.changed()).await.is_err(), "a second change");

            rtnl::delete_address(&mut socket, LOOPBACK, IpAddr::from([10, 0, 0, 1]).into())
                .unwrap();
            timeout(Duration::from_secs(60), watch.changed()).await?
        };

        let work =
            || tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(burst);
        crate::netns::scratch(work).unwrap();
    }
}
