//! The plan of an import: what moves, what differs here, and what is missing. mesh itself is asked
//! whether it would accept each network and service.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use anyhow::{Result, anyhow};
use http::StatusCode;
use serde_json::{Value, json};
use tokio::{task::JoinSet, time::timeout};

use super::{
    findings::{
        self, Finding,
        Verdict::{Differs, Missing, Moves},
    },
    groups::{Group, groups},
    inventory::{Inventory, Named, list, text},
    options::Options,
    spec::{self, Service},
};
use crate::{
    client::{Client, Refused, is_final},
    login,
    output::Table,
};

const REGISTRY_TIMEOUT: Duration = Duration::from_secs(15);
const COLUMNS: &[(&str, &str)] =
    &[("PLAN", "Plan"), ("KIND", "Kind"), ("NAME", "Name"), ("DETAILS", "Details")];

pub(super) struct Plan<'a> {
    pub(super) options: &'a Options,
    pub(super) swarm: Inventory,
    pub(super) mesh: Inventory,
    /// All groups, or the one that a flag names.
    pub(super) groups: Vec<Group>,
    /// The jobs of those groups, which stay behind.
    jobs: Vec<Service>,
    /// The volumes that only those jobs use, each with its stack.
    job_volumes: Vec<(String, String)>,
    pub(super) findings: BTreeSet<Finding>,
    /// The requests for the networks that mesh lacks.
    pub(super) networks: Vec<Value>,
    /// The images that a registry gives to mesh.
    pub(super) pulled: BTreeSet<String>,
}

impl<'a> Plan<'a> {
    pub(super) async fn make(
        options: &'a Options,
        swarm: Inventory,
        mesh: Inventory,
    ) -> Result<Self> {
        let services = swarm.services.values().map(|service| Service::new(service, &swarm));
        let (mut jobs, services): (Vec<_>, Vec<_>) =
            services.collect::<Result<Vec<_>>>()?.into_iter().partition(|it| it.is_job);
        let taken = BTreeSet::from_iter(services.iter().flat_map(Service::volumes));
        let mut groups = groups(services);
        if let Some(name) = options.cut_over.as_ref().or(options.undo.as_ref()) {
            let find = |kind| groups.iter().position(|group| group.has(kind, name));
            let found = find("stack").or_else(|| find("service")).ok_or_else(|| {
                let all = Vec::from_iter(groups.iter().map(|group| &*group.name)).join(", ");
                anyhow!("the Swarm has no group {name}: choose among {all}")
            })?;
            groups = vec![groups.swap_remove(found)];
            jobs.retain(|job| job.stack().is_some_and(|stack| groups[0].has("stack", stack)));
        }
        let of_job = |job: &Service| {
            Vec::from_iter(job.volumes().filter_map(|it| Some((it, job.stack()?.to_owned()))))
        };
        let job_volumes =
            jobs.iter().flat_map(of_job).filter(|it| !taken.contains(&it.0)).collect();
        let (findings, networks, pulled) = Default::default();
        let mut plan =
            Self { options, swarm, mesh, groups, jobs, job_volumes, findings, networks, pulled };
        if options.undo.is_none() {
            plan.compare().await?;
            plan.check_networks().await?;
            plan.check_images().await?;
        }
        Ok(plan)
    }

