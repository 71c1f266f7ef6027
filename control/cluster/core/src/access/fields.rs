//! Decides which fields of a spec any deployer may set, and which need an admin's grant.
//!
//! Each spec is destructured without `..`, so a new field does not compile until it is classified
//! here. Binding a field to `_` lets every deployer set it. Do that only if none of its values
//! gives access to the node or to another stack.

use std::collections::BTreeSet;

use mesh_types::{
    ServiceId,
    container::{API_LABEL, Container, Mount, MountSource, Privileges},
    host_access::HostAccess,
    image_id::ImageId,
    ipv6::Ipv6Spec,
    policy::RulePeer,
    resources::{ResourceSet, Resources},
    secret::SecretKind,
    spec::{Labels, NetworkAttachment, NetworkSpec, PortSpec, Runtime, ServiceSpec, TaskSpec},
    template::quoted,
};

use super::{
    Claim, Denial, dotted_hostname, hides_outside_names, may_use, secret_grant,
    stacks::{self, STACK_LABEL, has_prefix, is_own},
};
use crate::{
    labels::{grants_for_values, key_needs_grant},
    model::{Grant, GrantKind, SecretSpec, Service, User},
    policy::foreign_peers,
    store::Store,
};

/// The capabilities that a deployer may add without a grant, since every container has them by
/// default. A spec needs to add them if it first drops all capabilities.
const FREE_CAPABILITIES: &[&str] = &[
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "MKNOD",
    "NET_BIND_SERVICE",
    "NET_RAW",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
];
/// The log drivers that a deployer may use without a grant. All others would give access to the
/// node: they write to one of its sockets, or connect from its network namespace.
const FREE_LOG_DRIVERS: &[&str] = &["json-file", "local", "none"];
/// The log options that need no grant if the spec names no log driver. They then go to the node's
/// default driver, so they must be harmless with every driver.
const FREE_LOG_OPTIONS: &[&str] = &["max-size", "max-file", "mode", "max-buffer-size", "tag"];
const FREE_NETWORK_OPTIONS: &[&str] = &["encrypted", "com.docker.network.driver.mtu"];

/// Collects the grants that an object needs and the deployer lacks.
pub(super) struct Review<'a> {
    store: &'a Store,
    user: &'a User,
    /// The object's kind and name, for messages.
    object: String,
    stack: &'a str,
    /// Other users' stacks whose names start with this stack's name and an underscore, such as
    /// `shop_eu` for `shop`.
    nested: Vec<&'a str>,
    /// The peers that other users' services allow in their network policy rules. The deployer must
    /// not be able to pose as one of them.
    trusted: Vec<(Option<ServiceId>, RulePeer)>,
    missing: BTreeSet<Grant>,
    new_volumes: BTreeSet<String>,
}

impl<'a> Review<'a> {
    /// Checks whether the deployer may create or update a service. For an update, `before` is the
    /// current spec.
    pub(super) fn service(
        store: &'a Store,
        user: &'a User,
        spec: &'a ServiceSpec,
        before: Option<&ServiceSpec>,
    ) -> Result<Option<Claim>, Denial> {
        let ServiceSpec {
            name,
            labels,
            mode: _,
            task,
            networks,
            endpoint_mode: _,
            ports,
            update: _,
            rollback: _,
            raw: _,
        } = spec;
        let mut review = Self::begin(store, user, "service", name, labels)?;
        if before.is_none() {
            review.name(name);
            review.admins_aliases(name);
        }
        review.trusted_labels(labels, before.map(|before| &before.labels));
        // Service labels can request access to the host. Check that request even if the task spec
        // does not include the access yet: an admin's next update would put the labels into effect.
        review.host_access(&HostAccess::from_labels(labels).unwrap_or_default());
        review.task(task);
        review.ports(ports);
        for (kind, value) in grants_for_values(store, labels) {
            review.need(kind, &value);
        }
        let hostname = dotted_hostname(store, spec);
        networks.iter().try_for_each(|it| review.attachment(it, hostname))?;
        review.finish()
    }

