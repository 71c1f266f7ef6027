//! Replaces the exporter `moby` in a build's request. It stands for the engine's image store, and
//! only the BuildKit inside Docker has it.

use mesh_image::Platform;

use crate::{
    error::ApiError,
    images::{
        grpc::malformed,
        names,
        protobuf::{self, Map, Message},
    },
};

// The fields of `SolveRequest`. Before 0.13, buildx sends only a single exporter.
const SINGLE_EXPORTER: u64 = 3;
const SINGLE_EXPORTER_OPTIONS: u64 = 4;
const SESSION: u64 = 5;
const FRONTEND_OPTIONS: u64 = 7;
const EXPORTERS: u64 = 13;

/// buildx has had at least this version of grpc-go since 0.25.
const DIRECT_PUSH_GRPC_MINOR: u32 = 70;

pub(super) struct Plan {
    /// The request for BuildKit.
    pub(super) request: Vec<u8>,
    pub(super) session: String,
    pub(super) frontend: Map,
    /// The positions of the exporters whose archives the node loads.
    pub(super) loads: Vec<usize>,
    pub(super) pushes: bool,
    /// The names that the last exporter pushes, if the node also loads them. The response has only
    /// that exporter's digest.
    pub(super) pushed_loads: Vec<String>,
    /// The names that an exporter pushes without a load.
    pub(super) pushed_only: Vec<String>,
}

struct Exporter {
    kind: String,
    options: Map,
}

impl Exporter {
    fn option(&self, key: &str) -> &str {
        self.options.get(key).map_or("", String::as_str)
    }

    fn names(&self) -> impl Iterator<Item = &str> {
        self.option("name").split(',').filter(|name| !name.is_empty())
    }

    /// A value that is no boolean counts, so that BuildKit refuses it.
    fn pushes(&self) -> bool {
        let is_false = |value: &str| ["0", "f", "false"].contains(&value.to_lowercase().as_str());
        self.options.get("push").is_some_and(|value| !is_false(value))
    }

    fn check_loadable(&self) -> Result<(), ApiError> {
        if !self.option("context").is_empty() {
            return Err(needs_named_builder("an output to another context"));
        }

        // A load would skip a name that the store cannot take.
        self.names().try_for_each(|name| names::reference(name).map(drop))
    }

    fn check_needs_no_load(&self) -> Result<(), ApiError> {
        if self.pushes() || self.names().next().is_none() {
            return Ok(());
        }

        Err(ApiError::bad_request(
            "the node keeps only one platform of an image, so a later push would lack the others: \
             build for one platform, or give only --push or --output type=cacheonly",
        ))
    }

    fn encode_as(&self, kind: &str) -> Vec<u8> {
        let mut encoded = protobuf::field(1, kind.as_bytes());
        for (key, value) in &self.options {
            encoded.extend(protobuf::entry(2, key, value));
        }
        protobuf::field(EXPORTERS, &encoded)
    }
}

pub(super) fn plan(
    request: &[u8],
    user_agent: &str,
    has_image: impl Fn(&str) -> bool,
) -> Result<Plan, ApiError> {
    let message = Message::parse(request).ok_or_else(malformed)?;
    let exporters = exporters(&message).ok_or_else(malformed)?;
    let frontend = message.map(FRONTEND_OPTIONS).ok_or_else(malformed)?;
    let platforms = frontend.get("platform");
    let is_multi_platform = platforms.is_some_and(|list| list.contains(','));
    let is_native = platforms.is_none_or(|list| list.split(',').any(runs_here));

    let pushes = exporters.iter().any(Exporter::pushes);
    let is_pushed_again = pushes && pushes_again(user_agent);
    if is_pushed_again && is_multi_platform {
        return Err(needs_named_builder("with this client, a push for several platforms"));
    }

    // The client knows its exporters by their positions, so new ones go to the end.
    let mut request = message.without(&[SINGLE_EXPORTER, SINGLE_EXPORTER_OPTIONS, EXPORTERS]);
    let mut added = Vec::new();
    let mut loads = Vec::new();
    let mut pushed_loads = Vec::new();
    let mut pushed_only = Vec::new();
    for (position, exporter) in exporters.iter().enumerate() {
        if exporter.kind != "moby" {
            request.extend(exporter.encode_as(&exporter.kind));
            continue;
        }

        // An older image must not stay under the name.
        let replaces = exporter.names().any(&has_image);
        let is_loaded = if exporter.pushes() {
            is_pushed_again || (replaces && is_native)
        } else {
            !is_multi_platform || (pushes && is_native)
        };
        if !is_loaded {
            exporter.check_needs_no_load()?;
            pushed_only.extend(exporter.names().map(str::to_owned));
            request.extend(exporter.encode_as("image"));
            continue;
        }

        exporter.check_loadable()?;
        request.extend(exporter.encode_as("oci"));
        loads.push(position);
        if exporter.pushes() {
            added.extend(exporter.encode_as("image"));
            pushed_loads = exporter.names().map(str::to_owned).collect();
        }
    }

    request.extend(added);
    let session = message.text(SESSION);
    Ok(Plan { request, session, frontend, loads, pushes, pushed_loads, pushed_only })
}

