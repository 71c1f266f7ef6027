//! `policy check`: finds the client and the server that a user named, and applies their network
//! policy rules. It does no IO.

use std::{collections::BTreeSet, net::IpAddr};

use ipnetwork::IpNetwork;
use mesh_api::{FlowPeerKind as Kind, PolicyCheck, PolicyEnd, PolicyResult};
use mesh_control::policy::service_in_name;
use mesh_types::{
    NodeId,
    policy::{Direction, Remote, Rule, RulePeer},
};

use super::{
    connection::{Connection, own_node, single_port},
    workloads::{Port, Workload, Workloads},
};
use crate::{listed::listed, query_error::QueryError};

/// The client or the server of the connection to check, as the user has named it.
#[derive(Debug)]
enum End<'a> {
    Workload(&'a Workload),
    OwnNode,
    Address(IpAddr),
    Name(String),
}

impl End<'_> {
    fn workload(&self) -> Option<&Workload> {
        if let Self::Workload(workload) = self { Some(workload) } else { None }
    }

    /// Converts this client or server to the form that policy rules are matched against. `node` is
    /// the address that `own-node` stands for.
    fn remote(&self, node: IpAddr) -> Remote<'_> {
        match self {
            Self::Workload(workload) => Remote::of_workload(workload.identity),
            Self::OwnNode => own_node(node),
            Self::Address(address) => Remote::of_address(*address),
            Self::Name(name) => Remote { name: Some(name), ..Remote::default() },
        }
    }

    fn display(&self, port: Option<Port>) -> String {
        let name = match self {
            Self::Workload(workload) => workload.name.clone(),
            Self::OwnNode => RulePeer::OwnNode.to_string(),
            Self::Address(IpAddr::V6(address)) if port.is_some() => format!("[{address}]"),
            Self::Address(address) => address.to_string(),
            Self::Name(name) => name.clone(),
        };
        name + &port.map(|(protocol, port)| format!(":{port}/{protocol}")).unwrap_or_default()
    }
}

/// The connection that is checked.
struct Query<'a> {
    all: &'a Workloads,
    client: End<'a>,
    server: End<'a>,
    port: Option<Port>,
}

pub fn check(all: &Workloads, from: &str, to: &str) -> Result<PolicyCheck, QueryError> {
    let query = Query::parse(all, from, to)?;
    let (mut ends, mut results) = (Vec::<PolicyEnd>::new(), BTreeSet::new());
    for (node, address) in query.nodes() {
        let node_ends: Vec<_> =
            query.legs(node, address).iter().flat_map(|it| it.ends(all)).collect();
        results.extend(node_ends.iter().map(|end| end.result).max());
        for end in node_ends {
            match ends.iter_mut().find(|it| it.workload == end.workload && it.label == end.label) {
                Some(known) if known.result < end.result => *known = end,
                Some(_) => {}
                None => ends.push(end),
            }
        }
    }
    let Some(&result) = results.last() else {
        return Err(QueryError::invalid(
            "no rule applies, because neither end is a service, an attached container or a \
             published port: name one",
        ));
    };
    let mut notes = query.notes(result);
    if results.len() > 1 {
        notes.push("the result depends on the client's node, and the strictest is shown".into());
    }
    let (source, destination) = (query.client.display(None), query.server.display(query.port));
    Ok(PolicyCheck { source, destination, result, ends, notes })
}