    /// The objects of one kind that this run is about.
    pub(super) fn chosen<'b>(
        &self,
        kind: &'static str,
        all: &'b Named,
    ) -> Vec<(&'b String, &'b Value)> {
        let is_used = |name| self.groups.iter().any(|group| group.has(kind, name));
        all.iter().filter(|(name, _)| self.options.cut_over.is_none() || is_used(*name)).collect()
    }

    pub(super) fn services(&self) -> impl Iterator<Item = &Service> {
        self.groups.iter().flat_map(|group| &group.services)
    }

    pub(super) fn runs_here(&self, service: &Service) -> bool {
        self.mesh.services.get(&service.name).is_some_and(|it| !spec::is_stopped(&it["Spec"]))
    }

    /// The sources of the volumes that have yet to move.
    pub(super) fn volumes(&self) -> Vec<String> {
        self.volumes_of(self.services().filter(|service| !self.runs_here(service)))
    }

    /// The sources of the volumes that move with `services`.
    pub(super) fn volumes_of<'b>(
        &self,
        services: impl Iterator<Item = &'b Service>,
    ) -> Vec<String> {
        let mut sources = BTreeSet::new();
        for service in services {
            let of_jobs = self
                .job_volumes
                .iter()
                .filter(|(_, stack)| service.stack() == Some(stack.as_str()));
            sources.extend(of_jobs.map(|(source, _)| source.clone()));
            sources.extend(service.volumes());
        }
        Vec::from_iter(sources)
    }

    pub(super) fn has_moved(&self, group: &Group) -> bool {
        group.services.iter().all(|service| {
            service.stopped_since.is_some()
                && self.runs_here(service)
                && !self.is_premature(service)
        })
    }

    fn is_premature(&self, service: &Service) -> bool {
        self.mesh
            .services
            .get(&service.name)
            .is_some_and(|here| service.is_premature(&here["Spec"]))
    }

    pub(super) fn is_missing(&self, kind: &str, name: &str) -> bool {
        self.findings
            .iter()
            .any(|it| it.verdict == Missing && (it.object.0, &*it.object.1) == (kind, name))
    }

    pub(super) fn is_blocked(&self, group: &Group) -> bool {
        group.objects.iter().any(|(kind, name)| self.is_missing(kind, name))
    }

    /// The user's login for an image's registry, if services are to get it.
    pub(super) fn login(&self, image: &str) -> Result<Option<String>> {
        self.options.with_registry_auth.then(|| login::header(image)).transpose()
    }

    pub(super) fn client_for(&self, image: &str) -> Result<Client> {
        let client = &self.mesh.client;
        Ok(self.login(image)?.map_or_else(|| client.clone(), |it| client.with_credentials(it)))
    }

    /// Why mesh would refuse an object.
    async fn refusal(&self, kind: &str, request: &Value) -> Result<Option<String>> {
        match self.mesh.client.post_unit(&format!("/mesh/{kind}s/check"), Some(request)).await {
            Err(error) if is_final(&error) => Ok(Some(error.downcast::<Refused>()?.message)),
            checked => checked.map(|()| None),
        }
    }

    async fn compare(&mut self) -> Result<()> {
        let (swarm, mesh) = (&self.swarm, &self.mesh);
        let mut found =
            Vec::from_iter(swarm.nodes.keys().flat_map(|it| findings::of_node(it, swarm, mesh)));
        for (name, secret) in self.chosen("secret", &swarm.secrets) {
            found.push(findings::of_secret(name, secret, swarm, mesh));
        }
        for (name, config) in self.chosen("config", &swarm.configs) {
            found.push(findings::of_config(name, config, mesh));
        }
        let why = "stays behind, since it would run again here: deploy it when it is due";
        found.extend(self.jobs.iter().map(|job| Differs.on("job", &job.name, why)));
        for group in &self.groups {
            if group.services.iter().any(|service| service.stopped_since.is_none()) {
                let why =
                    "are deleted with the Swarm's tasks: save them with `docker service logs`";
                found.push(Differs.on("logs", &group.name, why));
            }
        }
        let advice = list(&mesh.info["Warnings"]).iter().map(text);
        found.extend(advice.map(|advice| Differs.on("node", text(&mesh.info["Name"]), advice)));
        for service in self.services() {
            if self.runs_here(service) {
                let name = &service.name;
                if service.stopped_since.is_none() {
                    let why = "runs both there and here: remove one of the two";
                    found.push(Missing.on("service", name, why));
                } else if self.is_premature(service) {
                    let why = format!(
                        "was started here before its cut-over had ended, and may lack its data: \
                         run `meshctl service rm {name}`, which keeps named volumes"
                    );
                    found.push(Missing.on("service", name, why));
                }
                continue;
            }
            found.extend(findings::of_service(service, swarm, mesh));
            // What the service refers to does not exist yet, and has rows of its own.
            let mut alone = service.translated(swarm, mesh);
            let task = &mut alone["TaskTemplate"];
            ["Secrets", "Configs"]
                .iter()
                .for_each(|field| task["ContainerSpec"][field] = json!([]));
            if let Some(networks) = task["Networks"].as_array_mut() {
                networks.retain(|it| {
                    it["Target"] == mesh_api::HOST_NETWORK || it.get("DriverOpts").is_some()
                });
            }
            let refusal = self.refusal("service", &alone).await?;
            found.extend(refusal.map(|why| Missing.on("service", &service.name, why)));
        }
        self.findings.extend(found);
        Ok(())
    }

    async fn check_networks(&mut self) -> Result<()> {
        for (name, network) in self.chosen("network", &self.swarm.networks) {
            if name == mesh_api::HOST_NETWORK {
                continue;
            }
            if self.mesh.networks.contains_key(name) {
                self.findings.insert(Moves.on("network", name, "exists here"));
                continue;
            }
            let fields =
                ["Name", "Driver", "Internal", "Attachable", "EnableIPv6", "Labels", "Options"];
            let mut free = Value::from_iter(fields.map(|field| (field, network[field].clone())));
            if let Some(options) = free["Options"].as_object_mut() {
                options.remove("com.docker.network.driver.overlay.vxlanid_list");
            }
            if let Some(why) = self.refusal("network", &free).await? {
                let why = format!("{why}; or create an overlay of this name here");
                self.findings.insert(Missing.on("network", name, why));
                continue;
            }
            if free["Options"].get("encrypted").is_none() {
                self.findings.insert(Differs.on("network", name, "is encrypted here"));
            }
            if free["Attachable"] == true {
                self.findings.insert(Differs.on(
                    "network",
                    name,
                    "any containers on it stay behind",
                ));
            }
            // A subnet is kept where it can be, since allow lists may name it. Such networks come
            // first, so that no other takes their subnet.
            let mut same = free.clone();
            same["IPAM"] = network["IPAM"].clone();
            let (finding, place, request) = match self.refusal("network", &same).await? {
                None => {
                    (Moves.on("network", name, text(&same["IPAM"]["Config"][0]["Subnet"])), 0, same)
                }
                Some(why) => (
                    Differs.on("network", name, format!("gets another subnet: {why}")),
                    self.networks.len(),
                    free,
                ),
            };
            self.findings.insert(finding);
            self.networks.insert(place, request);
        }
        Ok(())
    }

    async fn check_images(&mut self) -> Result<()> {
        let mut lookups = JoinSet::new();
        let waiting = self.services().filter(|service| !self.runs_here(service));
        for (image, name) in
            BTreeMap::from_iter(waiting.map(|it| (it.image().to_owned(), it.shared_name())))
        {
            let (client, path) = (self.client_for(&image)?, format!("/distribution/{image}/json"));
            lookups.spawn(async move {
                (image, name, timeout(REGISTRY_TIMEOUT, client.get::<Value>(&path)).await)
            });
        }
        for (image, name, answer) in lookups.join_all().await {
            let is_denied = |it: &Refused| it.status == StatusCode::UNAUTHORIZED;
            self.findings.insert(match answer {
                Ok(Ok(found)) if found["Shared"] != true => {
                    let name = image.split('@').next().unwrap_or_default();
                    let finding = Moves.on("image", name, "from its registry");
                    self.pulled.insert(image);
                    finding
                }
                Ok(Err(error)) if error.downcast_ref().is_some_and(is_denied) => {
                    let text = "is copied and shared; if it needs a login, which is not read, run \
                                `meshctl login` and add --with-registry-auth";
                    Differs.on("image", &name, text)
                }
                _ => Moves.on("image", &name, "is copied and shared, since no registry gives it"),
            });
        }
        Ok(())
    }

    pub(super) fn print(&self) -> Result<()> {
        let mut table = Table::new(COLUMNS);
        let mut row = |cells: [&str; 4]| table.row(cells.map(str::to_owned).into());
        for group in &self.groups {
            let state = match () {
                () if self.has_moved(group) => "moved",
                () if group.services.iter().any(|it| it.stopped_since.is_some()) => "unfinished",
                () if self.is_blocked(group) => "waits",
                () => "moves",
            };
            row([state, "group", &group.name, &group.names("service").join(", ")]);
        }
        for Finding { verdict, object: (kind, name), text } in &self.findings {
            row([&format!("{verdict:?}").to_lowercase(), kind, name, text]);
        }
        table.print(&self.options.format)
    }
}
