//! The network links of a lab.
//!
//! A bridge in the router's namespace is the underlay switch. A veth connects it to each node's
//! `eth0`, and the switch port is named after that node. A second bridge connects the nodes' `eth1`
//! in the same way. One more veth connects the router to the client.

use std::{
    fs::File,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    os::fd::AsRawFd,
    thread,
};

use anyhow::{Context, Result, anyhow};
use futures::TryStreamExt;
use nix::sched::{CloneFlags, setns, unshare};
use rtnetlink::{
    Handle, LinkBridge, LinkMessageBuilder, LinkUnspec, LinkVeth, RouteMessageBuilder,
    new_connection,
    packet_route::link::{InfoData, InfoVeth, LinkAttribute},
};

use crate::{
    tools,
    topology::{
        Families, Member, PREFIX, PREFIX6, ROUTER, ROUTER_OUTSIDE, ROUTER_OUTSIDE6, ROUTER_SECOND,
        ROUTER_SECOND6, ROUTER6, Role, Topology, mac_of,
    },
};

/// The underlay switch, in the router's namespace.
pub(crate) const SWITCH: &str = "underlay";
/// Keeps bridged frames away from the firewall, which would see them if `br_netfilter` is loaded.
pub(crate) const SWITCH_SYSCTLS: [(&str, &str); 3] = [
    ("bridge/bridge-nf-call-iptables", "0"),
    ("bridge/bridge-nf-call-ip6tables", "0"),
    ("bridge/bridge-nf-call-arptables", "0"),
];
/// The bridge that connects the nodes' second interfaces (`eth1`).
const SECOND_SWITCH: &str = "second";
/// A machine's primary interface.
pub(crate) const UPLINK: &str = "eth0";
/// A node's second interface, which is on a separate switch and subnet.
const SECOND: &str = "eth1";
/// The queues of a link in a lab with `--wire`.
const WIRE_QUEUES: u32 = 4;

/// The name of the switch port that leads to a node's `eth1`.
fn second_port(node: &str) -> String {
    format!("{node}-{SECOND}")
}

/// Runs `work` on a thread of its own inside a network namespace.
pub(crate) fn on_thread_in<T: Send>(
    netns: &File,
    work: impl FnOnce() -> Result<T> + Send,
) -> Result<T> {
    thread::scope(|scope| {
        let worker = scope.spawn(|| {
            setns(netns, CloneFlags::CLONE_NEWNET).context("enter the network namespace")?;
            work()
        });
        worker.join().map_err(|_| anyhow!("the thread in the network namespace panicked"))?
    })
}

/// Runs netlink work inside a network namespace.
fn inside<T: Send, F: Future<Output = Result<T>>>(
    netns: &File,
    work: impl FnOnce(Handle) -> F + Send,
) -> Result<T> {
    on_thread_in(netns, || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
        runtime.block_on(async {
            let (connection, handle, _) = new_connection().context("open rtnetlink")?;
            tokio::spawn(connection);
            work(handle).await
        })
    })
}

/// Creates the two bridges, for the nodes' `eth0` and `eth1`, and gives the router its addresses on
/// each.
pub(crate) fn set_up_router(router: &File, families: Families) -> Result<()> {
    inside(router, async |handle| {
        loopback_up(&handle).await?;
        let second = (SECOND_SWITCH, ROUTER_SECOND, ROUTER_SECOND6);
        for (switch, address, address6) in [(SWITCH, ROUTER, ROUTER6), second] {
            // Without a fixed MAC, a bridge borrows a port's MAC and changes it when ports change.
            let link = LinkBridge::new(switch).address(mac_of(address).to_vec()).up();
            let created = handle.link().add(link.build()).execute().await;
            created.with_context(|| format!("create the switch {switch}"))?;
            add_addresses(&handle, switch, families, (address, address6)).await?;
        }
        Ok(())
    })
}