    pub(super) fn network(
        store: &'a Store,
        user: &'a User,
        spec: &'a NetworkSpec,
    ) -> Result<Option<Claim>, Denial> {
        let NetworkSpec {
            name,
            labels,
            subnet,
            gateway: _,
            ip_range: _,
            ipv6,
            aux_addresses: _,
            mtu: _,
            attachable: _,
            internal: _,
            ingress,
            encrypted: _,
            options,
        } = spec;
        if *ingress {
            return Err(Denial::AdminOnly("create the ingress network"));
        }
        let mut review = Self::begin(store, user, "network", name, labels)?;
        review.name(name);
        // Choosing the subnet needs a grant, for two reasons. A large subnet could use up a whole
        // address pool. A subnet could also cover external addresses, and make them unreachable for
        // a shared proxy that joins the network.
        let has_subnet = subnet.is_some()
            || ipv6.as_ref().is_some_and(|ipv6| {
                let Ipv6Spec { subnet, gateway: _, ip_range: _, only: _, routed } = ipv6;
                subnet.is_some() || *routed
            });
        let has_options = !has_only(options, FREE_NETWORK_OPTIONS);
        review.need_if(has_subnet || has_options, GrantKind::NetworkOptions);
        review.finish()
    }

    /// Checks whether the deployer may create a secret or config. If `new_labels` is set, checks a
    /// change of an existing one's labels instead.
    pub(super) fn secret(
        store: &'a Store,
        user: &'a User,
        kind: SecretKind,
        spec: &'a SecretSpec,
        new_labels: Option<&'a Labels>,
    ) -> Result<Option<Claim>, Denial> {
        // Templating needs no grant: a template can read only the secrets and configs of the task
        // that uses it.
        let SecretSpec { name, labels, data: _, template: _, driver, template_options: _ } = spec;
        let mut review = Self::begin(store, user, kind.name(), name, new_labels.unwrap_or(labels))?;
        if new_labels.is_none() {
            review.name(name);
        }
        // A secret driver chooses the value to fetch by the secret's labels. So changing the labels
        // needs the same grant as creating the secret.
        if let Some(driver) = driver.as_ref().filter(|_| new_labels != Some(labels)) {
            review.need(GrantKind::SecretDriver, driver);
        }
        review.finish()
    }

    fn begin(
        store: &'a Store,
        user: &'a User,
        kind: &str,
        name: &str,
        labels: &'a Labels,
    ) -> Result<Self, Denial> {
        let object = format!("{kind} {}", quoted(name));
        let Some(stack) = labels.get(STACK_LABEL) else { return Err(Denial::NoStack(object)) };
        let trusted = foreign_peers(store, user);
        let is_free = || {
            stacks::is_free_for(store, user, stack)
                && !trusted.iter().any(|(_, peer)| names_stack(peer, stack))
        };
        if !user.deploys(stack) && !is_free() {
            return Err(Denial::ForeignStack(stack.clone()));
        }
        let foreign = stacks::foreign(store, user).into_iter();
        let nested = foreign.filter(|other| has_prefix(other, stack)).collect();
        let (missing, new_volumes) = (BTreeSet::new(), BTreeSet::new());
        let mut review = Self { store, user, object, stack, nested, trusted, missing, new_volumes };
        review.labels(labels);
        Ok(review)
    }

    fn finish(self) -> Result<Option<Claim>, Denial> {
        if !self.missing.is_empty() {
            return Err(Denial::NotGranted { object: self.object, grants: self.missing });
        }
        let claims = !self.user.deploys(self.stack) || !self.new_volumes.is_empty();
        Ok(claims.then(|| Claim { stack: self.stack.to_owned(), volumes: self.new_volumes }))
    }

