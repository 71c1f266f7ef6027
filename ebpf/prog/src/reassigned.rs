//! Keeps a new connection to a published port from inheriting the flow of an earlier one.
//!
//! A flow whose end this node has missed stays for hours, as after a floating address has moved.
//! The end of an SCTP association is never seen. If the port has another service or target by
//! now, an open connection keeps its backend, but the next one from the same client port must not.

use mesh_ebpf_abi::{FLOW_MESH, FLOW_STATE_ALONE, FlowKey, Published, PublishedKey};
use mesh_ebpf_core::flow;

use crate::{
    balance::is_foreign,
    flows,
    global::{self, argument},
    maps::{ENDPOINTS, PUBLISHED, SERVICES, get},
    published,
};

/// Forgets a flow that does not lead to the port's `owner`, and returns whether it has done so.
/// Call this only for a packet that [opens](crate::ip::Ip::opens) a connection.
#[inline(always)]
pub fn forget(key: &FlowKey, owner: Published) -> bool {
    let key = core::ptr::from_ref(key).cast_mut();
    port_is_reassigned(key, owner.service, owner.target_be.into()) != 0 && remove_flow(key) != 0
}

/// Like [`forget`], for a flow that entered at another node.
#[inline(always)]
pub fn forget_forwarded(key: &FlowKey) -> bool {
    forget_forwarded_flow(core::ptr::from_ref(key).cast_mut()) != 0
}

/// Implements [`forget_forwarded`] as a [global](crate::global) function.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn forget_forwarded_flow(key: *mut FlowKey) -> u32 {
    // SAFETY: the key is only read.
    let Some(key) = (unsafe { argument(key) }) else { return 0 };
    let port = PublishedKey { port_be: key.dport_be, protocol: key.protocol, pad: 0 };

    let Some(port) = get!(PUBLISHED, &port) else { return 0 };
    forget(key, published::forwarded_owner(key, port)).into()
}

/// Returns 1 if a flow does not lead to this service and target. This is a [global](crate::global)
/// function.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn port_is_reassigned(key: *mut FlowKey, service: u32, target_be: u32) -> u32 {
    // SAFETY: the key is only read.
    let Some(key) = (unsafe { argument(key) }) else { return 0 };
    let Some(entry) = flows::find(&global::copy(key), flows::now()) else { return 0 };
    let value = entry.value();

    // Only the backend's node translates the port.
    let translates = value.state & FLOW_STATE_ALONE == 0;
    if translates && u32::from(value.port_be) != target_be {
        return 1;
    }

    let Some(backend) = get!(ENDPOINTS, &{ value.endpoint }) else { return 0 };
    get!(SERVICES, &service).is_some_and(|owner| is_foreign(backend, owner)).into()
}

/// Removes a flow, and returns 1 if it existed. This is a [global](crate::global) function of its
/// own, since the stack has no room for both steps, or for `Entry::forget`.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn remove_flow(key: *mut FlowKey) -> u32 {
    // SAFETY: the key is only read.
    let Some(key) = (unsafe { argument(key) }) else { return 0 };
    let key = &global::copy(key);
    let Some(entry) = flows::find(key, flows::now()) else { return 0 };

    // A flow that has only one entry names that entry twice.
    let mut reply = global::copy(key);
    let _ = flow::write_partner_of(FLOW_MESH, key, entry.value(), &mut reply);
    flows::remove(key, entry.value(), &reply);
    1
}
