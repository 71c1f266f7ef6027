//! Manages this machine's container images, on behalf of both tasks and API clients.

use std::{
    collections::BTreeMap,
    path::Path,
    sync::{Arc, Weak},
    time::Duration,
};

use anyhow::{Context, Result};
use async_trait::async_trait;
use mesh_executor::{
    Image, ImageHealth, Images,
    contract::{ShimSpec, TaskDir},
};
use mesh_image::{
    Collected, Config, Credentials, Hold, LayerState, Limits, Platform, Progress, PullError,
    Reference, Registry, RegistryConfig, RegistryError, Retention, Store,
};
use mesh_types::{
    Cause, Failure, TaskId, container::Health, error_chain, image_id::ImageId, resources::Bytes,
    spec::TaskSpec, task::TaskAssignment,
};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::{
    sync::watch,
    time::{interval, sleep},
};

use super::shared_images::{self, Sharing};
use crate::{node::base::persist, options::Options};

/// How long to wait for a registry to say whether it has a newer version of an image that this node
/// already has.
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval between garbage collections of images.
const COLLECT_EVERY: Duration = Duration::from_secs(300);
/// How many times an image is pulled for one task, if it keeps being removed before the task can
/// use it.
const PULLS_MAX: usize = 3;

/// The image store and the registry client.
#[derive(Debug)]
pub(crate) struct NodeImages {
    pub(crate) store: Store,
    pub(crate) registry: Arc<Registry>,
    /// For each task, the guards that keep its image from being removed.
    held: Mutex<BTreeMap<TaskId, Vec<Hold>>>,
    /// Fetches shared images, while the node is a member.
    pub(crate) sharing: watch::Sender<Weak<Sharing>>,
}

impl NodeImages {
    /// Opens the image store in the state directory, and protects the images of an earlier daemon's
    /// tasks and services from removal. Garbage collection may start only after that.
    pub(crate) async fn open(options: &Options) -> Result<Self> {
        let registry = Registry::new(&RegistryConfig {
            mirrors: options.registry_mirrors.0.clone(),
            insecure: options.insecure_registries.0.clone(),
            certs_dir: Some(options.registry_certs_dir.clone()),
            proxies: options.proxies(),
            ..RegistryConfig::default()
        })?;
        let (directory, tasks) = (options.images_dir(), options.tasks_dir());
        let days = u64::from(options.image_unused_days);
        let retention = Retention {
            unused: (days > 0).then(|| Duration::from_secs(days * 86_400)),
            free_percent: u8::try_from(options.image_free_percent).unwrap_or(100),
        };
        let open = move || {
            let store = Store::with_rules(&directory, Limits::default(), retention);
            let store = store.context("opening the images")?;
            let held = held(&store, &tasks);
            let held = held.with_context(|| format!("reading {}", tasks.display()))?;
            anyhow::Ok((store, held))
        };
        let (store, held) = tokio::task::spawn_blocking(open).await??;
        // A node outside a cluster has no settings.
        if let Ok(settings) = persist::settings(&options.state_dir) {
            shared_images::reserve(&store, &settings.needed_images);
        }
        tokio::spawn(collect(store.clone()));
        Ok(Self {
            store,
            registry: registry.into(),
            held: Mutex::new(held),
            sharing: watch::Sender::default(),
        })
    }

    /// Returns the image that a task uses. A removed task no longer has one, so the image name in
    /// its spec is looked up among the local images instead.
    pub(crate) fn for_task(&self, task: &TaskAssignment) -> Option<mesh_image::Image> {
        self.held_image(task).or_else(|| self.resolve(&task.spec))
    }

    fn held_image(&self, task: &TaskAssignment) -> Option<mesh_image::Image> {
        let held = self.held.lock().get(&task.id)?.iter().filter_map(Hold::image).collect();
        choose_image(held, self.resolve(&task.spec).as_ref())
    }

    /// Finds the local image that the task's image name or id refers to now.
    fn resolve(&self, task: &TaskSpec) -> Option<mesh_image::Image> {
        let name: Reference = task.image.parse().ok()?;
        if task.container.shared_image {
            return self.store.find(&name.digest()?.hex());
        }
        let by_name = self.store.get(&name);
        by_name.or_else(|| self.store.find(ImageId::parse(&task.image)?.digits()))
    }

