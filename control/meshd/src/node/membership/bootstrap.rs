//! How a node becomes a member: `swarm init` and `swarm join`. All validation happens before
//! anything is persisted. The identity is written last, and makes the membership permanent.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use mesh_control::{
    admission::{Applicant, SEE},
    command::{Command, InitCluster, NewNode, Proposal},
    level::Level,
    model::{ClusterSpec, GatewayRange, GossipKeys, NodeSpec, Role, UnlockKey},
    token::JoinToken,
};
use mesh_raft::Raft;
use mesh_server::node_api::{InitRequest, JoinRequest};
use mesh_types::{ClusterId, NetworkId, NodeId, NodeNumber, error_chain};

use super::{
    address::{overruled, with_links},
    facts,
    machine::Machine,
    manager_parts,
    member::{Member, leave},
};
use crate::{
    identity::{self, Identity},
    node::{
        base::{
            clock,
            error::{MembershipError, failed},
            persist::{self, Settings},
        },
        manager::{
            join_check::{self, Listeners},
            roots, signer,
        },
        network::{
            advertise::{
                MANAGER_PORT, NodeAddresses, ONE_MACHINE, assumed_nat, default_address,
                ensure_compatible, ensure_reachable, source_towards, unspecified_like,
            },
            host_networks,
            ports::{self, Port},
        },
    },
    options::{BackendChoice, Options},
    pki::{self, Subject},
    rpc::{CallError, RpcClient, RpcErrorKind, client, messages},
    tls::{ClientTls, Expect},
};

/// How long one manager may take to admit this node.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10).saturating_add(join_check::LONGEST);
/// How long a new node may take to reach the managers at the addresses that they advertise.
const SESSION_TIMEOUT: Duration = Duration::from_secs(15);
/// If a join fails after this node was admitted, the node asks the manager to remove it again. This
/// is the timeout of that call.
const WITHDRAW_TIMEOUT: Duration = Duration::from_secs(5);