impl<'a> Query<'a> {
    fn parse(all: &'a Workloads, from: &str, to: &str) -> Result<Self, QueryError> {
        let parse = |text: &str| {
            text.parse::<Rule>().map_err(|error| QueryError::invalid(error.to_string()))
        };
        // A client has no port, so its IPv6 address needs no brackets.
        let from = match from.parse::<IpAddr>() {
            Ok(address) => Rule { peer: RulePeer::Range(address.into()), ports: None },
            Err(_) => parse(from)?,
        };
        let to = parse(to)?;
        if from.ports.is_some() || to.ports.is_some_and(|ports| ports.first != ports.last) {
            return Err(QueryError::invalid(
                "give the client without a port and the server with one, as in `api db:5432`",
            ));
        }
        // A name may omit its stack's prefix. Resolve the server's name within the client's stack,
        // as the client's policy rules do. If the client's name is ambiguous, resolve it within the
        // server's stack.
        let stack_of = |end: &End| end.workload()?.stack.clone();
        let client = find(all, &from.peer, None).or_else(|error| {
            let stack = find(all, &to.peer, None).ok().as_ref().and_then(stack_of).ok_or(error)?;
            find(all, &from.peer, Some(&stack))
        })?;
        let server = find(all, &to.peer, stack_of(&client).as_deref())?;
        if let End::Name(name) = &client {
            return Err(QueryError::invalid(format!(
                "the client cannot be the DNS name {name}: give its address"
            )));
        }
        let ends = [client.workload(), server.workload()];
        let on_host = ends.into_iter().flatten().find(|it| it.is_on_host_network);
        if let Some(Workload { name, .. }) = on_host {
            return Err(QueryError::invalid(format!(
                "service {name} is on the host's network, where rules cannot distinguish it from \
                 the host: give `own-node` or its node's address"
            )));
        }
        let mut port = to.ports.map(|it| (it.protocol, it.first));
        // A client outside the cluster calls the published port, but rules apply to the target
        // port, so translate it.
        if let (End::Address(_), End::Workload(server)) = (&client, &server) {
            port = port.map(|called| target_of(server, called).unwrap_or(called));
        }
        Ok(Self { all, client, server, port })
    }

    /// The nodes that host the client, with their addresses. Returns all nodes if no node is known
    /// to host it.
    fn nodes(&self) -> Vec<(NodeId, IpAddr)> {
        let mut nodes: Vec<_> =
            self.all.nodes.iter().map(|(id, (_, addresses))| (*id, addresses[0])).collect();
        let has_client = |(id, _): &(NodeId, IpAddr)| match &self.client {
            End::Workload(client) => client.nodes.contains(id),
            End::OwnNode => self.called_node() == Some(*id),
            End::Address(address) => self.node_at(*address) == Some(*id),
            End::Name(_) => false,
        };
        if nodes.iter().any(has_client) {
            nodes.retain(has_client);
        }
        nodes
    }

    fn node_at(&self, address: IpAddr) -> Option<NodeId> {
        self.all
            .nodes
            .iter()
            .find(|(_, (_, addresses))| addresses.contains(&address))
            .map(|(id, _)| *id)
    }

    fn called_node(&self) -> Option<NodeId> {
        if let End::Address(address) = self.server { self.node_at(address) } else { None }
    }

    /// Returns the connections that network policy would check, assuming that the client runs on
    /// `node`.
    ///
    /// A call to another node's published port is checked as two connections. The first goes from
    /// the client to that node's address. The second goes to the backend, whose rules see only a
    /// source address and not the client's identity.
    fn legs(&self, node: NodeId, address: IpAddr) -> Vec<Connection<'_>> {
        let (client, server) = (self.client.remote(address), self.server.remote(address));
        let direct = Connection::new(client, server, self.port);
        // Every node on a floating address's link serves its own tasks at that address.
        let is_floating = server.address.is_some_and(|it| self.all.floating.contains(&it));
        let entry = if server.is_own_node || is_floating { Some(node) } else { self.called_node() };
        let Some((entry, called)) = entry.zip(server.address) else { return vec![direct] };
        let local = match self.client {
            End::Address(source_ip) => {
                (self.node_at(source_ip) == Some(entry)).then(|| own_node(source_ip))
            }
            _ => (entry == node).then_some(client),
        };
        let published =
            self.port.and_then(|it| Some((it, self.all.publisher((entry, called), it)?)));
        match (local, published) {
            (None, None) => vec![direct],
            (Some(client), None) => vec![Connection::new(client, own_node(called), self.port)],
            (Some(client), Some((port, backend))) => {
                vec![Connection::to_own_port(client, (called, port), backend)]
            }
            (None, Some((_, (backend, target)))) => {
                let source = Remote::of_address(client.address.unwrap_or(address));
                let backend = Remote::of_workload(backend.identity);
                vec![direct, Connection::new(source, backend, Some(target))]
            }
        }
    }

    fn notes(&self, result: PolicyResult) -> Vec<String> {
        let mut notes = Vec::new();
        if self.port.is_none() {
            notes
                .push("without a port this checks a ping, which needs a rule without ports".into());
        }
        match (&self.client, &self.server) {
            (End::Workload(a), End::Workload(b)) if a.networks.is_disjoint(&b.networks) => {
                notes.push(format!(
                    "{} and {} share no network, so they cannot connect directly whatever the \
                     rules allow: use `meshctl service update --network-add`",
                    a.name, b.name
                ));
            }
            (End::Workload(client), server) if result != PolicyResult::Allowed => {
                let rules = client.policy.rules(Direction::Outbound).unwrap_or_default();
                notes.extend(rules.iter().find_map(|it| match (&it.rule.peer, server) {
                    (RulePeer::Name(_), End::Address(_)) | (RulePeer::Range(_), End::Name(_)) => {
                        Some(format!(
                            "names are not resolved here, so a rule such as `{}` may still allow \
                             it: check both the name and its address",
                            it.rule
                        ))
                    }
                    _ => None,
                }));
            }
            _ => {}
        }
        notes.extend(self.port_note());
        notes
    }

    fn port_note(&self) -> Option<String> {
        let (server, port) = (self.server.workload()?, self.port?);
        if server.targets().any(|target| target == port) {
            return None;
        }
        let (name, range) = (&server.name, single_port(port));
        let has_gateway = |address| self.all.gateway(server.identity, address).is_some();
        match target_of(server, port) {
            Some(target) => Some(format!(
                "{range} is a published port of {name}, but rules name the target port: check \
                 {name}:{}",
                single_port(target)
            )),
            None => matches!(self.client, End::Address(it) if !has_gateway(it)).then(|| {
                format!("{name} does not publish {range}, so only a routed network leads there")
            }),
        }
    }
}

