//! The gateway of a site (a private network): a cloud's 1:1 NAT, or a home router.
//!
//! It is a network namespace without a process. Its link `wan` is on the underlay switch, and its
//! bridge `lan` has a port for each node. So every site has routes and connection tracking of its
//! own, and all home networks can use the same subnet.

use std::{net::Ipv4Addr, os::fd::AsRawFd};

use anyhow::{Context, Result, ensure};
use nix::{
    errno::Errno,
    libc,
    sys::socket::{AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, send, socket},
};

use crate::{
    host, links, machine,
    shape::{Gateway, Layout, Place},
    tools,
    topology::{LabName, ROUTER, SiteId, mac_text},
};

/// The switch of the private network.
pub(crate) const LAN: &str = "lan";
/// Seconds after which a home's router forgets a silent UDP flow, as many real ones do. Linux
/// would keep a flow that has seen replies for 120 s.
const UDP_TIMEOUT: &str = "30";

/// Runs `work` in a gateway's namespace.
pub(crate) fn inside(
    lab: &LabName,
    site: SiteId,
    work: impl FnOnce() -> Result<()> + Send,
) -> Result<()> {
    let result = links::on_thread_in(&machine::open_netns(lab, &site.name())?, work);
    result.with_context(|| format!("set up the gateway {}", lab.netns(&site.name())))
}

/// Creates a private network's NAT gateway, unless it exists. `private` is the gateway's address on
/// the LAN.
pub(crate) fn ensure(lab: &LabName, site: SiteId, private: Ipv4Addr, mtu: u32) -> Result<()> {
    let (name, netns) = (site.name(), lab.netns(&site.name()));
    if host::netns_path(&netns).exists() {
        return Ok(());
    }
    machine::create_netns(&netns)?;
    let (switch, mac) = (links::SWITCH, mac_text(site.address()));
    links::on_thread_in(&machine::open_netns(lab, "router")?, || {
        tools::ip(&format!(
            "link add {name} mtu {mtu} type veth peer name wan address {mac} mtu {mtu} netns {netns}
             link set {name} master {switch} up"
        ))
    })?;
    inside(lab, site, || {
        tools::sysctls(&links::SWITCH_SYSCTLS)?;
        tools::sysctls(&[
            ("ipv4/ip_forward", "1"),
            // When a node sends to a neighbour's public address, a cloud gateway routes the packet
            // back into the LAN. An ICMP redirect would make the node bypass the gateway.
            ("ipv4/conf/all/send_redirects", "0"),
            ("ipv4/conf/default/send_redirects", "0"),
        ])?;
        let mac = mac_text(private);
        tools::ip(&format!(
            "link add {LAN} address {mac} type bridge
             address add {private}/24 dev {LAN}
             link set {LAN} up
             link set wan up
             link set lo up"
        ))
    })
}

/// Installs the public addresses and NAT rules on a gateway, for all nodes that `layout` puts
/// behind it.
pub(crate) fn translate(lab: &LabName, layout: &Layout, site: SiteId) -> Result<()> {
    let gateway = layout.gateway(site).context("the lab has no such site")?;
    let nodes = layout.shaped().filter_map(|(name, place)| match place {
        Place::Site(id, private) if id == site => Some((private, layout.node(name)?.address)),
        _ => None,
    });
    let nodes: Vec<_> = nodes.collect();
    inside(lab, site, || {
        tools::nft(&rules(gateway, &nodes))?;
        // The conntrack sysctls exist only once a rule has loaded connection tracking.
        tools::sysctls(&[("netfilter/nf_conntrack_tcp_be_liberal", "1")])?;
        if let Gateway::Home(_) = gateway {
            tools::sysctls(&[
                ("netfilter/nf_conntrack_udp_timeout", UDP_TIMEOUT),
                ("netfilter/nf_conntrack_udp_timeout_stream", UDP_TIMEOUT),
            ])?;
        }
        let mut lines = String::new();
        for (_, public) in &nodes {
            lines += &format!("address replace {public}/32 dev wan\n");
        }
        tools::ip(&format!(
            "{lines}route replace 192.0.2.0/24 dev wan\nroute replace default via {ROUTER}"
        ))
    })
}

