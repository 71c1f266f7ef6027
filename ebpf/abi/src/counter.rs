//! The packet counters, including every drop reason.

#[cfg(doc)]
use crate::{map, prog, trace};

/// The capacity of [`map::COUNTERS`]. It has spare room, so adding a counter needs no new version
/// of the map while the counter's index is below this.
pub const COUNTERS_CAPACITY: u32 = 512;

macro_rules! counters {
    ($($(#[$doc:meta])* $variant:ident = $value:literal, $name:literal;)*) => {
        /// What the BPF programs count, by index in [`map::COUNTERS`]. The counters from
        /// [`Counter::FIRST_DROP`] on are reasons for which a packet was dropped.
        #[repr(u32)]
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Counter { $($(#[$doc])* $variant = $value,)* }

        impl Counter {
            /// All counters, in order.
            pub const ALL: &'static [Self] = &[$(Self::$variant),*];

            /// The label in metrics and `meshctl node stats`.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }
        }
    };
}

counters! {
    /// Packets from tasks to endpoints on this node.
    ToLocal = 0, "to_local";
    /// Packets from tasks into a tunnel, clear or encrypted.
    ToTunnel = 1, "to_tunnel";
    /// Packets from a tunnel, clear or encrypted, to local endpoints.
    FromTunnel = 2, "from_tunnel";
    /// Packets to published ports that entered the cluster at this node.
    MeshIn = 3, "mesh_in";
    /// Replies from published ports that left the cluster at this node.
    MeshOut = 4, "mesh_out";
    /// Packets from tasks that were passed to the host's network stack for routing.
    ToHost = 5, "to_host";
    /// ARP requests that the BPF programs answered themselves.
    ArpAnswered = 6, "arp_answered";
    /// ICMP echo requests to VIPs that the BPF programs answered themselves.
    EchoAnswered = 7, "echo_answered";
    /// New flows for which a backend was chosen.
    FlowNew = 8, "flow_new";
    /// ICMP "fragmentation needed" sent.
    TooBigSent = 9, "too_big_sent";
    /// Packets whose flow did not fit in the table of established flows (`FLOWS`). The flow stays
    /// in the table of unestablished flows (`FLOWS_NEW`), from which it may be evicted.
    FlowTableFull = 10, "flow_table_full";
    /// Translated and forwarded ICMP errors. Each concerns a flow to a VIP or a published port.
    IcmpRelayed = 11, "icmp_relayed";
    /// Other nodes' probes that the BPF programs answered themselves.
    ProbeReflected = 12, "probe_reflected";
    /// Packets to published ports that arrived for a backend which is no longer on this node. They
    /// were redirected to another backend.
    MeshRebalanced = 13, "mesh_rebalanced";
    /// Packets sent to the encrypted link, the device that carries the traffic of encrypted
    /// networks.
    ToSealed = 14, "to_sealed";
    /// Frames received from the encrypted link, the device that carries the traffic of encrypted
    /// networks.
    FromSealed = 15, "from_sealed";
    /// Replies to the host or to a masqueraded task whose destination port happens to be published.
    /// They were passed to the host's stack instead of to the service.
    HostAnswer = 16, "host_answer";
    /// Packets that the BPF programs encrypted and sent.
    BpfEncrypted = 17, "bpf_encrypted";
    /// Packets that the BPF programs decrypted and accepted.
    ///
    /// A trace filter cannot match a packet that is still encrypted. So a packet trace shows this
    /// counter one step later, in the event of the program `from_sealed`.
    BpfDecrypted = 18, "bpf_decrypted";
    /// Frames that the program [`prog::TO_TAP`] did not encrypt itself, and passed to the packet
    /// process.
    ToProcess = 19, "to_process";
    /// Fragments that were buffered because they arrived before the first fragment of their
    /// datagram.
    FragmentHeld = 20, "fragment_held";
    /// Packets that exceeded the tunnel's MTU, and whose outer packet was therefore fragmented.
    TunnelFragmented = 21, "tunnel_fragmented";
    /// IPv6 neighbour solicitations that the BPF programs answered themselves.
    NeighbourAnswered = 22, "neighbour_answered";
    /// Routine IPv6 control messages that were ignored because they need no answer, such as
    /// multicast listener reports.
    NeighbourIgnored = 23, "neighbour_ignored";
    /// Packets that network policy forbids, but that passed because the rules are in audit mode.
    PolicyAudited = 24, "policy_audited";
    /// Flows that got another source port, because they would have been equal to another flow.
    FlowPortChanged = 25, "flow_port_changed";
    /// A task sent from a published port to a client of that port, whose flow has another backend.
    PortCollision = 26, "port_collision";
    /// The packet is truncated or has an invalid header.
    DropMalformed = 32, "malformed";
    /// The source MAC does not belong to the sending endpoint.
    DropSourceMac = 33, "source_mac";
    /// The source IP address does not belong to the sending endpoint.
    DropSourceAddr = 34, "source_address";
    /// Neither IPv4, IPv6 nor ARP.
    DropEtherType = 35, "ethertype";
    /// Broadcast or multicast, which this network does not carry.
    DropMulticast = 36, "multicast";
    /// No such endpoint on this network.
    DropNoEndpoint = 37, "no_endpoint";
    /// The endpoint's node is not known.
    DropNoNode = 38, "no_node";
    /// A service without a live backend.
    DropNoBackend = 39, "no_backend";
    /// The tunnel's outer source is not a node of the cluster.
    DropTunnelSource = 40, "tunnel_source";
    /// The inner source endpoint is not on the node that sent the tunnel packet.
    DropTunnelOwner = 41, "tunnel_owner";
    /// The VXLAN header is not in the form that mesh sends, or its VNI does not match the
    /// endpoint's network.
    DropTunnelVni = 42, "tunnel_vni";
    /// The packet exceeds the path MTU, and can be neither fragmented nor answered with ICMP.
    DropTooBig = 43, "too_big";
    /// A later fragment of a datagram cannot be forwarded. Either the first fragment was dropped,
    /// or it has not arrived yet and the later fragment could not be buffered.
    DropFragment = 44, "fragment";
    /// A new flow could not be inserted into the connection-tracking map.
    DropFlowTable = 45, "flow_insert";
    /// A packet to a VIP or a published port cannot be load-balanced, for example because it is not
    /// TCP, UDP or SCTP.
    DropProtocol = 46, "protocol";
    /// A routing mesh frame for a port or endpoint that is not published on this node.
    DropMesh = 47, "mesh_unpublished";
    /// A kernel helper failed (out of memory, neighbour missing).
    DropHelper = 48, "helper_failed";
    /// A packet to or from a task's externally routed IPv6 address has used up its hop limit.
    DropTtl = 49, "ttl";
    /// A task sent a packet from its gateway interface (`gw0`) directly to another task's gateway
    /// interface, which is not allowed.
    DropGatewayPeer = 50, "gateway_peer";
    /// An IPv6 packet is from or for an interface that has no IPv6 address, or no IPv6 route out.
    DropIpv6 = 51, "ipv6";
    /// An ARP request for an address that is unknown on the task's network, or an unsolicited ARP
    /// reply.
    DropArp = 52, "arp";
    /// A probe, with which nodes test the data path between them, is malformed. Or its MACs do not
    /// match the sending node and this node.
    DropProbe = 53, "probe";
    /// A task sent to a port that is reserved for traffic between nodes. Such a packet could let
    /// the task impersonate its node.
    DropNodePort = 54, "node_port";
    /// A packet of an encrypted network is for another node, but this node has no device for
    /// encrypted traffic (`Config::sealed_ifindex` is 0).
    DropNoSeal = 55, "no_seal";
    /// A packet of an encrypted network used the unencrypted tunnel, or the reverse.
    DropClear = 56, "clear";
    /// An unencrypted packet used the port that is reserved for VXLAN inside ESP.
    DropClearPort = 57, "clear_4790";
    /// A TCP segment of a connection whose backend is gone. Its sender gets a reset.
    DropBackendGone = 58, "backend_gone";
    /// The replay window refused an ESP packet. For each `esp_*` reason, the packet process has a
    /// counter of the same name, and users see the sum of both.
    DropEspReplay = 59, "esp_replay";
    /// An ESP packet failed authentication.
    DropEspForged = 60, "esp_forged";
    /// An authentic ESP packet held no VXLAN frame.
    DropEspInner = 61, "esp_inner";
    /// An ESP packet passed authentication, but the source endpoint or the network of its inner
    /// frame does not belong to the sending node.
    DropEspNotPeers = 62, "esp_not_peers";
    /// An ESP packet passed authentication, but the destination of its inner frame is not on this
    /// node.
    DropEspNotHere = 63, "esp_not_here";
    /// An IPv6 neighbour solicitation for an address that is unknown on the task's network.
    DropNeighbour = 64, "neighbour";
    /// The server's inbound network policy rules forbid the connection.
    DropPolicyInbound = 65, "policy_inbound";
    /// The client's outbound network policy rules forbid the connection.
    DropPolicyOutbound = 66, "policy_outbound";
    /// A packet was due to be answered with an ICMP error, but its sender has had too many.
    DropErrorRate = 67, "icmp_rate";
    /// The underlay marked a tunnel packet as congested, and the inner packet cannot carry the
    /// mark.
    DropCongested = 68, "congested";
    /// The host has a blackhole route to the client, or to a routed task's peer.
    DropBlackhole = 69, "blackhole";
    /// A task has sent more multicast than its network allows.
    DropMulticastRate = 70, "multicast_rate";
    /// The service that is the gateway for the packet's destination has no task.
    DropNoGateway = 71, "no_gateway";
    /// No node holds the service's outgoing address, or the node that got the packet does not.
    DropEgressNoHolder = 72, "egress_no_holder";
    /// The service has an outgoing address, but none of the packet's family.
    DropEgressFamily = 73, "egress_family";
    /// The task cannot send this through the holder: it is not on the ingress network, or the
    /// destination is the holder itself.
    DropEgressSender = 74, "egress_sender";
    /// The packet needs an outgoing address, and the holder's last nft chain has not stamped it.
    DropEgressUnchecked = 75, "egress_unchecked";
    /// The host resets a connection that it does not know, and our nft table has not stamped that.
    DropResetUnchecked = 76, "reset_unchecked";
    /// A backend does not know a connection to a routed address, which another backend may have.
    DropResetWithheld = 77, "reset_withheld";
}

impl Counter {
    /// The index of the first drop reason. All higher indexes are drop reasons too.
    pub const FIRST_DROP: u32 = 32;
    /// The highest counter index plus one, rounded up to a multiple of 8 so that the counters fill
    /// whole words in a [`trace::Event`].
    pub const CAPACITY: u32 = {
        let (mut end, mut at) = (0, 0);
        while at < Self::ALL.len() {
            let index = Self::ALL[at] as u32;
            end = if index < end { end } else { index + 1 };
            at += 1;
        }
        end.next_multiple_of(8)
    };

    /// Whether this counter counts drops.
    #[must_use]
    pub const fn is_drop(self) -> bool {
        self as u32 >= Self::FIRST_DROP
    }
}

const _: () = assert!(Counter::CAPACITY <= COUNTERS_CAPACITY);
