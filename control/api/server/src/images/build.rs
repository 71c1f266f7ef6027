//! `POST /build`, in both versions. buildah builds, and never talks to a registry: it gets
//! its base images from the node, so the node's mirrors, proxies and local images apply.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io,
    os::fd::AsFd as _,
    time::{Duration, SystemTime},
};

use axum::{
    Json,
    extract::{Request, State},
    http::{HeaderMap, HeaderValue, StatusCode},
    response::Response,
};
use bytes::Bytes;
use mesh_api as api;
use mesh_image::{
    Credentials, Image, Platform, Reference,
    files::{self, Extract, Root},
};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader},
    net::unix::pipe,
    sync::{Notify, mpsc, watch},
    task::spawn_blocking,
};

pub(crate) use super::buildah::DIRECTORY;
use super::{
    buildah::{self, CACHE, Workspace, failed},
    derive,
    dockerfile::{Base, Dockerfile, Rewritten},
    names,
    session::Session,
    stream::{error_json, line, lines},
};
use crate::{disk, error::ApiError, request::Params, shared::Shared, tar_body, time::until_ms};

/// A client that does not read for this long loses its build, for which others may be waiting.
const STALL_TIMEOUT: Duration = Duration::from_secs(300);
const DOCKERFILE_MAX: u64 = 4 << 20;
/// Longer lines of the build's output are sent in pieces.
const LINE_MAX: u64 = 16 << 10;

/// The parameters that are flags of buildah too.
const FLAGS: [(&str, &str); 11] = [
    ("cgroupparent", "cgroup-parent"),
    ("cpuperiod", "cpu-period"),
    ("cpuquota", "cpu-quota"),
    ("cpusetcpus", "cpuset-cpus"),
    ("cpusetmems", "cpuset-mems"),
    ("cpushares", "cpu-shares"),
    ("extrahosts", "add-host"),
    ("memory", "memory"),
    ("memswap", "memory-swap"),
    ("platform", "platform"),
    ("shmsize", "shm-size"),
];
/// The parameters that are refused, with their names for users and the values that are accepted.
const REFUSED: [(&str, &str, &[&str]); 6] = [
    ("isolation", "--isolation", &["default"]),
    ("networkmode", "a --network other than host and none", &["default", "host", "none"]),
    ("outputs", "--output", &["null", "[]"]),
    ("remote", "a build context at a URL", &[]),
    ("securityopt", "--security-opt", &[]),
    ("version", "a builder other than 1 and 2", &["1", "2"]),
];

/// A parameter whose value is JSON.
fn decoded<T: DeserializeOwned + Default>(
    params: &Params,
    name: &'static str,
) -> Result<T, ApiError> {
    let value = serde_json::from_str::<Option<T>>(params.all(name).last().unwrap_or("null"));
    let invalid = |error| ApiError::bad_request(format!("invalid {name}: {error}"));
    Ok(value.map_err(invalid)?.unwrap_or_default())
}

fn flags(params: &Params) -> Result<Vec<String>, ApiError> {
    if params.text("remote") == "client-session" {
        let text = "a build context in the session is not implemented by mesh: send it as a tar \
                    archive, or set DOCKER_BUILDKIT=0";
        return Err(ApiError::new(StatusCode::NOT_IMPLEMENTED, text));
    }
    for (name, feature, accepted) in REFUSED {
        if params.all(name).any(|value| !accepted.contains(&value)) {
            return Err(ApiError::not_implemented(format!("{feature} ({name})")));
        }
    }
    let network = if params.text("networkmode") == "none" { "none" } else { "host" };
    let mut all = vec![format!("--network={network}")];
    all.push(if params.flag("squash") { "--squash" } else { "--layers" }.to_owned());
    all.extend(params.flag("nocache").then(|| "--no-cache".to_owned()));
    for (name, flag) in FLAGS {
        all.extend(params.all(name).filter(|it| *it != "0").map(|it| format!("--{flag}={it}")));
    }

    // Of two flags for one limit, the later wins.
    all.extend(buildah::default_ulimits());
    let ulimits: Vec<api::Ulimit> = decoded(params, "ulimits")?;
    all.extend(ulimits.iter().map(|it| format!("--ulimit={}={}:{}", it.name, it.soft, it.hard)));
    Ok(all)
}

