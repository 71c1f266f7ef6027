//! Brings the queues in one task's namespace to its bandwidth limit.
//!
//! Each limited direction has an `ifb` link with a token bucket, to which all the task's interfaces
//! redirect. The queues cannot be on the host's side, which `bpf_redirect_peer` bypasses.

use std::io;

use mesh_dataplane::bucket::Bucket;
use mesh_net_types::{
    bandwidth::{self, Bandwidth, INBOUND_QUEUE, OUTBOUND_QUEUE},
    net::Mtu,
};

use crate::{
    netlink::{NetlinkError, Socket},
    rtnl::{self, Link, LinkChange, shaping},
    unlink::unlink,
};

/// An `ifb` link ignores its MTU. This one is too low for IPv6, so the link gets no address.
const QUEUE_MTU: u32 = 1279;

/// Why a limit is not in force.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ShapeError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Netlink(#[from] NetlinkError),
    #[error("the kernel lacks the module {0} ({1}): install it, or remove the limit")]
    Module(&'static str, NetlinkError),
    #[error("another link in the namespace is named {0}: rename that link")]
    NameTaken(&'static str),
    #[error("an interface has the qdisc `ingress`: replace it with `clsact`")]
    IngressQdisc,
    #[error("an ipvlan network in the mode l3s bypasses `in`: use the mode l3, or only `out`")]
    L3s,
}

/// Names the module if the kernel does not know a kind of link, qdisc, filter or action.
fn needs(module: &'static str) -> impl FnOnce(NetlinkError) -> ShapeError {
    move |error| {
        if error.is(libc::EOPNOTSUPP) || error.is(libc::ENOENT) {
            ShapeError::Module(module, error)
        } else {
            ShapeError::Netlink(error)
        }
    }
}

pub(crate) fn is_queue(link: &Link) -> bool {
    link.kind == "ifb" && bandwidth::is_queue(&link.name)
}

/// Limits the links with these indexes in the calling thread's namespace, or removes their limit.
/// Returns whether anything had to change.
pub(crate) fn shape(interfaces: &[u32], limit: Bandwidth) -> Result<bool, ShapeError> {
    let mut socket = Socket::route()?;
    let mut links = rtnl::links(&mut socket)?;
    links.retain(|link| interfaces.contains(&link.index));

    let one_way = rtnl::ingress_only(&mut socket)?;
    if !limit.is_unlimited() && links.iter().any(|link| one_way.contains(&link.index)) {
        return Err(ShapeError::IngressQdisc);
    }

    let mtu = links.iter().filter_map(|link| Mtu::new(link.mtu).ok()).fold(Mtu::ETHERNET, Mtu::max);
    let mut shaper = Shaper { socket, links, has_changed: false };
    let mut result = Ok(());

    // A datagram from the node's loopback to a published port arrives whole, whatever the MTU, and
    // a bucket drops a frame that exceeds its burst.
    for (name, parent, rate, mtu) in [
        (INBOUND_QUEUE, rtnl::INGRESS, limit.inbound, Mtu::MAX),
        (OUTBOUND_QUEUE, rtnl::EGRESS, limit.outbound, mtu),
    ] {
        let outcome = match rate {
            Some(rate) => shaper.limit(name, parent, Bucket::new(rate, mtu)),
            None => shaper.remove(name, parent),
        };
        result = result.and(outcome);
    }
    result.map(|()| shaper.has_changed)
}

struct Shaper {
    socket: Socket,
    /// The task's interfaces.
    links: Vec<Link>,
    has_changed: bool,
}

impl Shaper {
    fn limit(&mut self, name: &'static str, parent: u32, bucket: Bucket) -> Result<(), ShapeError> {
        let queue = self.queue(name)?;
        let socket = &mut self.socket;

        let old = shaping::tbf(socket, queue)?;
        if old.is_none_or(|old| old.bucket != bucket) {
            shaping::set_tbf(socket, queue, bucket, old).map_err(needs("sch_tbf"))?;
            self.has_changed = true;
        }

        for link in &self.links {
            if shaping::redirect(socket, link.index, parent)? != Some(queue) {
                rtnl::add_clsact(socket, link.index).map_err(needs("sch_ingress"))?;
                shaping::set_redirect(socket, link.index, parent, queue)
                    .map_err(needs("cls_bpf or act_mirred"))?;
                self.has_changed = true;
            }
        }
        Ok(())
    }

    /// Returns the index of a queue's link, which is created or brought up if need be.
    fn queue(&mut self, name: &'static str) -> Result<u32, ShapeError> {
        let socket = &mut self.socket;

        let mut found = rtnl::link_named(socket, name)?;
        if found.is_none() {
            rtnl::add_ifb(socket, name, QUEUE_MTU).map_err(needs("ifb"))?;
            found = rtnl::link_named(socket, name)?;
        }
        let link = found.filter(is_queue).ok_or(ShapeError::NameTaken(name))?;

        if !link.is_up() {
            let up = LinkChange { up: Some(true), ..LinkChange::default() };
            rtnl::set_link(socket, link.index, &up)?;
            self.has_changed = true;
        }
        Ok(link.index)
    }

    /// The filters go first, because one without its queue drops every packet.
    fn remove(&mut self, name: &str, parent: u32) -> Result<(), ShapeError> {
        let socket = &mut self.socket;

        for link in &self.links {
            if shaping::redirect(socket, link.index, parent)?.is_some() {
                shaping::delete_redirect(socket, link.index, parent)?;
                self.has_changed = true;
            }
        }

        if let Some(queue) = rtnl::link_named(socket, name)?.filter(is_queue) {
            unlink(socket, queue.index)?;
            self.has_changed = true;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unknown_kind_names_its_module() {
        for (errno, is_named) in
            [(libc::EOPNOTSUPP, true), (libc::ENOENT, true), (libc::ENOMEM, false)]
        {
            let error = needs("ifb")(io::Error::from_raw_os_error(errno).into());
            assert_eq!(matches!(error, ShapeError::Module("ifb", _)), is_named, "{error}");
        }
    }
}