fn runs_here(platform: &str) -> bool {
    platform
        .parse::<Platform>()
        .is_ok_and(|built| Platform::of_this_machine().fit(&built).is_some())
}

fn exporters(request: &Message<'_>) -> Option<Vec<Exporter>> {
    let mut all = Vec::new();
    for encoded in request.repeated(EXPORTERS) {
        let exporter = Message::parse(encoded)?;
        all.push(Exporter { kind: exporter.text(1), options: exporter.map(2)? });
    }

    let kind = request.text(SINGLE_EXPORTER);
    if all.is_empty() && !kind.is_empty() {
        all.push(Exporter { kind, options: request.map(SINGLE_EXPORTER_OPTIONS)? });
    }
    Some(all)
}

/// Whether the client may push the node's image over the one that BuildKit has pushed, as buildx
/// does before 0.22. It names only the version of its gRPC library.
fn pushes_again(user_agent: &str) -> bool {
    let Some((_, version)) = user_agent.split_once("grpc-go/1.") else { return false };
    let minor = version.split('.').next().unwrap_or_default();
    minor.parse::<u32>().is_ok_and(|minor| minor < DIRECT_PUSH_GRPC_MINOR)
}

fn needs_named_builder(what: &str) -> ApiError {
    // `docker build` ignores a builder that `--use` has chosen.
    let command = "export BUILDX_BUILDER=$(docker buildx create)";
    ApiError::bad_request(format!(
        "{what} needs a named builder: run `{command}`, or set `buildkit = \"off\"` in meshd.toml"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The exporters that BuildKit gets for a push and an output of files.
    fn kinds(platforms: &str, user_agent: &str, has_image: bool) -> Option<String> {
        let options = Map::from([("name".into(), "app".into()), ("push".into(), "true".into())]);
        let exporter = Exporter { kind: String::new(), options };
        let frontend = protobuf::entry(FRONTEND_OPTIONS, "platform", platforms);
        let request = [frontend, exporter.encode_as("moby"), exporter.encode_as("tar")].concat();

        let planned = plan(&request, user_agent, |_| has_image).ok()?;
        let all = exporters(&Message::parse(&planned.request).unwrap()).unwrap();
        Some(Vec::from_iter(all.into_iter().map(|exporter| exporter.kind)).join(" "))
    }

    #[test]
    fn no_client_can_push_another_image_over_its_build() {
        let own = Platform::of_this_machine().to_string();
        let both = format!("{own},linux/mips");

        assert_eq!(kinds(&both, "grpc-go/1.72.2", false).unwrap(), "image tar");
        assert_eq!(kinds("linux/mips", "grpc-go/1.72.2", true).unwrap(), "image tar");
        assert_eq!(kinds(&own, "grpc-go/1.72.2", true).unwrap(), "oci tar image");
        assert_eq!(kinds(&own, "grpc-go/1.69.4", false).unwrap(), "oci tar image");
        assert_eq!(kinds(&both, "grpc-go/1.69.4", true), None);
    }

    #[test]
    fn a_named_build_for_several_platforms_needs_a_push() {
        let both = format!("{},linux/mips", Platform::of_this_machine());
        let frontend = protobuf::entry(FRONTEND_OPTIONS, "platform", &both);
        let exporter = |options: &[(&str, &str)]| {
            let options = options.iter().map(|(key, value)| ((*key).into(), (*value).into()));
            Exporter { kind: String::new(), options: options.collect() }.encode_as("moby")
        };
        let loads = |exporters: &[u8]| {
            let request = [&frontend, exporters].concat();
            plan(&request, "grpc-go/1.72.2", |_| false).ok().map(|planned| planned.loads)
        };

        let load = exporter(&[("name", "app")]);
        let push = exporter(&[("name", "app"), ("push", "true")]);
        assert_eq!(loads(&load), None);
        assert_eq!(loads(&[push, load].concat()), Some(vec![1]));
        assert_eq!(loads(&exporter(&[])), Some(Vec::new()));
    }
}
