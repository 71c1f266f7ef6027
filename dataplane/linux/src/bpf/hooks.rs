//! For each hook: its program, where the kernel attaches it, and the name of its pin.

use std::{
    io,
    os::fd::{BorrowedFd, OwnedFd},
    thread,
    time::{Duration, Instant},
};

use mesh_dataplane::{Hook, LinkRef, Tunnel, desired::LOOPBACK_IFINDEX, object::endpoint_of};
use mesh_ebpf_abi::prog;

use crate::{
    bpf_sys::{self, TCX_EGRESS, TCX_INGRESS},
    rtnl,
};

/// How long a task's new tcx link waits for the kernel to free the former one.
const FORMER_LINK_TIMEOUT: Duration = Duration::from_secs(2);
const FORMER_LINK_POLL: Duration = Duration::from_millis(5);

pub(super) fn program_of(hook: Hook) -> &'static str {
    match hook {
        Hook::FromTask(_) => prog::FROM_TASK,
        Hook::ToTask(_) => prog::TO_TASK,
        Hook::FromUplink | Hook::FromLink(_) => prog::FROM_UPLINK,
        Hook::ToUplink | Hook::ToLink(_) => prog::TO_UPLINK,
        Hook::FromL3(_) => prog::FROM_BARE,
        Hook::ToL3(_) => prog::TO_BARE,
        Hook::FromVxlan => prog::FROM_VXLAN,
        Hook::FromEncrypted => prog::FROM_SEALED,
        Hook::FromIpvs => prog::FROM_IPVS,
        Hook::ToEncrypted => prog::TO_SEALED,
        Hook::ToTap(_) => prog::TO_TAP,
        Hook::TaskLo(_) => prog::TASK_LO,
        Hook::HostLo => prog::HOST_LO,
        Hook::ToFixedMac(_) => prog::TO_FIXED_MAC,
    }
}

/// The hook's other name: an interface keeps its programs when it becomes the uplink, or ceases to.
pub(super) fn twin_of(hook: Hook, ifindex: u32) -> Option<Hook> {
    match hook {
        Hook::FromUplink => Some(Hook::FromLink(ifindex)),
        Hook::ToUplink => Some(Hook::ToLink(ifindex)),
        Hook::FromLink(_) => Some(Hook::FromUplink),
        Hook::ToLink(_) => Some(Hook::ToUplink),
        _ => None,
    }
}

/// Whether the hook is on the interface's ingress or egress side, as a tc parent handle.
pub(crate) fn parent_of(hook: Hook) -> u32 {
    match hook {
        Hook::TaskLo(_) | Hook::HostLo | Hook::ToTap(_) | Hook::ToTask(_) => rtnl::EGRESS,
        Hook::ToUplink | Hook::ToLink(_) | Hook::ToL3(_) | Hook::ToEncrypted => rtnl::EGRESS,
        Hook::FromTask(_)
        | Hook::ToFixedMac(_)
        | Hook::FromUplink
        | Hook::FromLink(_)
        | Hook::FromL3(_)
        | Hook::FromVxlan
        | Hook::FromIpvs
        | Hook::FromEncrypted => rtnl::INGRESS,
    }
}

/// Like [`parent_of`], but as a tcx attach type.
fn side_of(hook: Hook) -> u32 {
    if parent_of(hook) == rtnl::EGRESS { TCX_EGRESS } else { TCX_INGRESS }
}

/// Creates the hook's tcx link.
///
/// A task's hook is detached by removing its pin, and the kernel frees that link later. Until then
/// it refuses the same program, and nothing announces the end.
pub(super) fn attach_tcx(hook: Hook, program: BorrowedFd, ifindex: u32) -> io::Result<OwnedFd> {
    let deadline = Instant::now() + FORMER_LINK_TIMEOUT;
    let may_wait = || matches!(hook, Hook::ToTask(_)) && Instant::now() < deadline;

    loop {
        match bpf_sys::attach_tcx(program, ifindex, side_of(hook)) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists && may_wait() => {
                thread::sleep(FORMER_LINK_POLL);
            }
            result => return result,
        }
    }
}

