//! Forwards one build. BuildKit calls the client's session for files and logins, and sends the
//! outputs there. The node stands between them and takes the images that are meant for it, so a
//! load that fails is a step of the build that fails.

use std::{
    future::pending,
    io,
    pin::pin,
    sync::{Arc, OnceLock},
};

use axum::{
    body::Body,
    extract::Request,
    http::{HeaderValue, header},
    response::Response,
};
use bytes::BytesMut;
use futures::{TryStreamExt as _, stream};
use hyper_util::rt::TokioIo;
use mesh_image::Digest;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, ReadHalf, duplex, split};

use super::{
    bases,
    exporters::{self, Plan},
};
use crate::{
    error::ApiError,
    images::{
        grpc, names,
        protobuf::{self, Message},
        session::{METHOD_HEADER, Session},
    },
    shared::Shared,
    tar_body,
};

const SESSION_URL: &str = "http://buildkit/moby.buildkit.v1.Control/Session";
const OUTPUT_METHOD: &str = "/moby.filesync.v1.FileSend/DiffCopy";
const EXPORTER_HEADER: &str = "buildkit-attachable-exporter-id";
const DIGEST_KEY: &str = "containerimage.digest";
/// Clients read the image's id from either of these keys of the response.
const ID_KEYS: [&str; 2] = [DIGEST_KEY, "containerimage.config.digest"];
const CHUNK: usize = 32 << 10;

struct Loader {
    node_api: Shared,
    /// The positions of the exporters whose archives are for the node.
    exporters: Vec<usize>,
    loaded: OnceLock<Digest>,
}

pub(super) async fn run(
    node_api: &Shared,
    buildkit: &grpc::Client,
    call: Request,
) -> Result<Response, ApiError> {
    let (mut head, body) = call.into_parts();
    let request = grpc::read(body).await?.0.ok_or_else(grpc::malformed)?;
    let user_agent = head.headers.get(header::USER_AGENT).and_then(|value| value.to_str().ok());
    let has_image = |name: &str| node_api.images().find(name).is_some();
    let mut plan = exporters::plan(&request, user_agent.unwrap_or_default(), has_image)?;
    let policy = bases::policy(node_api, &plan.frontend).await;
    plan.request.extend(policy);

    head.headers.remove(header::CONTENT_LENGTH);
    let call = Request::from_parts(head, Body::from(grpc::frame(&plan.request)));
    let loader = Arc::new(Loader {
        node_api: Arc::clone(node_api),
        exporters: plan.loads.clone(),
        loaded: OnceLock::new(),
    });

    // BuildKit fails the build if it misses the session, which the client may have opened there.
    let session = async {
        if let Err(error) = attach(buildkit, &plan.session, Arc::clone(&loader)).await {
            tracing::debug!(%error, "a build session failed");
        }
        pending().await
    };
    let build = async {
        let response = grpc::send(buildkit.clone(), call).await?;
        if grpc::has_ended(&response) {
            return Ok::<_, ApiError>(response);
        }

        let (message, trailers) = grpc::read(response.into_body()).await?;
        let mut result = message.map(Vec::<u8>::from);
        if let Some(result) = &mut result {
            loader.finish(&plan, result).await?;
            loader.untag_outdated(&plan).await?;
        }
        Ok(grpc::response(grpc::body_of(result.as_deref()), trailers))
    };

    tokio::select! {
        response = build => response,
        never = session => never,
    }
}

