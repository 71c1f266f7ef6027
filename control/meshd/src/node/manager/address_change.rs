//! Keeps a node's addresses in the store up to date, whenever the node opens a session.
//!
//! A node without NAT reports its addresses. A node behind NAT does not know its public address, so
//! the manager takes it from the source address of the session's connection.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use mesh_control::{
    command::Command,
    model::{Node, NodeDescription, Role},
    store::Store,
};
use mesh_raft::ProposeError;
use mesh_types::NodeId;

use super::Manager;
use crate::{
    identity::Identity,
    rpc::{
        CallError, RpcClient,
        messages::{LinkRequest, Place, SessionRequest},
    },
    tls::{ClientTls, Expect},
};

/// How long a node may take to answer at an address that is being checked.
const CALL_TIMEOUT: Duration = Duration::from_secs(4);

/// How to update a node's stored addresses when it opens a session with a manager.
#[derive(Debug, PartialEq, Eq)]
struct AddressChange {
    /// The addresses to store now.
    place: Place,
    /// Addresses to which the node may have moved, because its session came from a new public IP.
    /// They are stored only if a test call reaches the node there, and another fails at `place`.
    candidate: Option<Place>,
}

impl AddressChange {
    fn from_request(node: &Node, request: &SessionRequest) -> Option<Self> {
        let (reported, stored) = (request.place?, node.address.ip());
        let place_at = |public: IpAddr| Place {
            address: SocketAddr::new(public, reported.address.port()),
            vtep: if reported.vtep == reported.address.ip() { public } else { reported.vtep },
        };
        let seen = request.seen.map(|ip| ip.to_canonical());
        let seen = seen.filter(|ip| ip.is_ipv4() == stored.is_ipv4() && !ip.is_loopback());
        let Some(nat) = node.description.nat else {
            return Some(Self { place: reported, candidate: None });
        };
        // A manager in the node's private network sees the session come from the private address,
        // which must not be mistaken for a new public address.
        let private = request.description.nat.unwrap_or(nat).address;
        if nat.outbound_only {
            // The session's source address becomes the node's public address, unless it is the
            // node's private address. A node behind a firewall without NAT is the exception: its
            // two addresses are the same.
            let seen = seen.filter(|ip| *ip != private || nat.address == stored);
            // Never use the address that the node reports. The store lets an outbound-only node
            // share an address with other nodes, so the node could claim any node's address.
            let public = seen.unwrap_or(stored);
            return Some(Self {
                place: Place { vtep: public, ..place_at(public) },
                candidate: None,
            });
        }
        let is_new =
            |ip: &IpAddr| node.spec.role == Role::Worker && ![stored, private].contains(ip);
        Some(Self { place: place_at(stored), candidate: seen.filter(is_new).map(place_at) })
    }
}

/// Stores the addresses of a node that opens a session. `own` is this manager's identity.
pub(crate) async fn follow(
    manager: &Arc<Manager>,
    own: Option<Arc<Identity>>,
    id: NodeId,
    request: &SessionRequest,
) -> Result<(), ProposeError> {
    let found =
        manager.raft.read(|store| AddressChange::from_request(store.nodes.get(&id)?, request));
    let Some(AddressChange { place, candidate }) = found else { return Ok(()) };
    if let Err(error) = store(manager, id, place).await {
        // If another node has the address, store that conflict in the calling node's description.
        // The caller's session is refused, so this is the operator's only sign that it is running
        // and why it cannot work.
        let taken = |store: &Store| store.holder(id, place.address.ip(), place.vtep).map(|it| it.1);
        if let (ProposeError::Rejected(_), Some(taken)) = (&error, manager.raft.read(taken)) {
            let description =
                NodeDescription { conflict: Some(taken), ..request.description.clone() };
            manager.update_description(id, description).await?;
        }
        return Err(error);
    }
    if let Some((candidate, own)) = candidate.zip(own) {
        tokio::spawn(try_candidate(Arc::clone(manager), own, id, [place, candidate]));
    }
    Ok(())
}