/// Creates the veth from the router's namespace to a machine's namespace `netns`, and assigns the
/// addresses.
pub(crate) fn connect(
    router: &File,
    member: &Member,
    netns: &File,
    topology: &Topology,
    wire: bool,
) -> Result<()> {
    let (client, families) = (member.role == Role::Client, topology.families);
    // The lab's MTU applies only to the underlay. The client stands for the internet, so it gets
    // the standard 1500.
    let mtu = if client { 1500 } else { topology.mtu };
    let queues = [LinkAttribute::NumRxQueues(WIRE_QUEUES), LinkAttribute::NumTxQueues(WIRE_QUEUES)];
    let queues = if wire { &queues[..] } else { &[] };
    inside(router, async |handle| {
        let mut far_end = LinkMessageBuilder::<LinkUnspec>::new()
            .name(UPLINK)
            .address(member.mac().to_vec())
            .mtu(mtu)
            .setns_by_fd(netns.as_raw_fd())
            .build();
        far_end.attributes.extend_from_slice(queues);
        let mut link = LinkVeth::new(&member.name, UPLINK)
            .set_info_data(InfoData::Veth(vec![InfoVeth::Peer(far_end)]))
            .mtu(mtu)
            .up();
        if !client {
            link = link.controller(index_of(&handle, SWITCH).await?);
        }
        let mut link = link.build();
        link.attributes.extend_from_slice(queues);
        handle
            .link()
            .add(link)
            .execute()
            .await
            .with_context(|| format!("create the link to {}", member.name))?;
        if client {
            let addresses = (ROUTER_OUTSIDE, ROUTER_OUTSIDE6);
            add_addresses(&handle, &member.name, families, addresses).await?;
        }
        Ok(())
    })?;
    if wire {
        // Without checksum offload a link cannot segment either. A veth gives only packets from
        // such a peer to GRO.
        on_thread_in(router, || tools::ethtool(&member.name, "tx", "off"))?;
        on_thread_in(netns, || tools::ethtool(UPLINK, "gro", "on"))?;
    }
    if !client {
        connect_second(router, member, netns, families)?;
    }
    inside(netns, async |handle| set_up_end(&handle, member, families).await)
}

/// Creates a node's second interface, `eth1`. It keeps the default MTU, whatever the underlay's is.
fn connect_second(router: &File, member: &Member, netns: &File, families: Families) -> Result<()> {
    inside(router, async |handle| {
        let far_end = LinkMessageBuilder::<LinkUnspec>::new()
            .name(SECOND)
            .address(mac_of(member.second_address()).to_vec())
            .setns_by_fd(netns.as_raw_fd())
            .build();
        let link = LinkVeth::new(second_port(&member.name), SECOND)
            .set_info_data(InfoData::Veth(vec![InfoVeth::Peer(far_end)]))
            .up()
            .controller(index_of(&handle, SECOND_SWITCH).await?);
        let created = handle.link().add(link.build()).execute().await;
        created.with_context(|| format!("create the second link to {}", member.name))
    })?;
    inside(netns, async |handle| {
        set_link(&handle, SECOND, true).await?;
        let addresses = (member.second_address(), member.second_address6());
        add_addresses(&handle, SECOND, families, addresses).await
    })
}

/// Configures the machine's end of its link: addresses and default routes.
async fn set_up_end(handle: &Handle, member: &Member, families: Families) -> Result<()> {
    loopback_up(handle).await?;
    set_link(handle, UPLINK, true).await?;
    add_addresses(handle, UPLINK, families, (member.address, member.address6)).await?;
    let Some(gateways) = member.gateway() else { return Ok(()) };
    for gateway in families.select(gateways) {
        let route = match gateway {
            IpAddr::V4(v4) => RouteMessageBuilder::<Ipv4Addr>::new_static().gateway(v4).build(),
            IpAddr::V6(v6) => RouteMessageBuilder::<Ipv6Addr>::new_static().gateway(v6).build(),
        };
        let added = handle.route().add(route).execute().await;
        added.with_context(|| format!("add the default route via {gateway}"))?;
    }
    Ok(())
}

