//! Decides which addresses are stored for a joining node.
//!
//! Before it stores anything, a manager connects to the node's proposed address, and the node
//! proves with its key that the connection has reached it. That is the *call back*. This module
//! turns its result into the node's addresses, or into a refusal.

use std::net::{IpAddr, SocketAddr};

use mesh_types::{nat::Nat, record::NodeRecord};
use serde::{Deserialize, Serialize};

use crate::model::Role;

/// A reference to the manual. It is appended to the error when a join is refused because of the
/// node's addresses.
pub const SEE: &str = "See /usr/share/doc/mesh/docs/troubleshooting.md#a-refused-join";

/// What a joining node reports about itself. The manager uses it when it connects back to verify
/// the node's address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Applicant {
    /// The local address of the node's connection to the manager, before any NAT.
    pub source: IpAddr,
    /// Whether the node uses the kernel's encryption, which cannot cope with a NAT router that
    /// changes the node's ports.
    pub kernel_backend: bool,
}

/// A joining node's addresses, before the manager has verified them by connecting back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Claim {
    /// The role that the token grants.
    pub role: Role,
    /// The address that the operator told the node to advertise, if any.
    pub advertised: Option<IpAddr>,
    /// The data path address that the operator named, if any.
    pub vtep: Option<IpAddr>,
    /// The source address of the node's connection, as the manager sees it.
    pub seen: IpAddr,
    /// The TCP port on which the node listens when it is a manager.
    pub port: u16,
}

/// Who answered when the manager connected back to a joining node's address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// The joining node answered. Holds the local address at which it accepted the connection.
    Joiner(IpAddr),
    /// An existing node of this cluster answered. Holds its name.
    Node(String),
    /// Something accepted the connection, but it does not have the joining node's key.
    Stranger,
    /// The connection failed, for this reason.
    Nobody(String),
}

/// The addresses that are stored for a joining node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Placement {
    /// The node's public address, with the port on which it listens when it is a manager.
    pub address: SocketAddr,
    /// The public address of the tunnel endpoint.
    pub vtep: IpAddr,
    /// The node's private addresses, if it is behind NAT or accepts no inbound connections.
    pub nat: Option<Nat>,
}

impl Claim {
    /// The node's proposed public address: the advertised one, or else the source address that the
    /// manager sees.
    #[must_use]
    pub fn address(&self) -> IpAddr {
        self.advertised.unwrap_or(self.seen)
    }

    /// The TCP ports at which other nodes must reach a node of this role.
    #[must_use]
    pub fn ports(&self) -> Vec<u16> {
        self.ports_with(NodeRecord::GOSSIP_PORT)
    }

    /// As [`Self::ports`], in a cluster with this gossip port.
    #[must_use]
    pub fn ports_with(&self, gossip: u16) -> Vec<u16> {
        match self.role {
            Role::Worker => vec![gossip],
            Role::Manager => vec![gossip, self.port],
        }
    }

    /// The addresses as claimed, without verification. They are used for a node of an earlier
    /// release, which does not wait for the manager to connect back.
    #[must_use]
    pub fn unverified(&self) -> Placement {
        let address = SocketAddr::new(self.address(), self.port);
        Placement { address, vtep: self.vtep.unwrap_or(address.ip()), nat: None }
    }

