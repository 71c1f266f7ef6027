//! Reads a Swarm's secrets, which its API gives only to tasks.
//!
//! A temporary service on this manager gets them. Its image is empty, and it runs the host's
//! `sleep` and `cat` from read-only mounts, so nothing is pulled and no stranger's code sees them.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use http::Method;
use serde_json::{Value, json};

use super::inventory::{Inventory, TEMPORARY, filtered, id, retry, text};
use crate::{
    client::{Client, escape, is_missing},
    image::transfer,
};

const NAME: &str = "mesh-import-secrets";
/// The service ends by itself after this many seconds, in case the import is killed.
const LIFETIME: &str = "300";
const TIMEOUT_SECONDS: u32 = 60;

/// Returns the secrets' contents, in their order.
pub(super) async fn read(swarm: &Inventory, secrets: &[&Value]) -> Result<Vec<Vec<u8>>> {
    let read = async {
        let (container, mut all) = (start_reader(swarm, secrets).await?, Vec::new());
        for secret in secrets {
            all.push(cat(&swarm.client, &container, id(secret)).await?);
        }
        Ok(all)
    };
    let (read, removed) = (read.await, remove_reader(&swarm.client).await);
    read.and_then(|all| removed.map(|()| all))
}

/// Returns the id of the service's container.
async fn start_reader(swarm: &Inventory, secrets: &[&Value]) -> Result<String> {
    let (docker, labels) = (&swarm.client, json!({TEMPORARY: "true"}));
    let label = escape(&format!("LABEL {TEMPORARY}=true"));
    let path = format!("/images/create?fromSrc=-&repo={NAME}&changes={label}");
    let empty = transfer::body(Box::new(&[0_u8; 1024][..]));
    transfer::follow(docker.transfer(Method::POST, &path, empty).await?, true).await?;
    let image: Value = docker.get(&format!("/images/{NAME}/json")).await?;
    // Swarm has no `--network none`. On an internal network of its own, the task reaches nothing.
    let network = json!({"Name": NAME, "Driver": "overlay", "Internal": true, "Labels": labels});
    let network: Value = docker.post("/networks/create", Some(&network)).await?;
    let dirs = ["/bin", "/lib", "/lib64", "/usr"].into_iter().filter(|it| Path::new(it).exists());
    let mounts =
        dirs.map(|it| json!({"Type": "bind", "Source": it, "Target": it, "ReadOnly": true}));
    let files = secrets.iter().map(|it| {
        json!({"SecretID": id(it), "SecretName": it["Spec"]["Name"],
            "File": {"Name": id(it), "UID": "0", "GID": "0", "Mode": 0o400}})
    });
    let spec = json!({"Name": NAME, "Labels": labels, "EndpointSpec": {"Mode": "dnsrr"},
        "TaskTemplate": {
            "ContainerSpec": {"Image": id(&image), "Command": ["sleep", LIFETIME],
                "StopSignal": "SIGKILL", "ReadOnly": true, "CapabilityDrop": ["ALL"],
                "Mounts": Vec::from_iter(mounts), "Secrets": Vec::from_iter(files)},
            "Networks": [{"Target": id(&network)}],
            "LogDriver": {"Name": "none"},
            "RestartPolicy": {"Condition": "none"},
            "Placement": {
                "Constraints": [format!("node.id=={}", text(&swarm.info["Swarm"]["NodeID"]))]}}});
    let service: Value = docker.post("/services/create", Some(&spec)).await?;
    retry(TIMEOUT_SECONDS, async || {
        let tasks = filtered(docker, "/tasks", format!("service={}", id(&service))).await?;
        let status = &tasks.first().context("the service has no task")?["Status"];
        let (state, error) = (text(&status["State"]), text(&status["Err"]));
        ensure!(state == "running", "the task of {NAME} is {state}: {error}");
        Ok(text(&status["ContainerStatus"]["ContainerID"]).to_owned())
    })
    .await
}

async fn cat(docker: &Client, container: &str, file: &str) -> Result<Vec<u8>> {
    let command = json!({"Cmd": ["cat", format!("/run/secrets/{file}")], "AttachStdout": true});
    let exec: Value = docker.post(&format!("/containers/{container}/exec"), Some(&command)).await?;
    let path = format!("/exec/{}", id(&exec));
    let frames = docker.send(Method::POST, &format!("{path}/start"), Some(&json!({}))).await?;
    let (mut rest, mut content) = (&frames[..], Vec::new());
    while let Some((&[.., a, b, c, d], tail)) = rest.split_first_chunk::<8>() {
        let length = u32::from_be_bytes([a, b, c, d]) as usize;
        let (part, tail) = tail.split_at_checked(length).context("Docker's answer is truncated")?;
        content.extend_from_slice(part);
        rest = tail;
    }
    let status = retry(TIMEOUT_SECONDS, async || {
        docker.get::<Value>(&format!("{path}/json")).await?["ExitCode"]
            .as_i64()
            .context("cat hangs")
    });
    ensure!(status.await? == 0, "cat failed for the secret {file}");
    Ok(content)
}

/// Removes the service with its network and image, also those of a run that was killed.
pub(super) async fn remove_reader(docker: &Client) -> Result<()> {
    for path in ["/services", "/networks", "/images/json"] {
        for object in filtered(docker, path, format!("label={TEMPORARY}")).await? {
            let path = format!("{}/{}", path.trim_end_matches("/json"), id(&object));
            // The network and the image are in use until the task has gone.
            let removed = retry(TIMEOUT_SECONDS, async || match docker.delete(&path).await {
                Err(error) if is_missing(&error) => Ok(()),
                removed => removed,
            });
            removed.await.with_context(|| format!("cannot remove {path} from Docker"))?;
        }
    }
    Ok(())
}