    fn need(&mut self, kind: GrantKind, value: &str) {
        let grant = kind.of(if is_steerable(value) { "*" } else { value });
        if !self.user.rights.allow(&grant) {
            self.missing.insert(grant);
        }
    }

    fn need_if(&mut self, is_needed: bool, kind: GrantKind) {
        if is_needed {
            self.need(kind, "");
        }
    }

    /// Whether a name belongs to this stack, no matter what its `{{…}}` templates expand to.
    fn has_name(&self, name: &str) -> bool {
        // The names of most kinds of objects are case-insensitive, so ignore case when checking
        // whether this name could belong to another stack.
        let lower = name.to_ascii_lowercase();
        let fixed = lower.split_once("{{").map(|(fixed, _)| fixed.trim_end());
        let may_belong_to = |other: String| {
            has_prefix(&lower, &other) || fixed.is_some_and(|fixed| other.starts_with(fixed))
        };
        has_prefix(name, self.stack)
            && !self.nested.iter().map(|it| it.to_ascii_lowercase()).any(may_belong_to)
    }

    fn name(&mut self, name: &str) {
        if !self.has_name(name) {
            self.need(GrantKind::Name, name);
        }
    }

    /// Requires a grant for a service name that an admin's service has as an alias, because the
    /// name would win. Other deployers' aliases do not count, or they could block any name.
    fn admins_aliases(&mut self, name: &str) {
        let has_alias = |service: &&Service| {
            let mut aliases = service.spec.networks.iter().flat_map(|it| &it.aliases);
            aliases.any(|alias| alias.eq_ignore_ascii_case(name))
        };
        if self.store.services.values().filter(has_alias).any(|it| !self.store.is_deployers(it)) {
            self.need(GrantKind::Name, name);
        }
    }

    fn labels(&mut self, labels: &Labels) {
        for (key, value) in labels {
            if key_needs_grant(key) || (key == STACK_LABEL && value != self.stack) {
                self.need(GrantKind::Label, key);
            }
        }
    }

    /// Requires a grant for a label that makes an admin's rule select the service. Another
    /// deployer's rule needs none, because it does not select a later label: see
    /// [`Service::unselected`].
    fn trusted_labels(&mut self, labels: &Labels, before: Option<&Labels>) {
        let store = self.store;
        let is_deployers = |id: ServiceId| match store.services.get(&id) {
            Some(service) => store.is_deployers(service),
            None => store.removed_services.get(&id).is_some_and(|it| it.abandoned.is_some()),
        };
        let newly_selecting = |(id, peer): &(Option<ServiceId>, RulePeer)| {
            let RulePeer::Label(key, wanted) = peer else { return None };
            let selects = |labels: &Labels| {
                labels.get(key).is_some_and(|value| wanted.as_ref().is_none_or(|it| it == value))
            };
            let is_new = key != STACK_LABEL && selects(labels) && !before.is_some_and(selects);
            (is_new && !id.is_some_and(is_deployers)).then(|| key.clone())
        };
        for key in Vec::from_iter(self.trusted.iter().filter_map(newly_selecting)) {
            self.need(GrantKind::Label, &key);
        }
    }

    /// Requires a grant to publish port 2375, port 2376, or any port below 1024 except 80 and 443.
    /// On those ports a service could impersonate a node's SSH, DNS or API.
    /// Port 2374 is among them in a cluster whose people log in there.
    fn ports(&mut self, ports: &[PortSpec]) {
        for PortSpec { protocol: _, target: _, published } in ports {
            let is_for_login = *published == 2374 && self.store.logins.provider.is_some();
            if is_for_login || !matches!(published, 0 | 80 | 443 | 1024..=2374 | 2377..) {
                self.need(GrantKind::Port, &published.to_string());
            }
        }
    }

