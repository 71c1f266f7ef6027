//! Admits new nodes to the cluster: validates the join token, and checks whether the node is
//! reachable at its address. Attempts with wrong tokens are rate-limited.

use std::{
    net::{IpAddr, SocketAddr},
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use futures::future::join_all;
use mesh_control::{
    admission::{Answer, Claim, Placement, SEE},
    command::{Command, NewNode, Outcome},
    model::{Cluster, Lapsed, NodeDescription, NodeSpec, Role},
    rate_limit::{Allowances, Exceeded, Rate},
    store::Store,
    token::JoinToken,
};
use mesh_types::{NodeId, TokenId};
use parking_lot::Mutex;

use super::{Manager, addresses, join_check, signer::sign};
use crate::{
    identity::Identity,
    node::{
        base::{
            calls::{denied, proposal_error, unavailable},
            clock,
        },
        network::advertise::{ONE_MACHINE, ensure_reachable, is_unicast},
    },
    pki,
    rpc::{
        Joiner, RpcError, RpcErrorKind,
        messages::{ClusterKeys, JoinRequest, JoinResponse},
        server::source,
    },
};

/// The rate limit on wrong tokens from one source.
const PER_SOURCE: Rate = Rate { burst: 10, every: Duration::from_secs(5) };
/// The rate limit on wrong tokens from all sources together. It protects the leader: each token
/// that looks wrong is checked again after a raft read barrier, which costs the leader a round
/// trip.
const TOTAL: Rate = Rate { burst: 100, every: Duration::from_millis(200) };

/// Admits nodes, and counts their failed attempts.
pub(crate) struct Admission {
    attempts: Mutex<Allowances<IpAddr>>,
    refused: AtomicU64,
    limited: AtomicU64,
}

impl Default for Admission {
    fn default() -> Self {
        Self {
            attempts: Mutex::new(Allowances::new(PER_SOURCE, TOTAL)),
            refused: AtomicU64::new(0),
            limited: AtomicU64::new(0),
        }
    }
}

/// Why a token is invalid.
enum InvalidToken {
    /// The token is not recognized. The reason goes only to this node's log, never to the caller.
    Unknown(&'static str),
    /// The token has expired or is used up. It was valid once, so the caller is told the reason.
    Lapsed(Lapsed),
}

/// What a valid token grants.
struct Ticket {
    role: Role,
    /// The token's id, if the token expires.
    temporary: Option<TokenId>,
}

fn validate_token(token: &str, store: &Store, cluster: &Cluster) -> Result<Ticket, InvalidToken> {
    let token: JoinToken =
        token.parse().map_err(|_| InvalidToken::Unknown("it is not a valid token"))?;
    let root = pki::parse_pem(&cluster.ca_cert_pem);
    let root = root.map_err(|_| InvalidToken::Unknown("the root certificate cannot be parsed"))?;
    // All checks always run, so the timing does not reveal which failed.
    let why = match (token.pins(&root), token.role(cluster), store.join_tokens.get(&token.id())) {
        (false, ..) => {
            "its root certificate differs: it belongs to another cluster, or is out of date"
        }
        (true, Ok(role), _) => return Ok(Ticket { role, temporary: None }),
        (true, Err(_), Some(stored)) => {
            let role = stored.grants(clock::wall_ms()).map_err(InvalidToken::Lapsed)?;
            return Ok(Ticket { role, temporary: Some(token.id()) });
        }
        (true, Err(_), None) => "its secret is unknown to this cluster, or was rotated or revoked",
    };
    Err(InvalidToken::Unknown(why))
}

impl Admission {
    /// Returns the counts of invalid tokens and of rate-limited attempts.
    pub(crate) fn counters(&self) -> [(&'static str, u64); 2] {
        [
            ("join_tokens_refused", self.refused.load(Ordering::Relaxed)),
            ("join_tries_limited", self.limited.load(Ordering::Relaxed)),
        ]
    }

    fn too_many(&self, exceeded: Exceeded) -> RpcError {
        self.limited.fetch_add(1, Ordering::Relaxed);
        let (Exceeded::Source(wait) | Exceeded::Total(wait)) = exceeded;
        unavailable(format!(
            "too many attempts to join with a wrong token: try again in {} s",
            wait.as_secs() + 1
        ))
    }

    fn attempts<T>(&self, f: impl FnOnce(&mut Allowances<IpAddr>) -> T) -> T {
        f(&mut self.attempts.lock())
    }

    /// Validates a join token, and returns the cluster and the role that the token grants.
    ///
    /// Wrong tokens are rate-limited, so each source address gets only a few guesses. Valid tokens
    /// are exempt, so a flood of guesses cannot keep legitimate nodes from joining.
    async fn validate_token(
        &self,
        manager: &Manager,
        remote: SocketAddr,
        token: &str,
    ) -> Result<(Cluster, Ticket), RpcError> {
        let source = source(remote.ip());
        let validate = || {
            let found = manager.raft.read(|store| {
                let cluster = store.cluster.as_ref()?;
                Some(validate_token(token, store, cluster).map(|it| (cluster.clone(), it)))
            });
            found.ok_or_else(|| unavailable("the cluster is not initialised yet"))
        };
        // Check the token against this manager's possibly stale store first. Wrong tokens are thus
        // rate-limited before they cost the leader a read barrier.
        let wrong = validate().is_ok_and(|result| result.is_err());
        if wrong {
            self.attempts(|attempts| attempts.take(source, clock::monotonic()))
                .map_err(|exceeded| self.too_many(exceeded))?;
        }
        // The final decision needs a current store: the token may just have been rotated.
        manager.raft.read_barrier().await.map_err(unavailable)?;
        match validate()? {
            Ok(valid) => Ok(valid),
            Err(why) => {
                let (why, refusal) = match why {
                    InvalidToken::Unknown(why) => (why, denied("invalid join token")),
                    InvalidToken::Lapsed(it) => ("it has expired or is used up", denied(it)),
                };
                if !wrong {
                    // The earlier check against the possibly stale store accepted the token, so
                    // this attempt has not yet counted against the rate limit.
                    let _ = self.attempts(|attempts| attempts.take(source, clock::monotonic()));
                }
                self.refused.fetch_add(1, Ordering::Relaxed);
                tracing::warn!(
                    address = %remote,
                    reason = why,
                    "refused to admit a node: its token is wrong"
                );
                Err(refusal)
            }
        }
    }

    /// Validates the request's token and admits the node.
    pub(crate) async fn admit(
        &self,
        manager: &Manager,
        from: &Joiner,
        request: JoinRequest,
        caller: Option<&Identity>,
    ) -> Result<JoinResponse, RpcError> {
        let (cluster, Ticket { role, temporary }) =
            self.validate_token(manager, from.remote, &request.token).await?;
        let invalid = |why| RpcError::new(RpcErrorKind::Invalid, why);
        request.description.check().map_err(invalid)?;
        Store::check_room(manager.raft.read(|store| store.nodes.len())).map_err(invalid)?;
        let loopback = manager.raft.read(|store| {
            // Refuse the join if the cluster's only node advertises a loopback address, since the
            // new node could not reach it there. Do not check larger clusters: an earlier release
            // may have stored a loopback address for one of their nodes, and that must not block
            // joins.
            let only = store.nodes.values().next().filter(|_| store.nodes.len() == 1);
            only.map(|node| node.address.ip()).filter(IpAddr::is_loopback)
        });
        if let Some(address) = loopback {
            return Err(invalid(format!(
                "this cluster has one node and no other can join it: its manager advertises the \
                 loopback address {address}. Recreate the cluster with another \
                 --advertise-addr, from a backup if it has services. {ONE_MACHINE}"
            )));
        }
        let node = NodeId::from_bits(rand::random());
        let Placement { address, vtep, nat } = place(manager, from, &request, role).await?;
        let description = NodeDescription { nat, joining: true, ..request.description };
        description.check().map_err(invalid)?;
        // The store would refuse the node too, but only after a certificate was signed for it.
        let level_check = manager.raft.read(|store| store.check_node_level(&description));
        level_check.map_err(|rejection| invalid(rejection.to_string()))?;
        let applicant = (&from.public_key, request.csr.as_deref());
        let cert_pem = sign(&cluster, (node, role), applicant, caller).await?;
        let new = NewNode {
            id: node,
            spec: NodeSpec { role, availability: request.availability, ..NodeSpec::default() },
            description,
            address,
            vtep,
        };
        let command = match temporary {
            Some(id) => Command::RedeemJoinToken { id, node: Box::new(new) },
            None => Command::AddNode(Box::new(new)),
        };
        let outcome = manager.propose(command).await;
        let Outcome::Node(number) = outcome.map_err(|error| proposal_error(&error))? else {
            return Err(RpcError::new(RpcErrorKind::Internal, "the store gave the node no number"));
        };

        // Log the token's id, so that the operator can find the nodes that joined with a leaked
        // token.
        let token_id = temporary.map(tracing::field::display);
        tracing::info!(%node, %number, role = role.name(), %address, token_id, "admitted a node");
        Ok(JoinResponse {
            node,
            number,
            role,
            cert_pem,
            keys: ClusterKeys::of(&cluster),
            ca_pem: cluster.ca_cert_pem,
            managers: addresses(manager),
            address,
            nat,
            provisional: true,
            data_path_port: cluster.spec.data_path_port,
            gossip_port: request.description.gossip_port,
            gateway_range: cluster.spec.gateway_range.unwrap_or_default(),
            encryption: cluster.spec.encryption,
            unlock_key: cluster.unlock_key.filter(|_| role == Role::Manager),
        })
    }
}

/// Determines the addresses to store for a joining node. This connects to an address that the node
/// supplied. Validate the node's token first, or anyone could make the manager open such
/// connections.
async fn place(
    manager: &Manager,
    from: &Joiner,
    request: &JoinRequest,
    role: Role,
) -> Result<Placement, RpcError> {
    let invalid = |why| RpcError::new(RpcErrorKind::Invalid, why);
    // A dual-stack listener reports an IPv4 peer as an IPv4-mapped IPv6 address.
    let [seen, advertised] = [from.remote, request.address].map(|it| it.ip().to_canonical());
    let advertised = (!advertised.is_unspecified()).then_some(advertised);
    let claim = Claim { role, advertised, vtep: request.vtep, seen, port: request.address.port() };
    let address = claim.address();
    // Refuse a loopback address, at which no other node could reach the new one. A join through a
    // forwarded port appears to come from such an address.
    ensure_reachable(address).map_err(|error| invalid(error.to_string()))?;
    let gossip = manager.raft.read(Store::gossip_port);
    if request.description.gossip_port.0 != gossip {
        return Err(invalid(format!(
            "this cluster's gossip port is {gossip}, and this node's is {}: set `gossip_port = \
             {gossip}` in meshd.toml, and restart meshd",
            request.description.gossip_port.0
        )));
    }
    let Some(applicant) = request.call_back else { return Ok(claim.unverified()) };
    if address != seen && !is_unicast(address) {
        return Err(invalid(format!(
            "{address} is not an address of one machine that all nodes could reach: give another \
             --advertise-addr. {SEE}"
        )));
    }
    let name_of = |id| manager.raft.read(|store| Some(store.nodes.get(&id)?.name().to_owned()));
    let call = |port| async move {
        (port, join_check::call(SocketAddr::new(address, port), &from.public_key, name_of).await)
    };
    let mut answers = join_all(claim.ports_with(gossip).into_iter().map(call)).await;
    let failed = answers.iter().position(|(_, answer)| !matches!(answer, Answer::Joiner(_)));
    claim.place(applicant, answers.swap_remove(failed.unwrap_or(0))).map_err(invalid)
}
