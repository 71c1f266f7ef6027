//! Names of the BPF programs in `mesh.bpf.o`.

/// Ingress of a task veth's host side: handles the packets that the task sends.
pub const FROM_TASK: &str = "from_task";
/// Egress of the host side of a task's gateway interface (`gw0`), if the task has policy rules:
/// filters the packets that the host sends or routes to the task.
pub const TO_TASK: &str = "to_task";
/// Ingress of the underlay interface: handles tunnel packets from other nodes, and clients' packets
/// to published ports.
pub const FROM_UPLINK: &str = "from_uplink";
/// Ingress of the VXLAN device: handles the tunnel packets that [`FROM_UPLINK`] did not decapsulate
/// itself, such as fragments and the routing mesh's GSO replies.
pub const FROM_VXLAN: &str = "from_vxlan";
/// Ingress of the encrypted link (the device that carries encrypted networks): handles decrypted
/// frames.
pub const FROM_SEALED: &str = "from_sealed";
/// Egress of the encrypted link when it is a VXLAN device: sets the tunnel metadata
/// (`bpf_tunnel_key`) on outgoing data path probes.
pub const TO_SEALED: &str = "to_sealed";
/// Egress of the encrypted link (the device that carries encrypted networks) when it is a TAP:
/// encrypts sparse traffic in BPF (the [BPF path](super::esp)), and leaves bulk traffic to the
/// packet process.
pub const TO_TAP: &str = "to_tap";
/// Never attached: [tests](super::esp::cipher_test) run the cipher through it.
pub const CIPHER_TEST: &str = "cipher_test";
/// Egress of the underlay interface: records the host's outgoing flows whose source port is a
/// published port, so that their replies reach the host instead of the service. With kernel
/// encryption (XFRM), it also drops packets that should have been encrypted but were not.
pub const TO_UPLINK: &str = "to_uplink";
/// Ingress of an interface without Ethernet headers: handles data path probes, and clients' packets
/// to published ports.
pub const FROM_BARE: &str = "from_bare";
/// Egress of a link without Ethernet headers: does the same as [`TO_UPLINK`].
pub const TO_BARE: &str = "to_bare";
/// Ingress of the interface that leads to IPVS's network namespace: handles packets for which IPVS
/// has chosen a backend.
pub const FROM_IPVS: &str = "from_ipvs";
/// Egress of a task's `lo`: translates port 53 to the resolver's port, and back in replies.
pub const TASK_LO: &str = "task_lo";
/// Ingress of a task's interface that has a user-specified MAC: sets each frame's destination to
/// that MAC.
pub const TO_FIXED_MAC: &str = "to_fixed_mac";
/// Egress of the host's `lo`: handles the host's connections to its own published ports.
pub const HOST_LO: &str = "host_lo";
/// `bind(2)` of IPv4 sockets: refuses published ports with `EADDRINUSE`.
pub const BIND4: &str = "bind4";
/// `bind(2)` of IPv6 sockets: refuses published ports with `EADDRINUSE`.
pub const BIND6: &str = "bind6";
