//! Connects the nodes that are behind the router, a VPN or NAT, as their network providers would.
//!
//! The underlay switch stands for the internet. The NAT gateways are attached to it, beside the
//! ordinary nodes. Nodes with a routed /32 address and the VPN are attached to the router, which is
//! the default gateway.

use std::net::Ipv4Addr;

use anyhow::{Context, Result};

use crate::{
    down,
    host::Places,
    links::{self, SWITCH, UPLINK},
    machine,
    record::Record,
    shape::{Gateway, Layout, Place},
    site, tools,
    topology::{CLIENT, LabName, Member, ROUTER, mac_text, with_last_octet},
    vpn,
};

/// Connects a machine that has just booted to the lab's network. Creates its link and assigns the
/// addresses at both ends.
pub(crate) fn connect(
    lab: &LabName,
    places: &Places,
    record: &Record,
    member: &Member,
) -> Result<()> {
    let provider = Provider { lab, places, record };
    let place = record.layout.place(&member.name);
    let connected = match place {
        Place::Flat => {
            let router = machine::open_netns(lab, "router")?;
            let netns = machine::open_netns(lab, &member.name)?;
            return links::connect(&router, member, &netns, &record.topology, record.layout.wire);
        }
        Place::Routed => provider.route(member),
        Place::Vpn => provider.join_vpn(member),
        Place::Site(id, private) => {
            let gateway = with_last_octet(private, 1);
            site::ensure(lab, id, gateway, record.topology.mtu)?;
            site::translate(lab, &record.layout, id)?;
            provider.join_site(member, &id.name(), private, gateway)
        }
    };
    connected.with_context(|| format!("create the link to {}", member.name))?;
    // Make the router silently drop packets for private addresses, as the internet does.
    let private = ["172.20.0.0/16", "192.168.1.0/24", vpn::SUBNET];
    let routes = private.map(|subnet| format!("route replace blackhole {subnet} metric 9999\n"));
    provider.configure("router", &[], &routes.concat())
}

/// Removes a node from the layout after its machine is gone. Also frees what connected it: a proxy
/// ARP entry, a public address, or a NAT gateway that no other node uses.
pub(crate) fn disconnect(
    lab: &LabName,
    places: &Places,
    layout: &mut Layout,
    node: &Member,
) -> Result<()> {
    let place = layout.place(&node.name);
    layout.remove(&node.name);
    match place {
        Place::Flat | Place::Vpn => Ok(()),
        Place::Routed => links::on_thread_in(&machine::open_netns(lab, "router")?, || {
            tools::ip(&format!("neighbour del proxy {} dev {SWITCH}", node.address))
        }),
        Place::Site(id, _) => match layout.gateway(id) {
            None => down::remove_machine(lab, places, &id.name()),
            Some(Gateway::Home(_)) => Ok(()),
            Some(Gateway::Cloud) => {
                site::translate(lab, layout, id)?;
                site::release(lab, id, node.address)
            }
        },
    }
}

struct Provider<'a> {
    lab: &'a LabName,
    places: &'a Places,
    record: &'a Record,
}

impl Provider<'_> {
    /// Sets sysctls in a namespace of the lab, and runs `ip` commands there.
    fn configure(&self, name: &str, sysctls: &[(&str, &str)], lines: &str) -> Result<()> {
        links::on_thread_in(&machine::open_netns(self.lab, name)?, || {
            tools::sysctls(sysctls)?;
            tools::ip(lines)
        })
    }

    /// Returns the `ip` command that creates a node's uplink as a veth pair. Run it in the
    /// namespace that gets the far end.
    fn veth(&self, node: &Member, local: Ipv4Addr) -> String {
        let (name, netns) = (&node.name, self.lab.netns(&node.name));
        let (mtu, mac) = (self.record.topology.mtu, mac_text(local));
        format!(
            "link add {name} mtu {mtu} type veth peer name {UPLINK} address {mac} mtu {mtu} \
             netns {netns}"
        )
    }

    fn route(&self, node: &Member) -> Result<()> {
        let Member { name, address, .. } = node;
        let (veth, mac) = (self.veth(node, *address), mac_text(ROUTER));
        // The router gets its route to the node from a `peer` address. Unlike an explicit route,
        // the kernel restores that when a test takes the link down and up again.
        //
        // Machines on the switch assume that the node is on their subnet, so the router answers
        // their ARP requests for it. `proxy_delay` 0 makes it answer at once.
        self.configure(
            "router",
            &[(format!("ipv4/neigh/{SWITCH}/proxy_delay").as_str(), "0")],
            &format!(
                "{veth}
                 address add {ROUTER} peer {address}/32 dev {name}
                 link set {name} address {mac} up
                 neighbour replace proxy {address} dev {SWITCH}"
            ),
        )?;
        let strict = ["all", "default", UPLINK].map(|link| format!("ipv4/conf/{link}/rp_filter"));
        self.configure(
            name,
            &strict.each_ref().map(|name| (name.as_str(), "1")),
            &format!(
                "link set lo up
                 link set {UPLINK} up
                 address add {address}/32 dev {UPLINK}
                 route add default via {ROUTER} dev {UPLINK} onlink"
            ),
        )
    }

    fn join_site(
        &self,
        node: &Member,
        site: &str,
        private: Ipv4Addr,
        gateway: Ipv4Addr,
    ) -> Result<()> {
        let (name, veth, lan) = (&node.name, self.veth(node, private), site::LAN);
        self.configure(site, &[], &format!("{veth}\nlink set {name} master {lan} up"))?;
        self.configure(
            name,
            &[],
            &format!(
                "link set lo up
                 link set {UPLINK} up
                 address add {private}/24 dev {UPLINK}
                 route add default via {gateway}"
            ),
        )
    }

    fn join_vpn(&self, node: &Member) -> Result<()> {
        let (link, subnet, address) = (vpn::LINK, vpn::SUBNET, node.address);
        self.tunnel(&node.name, address)?;
        let routes = format!("address add {address}/24 dev {link}\nroute add default dev {link}");
        self.configure(&node.name, &[], &format!("link set lo up\n{routes}"))?;
        let client = machine::open_netns(self.lab, "client")?;
        if links::on_thread_in(&client, || Ok(nix::net::if_::if_nametoindex(link).is_ok()))? {
            return Ok(());
        }
        // The lab's `client` machine sends over the VPN with its Ethernet address as the source, so
        // that tasks always see the same client address. Replies to that address return over
        // Ethernet. The path is thus asymmetric, and reverse-path filtering must be loose.
        let (loose, own) = ([("ipv4/conf/all/rp_filter", "2")], vpn::CLIENT);
        self.tunnel("client", own)?;
        self.configure("router", &loose, "")?;
        self.configure(
            "client",
            &loose,
            &format!("address add {own}/32 dev {link}\nroute add {subnet} dev {link} src {CLIENT}"),
        )
    }

    /// Starts the process that forwards a machine's VPN packets, and brings the devices at both
    /// ends up.
    fn tunnel(&self, name: &str, address: Ipv4Addr) -> Result<()> {
        machine::start_helper(&self.record.meshctl, self.lab, self.places, "vpn", name)?;
        let (link, port, mtu, router) = (vpn::LINK, vpn::port(name), vpn::MTU, vpn::ROUTER);
        // The queue is long because packets wait in it while the VPN's forwarding process waits for
        // a CPU.
        let up = format!("mtu {mtu} txqueuelen 4096 up");
        let far =
            format!("address add {router} peer {address}/32 dev {port}\nlink set {port} {up}");
        self.configure("router", &[], &far)?;
        self.configure(name, &[], &format!("link set {link} {up}"))
    }
}