/// Creates a cluster that has only this node.
pub(crate) async fn init(
    machine: &Machine,
    request: InitRequest,
) -> Result<Arc<Member>, MembershipError> {
    let options = &machine.options;
    let NodeAddresses { listen, advertise, vtep } =
        NodeAddresses::new(options, &request.addresses)?;
    let ip = advertise.map_or_else(default_address, Ok)?;
    let vtep = vtep.unwrap_or(ip);
    ensure_compatible("data path", vtep, ip)?;
    let nat = assumed_nat((ip, vtep), listen)?;
    preflight(options)?;
    let own = [Port::Manager(request.addresses.port), Port::Gossip(options.gossip_port)];
    ensure_free(listen, &[&own[..], &[Port::DataPath(request.spec.data_path_port)]].concat())?;
    let engine = machine.start_engine().await.map_err(failed)?;

    let address = SocketAddr::new(ip, request.addresses.port);
    let now = signer::now(None).map_err(failed)?;
    let (cluster, node) = (ClusterId::from_bits(rand::random()), NodeId::from_bits(rand::random()));
    let root = roots::first(cluster, request.root.as_ref(), now)?;
    leave::forget(options).map_err(failed)?;
    let unlock_key = request.autolock.then(|| UnlockKey(rand::random()));
    let key_pem = pki::generate_key().map_err(failed)?;
    let subject = Subject { node, role: Role::Manager, cluster };
    let lifetime = Duration::from_secs(request.spec.certificate_secs);
    let public = pki::public_key(&key_pem).map_err(failed)?;
    let identity = Identity {
        node,
        // The store gives the first manager this number.
        number: NodeNumber::MIN,
        voter: NodeNumber::MIN,
        cluster,
        role: Role::Manager,
        ca_pem: root.cert_pem.clone(),
        cert_pem: root.sign(subject, &public, lifetime, now).map_err(failed)?,
        key_pem,
        spare_pem: Default::default(),
        data_key: identity::fresh_data_key().map_err(failed)?,
        lock: unlock_key.into(),
    };
    let mut description =
        host_networks::with_routes(facts::describe(&machine.facts, options), &engine.local_subnets);
    description.nat = nat;
    let chosen = || GatewayRange::choose(&request.spec, &description);
    let gateway_range = request.spec.gateway_range.unwrap_or_else(chosen);
    let settings = with_links(Settings {
        level: Level::OWN,
        address,
        listen,
        vtep,
        nat,
        links: BTreeMap::new(),
        overruled: overruled(options, ip, vtep),
        data_path_port: request.spec.data_path_port,
        gossip_port: description.gossip_port,
        gateway_range,
        encryption: request.spec.encryption,
        publishes_everywhere: true,
        publishes_at_routes: true,
        gossip: GossipKeys { key: rand::random(), epoch: GossipKeys::first(), next: None },
        roots: vec![root.cert_pem.clone()],
        managers: vec![messages::ManagerAddress {
            node,
            number: NodeNumber::MIN,
            address,
            private: nat.map(|nat| nat.address),
        }],
        removed: false,
        needed_images: BTreeMap::new(),
    });
    let first = NewNode {
        id: node,
        spec: NodeSpec {
            role: Role::Manager,
            availability: request.availability,
            ..NodeSpec::default()
        },
        description,
        address,
        vtep,
    };
    let command = Command::Init(Box::new(InitCluster {
        id: cluster,
        spec: ClusterSpec { gateway_range: Some(gateway_range), ..request.spec },
        ca_cert_pem: root.cert_pem,
        ca_key_pem: root.key_pem.to_string(),
        worker_secret: rand::random(),
        manager_secret: rand::random(),
        gossip_key: settings.gossip.key,
        ingress: NetworkId::from_bits(rand::random()),
        ingress_encrypted: mesh_control::ENCRYPTED_BY_DEFAULT && !options.clear_ingress,
        first,
    }));
    let client = RpcClient::new(ClientTls::member(&identity).map_err(failed)?);
    let raft = manager_parts::start_raft(options, &identity, address, &client, false).await;
    let raft = raft.map_err(failed)?;
    raft.bootstrap().await.map_err(failed)?;
    let propose = |command| raft.propose(Proposal { now_ms: clock::wall_ms(), command });
    // This node is the only manager, so the cluster can use all features of this release from the
    // start.
    let outcome = async {
        propose(Command::RaiseLevel(Level::OWN)).await?;
        let outcome = propose(command).await?;
        if unlock_key.is_none() {
            Ok(outcome)
        } else {
            propose(Command::SetUnlockKey(unlock_key)).await
        }
    };
    if let Err(error) = outcome.await {
        raft.shutdown().await;
        let _ = leave::forget(options);
        return Err(match error {
            mesh_raft::ProposeError::Rejected(rejection) => rejection.into(),
            other => failed(other),
        });
    }
    save_membership(options, &identity, &settings).map_err(failed)?;
    tracing::info!(%cluster, %node, %address, "created a cluster");
    begin(machine, identity, settings, Some((raft, client))).await
}

/// `swarm join` on a worker that has lost its managers. If they have recovered its own cluster at
/// one of the given addresses, the node follows them, and keeps its identity and its tasks.
pub(crate) async fn follow_recovery(
    member: &Member,
    request: &JoinRequest,
) -> Result<bool, MembershipError> {
    let tracker = &member.manager_tracker;
    let is_lost = tracker.manager().is_none() && !member.settings.borrow().removed;
    if !is_lost
        || member.identity().role != Role::Worker
        || request.token.parse::<JoinToken>().is_err()
    {
        return Ok(false);
    }
    let mut addresses = Vec::new();
    for remote in &request.remotes {
        addresses.extend(tokio::net::lookup_host(with_port(remote)).await.into_iter().flatten());
    }
    let followed = tracker.follow(&member.client, addresses).await;
    followed.map_err(|error| MembershipError::NoManagerThere(error.to_string()))
}