/// Removes a public address from a gateway, which must have another one.
pub(crate) fn release(lab: &LabName, site: SiteId, public: Ipv4Addr) -> Result<()> {
    inside(lab, site, || tools::ip(&format!("address del {public}/32 dev wan")))
}

/// The nftables script of a gateway. `nodes` are pairs of a private and a public address.
fn rules(gateway: Gateway, nodes: &[(Ipv4Addr, Ipv4Addr)]) -> String {
    let (mut inward, mut outward) = (String::new(), String::new());
    match gateway {
        // The rules also match packets from the LAN, because a cloud's hosts reach each other at
        // their public addresses.
        Gateway::Cloud => {
            for (private, public) in nodes {
                inward += &format!("ip daddr {public} dnat to {private}\n");
                outward += &format!("ip saddr {private} snat to {public}\n");
            }
        }
        Gateway::Home(public) => {
            outward += &format!("oifname wan snat to {public} fully-random\n");
        }
    }
    // The input chain keeps the home router from answering unsolicited packets and from
    // hairpinning. Invalid packets are dropped, because they would otherwise pass untranslated.
    format!(
        "table ip gateway
        delete table ip gateway
        table ip gateway {{
            chain inward {{
                type nat hook prerouting priority dstnat
                {inward}
            }}
            chain outward {{
                type nat hook postrouting priority srcnat
                {outward}
            }}
            chain input {{
                type filter hook input priority filter; policy drop;
                iifname {LAN} ip daddr != 192.0.2.0/24 accept
            }}
            chain forward {{
                type filter hook forward priority filter; policy drop;
                ct state invalid drop
                ct state established,related accept
                ct status dnat accept
                iifname {LAN} accept
            }}
        }}"
    )
}

/// Makes a gateway forget all its flows, as `conntrack -F` does.
pub(crate) fn flush_conntrack(lab: &LabName, site: SiteId) -> Result<()> {
    /// `IPCTNL_MSG_CT_DELETE` of `NFNL_SUBSYS_CTNETLINK`. If it names no flow, it deletes all
    /// flows.
    const DELETE: u16 = 1 << 8 | 2;
    /// The request's length: a netlink header and a `struct nfgenmsg`. The `nfgenmsg` stays zero,
    /// which selects all address families.
    const LENGTH: u32 = 20;
    let flags = u16::try_from(libc::NLM_F_REQUEST | libc::NLM_F_ACK)?;
    let mut request = [0; LENGTH as usize];
    request[..4].copy_from_slice(&LENGTH.to_ne_bytes());
    request[4..6].copy_from_slice(&DELETE.to_ne_bytes());
    request[6..8].copy_from_slice(&flags.to_ne_bytes());
    inside(lab, site, || {
        let (kind, protocol) = (SockType::Raw, SockProtocol::NetlinkNetFilter);
        let netlink = socket(AddressFamily::Netlink, kind, SockFlag::SOCK_CLOEXEC, protocol)?;
        send(netlink.as_raw_fd(), &request, MsgFlags::empty())?;
        // The acknowledgement is a netlink header followed by the negated errno, or by 0 on
        // success.
        let mut answer = [0; 20];
        recv(netlink.as_raw_fd(), &mut answer, MsgFlags::empty())?;
        let [.., a, b, c, d] = answer;
        let error = -i32::from_ne_bytes([a, b, c, d]);
        ensure!(error == 0, "flush its tracked connections: {}", Errno::from_raw(error));
        Ok(())
    })
}

/// Checks that the kernel accepts a gateway's NAT rules.
pub(crate) fn probe() -> Result<()> {
    links::probe(|| tools::nft(&rules(Gateway::Home(ROUTER), &[])))
}