    fn attachment(
        &mut self,
        attachment: &NetworkAttachment,
        hostname: Option<&String>,
    ) -> Result<(), Denial> {
        let NetworkAttachment { network, aliases } = attachment;
        let (store, user) = (self.store, self.user);
        let spec = &store.networks.get(network).ok_or(Denial::Stale)?.spec;
        let is_foreign = !is_own(user, &spec.labels);
        if is_foreign {
            self.need(GrantKind::Network, &spec.name);
        }
        let mut others = store.services.values().filter(|it| !is_own(user, &it.spec.labels));
        if is_foreign || others.any(|it| it.spec.networks.iter().any(|to| to.network == *network)) {
            // The network is shared with other users. An alias with a dot or a wildcard needs a
            // grant, because it would shadow an external DNS name for their services. So does
            // a host name.
            for alias in aliases.iter().filter(|alias| hides_outside_names(alias)).chain(hostname) {
                self.need(GrantKind::Name, alias);
            }
        }
        Ok(())
    }

    fn task(&mut self, task: &TaskSpec) {
        let TaskSpec {
            image,
            runtime,
            command: _,
            args: _,
            env: _,
            dir: _,
            hostname: _,
            labels,
            stop_signal: _,
            stop_grace_period: _,
            restart: _,
            constraints: _,
            force_update: _,
            dns: _,
            resources,
            spread: _,
            max_per_node: _,
            platforms: _,
            container,
            host_ports,
            host_network,
        } = task;
        match runtime {
            Runtime::Process => self.need(GrantKind::HostPrograms, ""),
            // An image id needs a grant: it can select any image on a node, including one that
            // another user pulled.
            Runtime::Oci if ImageId::parse(image).is_some() => self.need(GrantKind::Image, image),
            Runtime::Oci => {}
        }
        let Resources { limits: _, reserved } = resources;
        let ResourceSet { nano_cpus: _, memory_bytes: _, generic } = reserved;
        for kind in generic.keys() {
            self.need(GrantKind::Resource, kind);
        }
        self.need_if(*host_network, GrantKind::HostNetwork);
        self.labels(labels);
        self.ports(host_ports);
        self.container(container);
    }

    fn container(&mut self, container: &Container) {
        let Container {
            user: _,
            groups: _,
            tty: _,
            stdin: _,
            read_only: _,
            init: _,
            hosts: _,
            node_names: _,
            cap_add,
            cap_drop: _,
            // A deployer needs no grant to set sysctls: spec validation accepts only those that are
            // confined to the container's own namespaces.
            sysctls: _,
            ulimits,
            oom_score_adj,
            swap_bytes: _,
            swappiness: _,
            mounts,
            // No client can set these fields. `access::volumes` and `access::tasks` compute them.
            plain_volumes: _,
            deployer_dirs: _,
            secrets: secret_refs,
            health: _,
            privileges,
            host_access,
            reads_api,
            // The API checks all access to images.
            shared_image: _,
            tuning,
            shm_bytes: _,
            log,
            registry_auth: _,
            templates: _,
        } = container;
        for name in cap_add {
            if !FREE_CAPABILITIES.contains(&name.trim_start_matches("CAP_")) {
                self.need(GrantKind::Capability, name);
            }
        }
        let outranks_daemons =
            *oom_score_adj < 0 || ulimits.contains_key("rtprio") || ulimits.contains_key("nice");
        let loosened = Privileges { no_new_privileges: false, ..privileges.clone() };
        let is_loose = loosened != Privileges::default() || !tuning.is_default();
        self.need_if(outranks_daemons || is_loose, GrantKind::Privileged);
        self.host_access(host_access);
        if *reads_api {
            self.need(GrantKind::Label, API_LABEL);
        }
        for mount in mounts {
            self.mount(mount);
        }
        for reference in secret_refs {
            // Checking by id is enough: the store refuses a reference whose name or kind does not
            // match the object with that id.
            if !self.store.secrets.get(&reference.id).is_some_and(|it| may_use(self.user, it)) {
                self.need(secret_grant(reference.kind), &reference.name);
            }
        }
        match log.as_ref().map(|log| (log.name.as_str(), &log.options)) {
            Some(("", options)) if has_only(options, FREE_LOG_OPTIONS) => {}
            Some(("", _)) => self.need(GrantKind::LogDriver, "*"),
            Some((name, _)) if !FREE_LOG_DRIVERS.contains(&name) => {
                self.need(GrantKind::LogDriver, name);
            }
            _ => {}
        }
    }

