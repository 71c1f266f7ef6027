//! A cluster's objects, as Docker's API shows them. They stay JSON, so that fields which mesh does
//! not know are written back to the Swarm as they were.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use anyhow::{Context as _, Result, anyhow, ensure};
use mesh_types::label_keys::IMPORT_HELPER_LABEL;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::slots::{self, Slots};
use crate::client::{Client, escape, filter_query};

/// The label of what an import needs only while it runs.
pub(super) const TEMPORARY: &str = IMPORT_HELPER_LABEL;

/// Objects by name.
pub(super) type Named = BTreeMap<String, Value>;

pub(super) struct Inventory {
    pub(super) client: Client,
    pub(super) info: Value,
    pub(super) nodes: Named,
    pub(super) networks: Named,
    pub(super) secrets: Named,
    pub(super) configs: Named,
    pub(super) services: Named,
    pub(super) tasks: Vec<Value>,
}

pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub(super) fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Networks have `Id`, and all other objects `ID`.
pub(super) fn id(object: &Value) -> &str {
    text(object.get("ID").unwrap_or(&object["Id"]))
}

pub(super) fn container_name(container: &Value) -> &str {
    text(&container["Names"][0]).trim_start_matches('/')
}

pub(super) fn name_of<'a>(objects: &'a Named, wanted: &str) -> Option<&'a str> {
    objects.iter().find(|(_, object)| id(object) == wanted).map(|(name, _)| name.as_str())
}

/// Connects to Docker on this machine, and returns its node's id too. `flag` names another socket.
pub(super) async fn connect(url: &str, flag: &str) -> Result<(Client, String)> {
    let docker = Client::of_docker(url)?;
    docker.socket()?;
    let version: Value = docker.get("/version").await.map_err(|error| {
        anyhow!(
            "cannot reach Docker at {url} ({}): name its socket with {flag}",
            error.root_cause()
        )
    })?;
    ensure!(
        version["Platform"]["Name"] != "mesh",
        "{url} is meshd: name Docker's socket with {flag}"
    );
    let info: Value = docker.get("/info").await?;
    Ok((docker, text(&info["Swarm"]["NodeID"]).to_owned()))
}

pub(super) async fn filtered(client: &Client, path: &str, filter: String) -> Result<Vec<Value>> {
    client.get(&format!("{path}?{}", filter_query(&[filter])?)).await
}

/// Repeats `attempt` until it succeeds. After `seconds` its error is returned.
pub(super) async fn retry<T>(
    seconds: u32,
    mut attempt: impl AsyncFnMut() -> Result<T>,
) -> Result<T> {
    let deadline = Instant::now() + Duration::from_secs(seconds.into());
    loop {
        match attempt().await {
            Err(_) if Instant::now() < deadline => sleep(Duration::from_millis(200)).await,
            result => return result.with_context(|| format!("after {seconds} s")),
        }
    }
}

pub(super) fn is_ready(node: &Value) -> bool {
    node["Status"]["State"] == "ready"
}

pub(super) fn is_active(node: &Value) -> bool {
    is_ready(node) && node["Spec"]["Availability"] == "active"
}

pub(super) fn has_ended(task: &Value) -> bool {
    let ended = ["complete", "shutdown", "failed", "rejected", "remove", "orphaned"];
    ended.contains(&text(&task["Status"]["State"]))
}

impl Inventory {
    pub(super) fn tasks_of(&self, service: &Value) -> impl Iterator<Item = &Value> + Clone {
        self.tasks.iter().filter(|task| task["ServiceID"] == id(service))
    }

    /// A node that does not answer, and may still run a task of the service with this name.
    pub(super) fn silent_node_of(&self, service: &str) -> Option<&str> {
        let live = self.tasks_of(self.services.get(service)?).filter(|task| !has_ended(task));
        let mut nodes = live.filter_map(|task| name_of(&self.nodes, text(&task["NodeID"])));
        nodes.find(|node| !self.nodes.get(*node).is_some_and(is_ready))
    }

    pub(super) async fn read(client: &Client) -> Result<Self> {
        let named = async |path, name| {
            let mut all: Vec<Value> = client.get(path).await?;
            all.retain(|it| it.get("Spec").unwrap_or(it)["Labels"].get(TEMPORARY).is_none());
            all.retain(|it| it["Scope"] != "local" && it["Ingress"] != true);
            // A machine that has joined twice is listed twice, and the later entry stays.
            all.sort_by_key(is_ready);
            let name = |object: &Value| object.pointer(name).map_or("", text).to_owned();
            let mut named = Named::new();
            for (name, object) in all.into_iter().map(|object| (name(&object), object)) {
                let is_twice = named.insert(name.clone(), object).as_ref().is_some_and(is_ready);
                ensure!(!is_twice, "two nodes are named {name}: give each its own host name");
            }
            Ok(named)
        };
        let mut this = Self {
            client: client.clone(),
            info: client.get("/info").await?,
            nodes: named("/nodes", "/Description/Hostname").await?,
            networks: named("/networks", "/Name").await?,
            secrets: named("/secrets", "/Spec/Name").await?,
            configs: named("/configs", "/Spec/Name").await?,
            services: named("/services", "/Spec/Name").await?,
            tasks: client.get("/tasks").await?,
        };
        // Services may be on `host` and `bridge` under ids that the list lacks.
        let specs = this.services.values().map(|service| &service["Spec"]);
        let joined = specs.flat_map(|it| [&it["Networks"], &it["TaskTemplate"]["Networks"]]);
        for target in BTreeSet::from_iter(joined.flat_map(list).map(|it| text(&it["Target"]))) {
            if name_of(&this.networks, target).is_none() {
                let mut network: Value =
                    client.get(&format!("/networks/{}", escape(target))).await?;
                network["Id"] = target.into();
                this.networks.insert(text(&network["Name"]).to_owned(), network);
            }
        }
        Ok(this)
    }

    /// The nodes on which a service's replicas run, or last ran.
    pub(super) fn nodes_of(&self, service: &Value) -> BTreeSet<String> {
        self.places_of(service).into_iter().map(|(_, node)| node).collect()
    }

    /// A global service has no slots.
    pub(super) fn slots_of(&self, service: &Value) -> Slots {
        self.places_of(service).into_iter().filter(|(slot, _)| *slot > 0).collect()
    }

    fn places_of(&self, service: &Value) -> Vec<(u64, String)> {
        let replicas = service["Spec"]["Mode"]["Replicated"]["Replicas"].as_u64();
        let place = |task: &Value| {
            let node = name_of(&self.nodes, text(&task["NodeID"]))?;
            Some((task["Slot"].as_u64().unwrap_or(0), node.to_owned()))
        };
        slots::last_tasks(self.tasks_of(service), replicas).into_iter().filter_map(place).collect()
    }
}
