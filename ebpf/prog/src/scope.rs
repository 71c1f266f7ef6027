//! Keeps flows apart when several nodes have the same address.
//!
//! A flow to a published port is keyed only by its addresses and ports, so that it can move to
//! another ingress node. But clients on two home networks may both be 192.168.1.10, and connect to
//! 192.168.1.5 from the same port. The backend's node then adds the ingress node to the second
//! flow's key.
//!
//! The same can happen to tasks that call a floating address. Each one's node makes that address
//! the flow's source too.

use mesh_ebpf_abi::{CONFIG_SHARED_ADDRESSES, Config, FlowKey};
use mesh_ebpf_core::{
    family::{Address, V6},
    flow,
};

use crate::{
    flows, global,
    maps::{NODES, get},
};

/// Adds the ingress node `node` to a flow's key if the key would otherwise be ambiguous.
#[inline(always)]
pub fn apply<'a>(config: &Config, key: &'a mut FlowKey, node: u64) -> &'a mut FlowKey {
    if config.flags & CONFIG_SHARED_ADDRESSES != 0 {
        key.vni = flow_scope(key, node);
    }
    key
}

/// Returns the value for the flow key's `vni` field. If flows with the same tuple enter the cluster
/// at different nodes, the value encodes this flow's ingress node, `node`, to keep them apart. This
/// is a [global](crate::global) BPF function.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn flow_scope(key: *mut FlowKey, node: u64) -> u32 {
    // SAFETY: the only caller has made the pointer from an exclusive reference.
    let Some(key) = (unsafe { global::argument(key) }) else { return 0 };
    if V6::narrow(key.src) != V6::narrow(key.dst)
        && get!(NODES, &node).is_none_or(|found| found.shared_be != u32::narrow(key.dst))
    {
        return key.vni;
    }
    let (now, mut key) = (flows::now(), FlowKey { vni: flow::scope(node), ..global::copy(key) });
    if flows::find(&key, now).is_some() {
        return key.vni;
    }
    key.vni = 0;
    let is_taken = flows::find(&key, now).is_some_and(|entry| entry.value().node != node);
    if is_taken { flow::scope(node) } else { 0 }
}