    /// Decides which addresses to store for a joining node.
    ///
    /// `answer` says who answered when the manager connected back to `port`. Pass the first of
    /// [`Self::ports`] at which the node did not answer, or any port if it answered at all of them.
    ///
    /// # Errors
    /// The cause of the refusal and its remedy.
    pub fn place(
        &self,
        applicant: Applicant,
        (port, answer): (u16, Answer),
    ) -> Result<Placement, String> {
        let (public, Placement { address, vtep, .. }) = (self.address(), self.unverified());
        let private = |local: IpAddr, outbound_only| {
            let vtep = if vtep == public { local } else { vtep };
            Some(Nat { address: local, vtep, outbound_only })
        };
        let mut is_taken = true;
        let cause = match answer {
            Answer::Joiner(local) if local == public => return Ok(self.unverified()),
            Answer::Joiner(local)
                if !local.is_loopback() && local.is_ipv4() == public.is_ipv4() =>
            {
                return Ok(Placement { address, vtep, nat: private(local, false) });
            }
            Answer::Joiner(local) => format!("a proxy, which forwards no UDP, leads to {local}"),
            Answer::Node(name) => format!("node {name} answers there"),
            Answer::Stranger => "another machine or program answers there".to_owned(),
            Answer::Nobody(reason) => {
                is_taken = false;
                reason
            }
        };
        let failed = format!("the manager cannot call this node back at {public}, TCP port {port}");
        let open_port = match is_taken {
            true => format!("forward TCP port {port} to this machine"),
            false => format!("let firewalls and routers pass TCP port {port} to this machine"),
        };
        let remedy = match self.advertised {
            // Something other than the joining node answered, although the address belongs to the
            // node itself and not to a NAT router. That suggests that two machines share the
            // address.
            _ if is_taken && public == applicant.source => "Two machines may have this address: \
                give this one another, or name another with --advertise-addr"
                .to_owned(),
            Some(_) => {
                let seen = match self.seen == public {
                    true => String::new(),
                    false => format!(" (the manager sees this node at {})", self.seen),
                };
                let worker_hint = match self.role {
                    Role::Worker => {
                        ". A worker that accepts no connections joins without that \
                        flag, --listen-addr and `advertise_addr`"
                    }
                    Role::Manager => "",
                };
                format!("Correct --advertise-addr{seen}, or {open_port}{worker_hint}")
            }
            None if self.role == Role::Manager => format!(
                "All nodes must be able to call a manager: {open_port}, name another address with \
                 --advertise-addr, or join with the workers' token"
            ),
            None if applicant.kernel_backend => format!(
                "It could join as an outbound-only worker, but not with the kernel's encryption: \
                 start meshd with --encryption-backend user, or {open_port}"
            ),
            None => {
                return Ok(Placement {
                    address,
                    vtep: public,
                    nat: private(applicant.source, true),
                });
            }
        };
        Err(format!("{failed}: {cause}. {remedy}. {SEE}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PUBLIC: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 21));
    const PRIVATE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(172, 20, 1, 5));
    const OTHER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(203, 0, 113, 21));
    const PLAIN: Claim =
        Claim { role: Role::Worker, advertised: None, vtep: None, seen: PUBLIC, port: 2377 };

    fn place(claim: Claim, source: IpAddr, answer: Answer) -> Result<Placement, String> {
        claim.place(Applicant { source, kernel_backend: false }, (7946, answer))
    }

    fn silence() -> Answer {
        Answer::Nobody("no answer".into())
    }

    #[track_caller]
    fn assert_refused(placed: Result<Placement, String>, fragments: &[&str]) {
        let reason = placed.unwrap_err();
        assert!(fragments.iter().all(|word| reason.contains(word)), "{reason}");
    }

    #[test]
    fn a_node_that_answers_is_stored_at_the_address_that_was_called() {
        let flat = Placement { address: (PUBLIC, 2377).into(), vtep: PUBLIC, nat: None };
        assert_eq!(place(PLAIN, PUBLIC, Answer::Joiner(PUBLIC)), Ok(flat));
        let nat = Some(Nat { address: PRIVATE, vtep: PRIVATE, outbound_only: false });
        let named = Claim { advertised: Some(PUBLIC), seen: OTHER, ..PLAIN };
        for claim in [PLAIN, named, Claim { vtep: Some(PUBLIC), role: Role::Manager, ..named }] {
            // The node connects from `OTHER`, but accepts the manager's connection at `PRIVATE`.
            // `PRIVATE` must be stored as its private address.
            assert_eq!(place(claim, OTHER, Answer::Joiner(PRIVATE)), Ok(Placement { nat, ..flat }));
        }
        let separate_vtep =
            place(Claim { vtep: Some(OTHER), ..PLAIN }, PRIVATE, Answer::Joiner(PRIVATE));
        assert_eq!(separate_vtep.map(|it| (it.vtep, it.nat.unwrap().vtep)), Ok((OTHER, OTHER)));
    }

    #[test]
    fn only_a_plain_worker_becomes_outbound_only() {
        let proxied = Answer::Joiner([127, 0, 0, 1].into());
        for answer in [silence(), Answer::Stranger, Answer::Node("m1".into()), proxied] {
            let placement = place(PLAIN, PRIVATE, answer.clone()).unwrap();
            assert_eq!((placement.address.ip(), placement.vtep), (PUBLIC, PUBLIC));
            assert_eq!(
                placement.nat,
                Some(Nat { address: PRIVATE, vtep: PRIVATE, outbound_only: true })
            );
            let named = Claim { advertised: Some(OTHER), ..PLAIN };
            let fragments = ["203.0.113.21, TCP port 7946", "--advertise-addr", "at 192.0.2.21"];
            assert_refused(place(named, PRIVATE, answer.clone()), &fragments);
            let manager = Claim { role: Role::Manager, ..PLAIN };
            assert_refused(place(manager, PRIVATE, answer), &["call a manager", "workers' token"]);
        }
        let behind_a_firewall = place(PLAIN, PUBLIC, silence()).unwrap().nat;
        assert_eq!(
            behind_a_firewall.map(|it| (it.address, it.outbound_only)),
            Some((PUBLIC, true))
        );
        let kernel = Applicant { source: PRIVATE, kernel_backend: true };
        assert_refused(PLAIN.place(kernel, (7946, silence())), &["--encryption-backend user"]);
        assert!(PLAIN.place(kernel, (7946, Answer::Joiner(PRIVATE))).is_ok());
    }

    #[test]
    fn an_address_that_another_machine_has_too_is_refused() {
        for claim in [PLAIN, Claim { advertised: Some(PUBLIC), ..PLAIN }] {
            let placed = place(claim, PUBLIC, Answer::Node("w1".into()));
            assert_refused(placed, &["node w1 answers there", "Two machines"]);
        }
    }
}
