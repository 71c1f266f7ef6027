//! Keeps, sends and receives shared images.
//!
//! The sender asks a manager whether the caller's task has that image. The receiver verifies the
//! image by its id. Each node that has the image is a source too, so it spreads as a tree.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::SocketAddr,
    sync::{Arc, Weak},
    time::Duration,
};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use futures::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use mesh_control::{
    model::{ImageFacts, NodeDescription},
    store::Store,
    stream::NeededImages,
};
use mesh_image::{Credentials, Digest, Image, Reference, Registry, Source};
use mesh_server::{
    AUDIT,
    tar_body::{self, Upload},
};
use mesh_types::{NodeId, TaskId, error_chain, resources::Bytes, spec::Platform};
use rand::seq::{IteratorRandom as _, SliceRandom as _};
use tokio::{
    sync::{Mutex, mpsc, watch},
    time::{Instant, sleep, timeout},
};
use tokio_stream::wrappers::ReceiverStream;

use crate::{
    node::base::{
        calls::{candidates, denied, unavailable},
        persist::Settings,
    },
    rpc::{
        RpcClient, RpcError,
        images::{ImagePart, ImageRequest, Permit, PermitRequest},
    },
    tls::Expect,
};

const MANAGER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the other end of a transfer may be silent.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
const BUSY_PAUSE: Duration = Duration::from_secs(1);
/// How many images a node sends at a time, and how many it receives.
const TRANSFERS_MAX: usize = 4;
/// A source that sends fewer bytes a second is given up.
const RATE_MIN: u64 = 16 << 10;
const SOURCES_MAX: usize = 8;
/// How many of its layers a receiver names. They must fit into one request.
const KNOWN_LAYERS_MAX: usize = 1024;

/// A manager's answer to a [`PermitRequest`].
pub(crate) fn permit(store: &Store, request: PermitRequest) -> Option<Permit> {
    let (shared, holders) = store.image_for(request.node, request.task)?;
    let (origin, others): (Vec<_>, Vec<_>) = holders.into_iter().partition(|it| *it == shared.node);
    let mut others = others.into_iter().sample(&mut rand::rng(), SOURCES_MAX);
    others.shuffle(&mut rand::rng());
    let nodes = others.iter().chain(&origin).filter_map(|id| store.nodes.get(id));
    let sources = nodes.map(|it| (it.id, it.name().to_owned(), it.gossip_address())).collect();
    Some(Permit { id: shared.image.id.clone(), sources })
}

/// Keeps this node's copies of the `needed` images. Every node does so, because two nodes that
/// prune at once could each rely on the other's copy.
pub(super) fn reserve(images: &mesh_image::Store, needed: &NeededImages) {
    let reserved = needed.iter().filter_map(|(id, service)| {
        let holder = format!("service {service} or its rollback, and this may be the only copy");
        Some((id.parse::<Digest>().ok()?, holder))
    });
    images.reserve(reserved.collect());
}

/// A member's end of all transfers.
#[derive(Debug)]
pub(crate) struct Sharing {
    node: NodeId,
    client: RpcClient,
    settings: watch::Receiver<Arc<Settings>>,
    images: mesh_image::Store,
    registry: Arc<Registry>,
    sending: Turns<NodeId>,
    /// Keeps several tasks of this node from fetching one image side by side.
    receiving: Turns<Option<Digest>>,
}

/// Lets one transfer run for each key. A turn lasts until its `Arc` is dropped.
#[derive(Debug)]
struct Turns<K>(Mutex<BTreeMap<K, Weak<()>>>);

impl<K: Ord> Turns<K> {
    async fn take(&self, key: K) -> Option<Arc<()>> {
        let (mut all, turn) = (self.0.lock().await, Arc::new(()));
        all.retain(|_, turn| turn.strong_count() > 0);
        (all.len() < TRANSFERS_MAX && !all.contains_key(&key)).then(|| {
            all.insert(key, Arc::downgrade(&turn));
            turn
        })
    }
}

impl Sharing {
    pub(crate) fn new(
        node: NodeId,
        client: RpcClient,
        settings: watch::Receiver<Arc<Settings>>,
        (images, registry): (mesh_image::Store, Arc<Registry>),
    ) -> Self {
        let (sending, receiving) = (Turns(Mutex::default()), Turns(Mutex::default()));
        Self { node, client, settings, images, registry, sending, receiving }
    }

    /// Keeps the images that services need, and reports which of them this node has.
    pub(crate) async fn keep(self: Arc<Self>, description: watch::Sender<NodeDescription>) {
        let mut settings = self.settings.clone();
        let mut changes = self.images.changes();
        loop {
            let current = Arc::clone(&settings.borrow_and_update());
            reserve(&self.images, &current.needed_images);

            let copies = self.copies();
            description.send_if_modified(|description| {
                let has_changed = description.shared_images != copies;
                description.shared_images = copies;
                has_changed
            });

            let changed = tokio::select! {
                changed = settings.changed() => changed,
                changed = changes.changed() => changed,
            };
            if changed.is_err() {
                return;
            }
        }
    }

    /// The ids of the needed images that this node has.
    pub(crate) fn copies(&self) -> BTreeSet<String> {
        let settings = Arc::clone(&self.settings.borrow());
        let needed = settings.needed_images.keys();
        let here = needed.filter(|id| id.parse().is_ok_and(|id| self.images.contains(id)));
        here.take(NodeDescription::SHARED_IMAGES_MAX).cloned().collect()
    }