/// Joins a cluster.
pub(crate) async fn join(
    machine: &Machine,
    request: JoinRequest,
) -> Result<Arc<Member>, MembershipError> {
    let options = &machine.options;
    let token: JoinToken = request.token.parse().map_err(|_| MembershipError::InvalidToken)?;
    let NodeAddresses { listen, advertise, vtep } =
        NodeAddresses::new(options, &request.addresses)?;
    [advertise, vtep].into_iter().flatten().try_for_each(ensure_reachable)?;
    preflight(options)?;
    ensure_free(listen, &[Port::Gossip(options.gossip_port)])?;
    machine.start_engine().await.map_err(failed)?;
    leave::forget(options).map_err(failed)?;

    let key_pem = pki::generate_key().map_err(failed)?;
    let any = IpAddr::from([0, 0, 0, 0]);
    let call = messages::JoinRequest {
        token: request.token,
        csr: Some(pki::request(&key_pem).map_err(failed)?),
        description: facts::describe(&machine.facts, options),
        address: SocketAddr::new(advertise.unwrap_or(any), request.addresses.port),
        vtep,
        availability: request.availability,
        call_back: None,
    };
    let joiner = Joiner { options, key_pem: &key_pem, token, listen };
    let (manager, answer) = joiner.request_admission(&request.remotes, &call).await?;
    let identity = Identity {
        node: answer.node,
        number: answer.number,
        voter: answer.number,
        cluster: pki::subject(&pki::parse_pem(&answer.cert_pem).map_err(failed)?)
            .map_err(failed)?
            .cluster,
        role: answer.role,
        // These root certificates can be trusted: the manager's response was verified against the
        // root whose digest is in the join token. That root is among them.
        ca_pem: answer.keys.roots.concat(),
        cert_pem: answer.cert_pem,
        key_pem,
        spare_pem: Default::default(),
        data_key: identity::fresh_data_key().map_err(failed)?,
        lock: answer.unlock_key.into(),
    };
    let is_outbound_only = answer.nat.is_some_and(|nat| nat.outbound_only);
    let vtep = vtep.filter(|_| !is_outbound_only).unwrap_or(answer.address.ip());
    let settings = with_links(Settings {
        level: Level::OWN,
        address: answer.address,
        listen,
        vtep,
        nat: answer.nat,
        links: BTreeMap::new(),
        overruled: overruled(options, answer.address.ip(), vtep),
        data_path_port: answer.data_path_port,
        gossip_port: answer.gossip_port,
        gateway_range: answer.gateway_range,
        encryption: answer.encryption,
        publishes_everywhere: true,
        publishes_at_routes: true,
        gossip: answer.keys.gossip,
        roots: answer.keys.roots,
        managers: answer.managers,
        removed: false,
        needed_images: BTreeMap::new(),
    });
    let (node, role) = (identity.node, identity.role.name());
    let client = RpcClient::new(ClientTls::member(&identity).map_err(failed)?);
    let error = match start_joined(machine, identity, settings, manager).await {
        Ok(member) => {
            tracing::info!(%node, role, "joined");
            return Ok(member);
        }
        Err(error) => error,
    };
    let leave = messages::LeaveRequest::default();
    let withdrawn = client.ask(manager, Expect::Manager, &leave, WITHDRAW_TIMEOUT).await;
    if withdrawn.is_ok() {
        return Err(error);
    }
    let hint = "The managers forget this node within two minutes";
    Err(MembershipError::Failed(format!("{error} ({hint}.)")))
}

/// Starts a node that the manager at `manager` has admitted. After a failure nothing is left on
/// this machine.
async fn start_joined(
    machine: &Machine,
    identity: Identity,
    settings: Settings,
    manager: SocketAddr,
) -> Result<Arc<Member>, MembershipError> {
    let options = &machine.options;
    if let Some(taken) = ports::taken(None, &[Port::DataPath(settings.data_path_port)]) {
        return Err(MembershipError::Failed(format!(
            "free the cluster's data path port, which only `swarm init` can choose. {taken}"
        )));
    }
    let advertised: Vec<_> = settings.managers.iter().map(|it| it.address).collect();
    // Create the raft store before saving this node's identity. Otherwise a crash in between would
    // leave a manager with an identity but no store, and such a manager refuses to start.
    let mut raft = None;
    let started = async {
        if identity.role == Role::Manager {
            let client = RpcClient::new(ClientTls::member(&identity)?);
            let store =
                manager_parts::start_raft(options, &identity, settings.address, &client, false);
            raft = Some((store.await?, client));
        }
        save_membership(options, &identity, &settings)?;
        Member::start(machine, identity, settings, raft.clone()).await
    };
    let started = started.await;
    let member = match started {
        Ok(member) => member,
        Err(error) => {
            if let Some((raft, _)) = raft {
                raft.shutdown().await;
            }
            return Err(roll_back(machine, &error).await);
        }
    };
    // From now on the node dials the addresses that the managers advertise, which an operator may
    // have mistyped. Unless the join request already reached one of those addresses, wait for a
    // session with a manager as proof that one works.
    if !advertised.contains(&manager) && !has_session(&member).await {
        member.leave().await.map_err(failed)?;
        let advertised: Vec<_> = advertised.iter().map(ToString::to_string).collect();
        return Err(MembershipError::Failed(format!(
            "the manager answers at {manager}, but this node reaches none at the addresses that \
             the managers advertise ({}): allow those addresses in your firewalls, or correct the \
             managers' --advertise-addr. {SEE}",
            advertised.join(", ")
        )));
    }
    if let Some((raft, _)) = raft {
        // Wait until the new manager knows the leader, or the operator's next command would fail
        // with "no leader".
        let mut leadership = raft.leadership();
        let has_leader = leadership.wait_for(|leadership| leadership.leader.is_some());
        let _ = tokio::time::timeout(LEADER_TIMEOUT, has_leader).await;
    }
    Ok(member)
}