    async fn fetch_shared(
        &self,
        task: &TaskAssignment,
        progress: &watch::Sender<String>,
    ) -> Result<mesh_image::Image> {
        if let Some(image) = self.resolve(&task.spec) {
            return Ok(image);
        }
        let sharing = self.sharing.borrow().upgrade().context("this node is in no cluster")?;
        sharing.fetch(task.id, &task.spec.image.parse()?, progress).await
    }

    /// Pulls a task's image, or falls back to the local one.
    async fn pull(
        &self,
        task: &TaskSpec,
        progress: &watch::Sender<String>,
    ) -> Result<mesh_image::Image, Failure> {
        if let Some(id) = ImageId::parse(&task.image) {
            match (self.resolve(task), id) {
                (Some(image), _) if image.id.hex().starts_with(id.digits()) => return Ok(image),
                (_, ImageId::Prefixed(_)) => {
                    let text = format!(
                        "No such image: {}: an id cannot be pulled, and must match exactly one \
                         image of the node. Load the image there, or give its name",
                        task.image
                    );
                    return Err(Failure::new(Cause::ImageNotFound, text));
                }
                (_, ImageId::Bare(_)) => {}
            }
        }
        let reference = task.image.parse::<Reference>();
        let reference = reference.map_err(|error| format!("image `{}`: {error}", task.image))?;
        let credentials = match &task.container.registry_auth {
            Some(auth) => Credentials::from_header(auth.0.as_bytes()),
            None => Ok(Credentials::Anonymous),
        };
        let credentials = credentials.map_err(|error| error.to_string())?;
        let (sender, mut pulled) = watch::channel(Progress::default());
        let platform = Platform::of_this_machine();
        let pull = self.store.pull(&self.registry, &reference, &credentials, &platform, &sender);
        let report_progress = async {
            while pulled.changed().await.is_ok() {
                let text = format!("pulling {}: {}", task.image, summary(&pulled.borrow()));
                progress.send_replace(text);
            }
            std::future::pending::<()>().await;
        };
        // As in Swarm, the local image is used while the registry is unreachable or busy.
        let local = self.store.get(&reference);
        let deadline = async {
            sleep(REGISTRY_TIMEOUT).await;
            let has_answered = !sender.borrow().layers.is_empty();
            if local.is_none() || has_answered {
                std::future::pending::<()>().await;
            }
        };
        let failure = tokio::select! {
            pulled = pull => match pulled {
                Ok(image) => return Ok(image),
                Err(error) => pull_failure(&error),
            },
            () = deadline => format!("no answer within {} s", REGISTRY_TIMEOUT.as_secs()).into(),
            () = report_progress => String::new().into(),
        };
        let Some(local) = local else { return Err(failure) };
        tracing::warn!(
            image = task.image,
            reason = failure.text,
            "cannot pull a newer image; using the local image"
        );
        Ok(local)
    }
}

fn pull_failure(error: &PullError) -> Failure {
    let cause = match error {
        PullError::Registry(RegistryError::NotFound { .. }) => Cause::ImageNotFound,
        PullError::Registry(RegistryError::Denied { .. }) => Cause::ImageDenied,
        _ => Cause::Other,
    };
    let is_offline = matches!(error, PullError::Registry(RegistryError::Unreachable { .. }));
    let hint = if is_offline { " (`meshctl image share` needs no registry)" } else { "" };
    Failure::new(cause, mesh_types::with_sources(error) + hint)
}

/// Protects the images of all tasks under the directory `tasks` from removal, until the returned
/// guards are dropped.
fn held(store: &Store, tasks: &Path) -> std::io::Result<BTreeMap<TaskId, Vec<Hold>>> {
    let mut held = BTreeMap::new();
    let entries = match std::fs::read_dir(tasks) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(held),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        let Some(task) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else {
            continue;
        };
        // Skip a task whose spec cannot be read. It cannot be resumed, so it needs no image.
        let spec = TaskDir::read_json::<ShimSpec>(&TaskDir::new(entry.path()).spec());
        if let Some(container) = spec.ok().flatten().and_then(|spec| spec.container) {
            held.insert(task, store.hold_layers(&container.layers, &format!("task {task}")));
        }
    }
    Ok(held)
}