    /// Describes an image that is about to be shared, and keeps it from being collected.
    pub(crate) async fn facts(&self, name: &str) -> Result<Option<ImageFacts>, RpcError> {
        let Some(image) = self.images.find(name) else { return Ok(None) };
        self.images.pin(image.id).await.map_err(unavailable)?;
        let mesh_image::Platform { os, architecture, .. } = image.config.platform.clone();
        Ok(Some(ImageFacts { id: image.id.to_string(), platform: Platform { architecture, os } }))
    }

    async fn permit(&self, node: NodeId, task: TaskId) -> Result<Permit, RpcError> {
        let (request, mut why) = (PermitRequest { node, task }, String::new());
        let managers = candidates(&self.settings.borrow().managers, self.node);
        for manager in managers {
            match self.client.ask(manager, Expect::Manager, &request, MANAGER_TIMEOUT).await {
                Ok(Some(permit)) => return Ok(permit),
                Ok(None) => {
                    return Err(denied("no shared image belongs to that task on that node"));
                }
                Err(error) => why = error.to_string(),
            }
        }
        Err(unavailable(format!("no manager answers: {why}")))
    }

    pub(crate) async fn send(
        &self,
        node: NodeId,
        ImageRequest { task, without }: ImageRequest,
    ) -> Result<BoxStream<'static, ImagePart>, RpcError> {
        let image = self.permit(node, task).await?.id;
        let Some(turn) = self.sending.take(node).await else {
            return Ok(stream::iter([ImagePart::Busy]).boxed());
        };
        let source = Source {
            registry: &self.registry,
            credentials: &Credentials::Anonymous,
            known_to: None,
        };
        let saved = self.images.save(std::slice::from_ref(&image), source).await;
        let saved = saved.map_err(unavailable)?;
        tracing::info!(target: AUDIT, %task, %node, image, "sending a shared image");
        let without = without.iter().filter_map(|digest| digest.parse().ok()).collect();
        let mut chunks = tar_body::produce(move |archive| saved.write_without(without, archive));
        let (parts, received) = mpsc::channel(1);
        tokio::spawn(async move {
            // A truncated archive lacks its index, so the receiver notices a failure here.
            while let Some(Ok(chunk)) = chunks.recv().await
                && parts.send_timeout(ImagePart::Data(chunk), STALL_TIMEOUT).await.is_ok()
            {
            }
            drop(turn);
        });
        Ok(ReceiverStream::new(received).boxed())
    }

    /// Fetches the image of one of this node's tasks.
    pub(crate) async fn fetch(
        &self,
        task: TaskId,
        name: &Reference,
        progress: &watch::Sender<String>,
    ) -> Result<Image> {
        progress.send_replace(format!("waiting to receive {}", name.familiar_name()));
        loop {
            let Some(alone) = self.receiving.take(name.digest()).await else {
                sleep(BUSY_PAUSE / 10).await;
                continue;
            };
            if let Some(image) = self.images.get(name) {
                return Ok(image);
            }
            let known = self.images.layers_like(name).await.into_iter().take(KNOWN_LAYERS_MAX);
            let request = ImageRequest { task, without: known.map(|it| it.to_string()).collect() };
            let (mut failure, mut is_any_busy) =
                (anyhow!("no other node that has it is up"), false);
            for (node, node_name, address) in self.permit(self.node, task).await?.sources {
                let text = format!("receiving {} from {node_name}", name.familiar_name());
                let report = |bytes| drop(progress.send_replace(format!("{text}: {bytes}")));
                match self.receive((node, address), &request, name, report).await {
                    Ok(Some(image)) => return Ok(image),
                    Ok(None) => is_any_busy = true,
                    Err(error) => failure = error.context(format!("node {node_name}")),
                }
            }
            if !is_any_busy {
                bail!("{}: share it again from a node that has it", error_chain(&failure));
            }
            drop(alone);
            sleep(BUSY_PAUSE).await;
        }
    }

    /// Returns `None` if the source is busy.
    async fn receive(
        &self,
        (node, address): (NodeId, SocketAddr),
        request: &ImageRequest,
        name: &Reference,
        report: impl Fn(Bytes),
    ) -> Result<Option<Image>> {
        let mut parts = self.client.image(address, node, request, STALL_TIMEOUT).await?;
        let (sender, chunks) = mpsc::channel::<io::Result<_>>(4);
        let is_sent = async move {
            let (mut total, began) = (0, Instant::now());
            while let Some(part) =
                timeout(STALL_TIMEOUT, parts.next()).await.context("it is silent")??
            {
                let ImagePart::Data(chunk) = part else { return Ok(false) };
                total += chunk.len() as u64;
                ensure!(
                    began.elapsed() < STALL_TIMEOUT + Duration::from_secs(total / RATE_MIN),
                    "it is too slow"
                );
                report(Bytes(total));
                if sender.send(Ok(chunk)).await.is_err() {
                    break;
                }
            }
            anyhow::Ok(true)
        };
        let (is_sent, image) =
            tokio::join!(is_sent, self.images.receive(name, Upload::from(chunks)));
        Ok(if is_sent? { Some(image?) } else { None })
    }
}
