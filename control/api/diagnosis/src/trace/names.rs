//! Detects trace destinations that may not lead where the user expects: service aliases, and
//! addresses inside one of the sender's subnets. It does no IO.

use std::{fmt, net::IpAddr};

use ipnetwork::IpNetwork;
use mesh_types::NetworkId;

use super::directory::{Directory, Party, ServiceEntry, ServiceNetwork};
use crate::{
    doctor::aliases::only_owner, exposure::Family, listed::listed, query_error::QueryError,
};

impl ServiceNetwork {
    fn has_alias(&self, name: &str) -> bool {
        self.aliases.iter().any(|alias| alias.eq_ignore_ascii_case(name))
    }
}

/// The service that has this alias on any network. It is an error if several have it.
pub(super) fn aliased<'a>(
    directory: &'a Directory,
    name: &str,
) -> Result<Option<&'a ServiceEntry>, QueryError> {
    let owners = directory
        .services
        .iter()
        .filter(|it| it.networks.iter().any(|joined| joined.has_alias(name)));
    only_owner(name, owners.collect(), |service| &service.name)
}

/// Resolves a name as the cluster's DNS would for `task`, and returns the network and the matching
/// services. Services of the task's own stack take precedence, and service names take precedence
/// over aliases.
pub(super) fn services_for<'a>(
    directory: &'a Directory,
    task: &Party,
    name: &str,
    family: Option<Family>,
) -> Option<(NetworkId, Vec<&'a ServiceEntry>)> {
    let on_network = |network: NetworkId, stack: Option<&String>| {
        let members =
            directory.services.iter().filter(|it| stack.is_none() || it.stack.as_ref() == stack);
        let members = members.filter_map(|it| {
            Some((it, it.networks.iter().find(|joined| joined.network == network)?))
        });
        let found = match members.clone().find(|(it, _)| it.name.eq_ignore_ascii_case(name)) {
            Some((service, _)) => vec![service],
            None => {
                members.filter(|(_, joined)| joined.has_alias(name)).map(|(it, _)| it).collect()
            }
        };
        (!found.is_empty()).then_some((network, found))
    };
    let own = directory.services.iter().find(|service| task.services.contains(&service.id));
    let stacks = [own.and_then(|service| service.stack.as_ref()), None];
    stacks.into_iter().find_map(|stack| task.networks(family).find_map(|it| on_network(it, stack)))
}

/// Returns a note if a name resolves to several services for this task.
pub(super) fn shared_alias(
    directory: &Directory,
    task: &Party,
    name: &str,
    family: Option<Family>,
) -> Option<String> {
    let (network, services) = services_for(directory, task, name, family)?;
    (services.len() > 1).then(|| {
        format!(
            "the services {} share the alias {name} on network {}, so a call may reach any of them",
            listed(services.iter().map(|service| &service.name)),
            directory.network_name(network)
        )
    })
}

/// Describes a trace whose destination address lies in one of the sending task's own subnets. A
/// packet to such an address never leaves the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct OwnSubnet {
    address: IpAddr,
    range: IpNetwork,
    /// The network's name. It is `None` for the gateway range, which provides the `gw0` addresses
    /// of tasks without published ports.
    network: Option<String>,
    /// Whether this is the subnet of the task's default-route interface (`gw0`). That subnet cannot
    /// be changed after the cluster is created.
    is_fixed: bool,
    /// Whether a task or a service on the subnet's network has the destination address.
    pub(super) is_taken: bool,
}

impl OwnSubnet {
    pub(super) fn containing(directory: &Directory, task: &Party, address: IpAddr) -> Option<Self> {
        let family = Some(Family::of(address));
        let overlays =
            directory.networks.iter().filter(|(id, _)| task.address_on(*id, family).is_some());
        let mut subnets =
            overlays.map(|(id, range)| (Some(*id), *range)).chain(task.gateway_subnet);
        let (network, range) = subnets.find(|(_, range)| range.contains(address))?;
        let is_gateway = |it: &Party| {
            it.gateway_subnet.is_some_and(|(on, own)| (on, own.ip()) == (network, address))
        };
        let is_taken = directory.parties.iter().any(is_gateway)
            || network.is_some_and(|network| {
                let mut joined = directory.services.iter().flat_map(|service| &service.networks);
                joined.any(|it| it.network == network && it.vips.contains(&address))
                    || directory
                        .parties
                        .iter()
                        .any(|it| it.address_on(network, family) == Some(address))
            });
        let is_fixed = task.gateway_subnet == Some((network, range));
        Some(Self {
            address,
            range,
            is_fixed,
            network: network.map(|id| directory.network_name(id)),
            is_taken,
        })
    }

    pub(super) fn advice(&self) -> String {
        match &self.network {
            Some(_) if self.is_fixed => "if that is an external server, the subnet hides it from \
                tasks with published ports. See /usr/share/doc/mesh/docs/networks.md#subnets"
                .to_owned(),
            Some(name) => format!(
                "if that is an external server, the subnet hides it: create {name} again with \
                 another `--subnet`. If it was a task's address, call the service by name"
            ),
            None => "if that is an external server, the range hides it. See \
                     /usr/share/doc/mesh/docs/networks.md#the-gateway-range"
                .to_owned(),
        }
    }
}

impl fmt::Display for OwnSubnet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} lies in {}/{}, ", self.address, self.range.network(), self.range.prefix())?;
        match &self.network {
            Some(name) => write!(f, "the subnet of network {name}"),
            None => f.write_str("the cluster's gateway range"),
        }
    }
}