/// The arguments that describe the platforms.
fn predefined_arguments(params: &Params) -> Result<BTreeMap<String, String>, ApiError> {
    let platforms = [("BUILD", Platform::of_this_machine()), ("TARGET", names::platform(params)?)];

    let mut all = BTreeMap::new();
    for (kind, platform) in platforms {
        all.insert(format!("{kind}PLATFORM"), platform.to_string());
        all.insert(format!("{kind}OS"), platform.os);
        all.insert(format!("{kind}ARCH"), platform.architecture);
        all.insert(format!("{kind}VARIANT"), platform.variant.unwrap_or_default());
    }
    Ok(all)
}

struct Build {
    node_api: Shared,
    params: Params,
    headers: HeaderMap,
    session: Option<Session>,
    workspace: Workspace,
    output: mpsc::Sender<io::Result<Bytes>>,
    stalled: Notify,
}

/// `POST /build`. The build is cancelled if the client disconnects.
pub(crate) async fn build(
    State(node_api): State<Shared>,
    params: Params,
    headers: HeaderMap,
    request: Request,
) -> Result<Response, ApiError> {
    // This comes first, so that every refusal closes the session.
    let session = match (params.text("version"), params.text("session")) {
        ("2", id) if !id.is_empty() => Some(Session::take(id).await?),
        _ => None,
    };

    if !buildah::is_installed() {
        let text = "docker build needs buildah on this node: run `apt install buildah crun` or \
                    `dnf install buildah`. See /usr/share/doc/mesh/docs/images.md#building";
        return Err(ApiError::new(StatusCode::NOT_IMPLEMENTED, text));
    }
    let tags = params.all("t").map(|tag| names::tag(tag, "")).collect::<Result<Vec<_>, _>>()?;
    let args: BTreeMap<String, Option<String>> = decoded(&params, "buildargs")?;
    let mut dockerfile = Dockerfile {
        text: Vec::new(),
        given: args.into_iter().filter_map(|(key, value)| Some((key, value?))).collect(),
        predefined: predefined_arguments(&params)?,
        labels: decoded(&params, "labels")?,
        target: params.text("target").to_owned(),
        build_id: node_api.fresh_id(),
    };
    let mut flags = flags(&params)?;

    let name = params.all("dockerfile").last().unwrap_or("Dockerfile").to_owned();
    let path = format!("context{}", files::clean(&name).display());
    let own_ignore_file = format!("{path}.dockerignore");
    let state_dir = node_api.local().engine.state_dir;
    let id = dockerfile.build_id;
    let unpack = move |archive| {
        let workspace = Workspace::create(&state_dir, id).map_err(failed)?;
        let context = File::open(workspace.dir.join("context")).map_err(failed)?;
        let unpacked = Root(context.as_fd()).extract("/", archive, Extract::default());
        unpacked.map_err(|it| ApiError::bad_request(format!("cannot unpack the context: {it}")))?;
        let path = workspace.dir.join(path);
        // A symbolic link must not lead to a file of the host.
        let root = workspace.dir.join("context").canonicalize().map_err(failed)?;
        let is_inside = path.canonicalize().is_ok_and(|path| path.starts_with(root));
        if !is_inside || !path.metadata().is_ok_and(|it| it.is_file() && it.len() <= DOCKERFILE_MAX)
        {
            let text = format!("Cannot locate specified Dockerfile: {name}, of at most 4 MiB");
            return Err(ApiError::bad_request(text));
        }
        Ok((workspace, fs::read(path).map_err(failed)?))
    };
    let unpacked = tar_body::upload(request, |archive| spawn_blocking(move || unpack(archive)));
    let (workspace, text) = unpacked.await?.map_err(failed)??;
    if workspace.dir.join(&own_ignore_file).is_file() {
        flags.push(format!("--ignorefile={own_ignore_file}"));
    }

    dockerfile.text = text;
    let Rewritten { text: steps, bases, .. } = dockerfile.rewrite(&BTreeMap::new())?;
    if let Some(session) = &session {
        session.check_mounts(&steps)?;
    }

    let (output, receiver) = mpsc::channel(8);
    let build =
        Build { node_api, params, headers, session, workspace, output, stalled: Notify::new() };
    tokio::spawn(async move {
        let built = tokio::select! {
            () = build.output.closed() => return,
            () = build.stalled.notified() => Err(failed("the client has stopped reading")),
            built = build.run(&dockerfile, bases, flags, &tags) => built,
        };
        if let Err(error) = built {
            let _ = build.output.send(line(&error_json(&error))).await;
        }
    });
    Ok(lines(receiver))
}

