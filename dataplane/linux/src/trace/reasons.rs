//! Describes each reason for which the BPF programs drop a packet, as docs/drops.md does.

use mesh_ebpf_abi::Counter;
use mesh_net_types::trace::Reason;

/// Returns `None` if the counter does not count drops.
pub(super) fn describe(counter: Counter) -> Option<Reason> {
    let (what, remedy) = cause_and_remedy(counter)?;
    Some(Reason { name: counter.name().to_owned(), what: what.into(), remedy: remedy.into() })
}

/// Returns why the packet was dropped, and the remedy.
fn cause_and_remedy(counter: Counter) -> Option<(&'static str, &'static str)> {
    const STALE: &str = "if this persists, check whether `meshctl status` shows a node as behind";
    const RULES: &str = "`meshctl policy check CLIENT SERVER:PORT` names the missing rule";
    Some(match counter {
        Counter::DropPolicyInbound => ("no rule in the server's mesh.allow-from allows it", RULES),
        Counter::DropPolicyOutbound => ("no rule in the client's mesh.allow-to allows it", RULES),
        Counter::DropErrorRate => (
            "it was refused, and the sender has had too many ICMP errors to get another",
            "stop the flood of refused packets, and trace again to see why they are refused",
        ),
        Counter::DropNoBackend => (
            "the service has no ready task",
            "check its tasks and their health checks: `meshctl service ps SERVICE`",
        ),
        Counter::DropBackendGone => (
            "its connection's task is gone and the service has no other, so it got a reset",
            "have the client reconnect, and check `meshctl service ps SERVICE`",
        ),
        Counter::DropNoEndpoint => (
            "its destination is not on this network",
            "check whether the client cached the address of an old task, and have it use a name",
        ),
        Counter::DropNoNode => (
            "that node does not know the destination's node",
            "check `meshctl node ls` and `meshctl status`",
        ),
        Counter::DropMesh => (
            "it came through the routing mesh for a port or task that is not published there",
            "if the port has not just changed, check `meshctl status`",
        ),
        Counter::DropArp | Counter::DropNeighbour => (
            "no endpoint on this network has the address",
            "check the address that the task calls: a task's address is released when it ends",
        ),
        Counter::DropNoSeal => (
            "it belongs to an encrypted network, and the node has no encrypted link",
            "check `meshctl network stats`, and the log of meshd on that node",
        ),
        Counter::DropFragment => (
            "it is a fragment whose first fragment was dropped, or that could not wait for it",
            "trace the datagram to see what happens to its first fragment, or look for a flood \
             of fragments",
        ),
        Counter::DropTooBig => (
            "it is larger than the path's MTU, and can be neither fragmented nor answered with \
             ICMP",
            "send smaller packets; `meshctl doctor` shows the MTU of each path",
        ),
        Counter::DropMulticast => (
            "it is a broadcast or multicast that this network does not carry",
            "use an overlay with `--opt multicast`, or send to each task: `tasks.SERVICE` names them",
        ),
        Counter::DropMulticastRate => (
            "its task sends more multicast than the network allows",
            "send less, or use a network with a higher `--opt multicast-rate`",
        ),
        Counter::DropNoGateway => (
            "the service whose label mesh.routes has its destination has no running task",
            "check that service's tasks: `meshctl service ps SERVICE`",
        ),
        Counter::DropEgressNoHolder => (
            "no node holds the address in its service's label mesh.egress, or it has just moved",
            "check the address and its nodes: `meshctl status`",
        ),
        Counter::DropEgressUnchecked => (
            "the holder of its outgoing address cannot prove that it has that source: a firewall \
             has just flushed the rules there, or sets its priority too late",
            "if that lasts, let that firewall set priorities in postrouting, before any IPsec",
        ),
        Counter::DropResetUnchecked => (
            "it is the host's reset for an unknown connection, which may be a task's: the peer's \
             segment was invalid, or a firewall has just flushed mesh's NAT rules, or sets the \
             packet's priority too late",
            "a few are normal; if peers hang, check `meshctl status`, and let that firewall set \
             priorities in postrouting",
        ),
        Counter::DropResetWithheld => (
            "it is a task's reset for a connection to a routed address that another task may have",
            "nothing: the connection goes on with that task, or the client gets the reset later",
        ),
        Counter::DropEgressFamily => (
            "its service's label mesh.egress has no address of its family",
            "add such an address, or leave the destination out of mesh.egress-to",
        ),
        Counter::DropEgressSender => (
            "its task is older than the label mesh.egress, or it is for the holder itself",
            "let the update replace the task, or call that node at its advertised address",
        ),
        Counter::DropIpv6 => (
            "it is IPv6, and the sending or receiving task has no IPv6 address or no IPv6 \
             route out",
            "to reach the outside, a task needs a network with `--ipv6` that is not internal, and \
             a node with an IPv6 address and route; for a published port, check whether the task's \
             node has IPv6 turned off",
        ),
        Counter::DropEtherType => {
            ("it has a VLAN tag, or is not IP", "send plain IPv4 or IPv6 on the task's interface")
        }
        Counter::DropProtocol => (
            "it cannot be balanced: it is not TCP, UDP or SCTP, or it has IP options or extension \
             headers",
            "send it to a task's own address",
        ),
        Counter::DropMalformed => (
            "it is too short, has a bad header, or is tunnel traffic that no node would send",
            "capture it at the sender, and inspect its headers",
        ),
        Counter::DropSourceMac | Counter::DropSourceAddr => (
            "its source is not that of the task's interface",
            "send from the interface's own address and MAC. A task that forwards must masquerade, \
             or have the source in its label mesh.routes",
        ),
        Counter::DropGatewayPeer => {
            ("it goes from one task's gw0 to another's", "put both services on a network")
        }
        Counter::DropNodePort => (
            "it goes from a task to a port that is reserved for traffic between nodes",
            "use another port: tasks reach neither the tunnels' ports nor 2377 and 7946",
        ),
        Counter::DropTunnelSource => (
            "it came through the tunnel from an address that belongs to no node",
            "look for NAT between the nodes, and check the sender's `--data-path-addr`",
        ),
        Counter::DropTunnelOwner => {
            ("it came through the tunnel from a node that does not own its source", STALE)
        }
        Counter::DropTunnelVni => {
            ("its VXLAN header does not name its destination's network", STALE)
        }
        Counter::DropClear => ("it is unencrypted on an encrypted network, or the reverse", STALE),
        Counter::DropClearPort => (
            "it is unencrypted on UDP 4790, the port that is used only inside ESP",
            "use another port; if a node sent it, find out what removes that node's XFRM policies",
        ),
        Counter::DropProbe => ("it is a malformed probe, or names the wrong node", STALE),
        Counter::DropEspReplay => (
            "it is an encrypted packet that came twice or too late",
            "look for duplication or heavy reordering in the underlay",
        ),
        Counter::DropEspForged => (
            "it is an encrypted packet that failed authentication",
            "look for a device in the underlay that changes packets, or for a forger",
        ),
        Counter::DropCongested => (
            "the underlay marked it as congested, and its sender does not use ECN",
            "look for a device in the underlay that overwrites the ECN bits",
        ),
        Counter::DropEspInner => (
            "it is authentic, but holds no VXLAN frame",
            "check which release the sending node runs: `meshctl node ls`",
        ),
        Counter::DropEspNotPeers => {
            ("it is authentic, but from an endpoint or network that is not its sender's", STALE)
        }
        Counter::DropEspNotHere => {
            ("it is authentic, but its destination is not on that node", STALE)
        }
        Counter::DropFlowTable => (
            "connection tracking could not take a new flow",
            "see `meshctl status`, or raise `conntrack_entries` in that node's meshd.toml",
        ),
        Counter::DropTtl => (
            "it has used up its hop limit",
            "look for a loop in the routes of the routed network's subnet",
        ),
        Counter::DropBlackhole => (
            "the host has a blackhole route to the destination",
            "see `ip route show type blackhole` there: fail2ban may have banned the client",
        ),
        Counter::DropHelper => {
            ("a BPF helper call failed", "check that node's free memory and `dmesg`")
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_drop_is_described_here_and_in_the_manual() {
        let manual = include_str!(concat!("../../../../docs", "/drops.md"));
        for &counter in Counter::ALL {
            assert_eq!(describe(counter).is_some(), counter.is_drop(), "{counter:?}");
            let named = manual.contains(&format!("`{}`", counter.name()));
            assert!(named || !counter.is_drop(), "the manual lacks {counter:?}");
        }
    }
}