/// Identifies the [`Hook`] that one of our tc filters implements.
///
/// The interface and the direction (`parent`) are usually enough. A `LinkRef::Index` does not say
/// what kind of interface it is, so the filter's program `name` and the index of the `uplink`
/// decide.
pub(crate) fn hook_at(link: LinkRef, parent: u32, name: &str, uplink: u32) -> Option<Hook> {
    Some(match (link, parent == rtnl::EGRESS) {
        (LinkRef::Veth(endpoint), false) => Hook::FromTask(endpoint),
        (LinkRef::Veth(endpoint), true) => Hook::ToTask(endpoint),
        (LinkRef::Vxlan(Tunnel::Clear), false) => Hook::FromVxlan,
        (LinkRef::Vxlan(Tunnel::Encrypted), false) => Hook::FromEncrypted,
        (LinkRef::Vxlan(Tunnel::Encrypted), true) => Hook::ToEncrypted,
        (LinkRef::Index(LOOPBACK_IFINDEX), true) => Hook::HostLo,
        (LinkRef::Index(_), false) if name == prog::FROM_SEALED => Hook::FromEncrypted,
        (LinkRef::Index(_), false) if name == prog::FROM_IPVS => Hook::FromIpvs,
        (LinkRef::Index(index), false) if name == prog::FROM_BARE => Hook::FromL3(index),
        (LinkRef::Index(index), true) if name == prog::TO_BARE => Hook::ToL3(index),
        (LinkRef::Index(index), true) if name == prog::TO_TAP => Hook::ToTap(index),
        (LinkRef::Index(index), false) if index == uplink => Hook::FromUplink,
        (LinkRef::Index(index), true) if index == uplink => Hook::ToUplink,
        (LinkRef::Index(index), false) => Hook::FromLink(index),
        (LinkRef::Index(index), true) => Hook::ToLink(index),
        _ => return None,
    })
}

/// The file name under which the hook's tcx link is pinned.
pub(super) fn pin_name(hook: Hook) -> String {
    match hook {
        Hook::FromTask(endpoint) => mesh_dataplane::host_name(endpoint),
        Hook::ToTask(endpoint) => format!("{TO_LINK}{}", mesh_dataplane::host_name(endpoint)),
        Hook::FromUplink => "uplink".to_owned(),
        Hook::ToUplink => "to-uplink".to_owned(),
        Hook::FromLink(index) => format!("{FROM_LINK}{index}"),
        Hook::ToLink(index) => format!("{TO_LINK}{index}"),
        Hook::FromL3(index) => format!("{FROM_L3}{index}"),
        Hook::ToL3(index) => format!("{TO_L3}{index}"),
        Hook::ToTap(index) => format!("{TO_TAP}{index}"),
        Hook::FromVxlan => "vxlan".to_owned(),
        Hook::FromEncrypted => "sealed".to_owned(),
        Hook::FromIpvs => "ipvs".to_owned(),
        Hook::ToEncrypted => "to-sealed".to_owned(),
        Hook::TaskLo(netns) => format!("lo-{}", netns.ino),
        Hook::ToFixedMac(endpoint) => format!("mac-{endpoint}"),
        Hook::HostLo => "lo".to_owned(),
    }
}

/// File name prefixes for the tcx links of interfaces other than the uplink. The interface's index
/// or name follows the prefix.
const FROM_LINK: &str = "from-";
const TO_LINK: &str = "to-";
pub(super) const FROM_L3: &str = "from-bare-";
const TO_L3: &str = "to-bare-";
pub(super) const TO_TAP: &str = "to-tap-";

pub(super) fn hook_named(name: &str) -> Option<Hook> {
    let index = |start: &str| name.strip_prefix(start)?.parse().ok();
    if let Some(index) = index(FROM_LINK) {
        return Some(Hook::FromLink(index));
    }
    if let Some(index) = index(TO_LINK) {
        return Some(Hook::ToLink(index));
    }
    if let Some(index) = index(FROM_L3) {
        return Some(Hook::FromL3(index));
    }
    if let Some(index) = index(TO_L3) {
        return Some(Hook::ToL3(index));
    }
    if let Some(index) = index(TO_TAP) {
        return Some(Hook::ToTap(index));
    }
    if let Some(endpoint) = name.strip_prefix(TO_LINK).and_then(endpoint_of) {
        return Some(Hook::ToTask(endpoint));
    }
    match name {
        "uplink" => Some(Hook::FromUplink),
        "to-uplink" => Some(Hook::ToUplink),
        "vxlan" => Some(Hook::FromVxlan),
        "sealed" => Some(Hook::FromEncrypted),
        "to-sealed" => Some(Hook::ToEncrypted),
        "ipvs" => Some(Hook::FromIpvs),
        "lo" => Some(Hook::HostLo),
        name => endpoint_of(name).map(Hook::FromTask),
    }
}