impl Build {
    async fn send(&self, message: Value) {
        if self.output.send_timeout(line(&message), STALL_TIMEOUT).await.is_err() {
            self.stalled.notify_one();
        }
    }

    async fn say(&self, text: impl AsRef<str>) {
        if !self.params.flag("q") {
            self.send(json!({"stream": text.as_ref()})).await;
        }
    }

    async fn run(
        &self,
        dockerfile: &Dockerfile,
        bases: BTreeSet<Base>,
        mut flags: Vec<String>,
        tags: &[Reference],
    ) -> Result<(), ApiError> {
        if !decoded::<Vec<String>>(&self.params, "cachefrom")?.is_empty() {
            self.say("[Warning] --cache-from has no effect: only this node's cache is used\n")
                .await;
        }
        if matches!(self.params.text("networkmode"), "" | "default") {
            self.say("RUN uses the host's network, unless you give --network none\n").await;
        }
        if CACHE.try_lock().is_err() {
            self.say("Waiting for another build on this node\n").await;
        }
        let _cache = CACHE.lock().await;
        // A cancelled build leaves its working containers.
        self.workspace.output(&["rm", "--all"]).await?;
        File::open(&self.workspace.cache)
            .and_then(|it| it.set_modified(SystemTime::now()))
            .map_err(failed)?;
        if !self.params.flag("nocache") {
            self.workspace.keep_cache_mounts().map_err(failed)?;
        }

        // The target may not need a base that is missing, so the build is tried all the same.
        let mut missing = String::new();
        let mut ids = BTreeMap::new();
        for base in bases {
            match self.provide(&base).await {
                Ok(id) => {
                    self.say(format!("Image {} is {id}\n", base.name)).await;
                    ids.insert(base, id);
                }
                Err(error) => missing += &format!("{}: {}; ", base.name, error.message),
            }
        }

        flags.extend(self.prepare(dockerfile, &ids).await?);
        self.run_steps(&flags)
            .await
            .map_err(|error| ApiError::internal(format!("{missing}{error}")))?;
        let id = fs::read_to_string(self.workspace.dir.join("id")).map_err(failed)?;
        self.workspace.output(&["push", "--quiet", id.trim(), "docker-archive:built.tar"]).await?;
        let archive = File::open(self.workspace.dir.join("built.tar")).map_err(failed)?;
        for (Image { id, .. }, _) in self.node_api.images().load(archive).await? {
            let mut result = json!({"aux": {"ID": id}});
            if self.params.text("version") == "2" {
                result["id"] = "moby.image.id".into();
            }
            self.send(result).await;
            self.say(format!("Successfully built {}\n", id.short())).await;
            for tag in tags {
                self.node_api.images().tag(id, tag).await?;
                self.say(format!("Successfully tagged {tag}\n")).await;
            }
            if self.params.flag("q") {
                self.send(json!({"stream": format!("{id}\n")})).await;
            }
        }
        Ok(())
    }

    /// Writes the Dockerfile for buildah, and returns the flags that go with it.
    async fn prepare(
        &self,
        dockerfile: &Dockerfile,
        ids: &BTreeMap<Base, String>,
    ) -> Result<Vec<String>, ApiError> {
        let rewritten = dockerfile.rewrite(ids)?;
        if rewritten.has_documents {
            buildah::check_documents(&self.workspace.output(&["--version"]).await?)?;
        }

        let path = self.workspace.dir.join("Dockerfile");
        tokio::fs::write(&path, rewritten.text).await.map_err(failed)?;

        let mut flags = vec![format!("--file={}", path.display())];
        for (name, value) in rewritten.build_args {
            flags.push(format!("--build-arg={name}={value}"));
        }

        let mut runs_triggers = rewritten.runs_triggers;
        for id in ids.values() {
            runs_triggers |= self.has_triggers(id).await?;
        }
        if runs_triggers {
            self.say("The cache is not used, because a base has ONBUILD steps\n").await;
            flags.push("--no-cache".to_owned());
        }
        Ok(flags)
    }

    async fn has_triggers(&self, id: &str) -> Result<bool, ApiError> {
        let image = self.workspace.output(&["inspect", "--type=image", id]).await?;
        let image: Value = serde_json::from_str(&image).map_err(failed)?;

        Ok(image["Docker"]["config"]["OnBuild"].get(0).is_some())
    }

