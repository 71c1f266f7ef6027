//! Starts BuildKit's container and connects to it. The names and settings are those that buildx
//! chooses, so a container that it has made keeps serving, with its cache.

use std::time::Duration;

use axum::http::StatusCode;
use bytes::BytesMut;
use hyper_util::rt::TokioIo;
use mesh_image::{Credentials, Image, Platform, Progress};
use mesh_types::TaskId;
use serde_json::json;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex, split},
    sync::{Mutex, watch},
    time::{Instant, sleep, timeout},
};

use crate::{
    containers::lookup,
    convert::run,
    error::ApiError,
    images::{grpc, names},
    node_api::{
        ExecInput, ExecOutput, ExecRequest, ExecSession,
        containers::{Container, Containers},
        standalone::Lifecycle,
    },
    shared::Shared,
};

const NAME: &str = "buildx_buildkit_default";
const IMAGE: &str = "moby/buildkit:buildx-stable-1";
const WORKERS_URL: &str = "http://buildkit/moby.buildkit.v1.Control/ListWorkers";

const START_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const CHUNK: usize = 32 << 10;

/// Builds that begin together create one container.
static STARTING: Mutex<()> = Mutex::const_new(());

pub(super) async fn find(node_api: &Shared) -> Result<Option<Container>, ApiError> {
    match lookup::find(node_api, NAME).await {
        Ok((_, container)) => Ok(Some(container)),
        Err(error) if error.status == StatusCode::NOT_FOUND => Ok(None),
        Err(error) => Err(error),
    }
}

pub(super) async fn connect(node_api: &Shared) -> Result<grpc::Client, ApiError> {
    start_and_dial(node_api).await.map_err(|error| {
        ApiError::unavailable(format!(
            "the node cannot run BuildKit: {}. To build with buildah, set DOCKER_BUILDKIT=0. \
             See /usr/share/doc/mesh/docs/images.md#buildkit",
            error.message
        ))
    })
}

async fn start_and_dial(node_api: &Shared) -> Result<grpc::Client, ApiError> {
    let unable = || ApiError::unavailable("it runs no containers, and meshd's log says why");
    let containers = node_api.containers().ok_or_else(unable)?;
    let lifecycle = containers.lifecycle().ok_or_else(unable)?;
    let task = start(node_api, &*lifecycle).await?;

    let deadline = Instant::now() + START_TIMEOUT;
    loop {
        let reason = match timeout(START_TIMEOUT, dial(&*containers, task)).await {
            Ok(Ok(client)) => return Ok(client),
            Ok(Err(error)) => error.message,
            Err(elapsed) => elapsed.to_string(),
        };
        if Instant::now() >= deadline {
            let text = format!("it does not answer ({reason}): see `docker logs {NAME}`");
            return Err(ApiError::unavailable(text));
        }

        sleep(POLL_INTERVAL).await;
    }
}

async fn start(node_api: &Shared, lifecycle: &dyn Lifecycle) -> Result<TaskId, ApiError> {
    let _starting = STARTING.lock().await;
    let task = match find(node_api).await? {
        Some(container) => container.task(),
        None => create(node_api, lifecycle).await?,
    };

    lifecycle.start(task).await?;
    Ok(task)
}

async fn create(node_api: &Shared, lifecycle: &dyn Lifecycle) -> Result<TaskId, ApiError> {
    let image = image(node_api).await?;
    let volume = format!("{NAME}_state");
    let input = run::parse(json!({
        "Image": IMAGE,
        "HostConfig": {
            "Privileged": true,
            "Init": true,
            "RestartPolicy": {"Name": "unless-stopped"},
            "Mounts": [{"Type": "volume", "Source": volume, "Target": "/var/lib/buildkit"}],
        },
    }))?;

    let (spec, _) = run::container(input, &image, run::Context::default())?;
    lifecycle.create(Some(NAME.to_owned()), spec).await
}

async fn image(node_api: &Shared) -> Result<Image, ApiError> {
    let images = node_api.images();
    if let Some(image) = images.find(IMAGE) {
        return Ok(image);
    }

    let reference = names::reference(IMAGE)?;
    let anonymous = Credentials::default();
    let platform = Platform::of_this_machine();
    let progress = watch::Sender::new(Progress::default());
    let pull = images.pull(node_api.registry(), &reference, &anonymous, &platform, &progress);
    pull.await.map_err(|error| ApiError::unavailable(format!("{error}: try `docker pull {IMAGE}`")))
}

/// Returns a connection on which BuildKit has answered.
async fn dial(containers: &dyn Containers, task: TaskId) -> Result<grpc::Client, ApiError> {
    let argv = vec!["buildctl".to_owned(), "dial-stdio".to_owned()];
    let request = ExecRequest { argv, env: Vec::new(), dir: None, user: None, tty: None };
    let command = containers.exec(task, request).await?;
    let (near, far) = duplex(CHUNK);
    tokio::spawn(relay(command, far));

    let builder = grpc::client_builder();
    let (client, connection) = builder.handshake(TokioIo::new(near)).await.map_err(grpc::broken)?;
    tokio::spawn(connection);

    let probe = grpc::call(WORKERS_URL, grpc::frame(&[]).into());
    let response = grpc::send(grpc::Client::clone(&client), probe).await?;
    grpc::read(response.into_body()).await?;
    Ok(client)
}

/// Connects a command's input and output to a stream. When one of them ends, so does the other.
async fn relay(command: ExecSession, stream: DuplexStream) {
    let ExecSession { input, mut output } = command;
    let (mut reader, mut writer) = split(stream);

    let send = async {
        loop {
            let mut chunk = BytesMut::with_capacity(CHUNK);
            let Ok(1..) = reader.read_buf(&mut chunk).await else { break };
            if input.send(ExecInput::Stdin(chunk.freeze())).await.is_err() {
                break;
            }
        }
    };
    let receive = async {
        while let Some(item) = output.recv().await {
            let continues = match item {
                ExecOutput::Stdout(chunk) => writer.write_all(&chunk).await.is_ok(),
                other => !other.is_last(),
            };
            if !continues {
                break;
            }
        }
    };

    tokio::select! {
        () = send => {}
        () = receive => {}
    }
}