/// Periodically removes unused images and downloads.
async fn collect(store: Store) {
    let mut next = interval(COLLECT_EVERY);
    loop {
        next.tick().await;
        match store.collect().await {
            Ok(Collected { images: 0, compressed: 0 }) => {}
            Ok(Collected { images, compressed }) => {
                let compressed = Bytes(compressed);
                tracing::info!("removed {images} unused images, and {compressed} of downloads");
            }
            Err(error) => tracing::warn!(%error, "cannot remove unused images"),
        }
    }
}

#[async_trait]
impl Images for NodeImages {
    async fn ensure(
        &self,
        task: &TaskAssignment,
        progress: &watch::Sender<String>,
    ) -> Result<(), Failure> {
        let kind = if task.standalone.is_some() { "container" } else { "task" };
        let holder = format!("{kind} {}", task.name);
        // A standalone container keeps the image that it was created with, so a restart pulls
        // nothing.
        if task.standalone.is_some() && self.held_image(task).is_some() {
            return Ok(());
        }
        for _ in 0..PULLS_MAX {
            let image = if task.spec.container.shared_image {
                let fetched = self.fetch_shared(task, progress).await;
                fetched
                    .map_err(|it| format!("cannot get the shared image: {}", error_chain(&it)))?
            } else {
                self.pull(&task.spec, progress).await?
            };
            // This fails if the image has been removed since the pull. The loop then pulls it
            // again.
            if let Ok(hold) = self.store.hold(image.id, &holder) {
                self.held.lock().insert(task.id, vec![hold]);
                return Ok(());
            }
        }
        Err(format!("{} was removed repeatedly while it was being pulled", task.spec.image).into())
    }

    async fn find(&self, task: &TaskAssignment) -> Result<Image, String> {
        let image = self.held_image(task);
        let image = image.ok_or_else(|| format!("No such image: {}", task.spec.image))?;
        Ok(Image { config: image.config.oci.clone(), layers: image.layers })
    }

    fn id(&self, task: &TaskAssignment) -> Option<String> {
        self.held_image(task).map(|image| image.id.to_string())
    }

    fn ended(&self, task: TaskId) {
        self.held.lock().get(&task).into_iter().flatten().for_each(Hold::ended);
    }

    fn release(&self, task: TaskId) {
        self.held.lock().remove(&task);
    }

    fn health(&self, task: &TaskAssignment) -> ImageHealth {
        self.held_image(task).map(|image| health(&image.config)).unwrap_or_default()
    }
}

/// Chooses a task's image from `held`, the images that are protected from removal on its behalf.
///
/// There can be several, because a restarted daemon protects every image that has the task's
/// layers. `named`, the image that the task's spec names, is preferred.
fn choose_image(
    mut held: Vec<mesh_image::Image>,
    named: Option<&mesh_image::Image>,
) -> Option<mesh_image::Image> {
    let named = held.iter().position(|image| named.is_some_and(|named| named.id == image.id));
    (!held.is_empty()).then(|| held.swap_remove(named.unwrap_or(0)))
}

/// Extracts an image's health check.
fn health(config: &Config) -> ImageHealth {
    // Read `Shell` from the raw JSON. It is a Docker extension to the image format, and only the
    // health check needs it.
    let json: Value = serde_json::from_str(&config.json).unwrap_or_default();
    let shell = json.pointer("/config/Shell").cloned();
    let shell = shell.and_then(|shell| serde_json::from_value(shell).ok()).unwrap_or_default();
    let non_zero = |time: Duration| (!time.is_zero()).then_some(time);
    let check = config.healthcheck.clone().unwrap_or_default();
    let check = Health {
        test: check.test,
        interval: non_zero(check.interval),
        timeout: non_zero(check.timeout),
        retries: (check.retries > 0).then_some(check.retries),
        start_period: non_zero(check.start_period),
        start_interval: non_zero(check.start_interval),
    };
    ImageHealth { check, shell }
}

