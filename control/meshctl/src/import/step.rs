//! The part of a cut-over that runs on each node, between the two daemons of that machine.

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs, io,
    path::Path,
};

use anyhow::{Context as _, Result, bail, ensure};
use http::Method;
use http_body_util::BodyExt as _;
use mesh_types::error_chain;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{
    inventory::{self, container_name, id, list, text},
    left_behind::Stock,
    spec::names_volume,
    volume::{self, Pair},
};
use crate::{
    client::{Client, NO_BODY, escape},
    image::{size, split, transfer},
    output::{note, verbatim},
};

/// The variable that has the [`Step`]. It may hold logins, which arguments would show to all users.
pub(super) const VARIABLE: &str = "MESH_IMPORT_STEP";
/// The length of the names that Docker makes up for volumes.
const ANONYMOUS_LENGTH: usize = 64;
const SERVICE_ID: &str = "com.docker.swarm.service.id";

#[derive(Serialize, Deserialize)]
pub(super) struct Step {
    pub(super) node: String,
    pub(super) docker: String,
    pub(super) swarm_node: String,
    /// The sources of the services' named volumes.
    pub(super) volumes: Vec<String>,
    pub(super) action: Action,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) enum Action {
    /// Reports what the plan needs to know, and changes nothing.
    Survey {
        images: BTreeSet<String>,
    },
    /// Does all that can be done, and finds all that can be found, while the services run.
    Prepare {
        services: BTreeSet<String>,
        images: Vec<Image>,
        leaves_anonymous: bool,
    },
    Copy,
    /// Fails if going back would lose data.
    Compare,
    /// Fails if [`Self::CopyBack`] would.
    CheckCopyBack,
    /// Keeps mesh's anonymous volumes, and finds the containers that would hinder a copy.
    PrepareUndo {
        /// The services' ids on both sides.
        services: BTreeSet<String>,
        copies: bool,
        leaves_anonymous: bool,
    },
    CopyBack,
    HandBack,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Image {
    pub(super) reference: String,
    /// Whether a registry has it.
    pub(super) pulls: bool,
    /// The name to give to a copy of Docker's image.
    pub(super) name: String,
    pub(super) login: Option<String>,
    /// The nodes that need it. If there are none, any node that has it copies it.
    pub(super) nodes: BTreeSet<String>,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Report {
    /// The ids of the images that were found or copied, by their references.
    pub(super) images: BTreeMap<String, String>,
    /// Docker's volumes, each with its driver and its size.
    pub(super) volumes: BTreeMap<String, (String, u64)>,
    /// The services that have an anonymous volume, each with its path.
    pub(super) anonymous: Vec<(String, String)>,
    pub(super) free_bytes: u64,
    /// Only a survey has it.
    pub(super) stock: Option<Stock>,
}

pub(super) async fn run() -> Result<()> {
    let step = env::var(VARIABLE).context("only `meshctl import swarm` runs this command")?;
    let result = Node::run(serde_json::from_str(&step)?).await;
    verbatim(json!(result.map_err(|error| error_chain(&error))).to_string())
}

struct Node {
    step: Step,
    docker: Client,
    mesh: Client,
}

fn directory(volume: &Value) -> &Path {
    Path::new(text(&volume["Mountpoint"]))
}

fn is_empty(directory: &str) -> bool {
    fs::read_dir(directory).is_ok_and(|mut entries| entries.next().is_none())
}

/// Whether a volume mounts another file system, which both daemons then see.
fn is_mounted(volume: &Value) -> bool {
    volume["Options"].get("device").is_some()
}

/// Fails if a container may write to a volume, unless it belongs to one of `services`.
async fn ensure_idle(daemon: &Client, volume: &str, services: &BTreeSet<String>) -> Result<()> {
    for container in daemon.get::<Vec<Value>>("/containers/json").await? {
        let writes =
            list(&container["Mounts"]).iter().any(|it| it["Name"] == volume && it["RW"] == true);
        if writes && !services.contains(text(&container["Labels"][SERVICE_ID])) {
            let name = container_name(&container);
            bail!("container {name} at {} writes to it: stop that container", daemon.host());
        }
    }
    Ok(())
}

/// Returns the volume with the name of `original`, and first creates it if `daemon` has none.
async fn counterpart(daemon: &Client, original: &Value) -> Result<Value> {
    let options = is_mounted(original).then(|| &original["Options"]);
    let request = json!({"Name": original["Name"], "Driver": original["Driver"],
        "Labels": original["Labels"], "DriverOpts": options});
    let volume: Value = daemon.post("/volumes/create", Some(&request)).await?;
    let is_alike = volume["Options"]["device"] == original["Options"]["device"];
    ensure!(is_alike, "it has other options at {}: remove it there", daemon.host());
    Ok(volume)
}

impl Node {
    async fn run(step: Step) -> Result<Report> {
        let flag = format!("--from-node {}=URL", step.node);
        let (docker, swarm_node) = inventory::connect(&step.docker, &flag).await?;
        ensure!(
            swarm_node == step.swarm_node,
            "{} is another node's Docker: use {flag}",
            step.docker
        );
        let socket = env::var("MESH_NODE_SOCKET").context("MESH_NODE_SOCKET is not set")?;
        let node = Self { step, docker, mesh: Client::new(Some(&format!("unix://{socket}")))? };
        let (mut report, mut needed, mut errors) = (Report::default(), 0, Vec::new());
        let is_forward = node.is_forward();
        let all: Value = node.source().get("/volumes").await?;
        for volume in list(&all["Volumes"]).iter().filter(|it| node.is_named(text(&it["Name"]))) {
            let (name, driver) = (text(&volume["Name"]), text(&volume["Driver"]));
            let is_plain = driver == "local" && !is_mounted(volume);
            let bytes = if is_plain { volume::bytes(directory(volume))? } else { 0 };
            let done = match node.step.action {
                Action::Survey { .. } => Ok(()),
                _ if is_forward => node.forward(volume, bytes, &mut needed).await,
                _ => node.back(volume, &mut needed).await,
            };
            errors.extend(done.err().map(|it| format!("volume {name}: {}", error_chain(&it))));
            report.volumes.insert(name.to_owned(), (driver.to_owned(), bytes));
        }
        ensure!(errors.is_empty(), errors.join("; "));
        if let Action::Prepare { services, images, leaves_anonymous } = &node.step.action {
            for image in images {
                let copied = node
                    .fetch(image)
                    .await
                    .with_context(|| format!("image {}", image.reference))?;
                report.images.extend(copied.map(|id| (image.reference.clone(), id)));
            }
            node.keep_anonymous_volumes(services, *leaves_anonymous).await?;
        }
        if let Action::PrepareUndo { services, leaves_anonymous, .. } = &node.step.action {
            node.keep_anonymous_volumes(services, *leaves_anonymous).await?;
        }
        if let Action::Survey { images } = &node.step.action {
            for image in images {
                let found = node.docker.find::<Value>(&format!("/images/{image}/json")).await?;
                report.images.extend(found.map(|found| (image.clone(), id(&found).to_owned())));
            }
            for (container, mount) in node.anonymous_volumes().await? {
                let found = (
                    text(&container["Labels"][SERVICE_ID]).into(),
                    text(&mount["Destination"]).into(),
                );
                report.anonymous.extend((container["State"] == "running").then_some(found));
            }
            report.stock = Some(node.stock(list(&all["Volumes"])).await?);
            let info: Value = node.mesh.get("/info").await?;
            report.free_bytes =
                volume::free_bytes(&Path::new(text(&info["DockerRootDir"])).join("volumes"))?;
        }
        Ok(report)
    }

    async fn stock(&self, volumes: &[Value]) -> Result<Stock> {
        let info: Value = self.docker.get("/info").await?;
        let directory = Path::new(text(&info["DockerRootDir"])).join("volumes");

        let names = volumes.iter().map(|volume| text(&volume["Name"]).to_owned());
        let mut volumes = BTreeSet::from_iter(names);
        for (container, mount) in self.anonymous_volumes().await? {
            if container["State"] == "running" {
                volumes.remove(text(&mount["Name"]));
            }
        }

        let mut containers: Vec<Value> = self.docker.get("/containers/json?all=1").await?;
        containers.retain(|container| container["Labels"].get(SERVICE_ID).is_none());
        Ok(Stock { directory, volumes, containers })
    }

    fn is_forward(&self) -> bool {
        matches!(self.step.action, Action::Survey { .. } | Action::Prepare { .. } | Action::Copy)
    }

    /// The daemon that the services leave.
    fn source(&self) -> &Client {
        if self.is_forward() { &self.docker } else { &self.mesh }
    }

    fn is_named(&self, volume: &str) -> bool {
        self.step.volumes.iter().any(|source| names_volume(source, volume))
    }

    fn say(&self, text: String) {
        note(format!("{}: {text}", self.step.node));
    }

    /// `needed` adds up the sizes of this node's copies.
    async fn forward(&self, there: &Value, bytes: u64, needed: &mut u64) -> Result<()> {
        let (name, here) = (text(&there["Name"]), counterpart(&self.mesh, there).await?);
        if is_mounted(there) {
            return Ok(());
        }
        let pair = Pair::lock(directory(there), directory(&here))?;
        if let Action::Prepare { services, .. } = &self.step.action {
            ensure_idle(&self.docker, name, services).await?;
            if pair.check_copy(directory(there), directory(&here), needed)? {
                ensure_idle(&self.mesh, name, &BTreeSet::new()).await?;
            }
            return Ok(());
        }
        ensure_idle(&self.docker, name, &BTreeSet::new()).await?;
        let is_free = ensure_idle(&self.mesh, name, &BTreeSet::new()).await;
        self.say(format!("copying volume {name} ({})", size(bytes)));
        pair.forward(is_free)?;
        self.say(format!("verified volume {name}"));
        Ok(())
    }

    async fn back(&self, here: &Value, needed: &mut u64) -> Result<()> {
        if is_mounted(here) {
            return Ok(());
        }
        let (name, there) = (text(&here["Name"]), counterpart(&self.docker, here).await?);
        let pair = Pair::lock(directory(&there), directory(here))?;
        match &self.step.action {
            Action::PrepareUndo { copies: false, .. } => return Ok(()),
            Action::PrepareUndo { services, .. } => {
                ensure_idle(&self.mesh, name, services).await?;
                return ensure_idle(&self.docker, name, services).await;
            }
            Action::HandBack => return pair.hand_back(),
            Action::CheckCopyBack => {
                return pair.check_copy(directory(here), directory(&there), needed).map(drop);
            }
            Action::CopyBack => ensure_idle(&self.mesh, name, &BTreeSet::new()).await?,
            _ => return pair.check_back(),
        }
        self.say(format!("copying volume {name} back"));
        if let Some(old) = pair.back(ensure_idle(&self.docker, name, &BTreeSet::new()).await)? {
            self.say(format!(
                "verified volume {name}; Docker's old files are in {}",
                old.display()
            ));
        } else {
            self.say(format!("volume {name} has nothing new"));
        }
        Ok(())
    }

    /// The tasks' anonymous volumes, each as a container and its mount. Empty ones count too,
    /// since a program such as Redis writes only when it stops.
    async fn anonymous_volumes(&self) -> Result<Vec<(Value, Value)>> {
        let mut found = Vec::new();
        for container in self.source().get::<Vec<Value>>("/containers/json?all=1").await? {
            let is_task = container["Labels"].get(SERVICE_ID).is_some();
            for mount in
                list(&container["Mounts"]).iter().filter(|it| is_task && it["Driver"] == "local")
            {
                let name = text(&mount["Name"]);
                if !self.is_named(name) && name.len() == ANONYMOUS_LENGTH {
                    found.push((container.clone(), mount.clone()));
                }
            }
        }
        Ok(found)
    }

    /// A task's anonymous volumes are deleted with the task, unless another container has them.
    async fn keep_anonymous_volumes(
        &self,
        services: &BTreeSet<String>,
        leaves: bool,
    ) -> Result<()> {
        let mut all = self.anonymous_volumes().await?;
        all.retain(|(container, _)| services.contains(text(&container["Labels"][SERVICE_ID])));
        for (container, mount) in all {
            let task = container_name(&container);
            let (name, target) = (text(&mount["Name"]), text(&mount["Destination"]));
            // The way back is not barred by a volume to which nothing was written since.
            let is_unused = !self.is_forward() && is_empty(text(&mount["Source"]));
            ensure!(
                leaves || is_unused || container["State"] != "running",
                "{task} has an anonymous volume at {target}, and a new task starts without \
                 it: copy it to a named volume, or use --leave-anonymous-volumes"
            );
            let keeper = format!("mesh-import-keeps-{name}");
            if self.source().find::<Value>(&format!("/containers/{keeper}/json")).await?.is_none() {
                let request = json!({"Image": container["ImageID"], "Entrypoint": ["true"],
                    "HostConfig": {"Binds": [format!("{name}:{target}")]}});
                let path = format!("/containers/create?name={keeper}");
                self.source().post_unit(&path, Some(&request)).await?;
            }
            let side = if self.is_forward() { "Docker" } else { "mesh" };
            self.say(format!("{target} of {task} stays in {side}'s volume {name}"));
        }
        Ok(())
    }

    /// Returns the image's id if it is a copy of Docker's.
    async fn fetch(&self, image: &Image) -> Result<Option<String>> {
        let (Self { docker, mesh, step }, Image { reference, name, nodes, .. }) = (self, image);
        let inspect = format!("/images/{reference}/json");
        let is_due = nodes.is_empty() || nodes.contains(&step.node);
        let Some(original) = docker.find::<Value>(&inspect).await?.filter(|_| is_due) else {
            return Ok(None);
        };
        if image.pulls {
            self.say(format!("pulling image {name}"));
            let (repository, tag) = split(reference);
            let path =
                format!("/images/create?fromImage={}&tag={}", escape(repository), escape(tag));
            let mesh = mesh.with_credentials(image.login.clone().unwrap_or_default());
            let progress = mesh.transfer(Method::POST, &path, transfer::empty_body()).await?;
            transfer::follow(progress, true).await?;
            if mesh.get::<Value>(&inspect).await?["RootFS"]["Layers"]
                == original["RootFS"]["Layers"]
            {
                return Ok(None);
            }
            self.say(format!("the registry has another {name} by now, so Docker's is shared"));
        }
        let mut copy = id(&original).to_owned();
        if mesh.find::<Value>(&format!("/images/{copy}/json")).await?.is_none() {
            self.say(format!("copying image {name}"));
            let archive = docker.stream(&format!("/images/{copy}/get")).await?;
            let loaded =
                transfer::load_body(mesh, archive.map_err(io::Error::other).boxed_unsync(), true);
            copy = loaded.await?.pop().context("Docker's archive is empty")?;
        }
        // mesh has verified each layer against these digests.
        let copy: Value = mesh.get(&format!("/images/{copy}/json")).await?;
        ensure!(
            copy["RootFS"]["Layers"] == original["RootFS"]["Layers"],
            "its copy has other layers"
        );
        mesh.post_unit(&format!("/images/{}/tag?repo={}", id(&copy), escape(name)), NO_BODY)
            .await?;
        Ok(Some(id(&copy).to_owned()))
    }
}