/// Serves a session to BuildKit. Its whole connection travels in the messages of one call.
async fn attach(buildkit: &grpc::Client, id: &str, loader: Arc<Loader>) -> Result<(), ApiError> {
    let Session { client, description } = Session::take(id).await?;
    let (near, far) = duplex(CHUNK);
    let (reader, mut writer) = split(far);

    let mut tunnel = grpc::call(SESSION_URL, messages(reader));
    tunnel.headers_mut().extend(description);
    tunnel.headers_mut().append(METHOD_HEADER, HeaderValue::from_static(OUTPUT_METHOD));
    let response = grpc::send(buildkit.clone(), tunnel).await?;

    let answer = move |call| Arc::clone(&loader).answer(client.clone(), call);
    let receive = async {
        let mut chunks = pin!(grpc::chunks(response.into_body()));
        while let Some(chunk) = chunks.try_next().await? {
            writer.write_all(&chunk).await.map_err(grpc::broken)?;
        }
        Ok::<_, ApiError>(())
    };

    tokio::select! {
        ended = receive => ended,
        () = grpc::serve(TokioIo::new(near), answer) => Ok(()),
    }
}

fn messages(reader: ReadHalf<DuplexStream>) -> Body {
    Body::from_stream(stream::try_unfold(reader, |mut reader| async move {
        let mut chunk = BytesMut::with_capacity(CHUNK);
        if reader.read_buf(&mut chunk).await? == 0 {
            return Ok::<_, io::Error>(None);
        }

        Ok(Some((grpc::frame(&protobuf::field(1, &chunk)), reader)))
    }))
}

impl Loader {
    async fn answer(
        self: Arc<Self>,
        client: grpc::Client,
        call: Request,
    ) -> Result<Response, ApiError> {
        let base = bases::image_of(&call);
        if let Some(id) = base {
            return bases::answer(&self.node_api, id, call).await;
        }
        if !self.takes(&call) {
            return grpc::send(client, call).await;
        }

        let upload = call.map(|body| Body::from_stream(grpc::chunks(body)));
        let images =
            tar_body::upload(upload, |archive| self.node_api.images().load(archive)).await??;
        let (image, _) =
            images.first().ok_or_else(|| ApiError::internal("the build has no image"))?;
        self.loaded.get_or_init(|| image.id);
        Ok(grpc::success(None))
    }

    /// Makes the result of a successful build and the node's image agree on a digest.
    async fn finish(&self, plan: &Plan, result: &mut Vec<u8>) -> Result<(), ApiError> {
        if self.exporters.is_empty() {
            return Ok(());
        }

        let missing = || ApiError::internal("BuildKit sent the node no image: upgrade BuildKit");
        let id = *self.loaded.get().ok_or_else(missing)?;
        if !plan.pushes {
            for key in ID_KEYS {
                result.extend(protobuf::entry(1, key, &id.to_string()));
            }
            return Ok(());
        }

        let reported = Message::parse(result).and_then(|fields| fields.map(1)?.remove(DIGEST_KEY));
        let digest: Digest = reported.unwrap_or_default().parse().map_err(|_| grpc::malformed())?;
        for name in &plan.pushed_loads {
            let reference = names::reference(name)?;
            self.node_api.images().record_push(id, &reference, digest).await?;
        }
        Ok(())
    }

    /// After a push for other machines, an older image for one of them must lose its name. Later
    /// builds would take it as their base.
    async fn untag_outdated(&self, plan: &Plan) -> Result<(), ApiError> {
        let Some(platforms) = plan.frontend.get("platform") else { return Ok(()) };
        let images = self.node_api.images();
        for name in &plan.pushed_only {
            let Some(image) = images.find(name) else { continue };
            let is_rebuilt = platforms.split(',').any(|platform| bases::suits(&image, platform));
            if !is_rebuilt || self.loaded.get() == Some(&image.id) {
                continue;
            }

            images.remove(name, false).await.map_err(|error| {
                let text = format!("{name} was pushed, but the node keeps an older one: {error}");
                ApiError::unavailable(text)
            })?;
        }
        Ok(())
    }

    fn takes(&self, call: &Request) -> bool {
        let header = call.headers().get(EXPORTER_HEADER);
        let position = header.and_then(|value| value.to_str().ok()?.parse::<usize>().ok());
        call.uri().path() == OUTPUT_METHOD
            && position.is_some_and(|position| self.exporters.contains(&position))
    }
}