/// Describes the progress of a pull in one line.
fn summary(progress: &Progress) -> String {
    let (mut complete, mut downloaded, mut size) = (0, 0, 0);
    for layer in &progress.layers {
        match layer.state {
            LayerState::Complete | LayerState::Exists => complete += 1,
            LayerState::Downloading { done, total } => {
                (downloaded, size) = (downloaded + done, size + total)
            }
            LayerState::Waiting | LayerState::Extracting => {}
        }
    }
    let layers = format!("{complete} of {} layers", progress.layers.len());
    match &progress.retry {
        Some(retry) => format!("{layers}. {retry}"),
        None if size == 0 => layers,
        None => format!("{layers}, {} of {}", Bytes(downloaded), Bytes(size)),
    }
}

#[cfg(test)]
mod tests {
    use mesh_image::{Digest, LayerProgress};
    use serde_json::json;

    use super::*;

    #[test]
    fn among_images_with_the_same_layers_the_named_one_is_chosen() {
        let image = |command: &str| {
            let config = format!(
                r#"{{"architecture":"amd64","os":"linux","config":{{"Cmd":["{command}"]}},
                "rootfs":{{"type":"layers","diff_ids":[]}}}}"#
            );
            mesh_image::Image {
                id: Digest::of(config.as_bytes()),
                config: Config::parse(config).unwrap().into(),
                repo_tags: Vec::new(),
                repo_digests: Vec::new(),
                size: 0,
                layer_sizes: Vec::new(),
                layers: Vec::new(),
            }
        };
        let [a, b, other] = ["a", "b", "other"].map(image);
        let choose = |named| choose_image(vec![a.clone(), b.clone()], named).unwrap().id;
        assert_eq!([choose(Some(&a)), choose(Some(&b))], [a.id, b.id]);
        // If the task's image name now refers to an unrelated image or to none, the first candidate
        // must be chosen.
        assert_eq!([choose(Some(&other)), choose(None)], [a.id; 2]);
        assert!(choose_image(Vec::new(), Some(&a)).is_none());
    }

    /// The archive of `web:1`, an image with a health check and one empty layer.
    fn archive() -> Vec<u8> {
        let layer = [0; 1024];
        let config = json!({
            "architecture": "amd64", "os": "linux",
            "config": { "Healthcheck": { "Test": ["CMD", "true"] } },
            "rootfs": { "type": "layers", "diff_ids": [Digest::of(&layer).to_string()] },
        });
        let manifest = json!([{ "Config": "config", "RepoTags": ["web:1"], "Layers": ["layer"] }]);
        let [config, manifest] = [config, manifest].map(|json| json.to_string().into_bytes());
        let mut archive = tar::Builder::new(Vec::new());
        let files = [("layer", &layer[..]), ("config", &config), ("manifest.json", &manifest)];
        for (name, bytes) in files {
            let mut header = tar::Header::new_gnu();
            header.set_size(bytes.len() as u64);
            archive.append_data(&mut header, name, bytes).unwrap();
        }
        archive.into_inner().unwrap()
    }

    #[tokio::test]
    async fn a_task_keeps_the_health_check_of_an_image_that_lost_its_name() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path()).unwrap();
        let id = store.load(std::io::Cursor::new(archive())).await.unwrap()[0].0.id;
        let spec = TaskSpec { image: "web:1".into(), ..TaskSpec::default() };
        let task = mesh_types::fixtures::assignment(1, spec);
        let held = Mutex::new([(task.id, vec![store.hold(id, "a task").unwrap()])].into());
        store.remove("web:1", true).await.unwrap();
        let registry = Registry::new(&RegistryConfig::default()).unwrap();
        let images = NodeImages {
            store,
            registry: registry.into(),
            held,
            sharing: watch::Sender::default(),
        };
        assert_eq!(images.health(&task).check.test, ["CMD", "true"]);
    }

    #[test]
    fn a_pull_is_summarized_in_one_line() {
        let layer = |state| LayerProgress { digest: Digest::of(b""), state };
        let (done, total) = (3 << 20, 8 << 20);
        let states = [LayerState::Exists, LayerState::Downloading { done, total }];
        let layers = states.into_iter().map(layer).collect();
        assert_eq!(summary(&Progress { layers, retry: None }), "1 of 2 layers, 3MiB of 8MiB");
        assert_eq!(summary(&Progress::default()), "0 of 0 layers");
    }
}
