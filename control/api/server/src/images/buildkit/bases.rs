//! Lets a build use the node's images. BuildKit would take whatever a registry has under the name.
//!
//! A source policy redirects each name to a content store of the session, which the node serves.
//! Named contexts would not do, since they also replace a Dockerfile's stage of the same name.

use std::io::{self, Cursor, SeekFrom};

use axum::{body::Body, extract::Request, response::Response};
use bytes::BytesMut;
use futures::stream;
use mesh_image::{Credentials, Digest, Image, Platform, Reference, Source};
use tokio::{
    fs::File,
    io::{AsyncRead, AsyncReadExt as _, AsyncSeek, AsyncSeekExt as _},
};

use crate::{
    error::ApiError,
    images::{
        self, grpc,
        protobuf::{Map, Message, entry, field, integer},
    },
    shared::Shared,
};

/// The field of `SolveRequest`. Its rules follow those of the client.
const SOURCE_POLICY: u64 = 12;
const CONVERT: u64 = 2;

const STORE_HEADER: &str = "buildkit-attachable-store-id";
/// Each image is a store, whose name ends in the image's id.
const STORE_PREFIX: &str = "mesh-";
const INFO_METHOD: &str = "/containerd.services.content.v1.Content/Info";
const READ_METHOD: &str = "/containerd.services.content.v1.Content/Read";
const CHUNK: usize = 256 << 10;

/// The field to add to a build's request.
pub(super) async fn policy(node_api: &Shared, frontend: &Map) -> Vec<u8> {
    // `--pull` chooses another mode.
    if frontend.get("image-resolve-mode").is_none_or(|mode| mode != "local") {
        return Vec::new();
    }

    let own = Platform::of_this_machine().to_string();
    let platforms = frontend.get("platform").unwrap_or(&own);
    let mut rules = Vec::new();
    for image in node_api.images().list() {
        let mut tags = image.repo_tags.clone();
        if !platforms.split(',').all(|platform| suits(&image, platform)) {
            // A registry may have the other platforms, but only if it has this image too.
            tags.retain(|tag| !is_published(&image, tag));
        }
        if tags.is_empty() {
            continue;
        }

        // A damaged image fails only the builds that read it.
        let index = Digest::of(&node_api.images().index_of(&image).await.unwrap_or_default());
        for tag in tags {
            // BuildKit asks for the name first, and then for the name with its digest.
            let pinned = format!("{}@{index}", tag.full());
            rules.extend(rule(&tag.full(), &pinned, image.id));
            rules.extend(rule(&pinned, &pinned, image.id));
        }
    }
    field(SOURCE_POLICY, &rules)
}

pub(super) fn suits(image: &Image, platform: &str) -> bool {
    platform.parse::<Platform>().is_ok_and(|wanted| wanted.fit(&image.config.platform).is_some())
}

fn is_published(image: &Image, tag: &Reference) -> bool {
    image.repo_digests.iter().any(|other| other.familiar_name() == tag.familiar_name())
}

fn rule(name: &str, pinned: &str, image: Digest) -> Vec<u8> {
    let selector = field(1, format!("docker-image://{name}").as_bytes());
    let mut update = field(1, format!("oci-layout://{pinned}").as_bytes());
    update.extend(entry(2, "oci.store", &format!("{STORE_PREFIX}{image}")));

    field(2, &[integer(1, CONVERT), field(2, &selector), field(3, &update)].concat())
}

/// The id of the node's image that a call of a session is about.
pub(super) fn image_of(call: &Request) -> Option<Digest> {
    let store = call.headers().get(STORE_HEADER)?.to_str().ok()?;
    store.strip_prefix("oci:")?.strip_prefix(STORE_PREFIX)?.parse().ok()
}

pub(super) async fn answer(
    node_api: &Shared,
    id: Digest,
    call: Request,
) -> Result<Response, ApiError> {
    let (head, body) = call.into_parts();
    let encoded = grpc::read(body).await?.0.ok_or_else(grpc::malformed)?;
    let request = Message::parse(&encoded).ok_or_else(grpc::malformed)?;
    let blob: Digest = request.text(1).parse().map_err(|_| grpc::malformed())?;

    let image = images::find(node_api, &id.to_string())?;
    let index = node_api.images().index_of(&image).await?;
    let answered = if blob == Digest::of(&index) {
        answer_from(Cursor::new(index), head.uri.path(), &request).await
    } else {
        let anonymous = Credentials::default();
        let source =
            Source { registry: node_api.registry(), credentials: &anonymous, known_to: None };
        let file = node_api.images().open_blob(id, blob, source).await?;
        answer_from(File::from_std(file), head.uri.path(), &request).await
    };
    answered.map_err(|error| ApiError::internal(format!("cannot read the image {id}: {error}")))
}

async fn answer_from(
    mut blob: impl AsyncRead + AsyncSeek + Send + Unpin + 'static,
    method: &str,
    request: &Message<'_>,
) -> io::Result<Response> {
    match method {
        INFO_METHOD => {
            let size = blob.seek(SeekFrom::End(0)).await?;
            let info = [field(1, request.bytes(1)), integer(2, size)].concat();
            Ok(grpc::success(Some(field(1, &info).as_slice())))
        }
        READ_METHOD => {
            let offset = blob.seek(SeekFrom::Start(request.integer(2))).await?;
            let size = match request.integer(3) {
                0 => u64::MAX,
                size => size,
            };
            Ok(grpc::streamed(pieces(blob.take(size), offset)))
        }
        _ => Err(io::ErrorKind::Unsupported.into()),
    }
}

fn pieces(blob: impl AsyncRead + Send + Unpin + 'static, offset: u64) -> Body {
    Body::from_stream(stream::try_unfold((blob, offset), |(mut blob, offset)| async move {
        let mut chunk = BytesMut::with_capacity(CHUNK);
        if blob.read_buf(&mut chunk).await? == 0 {
            return Ok::<_, io::Error>(None);
        }

        let piece = [integer(1, offset), field(2, &chunk)].concat();
        Ok(Some((grpc::frame(&piece), (blob, offset + chunk.len() as u64))))
    }))
}
