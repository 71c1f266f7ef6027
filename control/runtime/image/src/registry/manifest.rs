//! Manifests, which list an image's parts, and manifest lists, which hold one manifest for each
//! platform. Docker's formats and OCI's differ only in their media types.

use oci_spec::image::{Descriptor, ImageIndex, ImageManifest, Os};
use serde::Deserialize;
use thiserror::Error;

use crate::{Digest, Platform};

/// The value of the `Accept` header in requests for manifests.
pub(crate) const MEDIA_TYPES: &str = "application/vnd.oci.image.index.v1+json, \
    application/vnd.docker.distribution.manifest.list.v2+json, \
    application/vnd.oci.image.manifest.v1+json, \
    application/vnd.docker.distribution.manifest.v2+json";

/// A parsed manifest or manifest list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Manifest {
    /// One image for several platforms.
    List(Vec<Variant>),
    /// One image for one platform.
    Image {
        /// Its configuration, whose digest is the image's id.
        config: Blob,
        /// Its layers, the lowest first.
        layers: Vec<Blob>,
    },
}

/// An entry of a manifest list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Variant {
    pub(crate) manifest: Digest,
    /// `None` if the manifest list names no platform for this entry.
    pub(crate) platform: Option<Platform>,
    /// The image's name. The index of an image archive carries it in an annotation.
    pub(crate) name: Option<String>,
}

/// A reference from a manifest to a configuration or a layer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Blob {
    pub(crate) digest: Digest,
    /// The exact size in bytes.
    pub(crate) size: u64,
    pub(crate) media_type: String,
}

/// Why a manifest cannot be used.
#[derive(Debug, Error)]
pub enum ManifestError {
    /// The JSON is malformed.
    #[error("its manifest cannot be read: {0}")]
    Json(#[from] serde_json::Error),
    /// A digest is not a valid SHA-256 digest.
    #[error("its manifest names content that cannot be checked: {0}")]
    Digest(#[from] crate::DigestError),
    /// The manifest is in Docker's format of 2015 (schema 1), or does not describe an image.
    #[error("its manifest is neither an image nor a list of images ({0}): build and push it again")]
    Unknown(String),
    /// It is both a manifest and a list, so two parsers could see different images.
    #[error("its manifest is ambiguous: it is both an image and a list of images")]
    Ambiguous,
}

/// Just enough fields to tell a manifest from a manifest list.
///
/// The presence of `layers` or `manifests` decides which it is, not the declared media type. The
/// type may contradict those fields, and a client that trusted it would then see a different image
/// than other clients.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Shape {
    #[serde(default)]
    schema_version: u32,
    media_type: Option<String>,
    manifests: Option<serde::de::IgnoredAny>,
    layers: Option<serde::de::IgnoredAny>,
}

impl Manifest {
    /// The media type that a manifest declares. The default is OCI's type, because OCI manifests
    /// may omit the field.
    pub(crate) fn media_type(json: &[u8]) -> String {
        let shape = serde_json::from_slice::<Shape>(json).ok();
        let declared = shape.and_then(|shape| shape.media_type);
        declared.unwrap_or_else(|| "application/vnd.oci.image.manifest.v1+json".to_owned())
    }