/// Translates a published port of `server` to its target port. Returns `None` if `port` is not
/// published, or if it is also one of the server's target ports.
fn target_of(server: &Workload, port: Port) -> Option<Port> {
    let (spec, _) = server.ports.iter().find(|(it, _)| (it.protocol, it.published) == port)?;
    server.targets().all(|target| target != port).then_some((spec.protocol, spec.target))
}

fn find<'a>(
    all: &'a Workloads,
    peer: &RulePeer,
    stack: Option<&str>,
) -> Result<End<'a>, QueryError> {
    match peer {
        RulePeer::Service(name) => find_name(all, name, stack),
        RulePeer::Container(name) => (all.named(Kind::Attachment, name).map(End::Workload))
            .ok_or_else(|| QueryError::NotFound(format!("attached container {name} not found"))),
        RulePeer::OwnNode => Ok(End::OwnNode),
        RulePeer::Range(range) if *range == IpNetwork::from(range.ip()) => {
            let plain =
                if range.ip().is_loopback() { End::OwnNode } else { End::Address(range.ip()) };
            Ok(all.at_address(range.ip()).map_or(plain, End::Workload))
        }
        RulePeer::Name(name) if !name.to_string().starts_with('*') => {
            let name = name.to_string();
            let service = service_in_name(&name, |network| all.networks.contains(network));
            let mut names = std::iter::once(name.as_str()).chain(service);
            let found = names.find_map(|name| find_name(all, name, stack).ok());
            Ok(found.unwrap_or(End::Name(name)))
        }
        _ => Err(QueryError::invalid(format!(
            "`{peer}` matches many peers: give one service, attached container, address or DNS \
             name, or `own-node`"
        ))),
    }
}

fn find_name<'a>(
    all: &'a Workloads,
    name: &str,
    stack: Option<&str>,
) -> Result<End<'a>, QueryError> {
    if let Some(found) = all.service(name, stack).or_else(|| all.named(Kind::Attachment, name)) {
        return Ok(End::Workload(found));
    }
    let has_name = |it: &&Workload| it.short_name().is_some_and(|it| it.eq_ignore_ascii_case(name));
    let node = all.nodes.values().find(|(node, _)| node.eq_ignore_ascii_case(name));
    match (&all.iter().filter(has_name).collect::<Vec<_>>()[..], node) {
        ([only], _) => Ok(End::Workload(only)),
        ([], Some((_, addresses))) => Ok(End::Address(addresses[0])),
        ([], None) => Err(QueryError::NotFound(format!(
            "service or attached container {name} not found: `meshctl policy ls` lists them"
        ))),
        (several, _) => Err(QueryError::invalid(format!(
            "several stacks have a service {name}: name one of {}",
            listed(several.iter().map(|it| &it.name))
        ))),
    }
}
