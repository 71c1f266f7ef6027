//! Tests the node at `DOCKER_HOST` with bollard, a Rust Docker client. bollard parses responses
//! into strict types, so one value that Docker would not send makes the whole call fail.

use std::env;

use anyhow::{Context, Result, bail};
use bollard::{
    API_DEFAULT_VERSION, Docker,
    errors::Error,
    exec::StartExecResults,
    models::{
        ContainerCreateBody, ContainerStateStatusEnum as Status, ExecConfig, HealthConfig,
        HostConfig, NetworkCreateRequest,
    },
    query_parameters::{
        CreateContainerOptions, CreateImageOptions, EventsOptions, InspectImageOptions,
        ListContainersOptions, ListImagesOptions, ListVolumesOptions, LogsOptions,
    },
};
use futures_util::TryStreamExt as _;

const NAME: &str = "box";
const NETWORK: &str = "own";

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let socket = env::var("DOCKER_HOST").context("read DOCKER_HOST")?;
    let docker = Docker::connect_with_unix(&socket, 20, API_DEFAULT_VERSION)?;
    let docker = docker.negotiate_version().await.context("negotiate a version")?;
    let id = create(&docker).await.context("create the container")?;
    expect(&docker, Status::CREATED).await?;
    docker.start_container(NAME, None).await.context("start")?;
    expect(&docker, Status::RUNNING).await?;
    read_the_node(&docker).await?;
    docker.pause_container(NAME).await.context("pause")?;
    expect(&docker, Status::PAUSED).await?;
    docker.unpause_container(NAME).await.context("unpause")?;
    exec(&docker).await.context("exec")?;

    let follow = LogsOptions { stdout: true, follow: true, ..Default::default() };
    let line = docker.logs(NAME, Some(follow)).try_next().await?.context("no output")?;
    assert_eq!(line.to_string(), "ready\n");
    docker.kill_container(NAME, None).await.context("kill")?;
    let end = docker.wait_container(NAME, None).try_next().await;
    assert!(matches!(end, Err(Error::DockerContainerWaitError { code: 137, .. })), "{end:?}");
    expect(&docker, Status::EXITED).await?;
    docker.remove_container(NAME, None).await.context("remove the container")?;
    docker.remove_network(NETWORK).await.context("remove the network")?;

    let past = EventsOptions { since: Some("1".into()), ..Default::default() };
    let mut events = docker.events(Some(past));
    while let Some(event) = events.try_next().await.context("read the events")? {
        let actor = event.actor.and_then(|actor| actor.id);
        if actor.as_ref() == Some(&id) && event.action.as_deref() == Some("destroy") {
            return Ok(());
        }
    }
    bail!("the events ended before the container's removal")
}

fn words(words: &[&str]) -> Vec<String> {
    words.iter().map(|&word| word.to_owned()).collect()
}

/// Creates a container and returns its id. It has a health check, a port, a volume and a network,
/// so that bollard must parse those optional fields in responses.
async fn create(docker: &Docker) -> Result<String> {
    let image = Some("busybox:latest".to_owned());
    let pull = CreateImageOptions { from_image: image.clone(), ..Default::default() };
    docker.create_image(Some(pull), None, None).try_collect::<Vec<_>>().await?;
    let network = NetworkCreateRequest { name: NETWORK.into(), ..Default::default() };
    docker.create_network(network).await?;
    let health = HealthConfig { test: Some(words(&["CMD", "true"])), ..Default::default() };
    let body = ContainerCreateBody {
        image,
        cmd: Some(words(&["sh", "-c", "echo ready; sleep 1d"])),
        exposed_ports: Some(words(&["80/tcp"])),
        healthcheck: Some(health),
        host_config: Some(HostConfig {
            binds: Some(words(&["data:/data"])),
            network_mode: Some(NETWORK.into()),
            publish_all_ports: Some(true),
            ..Default::default()
        }),
        ..Default::default()
    };
    let named = CreateContainerOptions { name: Some(NAME.into()), ..Default::default() };
    Ok(docker.create_container(Some(named), body).await?.id)
}

async fn expect(docker: &Docker, status: Status) -> Result<()> {
    let inspected = docker.inspect_container(NAME, None).await.context("inspect the container")?;
    assert_eq!(inspected.state.and_then(|state| state.status), Some(status));
    let all = ListContainersOptions { all: true, ..Default::default() };
    let listed = docker.list_containers(Some(all)).await.context("list the containers")?;
    let found: Vec<_> = listed.iter().filter_map(|it| Some(it.state?.to_string())).collect();
    assert_eq!(found, [status.to_string()]);
    Ok(())
}

async fn read_the_node(docker: &Docker) -> Result<()> {
    assert_eq!(docker.info().await.context("info")?.containers_running, Some(1));
    docker.df(None).await.context("df")?;
    docker.list_images(None::<ListImagesOptions>).await.context("list the images")?;
    let image = docker.inspect_image("busybox", None::<InspectImageOptions>);
    image.await.context("inspect the image")?;
    docker.list_volumes(None::<ListVolumesOptions>).await.context("list the volumes")?;
    docker.list_networks(None).await.context("list the networks")?;
    let network = docker.inspect_network(NETWORK, None).await.context("inspect the network")?;
    assert_eq!(network.containers.map(|all| all.len()), Some(1));
    docker.top_processes(NAME, None).await.context("top")?;
    docker.container_changes(NAME).await.context("diff")?;
    docker.stats(NAME, None).try_next().await.context("stats")?.context("no stats")?;
    Ok(())
}

async fn exec(docker: &Docker) -> Result<()> {
    let cmd = Some(words(&["sh", "-c", "echo hello; exit 3"]));
    let config = ExecConfig { cmd, attach_stdout: Some(true), ..Default::default() };
    let id = docker.create_exec(NAME, config).await?.id;
    let StartExecResults::Attached { output, .. } = docker.start_exec(&id, None).await? else {
        bail!("the command is detached");
    };
    let printed: String = output.map_ok(|frame| frame.to_string()).try_collect().await?;
    assert_eq!(printed, "hello\n");
    assert_eq!(docker.inspect_exec(&id).await?.exit_code, Some(3));
    Ok(())
}