    fn host_access(&mut self, access: &HostAccess) {
        for device in &access.devices {
            self.need(GrantKind::Device, device.source());
        }
        let rest = HostAccess { devices: Vec::new(), ..access.clone() };
        self.need_if(!rest.is_default(), GrantKind::Privileged);
    }

    fn mount(&mut self, mount: &Mount) {
        let Mount { target: _, read_only, source } = mount;
        match source {
            MountSource::Bind {
                path,
                propagation,
                non_recursive: _,
                writable_below,
                create: _,
            } => {
                // A mount that propagates from the node is writable even below a read-only one.
                let is_private =
                    matches!(propagation.as_deref(), None | Some("private" | "rprivate"));
                let writes = !read_only || *writable_below || !is_private;
                self.need(if writes { GrantKind::Bind } else { GrantKind::BindReadOnly }, path);
            }
            MountSource::Volume { name, no_copy: _, subpath: _, driver, options, labels: _ } => {
                let is_local = matches!(driver.as_deref(), None | Some("" | "local"));
                self.need_if(!is_local || !options.is_empty(), GrantKind::VolumeOptions);
                if let Some(name) = name {
                    self.volume(name);
                }
            }
            MountSource::Tmpfs { size_bytes: _, mode: _, options: _ } => {}
        }
    }

    /// Checks that the deployer may mount the named volume.
    ///
    /// If an admin assigned the stack to the deployer, its existing volumes are allowed. If the
    /// deployer chose the stack's name, a volume must be new when the deployer first uses it: an
    /// existing one could be left over from a removed stack or Compose project of the same name.
    fn volume(&mut self, name: &str) {
        let User { rights, owns, .. } = self.user;
        let is_assigned = rights.stacks.contains(self.stack);
        let is_owned = owns.get(self.stack).is_some_and(|volumes| volumes.contains(name));
        // A node's privileged builder trusts its volume, which may not exist yet.
        let is_builders = name.starts_with("buildx_buildkit_");
        if is_builders || !self.has_name(name) || (!is_assigned && name.contains("{{")) {
            self.need(GrantKind::Volume, name);
        } else if !is_assigned && !is_owned && !rights.allow(&GrantKind::Volume.of(name)) {
            self.new_volumes.insert(name.to_owned());
        }
    }
}

/// Whether a value has a template whose expansion the deployer controls, such as one that inserts a
/// label's value.
pub(super) fn is_steerable(value: &str) -> bool {
    const FIXED: [&str; 4] = [".Task.Slot", ".Task.ID", ".Node.ID", ".Node.Hostname"];
    let mut actions = value.split("{{").skip(1).map(|rest| rest.split_once("}}"));
    actions.any(|action| action.is_none_or(|(action, _)| !FIXED.contains(&action.trim())))
}

fn has_only(options: &Labels, allowed: &[&str]) -> bool {
    options.keys().all(|key| allowed.contains(&key.as_str()))
}

/// Whether a network policy rule's peer names this stack, or one of its services.
fn names_stack(peer: &RulePeer, stack: &str) -> bool {
    match peer {
        RulePeer::Stack(name) => name == stack,
        RulePeer::Label(key, Some(name)) => key == STACK_LABEL && name == stack,
        RulePeer::Service(name) => {
            has_prefix(&name.to_ascii_lowercase(), &stack.to_ascii_lowercase())
        }
        _ => false,
    }
}
