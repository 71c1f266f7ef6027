//! Finds what else on the host handles the same packets as the programs, and does not get along
//! with them: what they bypass, and what bypasses them.

use super::Engine;
use crate::{
    bpf_sys::{self, TCX_INGRESS},
    error::Missing,
    netlink::Socket,
    rtnl::{self, Link},
    xfrm,
};

const MANUAL: &str = "see /usr/share/doc/mesh/docs/hosts.md#what-packets-bypass";

impl Engine {
    /// Lists the conflicts between the programs and the rest of this thread's network namespace.
    #[must_use]
    pub fn conflicts(&mut self) -> Vec<Missing> {
        let links = Socket::route().ok().and_then(|mut it| rtnl::links(&mut it).ok());
        let (Some(links), Ok(underlay)) = (links, self.underlay()) else { return Vec::new() };
        let is_ours =
            |it: &&Link| it.index == underlay.ifindex || underlay.entrances.contains(&it.index);
        let mut found = Vec::new();
        for link in links.iter().filter(is_ours) {
            found.extend(self.program_ahead(link));
            let vrf = links.iter().find(|it| Some(it.index) == link.master && it.kind == "vrf");
            found.extend(vrf.filter(|_| link.index == underlay.ifindex).map(|vrf| Missing {
                what: format!(
                    "the uplink {} is in the VRF {}, which mesh ignores",
                    link.name, vrf.name
                ),
                remedy: format!("give this node an address outside VRFs; {MANUAL}"),
            }));
        }
        found.extend(xfrm::has_foreign_policy().then(|| {
            Missing {
                what:
                    "this host has IPsec policies, but published ports and clear networks bypass \
                   them, so their packets are sent and accepted unencrypted"
                        .to_owned(),
                remedy: format!("end that VPN on an interface or on another machine; {MANUAL}"),
            }
        }));
        found
    }

    /// The first foreign tcx program that sees a link's packets before ours does.
    fn program_ahead(&self, link: &Link) -> Option<Missing> {
        let programs = bpf_sys::attached(link.index, TCX_INGRESS).ok()?;
        let ours = programs.iter().position(|(id, _)| self.bpf.is_ours(*id))?;
        let (id, _) = programs.get(..ours)?.first()?;
        let name = bpf_sys::name_of(*id).unwrap_or_default();
        Some(Missing {
            what: format!(
                "the tcx program {name:?} (id {id}) runs ahead of mesh's on {}, and unless it \
                 returns TCX_NEXT, published ports and tunnels do not work there",
                link.name
            ),
            remedy: "attach it behind mesh's, as restarting its owner usually does".to_owned(),
        })
    }
}
