//! Finds what else on the host handles the same packets as the programs, and does not get along
//! with them: what they bypass, and what bypasses them.

mod passive;

use std::collections::{BTreeMap, BTreeSet};

use mesh_dataplane::object::endpoint_of;

use super::Engine;
use crate::{
    bpf_sys::{self, TCX_EGRESS, TCX_INGRESS},
    error::Missing,
    rtnl::Link,
    xfrm,
};

const MANUAL: &str = "see /usr/share/doc/mesh/docs/hosts.md#what-packets-bypass";
/// The most foreign programs that are named.
const PROGRAMS_MAX: usize = 4;

impl Engine {
    /// Lists the conflicts between the programs and the rest of this thread's network namespace.
    #[must_use]
    pub fn conflicts(&mut self) -> Vec<Missing> {
        let mut found = self.link_conflicts();
        found.extend(Self::ipsec_conflict());
        found
    }

    /// The conflict with IPsec. This reads all policies, of which each peer may have some.
    #[must_use]
    pub fn ipsec_conflict() -> Option<Missing> {
        let what = "this host has IPsec policies, but published ports and clear networks bypass \
                    them, so their packets are sent and accepted unencrypted";
        xfrm::has_foreign_policy().then(|| Missing {
            what: what.to_owned(),
            remedy: format!("end that VPN on an interface or on another machine; {MANUAL}"),
        })
    }

    /// The conflicts on links, which are cheap to find.
    #[must_use]
    pub fn link_conflicts(&mut self) -> Vec<Missing> {
        let Ok(host) = self.host() else { return Vec::new() };
        let mut found = self.programs_ahead(&host.links);

        if let Ok(underlay) = self.underlay() {
            found.extend(uplink_in_vrf(&host.links, underlay.ifindex));
        }
        found
    }

    /// Names each foreign tcx program that may keep packets from ours, with its links.
    fn programs_ahead(&mut self, links: &[Link]) -> Vec<Missing> {
        if !self.bpf.tcx {
            return Vec::new();
        }

        let known = std::mem::take(&mut self.host.passive_programs);
        let is_passive = |id: u32| match known.get(&id) {
            Some(is_passive) => *is_passive,
            None => bpf_sys::code_of(id).is_ok_and(|code| passive::is_passive(&code)),
        };

        // A tool may load a copy of its program for each link, so copies are grouped by name.
        let mut places: BTreeMap<String, BTreeSet<&str>> = BTreeMap::new();
        for link in links {
            let place = if is_task_link(link) { "the links of tasks (mv*)" } else { &link.name };
            let ahead = [TCX_INGRESS, TCX_EGRESS].map(|side| self.ahead(link, side));
            for id in ahead.concat() {
                if *self.host.passive_programs.entry(id).or_insert_with(|| is_passive(id)) {
                    continue;
                }
                let Ok(name) = bpf_sys::name_of(id) else { continue };
                places.entry(name).or_default().insert(place);
            }
        }

        let describe = |(name, places): (String, BTreeSet<&str>)| Missing {
            what: format!(
                "the tcx program {name:?} runs ahead of mesh's on {}, and unless it returns \
                 TCX_NEXT, published ports, tunnels and policy do not work there",
                Vec::from_iter(places).join(", ")
            ),
            remedy: format!(
                "attach it behind mesh's, as restarting its owner usually does, and keep it off \
                 the links of tasks; {MANUAL}"
            ),
        };
        places.into_iter().map(describe).take(PROGRAMS_MAX).collect()
    }

    /// Whether a program that [`Self::link_conflicts`] has named still gets the packets that arrive
    /// on the link with this index before ours does.
    #[must_use]
    pub fn is_intercepted(&self, link: u32) -> bool {
        if self.host.passive_programs.values().all(|is_passive| *is_passive) {
            return false;
        }

        let programs = bpf_sys::attached(link, TCX_INGRESS).unwrap_or_default();
        let mut ahead = programs.iter().take_while(|(id, _)| !self.bpf.is_ours(*id));
        ahead.any(|(id, _)| self.host.passive_programs.get(id) == Some(&false))
    }

    /// The ids of the programs that precede ours on one side of a link.
    fn ahead(&self, link: &Link, side: u32) -> Vec<u32> {
        let programs = bpf_sys::attached(link.index, side).unwrap_or_default();
        let count = match programs.iter().position(|(id, _)| self.bpf.is_ours(*id)) {
            Some(ours) => ours,
            // Ours is a tc filter there, and those run after all tcx programs.
            None if side == TCX_INGRESS && is_task_link(link) => programs.len(),
            None => 0,
        };
        programs.into_iter().take(count).map(|(id, _)| id).collect()
    }
}

fn uplink_in_vrf(links: &[Link], uplink: u32) -> Option<Missing> {
    let uplink = links.iter().find(|link| link.index == uplink)?;
    let vrf = links.iter().find(|link| Some(link.index) == uplink.master && link.kind == "vrf")?;

    Some(Missing {
        what: format!("the uplink {} is in the VRF {}, which mesh ignores", uplink.name, vrf.name),
        remedy: format!("give this node an address outside VRFs; {MANUAL}"),
    })
}

fn is_task_link(link: &Link) -> bool {
    endpoint_of(&link.name).is_some()
}