    /// The client's login for a registry, from the request or else from its session.
    async fn login(&self, registry: &str) -> Result<Credentials, ApiError> {
        let header = self.headers.get("x-registry-config").map_or(&[][..], HeaderValue::as_bytes);
        let login = Credentials::from_build_header(header, registry).map_err(|_| {
            ApiError::bad_request(format!(
                "cannot read the login for {registry} in X-Registry-Config: log in again"
            ))
        })?;

        match &self.session {
            Some(session) if login == Credentials::Anonymous => session.login(registry).await,
            _ => Ok(login),
        }
    }

    /// Puts a base image into buildah's cache, and returns its id there.
    async fn provide(&self, base: &Base) -> Result<String, ApiError> {
        let (images, registry) = (self.node_api.images(), self.node_api.registry());
        let platform = base.platform.parse().or_else(|_| names::platform(&self.params))?;
        let local =
            images.find(&base.name).filter(|it| platform.fit(&it.config.platform).is_some());
        let image = match local {
            Some(image) if !self.params.flag("pull") => image,
            _ => {
                let name = names::reference(&base.name)?;
                self.say(format!("Pulling {name}\n")).await;
                let login = self.login(name.registry()).await?;
                images.pull(registry, &name, &login, &platform, &watch::Sender::default()).await?
            }
        };
        if self.workspace.output(&["inspect", "--type=image", &image.id.hex()]).await.is_ok() {
            return Ok(image.id.hex());
        }
        let (saved, path) =
            (derive::saved(&self.node_api, &image).await?, self.workspace.dir.join("base.tar"));
        let written = spawn_blocking(move || saved.write(File::create(path)?)).await;
        written.map_err(failed)?.map_err(failed)?;
        self.workspace.output(&["pull", "--quiet", "docker-archive:base.tar"]).await
    }

    /// Runs the Dockerfile, and passes its output on.
    async fn run_steps(&self, flags: &[String]) -> io::Result<()> {
        let (reader, writer) = io::pipe()?;
        let mut command = self.workspace.command(&["build", "--format=docker", "--pull=never"]);
        command.args([
            "--force-rm",
            "--identity-label=false",
            "--http-proxy=false",
            "--iidfile=id",
        ]);
        // Steps run on the host's network, whose packets they must not see or forge.
        command.arg("--cap-drop=NET_RAW").args(flags).arg("context");
        command.stdout(writer.try_clone()?).stderr(writer);
        let (mut child, _parent) = buildah::spawn(command).await?;

        let mut reader = BufReader::new(pipe::Receiver::from_owned_fd(reader.into())?);
        let (mut bytes, mut last) = (Vec::new(), String::new());
        while (&mut reader).take(LINE_MAX).read_until(b'\n', &mut bytes).await? > 0 {
            last = String::from_utf8_lossy(&std::mem::take(&mut bytes)).into_owned();
            self.say(&last).await;
        }
        match child.wait().await? {
            status if status.success() => Ok(()),
            status => {
                let (last, code) = (last.trim(), status.code().unwrap_or(-1));
                Err(io::Error::other(format!("{last} (buildah returned a non-zero code: {code})")))
            }
        }
    }
}

/// `POST /build/prune`. The cache is one entry, which only the filter `until` can match.
pub(crate) async fn prune(
    State(node_api): State<Shared>,
    params: Params,
) -> Result<Json<Value>, ApiError> {
    let sizes = ["keep-storage", "reserved-space", "max-used-space"].map(|it| params.text(it));
    let kept: u64 = sizes.iter().filter_map(|size| size.parse().ok()).max().unwrap_or(0);
    let until = params.filters(&["until"]).and_then(|it| until_ms(&it)).unwrap_or(Some(0));
    let until = until.and_then(|ms| SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(ms)));
    let cache = buildah::cache(&node_api.local().engine.state_dir);
    let remove = move || {
        let (Ok(_unused), Ok(metadata)) = (CACHE.try_lock(), cache.metadata()) else {
            return Ok(0);
        };
        let (bytes, used) = (disk::bytes(&cache)?, metadata.modified()?);
        if bytes < kept || until.is_some_and(|until| used >= until) {
            return Ok(0);
        }
        fs::remove_dir_all(cache).map(|()| bytes)
    };
    let bytes = spawn_blocking(remove).await.map_err(io::Error::other).flatten();
    let bytes = bytes.map_err(|it| ApiError::internal(format!("cannot remove the cache: {it}")))?;
    Ok(Json(json!({"CachesDeleted": null, "SpaceReclaimed": bytes})))
}