    pub(crate) fn parse(json: &[u8]) -> Result<Self, ManifestError> {
        let shape: Shape = serde_json::from_slice(json)?;
        match (shape.manifests.is_some(), shape.layers.is_some()) {
            (true, true) => Err(ManifestError::Ambiguous),
            (true, false) => {
                let index: ImageIndex = serde_json::from_slice(json)?;
                let variants = index.manifests().iter().filter(|entry| !is_attestation(entry));
                Ok(Self::List(variants.map(variant).collect::<Result<_, _>>()?))
            }
            (false, true) => {
                let image: ImageManifest = serde_json::from_slice(json)?;
                let layers = image.layers().iter().map(blob).collect::<Result<_, _>>()?;
                Ok(Self::Image { config: blob(image.config())?, layers })
            }
            (false, false) => {
                // BuildKit writes `null` for an image without layers.
                let fields: serde_json::Value = serde_json::from_slice(json)?;
                if fields.get("layers").is_some() {
                    let config: Descriptor = serde_json::from_value(fields["config"].clone())?;
                    return Ok(Self::Image { config: blob(&config)?, layers: Vec::new() });
                }

                let version = format!("schema version {}", shape.schema_version);
                Err(ManifestError::Unknown(shape.media_type.unwrap_or(version)))
            }
        }
    }
}

/// Whether an entry of a manifest list is a build attestation rather than an image. Attestations
/// have the platform `unknown/unknown`.
fn is_attestation(entry: &Descriptor) -> bool {
    entry.platform().as_ref().is_some_and(|p| matches!(p.os(), Os::Other(os) if os == "unknown"))
}

fn variant(entry: &Descriptor) -> Result<Variant, ManifestError> {
    let platform = entry.platform().as_ref().map(|platform| {
        let (os, architecture) = (platform.os().to_string(), platform.architecture().to_string());
        Platform::new(&os, &architecture, platform.variant().as_deref())
    });
    let annotations = entry.annotations().as_ref();
    let name =
        annotations.and_then(|annotations| annotations.get("io.containerd.image.name")).cloned();
    Ok(Variant { manifest: entry.digest().as_ref().parse()?, platform, name })
}

fn blob(entry: &Descriptor) -> Result<Blob, ManifestError> {
    Ok(Blob {
        digest: entry.digest().as_ref().parse()?,
        size: entry.size(),
        media_type: entry.media_type().to_string(),
    })
}

/// Returns the digest of the variant that suits `platform` best. If none does, the error lists the
/// available platforms.
pub(crate) fn choose(variants: &[Variant], platform: &Platform) -> Result<Digest, Vec<Platform>> {
    let fit = |variant: &Variant| match &variant.platform {
        Some(offered) => platform.fit(offered),
        // A variant without a platform is the last resort. Its platform is known only once its
        // configuration is read.
        None => Some(usize::MAX),
    };
    let fitting = variants.iter().filter_map(|variant| Some((fit(variant)?, variant.manifest)));
    let best = fitting.min_by_key(|(fit, _)| *fit).map(|(_, manifest)| manifest);
    best.ok_or_else(|| variants.iter().filter_map(|variant| variant.platform.clone()).collect())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn entry(content: &str, platform: Option<(&str, &str)>) -> serde_json::Value {
        let mut entry = json!({"mediaType": "application/vnd.oci.image.manifest.v1+json",
            "digest": Digest::of(content.as_bytes()), "size": 7});
        if let Some((os, architecture)) = platform {
            entry["platform"] = json!({"os": os, "architecture": architecture});
        }
        entry
    }

    fn parse(json: &serde_json::Value) -> Result<Manifest, ManifestError> {
        Manifest::parse(json.to_string().as_bytes())
    }

    fn variants(entries: &[serde_json::Value]) -> Vec<Variant> {
        match parse(&json!({"schemaVersion": 2, "manifests": entries})).unwrap() {
            Manifest::List(variants) => variants,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn the_right_platform_is_chosen() {
        let list = variants(&[
            entry("proof", Some(("unknown", "unknown"))),
            entry("arm", Some(("linux", "arm64"))),
            entry("intel", Some(("linux", "amd64"))),
        ]);
        assert_eq!(choose(&list, &"linux/arm64".parse().unwrap()), Ok(Digest::of(b"arm")));
        let available = choose(&list, &"linux/s390x".parse().unwrap()).unwrap_err();
        assert_eq!(
            available.iter().map(Platform::to_string).collect::<Vec<_>>(),
            ["linux/arm64", "linux/amd64"]
        );
        let list = variants(&[entry("only", None)]);
        assert_eq!(choose(&list, &"linux/s390x".parse().unwrap()), Ok(Digest::of(b"only")));
    }

    #[test]
    fn invalid_manifests_are_refused() {
        let both =
            json!({"schemaVersion": 2, "manifests": [], "config": entry("", None), "layers": []});
        assert!(matches!(parse(&both), Err(ManifestError::Ambiguous)));
        let old = json!({"schemaVersion": 1, "fsLayers": []});
        assert!(parse(&old).unwrap_err().to_string().contains("schema version 1"));
        let mut odd = entry("", None);
        odd["digest"] = json!("sha512:00");
        let odd = json!({"schemaVersion": 2, "config": odd, "layers": []});
        assert!(parse(&odd).is_err());
        assert!(matches!(Manifest::parse(b"<html>"), Err(ManifestError::Json(_))));
    }
}
