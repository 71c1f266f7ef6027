//! Which services must move together: those that share a stack, a network or a volume.

use std::collections::BTreeSet;

use super::{
    inventory::{list, text},
    spec::Service,
};

/// An object of the Swarm: its kind and its name.
pub(super) type Object = (&'static str, String);

#[derive(Debug, Default)]
pub(super) struct Group {
    /// That of its first stack, or else of its first service.
    pub(super) name: String,
    pub(super) services: Vec<Service>,
    /// Its services, and all that they use.
    pub(super) objects: BTreeSet<Object>,
}

impl Group {
    pub(super) fn has(&self, kind: &'static str, name: &str) -> bool {
        self.objects.contains(&(kind, name.to_owned()))
    }

    pub(super) fn names(&self, kind: &str) -> Vec<&str> {
        self.objects.iter().filter(|it| it.0 == kind).map(|it| &*it.1).collect()
    }
}

pub(super) fn groups(services: impl IntoIterator<Item = Service>) -> Vec<Group> {
    let mut all: Vec<Group> = Vec::new();
    for service in services {
        let networks = service.networks.iter().filter(|name| *name != mesh_api::HOST_NETWORK);
        let mut ties = BTreeSet::from_iter(networks.map(|name| ("network", name.clone())));
        ties.extend(service.volumes().map(|name| ("volume", name)));
        ties.extend(service.stack().map(|name| ("stack", name.to_owned())));
        let mut group = Group { objects: ties.clone(), ..Group::default() };
        for other in all.extract_if(.., |other| !other.objects.is_disjoint(&ties)) {
            group.objects.extend(other.objects);
            group.services.extend(other.services);
        }
        for (kind, field, name) in
            [("secret", "Secrets", "SecretName"), ("config", "Configs", "ConfigName")]
        {
            let used = list(&service.container()[field]).iter();
            group.objects.extend(used.map(|it| (kind, text(&it[name]).to_owned())));
        }
        group.objects.extend([("service", service.name.clone()), ("image", service.shared_name())]);
        group.services.push(service);
        group.name =
            group.names("stack").into_iter().chain(group.names("service")).take(1).collect();
        all.push(group);
    }
    all.sort_by(|a, b| a.name.cmp(&b.name));
    all
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn stacks_networks_and_volumes_tie_services_but_secrets_and_the_host_do_not() {
        let service = |(name, stack, network, volume): (&str, Option<&str>, &str, &str)| Service {
            name: name.to_owned(),
            networks: vec![network.to_owned()],
            spec: json!({"Labels": {"com.docker.stack.namespace": stack}, "TaskTemplate": {
                "ContainerSpec": {"Mounts": [{"Type": "volume", "Source": volume}],
                "Secrets": [{"SecretName": "key"}]}}}),
            ..Service::default()
        };
        let services = [
            ("agent", None, "host", ""),
            ("backup", None, "host", "rows"),
            ("edge_proxy", Some("edge"), "front", ""),
            ("shop_db", Some("shop"), "back", "rows"),
            ("shop_web", Some("shop"), "front", ""),
        ];
        let found = groups(services.map(service));
        assert_eq!(
            Vec::from_iter(found.iter().map(|it| (&*it.name, it.services.len()))),
            [("agent", 1), ("edge", 4)]
        );
    }
}