/// Stores the new public address of a node behind 1:1 NAT, if the node answers there and not at its
/// old address.
///
/// The node has opened its session from a new address. It may have moved, since many providers
/// assign a new address after a machine was stopped. Or it may just use different addresses for
/// outgoing and incoming connections. Calling both addresses tells these cases apart.
async fn try_candidate(manager: Arc<Manager>, own: Arc<Identity>, id: NodeId, places: [Place; 2]) {
    let Ok(tls) = ClientTls::member(&own) else { return };
    let client = RpcClient::new(tls);
    let port = manager.raft.read(Store::gossip_port);
    let [old, new] = places.map(|place| answers(&client, id, (place.address.ip(), port).into()));
    if tokio::join!(old, new) == (false, true)
        && let Err(error) = store(&manager, id, places[1]).await
    {
        tracing::warn!(node = %id, %error, "cannot store a node's new public address");
    }
}

async fn answers(client: &RpcClient, id: NodeId, address: SocketAddr) -> bool {
    let request = LinkRequest::default();
    let answer = client.ask(address, Expect::Node(id), &request, CALL_TIMEOUT).await;
    // A refusal also counts. A node that is still starting refuses the call, but the TLS handshake
    // has proved its identity.
    matches!(answer, Ok(_) | Err(CallError::Refused(_)))
}

async fn store(manager: &Manager, id: NodeId, place: Place) -> Result<(), ProposeError> {
    let Place { address, vtep } = place;
    let known = manager.raft.read(|store| {
        store.nodes.get(&id).is_none_or(|node| (node.address, node.vtep) == (address, vtep))
    });
    if known {
        return Ok(());
    }
    manager.propose(Command::MoveNode { id, address, vtep }).await?;
    tracing::info!(node = %id, %address, "a node's address changed");
    Ok(())
}

#[cfg(test)]
mod tests {
    use mesh_control::model::{NodeSpec, NodeStatus};
    use mesh_types::{NodeNumber, nat::Nat};

    use super::*;

    fn place_at(last: u8) -> Place {
        let vtep = IpAddr::from([192, 0, 2, last]);
        Place { address: (vtep, 2377).into(), vtep }
    }

    /// Simulates a session from the source address `seen`. The store lists the node at 192.0.2.21,
    /// and the node reports 192.0.2.22. Returns the addresses to store, and any candidate addresses
    /// to test.
    fn moved(outbound_only: Option<bool>, role: Role, seen: [u8; 4]) -> (Place, Option<Place>) {
        reporting(place_at(22), outbound_only, role, seen)
    }

    fn reporting(
        place: Place,
        outbound_only: Option<bool>,
        role: Role,
        seen: [u8; 4],
    ) -> (Place, Option<Place>) {
        let private = IpAddr::from([172, 20, 1, 5]);
        let nat = outbound_only.map(|outbound_only| Nat {
            address: private,
            vtep: private,
            outbound_only,
        });
        let node = Node {
            id: NodeId::from_bits(2),
            number: NodeNumber::MIN,
            voter: None,
            meta: Default::default(),
            spec: NodeSpec { role, ..NodeSpec::default() },
            description: NodeDescription { nat, ..NodeDescription::default() },
            address: place_at(21).address,
            vtep: place_at(21).vtep,
            status: NodeStatus::default(),
            lost_since_ms: None,
        };
        let (place, seen) = (Some(place), Some(seen.into()));
        let request = SessionRequest { place, seen, ..SessionRequest::default() };
        let AddressChange { place, candidate } =
            AddressChange::from_request(&node, &request).unwrap();
        (place, candidate)
    }

    #[test]
    fn an_outbound_only_node_does_not_choose_its_tunnel_address() {
        let claimed = Place { vtep: place_at(11).vtep, ..place_at(21) };
        assert_eq!(
            reporting(claimed, Some(true), Role::Worker, [192, 0, 2, 21]),
            (place_at(21), None)
        );
    }

    #[test]
    fn the_public_address_follows_the_source_of_the_session() {
        let other = [192, 0, 2, 23];
        assert_eq!(moved(None, Role::Worker, other), (place_at(22), None));
        assert_eq!(moved(Some(true), Role::Worker, other), (place_at(23), None));
        assert_eq!(moved(Some(true), Role::Worker, [127, 0, 0, 1]), (place_at(21), None));
        assert_eq!(moved(Some(false), Role::Worker, other), (place_at(21), Some(place_at(23))));
        assert_eq!(moved(Some(false), Role::Manager, other), (place_at(21), None));
        for known in [[192, 0, 2, 21], [172, 20, 1, 5]] {
            assert_eq!(moved(Some(true), Role::Worker, known), (place_at(21), None));
            assert_eq!(moved(Some(false), Role::Worker, known), (place_at(21), None));
        }
    }
}