/// Waits until a manager has sent the first records.
async fn has_session(member: &Member) -> bool {
    let mut records = member.handler.records.clone();
    let arrived = records.wait_for(|records| !records.nodes.is_empty());
    tokio::time::timeout(SESSION_TIMEOUT, arrived).await.is_ok_and(|arrived| arrived.is_ok())
}

/// How long a new manager waits to learn of the leader before it continues without one.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// Starts the new member. On failure its state is deleted, so the next daemon does not resume it.
pub(super) async fn begin(
    machine: &Machine,
    identity: Identity,
    settings: Settings,
    raft: Option<(Raft, RpcClient)>,
) -> Result<Arc<Member>, MembershipError> {
    match Member::start(machine, identity, settings, raft).await {
        Ok(member) => Ok(member),
        Err(error) => Err(roll_back(machine, &error).await),
    }
}

/// Deletes the state of a member that did not start, and returns the error for the operator.
async fn roll_back(machine: &Machine, error: &anyhow::Error) -> MembershipError {
    // A partial start may have left kernel state and helper processes behind, so remove them.
    if let Err(error) = leave::sweep(machine).await {
        tracing::warn!(error = error_chain(&error), "cannot clean up after a failed join");
    }
    MembershipError::Failed(match leave::forget(&machine.options) {
        Ok(()) => error_chain(error),
        Err(cleanup_error) => {
            format!("{}; and {}", error_chain(error), error_chain(&cleanup_error))
        }
    })
}

/// A node that asks to be admitted.
struct Joiner<'a> {
    options: &'a Options,
    key_pem: &'a str,
    token: JoinToken,
    listen: Option<IpAddr>,
}

impl Joiner<'_> {
    /// Sends the join request to each manager in turn. Returns the address that admitted the node.
    async fn request_admission(
        &self,
        remotes: &[String],
        call: &messages::JoinRequest,
    ) -> Result<(SocketAddr, messages::JoinResponse), MembershipError> {
        let mut last = None;
        for remote in remotes {
            let addresses = tokio::net::lookup_host(with_port(remote)).await.map_err(|error| {
                MembershipError::Invalid(format!("cannot resolve the manager `{remote}`: {error}"))
            })?;
            for address in addresses {
                match self.ask(address, call).await? {
                    Ok(answer) => return Ok((address, answer)),
                    // A manager's refusal ends the join. The exception is `Unavailable`: that
                    // manager is starting or has no quorum, and has not checked the token, so try
                    // the next manager.
                    Err(CallError::Refused(error)) if error.kind != RpcErrorKind::Unavailable => {
                        // A worker does not need this port, and the token hides the role.
                        let taken =
                            ports::taken(self.listen, &[Port::Manager(call.address.port())]);
                        let taken = taken.filter(|_| error.kind == RpcErrorKind::Invalid);
                        let hint =
                            taken.map(|it| format!(". For a manager: {it}")).unwrap_or_default();
                        return Err(MembershipError::Failed(error.message + &hint));
                    }
                    Err(error) => last = Some((address, error)),
                }
            }
        }
        Err(match last {
            Some((address, error)) if address.ip().is_loopback() => {
                MembershipError::Failed(format!(
                    "could not join: {error}. {address} is a loopback address, so it names this \
                 machine and not the manager's. A cluster that advertises such an address has one \
                 node, and no other can join it. {ONE_MACHINE}"
                ))
            }
            Some((_, error)) => MembershipError::Failed(format!(
                "could not join: {error}. See /usr/share/doc/mesh/docs/install.md#ports"
            )),
            None => {
                MembershipError::Invalid("no manager to join: give at least one address".into())
            }
        })
    }

    /// Sends the join request to one manager. The manager connects back to check this node's
    /// address, so this also listens for that connection.
    ///
    /// The outer error is a local failure, so trying another manager would not help.
    async fn ask(
        &self,
        manager: SocketAddr,
        call: &messages::JoinRequest,
    ) -> Result<Result<messages::JoinResponse, CallError>, MembershipError> {
        let source = match source_towards(manager.ip()) {
            Ok(source) => source,
            Err(error) => {
                let (peer, why) = (Expect::Manager, error.to_string());
                return Ok(Err(CallError::Unreachable { peer, address: manager, why }));
            }
        };
        let advertised = Some(call.address.ip()).filter(|ip| !ip.is_unspecified());
        let listen = self.listen.unwrap_or(unspecified_like(advertised.unwrap_or(source)));
        // Listen for the manager's call back, which checks this node's address. Leave out the
        // managers' port if `manager` is an address of this machine, or the join request would
        // connect to our own listener.
        let managers = (source != manager.ip()).then_some(call.address.port());
        let listeners =
            Listeners::bind((listen, self.options.gossip_port).into(), managers, self.key_pem);
        let listeners = listeners.await.map_err(failed)?;
        let kernel_backend = self.options.encryption_backend == BackendChoice::Kernel;
        let call_back = Some(Applicant { source, kernel_backend });
        let call = messages::JoinRequest { call_back, ..call.clone() };
        let answer = client::join(manager, self.key_pem, self.token.digest, &call, JOIN_TIMEOUT);
        tokio::select! {
            answer = answer => Ok(answer),
            never = listeners.serve() => match never {},
        }
    }
}