/// Cuts or restores a node's link at its far end. The node loses its carrier, as with a pulled
/// cable, and keeps its addresses and routes.
pub(crate) fn set_port(far_end: &File, node: &str, up: bool) -> Result<()> {
    inside(far_end, async |handle| set_link(&handle, node, up).await)
}

/// Removes a node's links, with both their ends. Only a `flat` node, which is directly on the
/// underlay switch, has a second link.
pub(crate) fn remove_port(far_end: &File, node: &str, flat: bool) -> Result<()> {
    let second = flat.then(|| second_port(node));
    inside(far_end, async |handle| {
        for name in std::iter::once(node).chain(second.as_deref()) {
            let port = LinkUnspec::new_with_name(name).build();
            let removed = handle.link().del(port).execute().await;
            removed.with_context(|| format!("remove the link {name}"))?;
        }
        Ok(())
    })
}

/// Removes every interface of a namespace that is about to be deleted. The kernel would do so too,
/// but only some time after the last process exits. Until then, their BPF programs and veth peers
/// would look as if the lab had leaked them.
pub(crate) fn remove_links(netns: &File) -> Result<()> {
    inside(netns, async |handle| {
        let mut links = handle.link().dump().execute();
        let mut indices = Vec::new();
        while let Some(link) = links.try_next().await.context("list links")? {
            indices.push(link.header.index);
        }
        for index in indices {
            // Errors are expected: deleting a veth deletes its peer, and lo and sit0 cannot be
            // deleted.
            let _ = handle.link().del_ifindex(index).execute().await;
        }
        Ok(())
    })
}

async fn loopback_up(handle: &Handle) -> Result<()> {
    set_link(handle, "lo", true).await
}

async fn set_link(handle: &Handle, name: &str, up: bool) -> Result<()> {
    let link = LinkUnspec::new_with_name(name);
    let link = if up { link.up() } else { link.down() };
    let state = if up { "up" } else { "down" };
    handle
        .link()
        .set(link.build())
        .execute()
        .await
        .with_context(|| format!("set link {name} {state}"))
}

async fn index_of(handle: &Handle, name: &str) -> Result<u32> {
    let mut found = handle.link().dump().match_name(name.to_owned()).execute();
    let link = found.try_next().await.with_context(|| format!("find link {name}"))?;
    Ok(link.with_context(|| format!("there is no link {name}"))?.header.index)
}

/// Assigns a link its IPv4 and IPv6 addresses, skipping a family that the lab does not use.
async fn add_addresses(
    handle: &Handle,
    link: &str,
    families: Families,
    addresses: (Ipv4Addr, Ipv6Addr),
) -> Result<()> {
    let index = index_of(handle, link).await?;
    for address in families.select(addresses) {
        let prefix = if address.is_ipv4() { PREFIX } else { PREFIX6 };
        let added = handle.address().add_ip(index, address, prefix).execute().await;
        added.with_context(|| format!("add address {address}/{prefix} to {link}"))?;
    }
    Ok(())
}

/// Runs `work` in a temporary network namespace, which ends with the thread.
pub(crate) fn probe(work: impl FnOnce() -> Result<()> + Send) -> Result<()> {
    thread::scope(|scope| {
        let probe = scope.spawn(|| {
            unshare(CloneFlags::CLONE_NEWNET).context("network namespaces")?;
            work()
        });
        probe.join().map_err(|_| anyhow!("the probe panicked"))?
    })
}

/// Checks whether the kernel can create a bridge, in a temporary namespace.
pub(crate) fn probe_bridge() -> Result<()> {
    let probe = || {
        unshare(CloneFlags::CLONE_NEWNET).context("network namespaces")?;
        let own = File::open("/proc/thread-self/ns/net").context("open this thread's namespace")?;
        inside(&own, async |handle| {
            let created = handle.link().add(LinkBridge::new(SWITCH).build()).execute().await;
            created.context("links of kind bridge")
        })
    };
    thread::spawn(probe).join().map_err(|_| anyhow!("the probe panicked"))?
}