/// Adds the default port to a manager's address or name if it has none. Accepts `IP`, `IP:PORT`,
/// `[IP6]`, `[IP6]:PORT`, `NAME` and `NAME:PORT`.
fn with_port(remote: &str) -> String {
    let host = remote.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(remote);
    match host.parse::<IpAddr>() {
        Ok(ip) => SocketAddr::new(ip, MANAGER_PORT).to_string(),
        Err(_) if remote.contains(':') => remote.to_owned(),
        Err(_) => format!("{remote}:{MANAGER_PORT}"),
    }
}

fn save_membership(
    options: &Options,
    identity: &Identity,
    settings: &Settings,
) -> anyhow::Result<()> {
    persist::save_settings(&options.state_dir, settings)?;
    Ok(identity.save(&options.state_dir)?)
}

/// Checks the kernel's features, before anything is changed.
pub(super) fn preflight(options: &Options) -> Result<(), MembershipError> {
    let missing = mesh_linux::preflight(&options.pin_dir);
    if missing.is_empty() {
        Ok(())
    } else {
        Err(MembershipError::Failed(missing_features_message(&missing)))
    }
}

fn ensure_free(listen: Option<IpAddr>, needed: &[Port]) -> Result<(), MembershipError> {
    ports::taken(listen, needed).map_or(Ok(()), |taken| Err(MembershipError::Failed(taken)))
}

fn missing_features_message(missing: &[mesh_linux::Missing]) -> String {
    let lacks: Vec<_> =
        missing.iter().map(|m| format!("it lacks {}: {}", m.what, m.remedy)).collect();
    format!(
        "this machine cannot be a node: {}. See /usr/share/doc/mesh/docs/install.md#requirements",
        lacks.join("; ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_names_each_missing_feature() {
        let missing = mesh_linux::Missing { what: "a bpffs".into(), remedy: "mount one".into() };
        let message = missing_features_message(&[missing]);
        assert!(
            message.contains("cannot be a node: it lacks a bpffs: mount one. See"),
            "{message}"
        );
    }

    #[test]
    fn a_manager_address_gets_the_default_port() {
        for (input, expected) in [
            ("192.0.2.1", "192.0.2.1:2377"),
            ("192.0.2.1:99", "192.0.2.1:99"),
            ("2001:db8::1", "[2001:db8::1]:2377"),
            ("[2001:db8::1]", "[2001:db8::1]:2377"),
            ("[2001:db8::1]:99", "[2001:db8::1]:99"),
            ("m1", "m1:2377"),
            ("m1.example.test:99", "m1.example.test:99"),
        ] {
            assert_eq!(with_port(input), expected, "{input}");
        }
    }
}
