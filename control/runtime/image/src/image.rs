//! An image that is stored on the node and ready to run, and its configuration.

use std::{path::PathBuf, sync::Arc, time::Duration};

use oci_spec::image::ImageConfiguration;
use serde::{Deserialize, Deserializer};
use thiserror::Error;

use crate::{Digest, Platform, Reference};

/// The most layers that an image may have. All of them must fit in one overlayfs mount.
const LAYERS_MAX: usize = 128;

/// An image in the node's store.
#[derive(Debug, Clone)]
pub struct Image {
    /// The digest of its configuration.
    pub id: Digest,
    /// Its configuration.
    pub config: Arc<Config>,
    /// Its tagged names on this node, without digests.
    pub repo_tags: Vec<Reference>,
    /// The `NAME@DIGEST` references under which the image was pulled or pushed. Unlike tags, they
    /// never move to another image.
    pub repo_digests: Vec<Reference>,
    /// The size of the unpacked files of all layers, in bytes.
    pub size: u64,
    /// The unpacked size of each layer, lowest first.
    pub layer_sizes: Vec<u64>,
    /// The directories of its unpacked layers, lowest first. The `lowerdir=` option of overlayfs
    /// needs the reverse order. Whiteouts and opaque directories are in overlayfs format. The
    /// directories are guaranteed to exist only while the image is held (`Store::hold`).
    pub layers: Vec<PathBuf>,
}

/// The configuration of an image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// The fields that the OCI standard defines.
    pub oci: ImageConfiguration,
    /// The platform that the image was built for.
    pub platform: Platform,
    /// The health check, which is Docker's extension of the standard.
    pub healthcheck: Option<Healthcheck>,
    /// The digest of each layer's tar archive, the lowest layer first.
    pub diff_ids: Vec<Digest>,
    /// The original JSON, byte for byte. The image's id is the digest of this text.
    pub json: String,
}

/// How to check whether a container is healthy. A zero in any field means Docker's default.
#[derive(Debug, Clone, PartialEq, Eq, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Healthcheck {
    /// `["CMD", …]`, `["CMD-SHELL", command]` or `["NONE"]`.
    pub test: Vec<String>,
    /// The time between two checks.
    #[serde(deserialize_with = "nanoseconds")]
    pub interval: Duration,
    /// How long one check may take.
    #[serde(deserialize_with = "nanoseconds")]
    pub timeout: Duration,
    /// Failed checks do not count for this long after the container's start.
    #[serde(deserialize_with = "nanoseconds")]
    pub start_period: Duration,
    /// The time between two checks during the start period.
    #[serde(deserialize_with = "nanoseconds")]
    pub start_interval: Duration,
    /// How many consecutive failures make a container unhealthy.
    pub retries: u32,
}

fn nanoseconds<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
    u64::deserialize(deserializer).map(Duration::from_nanos)
}

/// Why an image's configuration cannot be used.
#[derive(Debug, Error)]
pub enum ConfigError {
    /// The JSON does not follow the standard.
    #[error("its configuration cannot be read: {0}")]
    Json(#[from] serde_json::Error),
    /// A layer's digest is invalid.
    #[error("its configuration has an invalid layer digest: {0}")]
    DiffId(#[from] crate::DigestError),
    /// The image has too many layers to stack with overlayfs.
    #[error("it has {0} layers, but the limit is {LAYERS_MAX}: build it with fewer")]
    Layers(usize),
}

impl Config {
    /// Parses a configuration.
    ///
    /// # Errors
    /// [`ConfigError`] says what is wrong with it.
    pub fn parse(json: String) -> Result<Self, ConfigError> {
        #[derive(Default, Deserialize)]
        #[serde(default)]
        struct Extended {
            config: Option<ExtendedConfig>,
        }
        #[derive(Default, Deserialize)]
        #[serde(default, rename_all = "PascalCase")]
        struct ExtendedConfig {
            healthcheck: Option<Healthcheck>,
        }

        // Some tools leave out the operating system, and Docker then assumes its own.
        let mut fields: serde_json::Map<_, _> = serde_json::from_str(&json)?;
        if fields.get("os").is_none_or(|os| os == "") {
            fields.insert("os".to_owned(), "linux".into());
        }

        // BuildKit writes `null` for an image without layers.
        let listed = fields.get_mut("rootfs").and_then(|rootfs| rootfs.get_mut("diff_ids"));
        if let Some(absent) = listed.filter(|list| list.is_null()) {
            *absent = serde_json::Value::Array(Vec::new());
        }

        let oci: ImageConfiguration = serde_json::from_value(fields.into())?;
        let extended: Extended = serde_json::from_str(&json)?;
        let diff_ids = oci.rootfs().diff_ids();
        if diff_ids.len() > LAYERS_MAX {
            return Err(ConfigError::Layers(diff_ids.len()));
        }
        let diff_ids = diff_ids.iter().map(|id| id.parse()).collect::<Result<_, _>>()?;
        let platform = Platform::new(
            &oci.os().to_string(),
            &oci.architecture().to_string(),
            oci.variant().as_deref(),
        );
        let healthcheck = extended.config.and_then(|config| config.healthcheck);
        Ok(Self { oci, platform, healthcheck, diff_ids, json })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_without_an_os_is_for_linux_and_keeps_its_text() {
        let json = r#"{"architecture":"amd64","rootfs":{"type":"layers","diff_ids":[]}}"#;
        let config = Config::parse(json.to_owned()).unwrap();
        assert_eq!((&*config.platform.os, &*config.json), ("linux", json));
    }

    #[test]
    fn dockers_health_check_is_read() {
        let config = Config::parse(
            r#"{"architecture":"arm64","os":"linux","rootfs":{"type":"layers","diff_ids":[]},
                "config":{"Cmd":["sh"],"Volumes":null,
                    "Healthcheck":{"Test":["CMD","true"],"Interval":5000000000,"Retries":2}}}"#
                .to_owned(),
        )
        .unwrap();
        let health = config.healthcheck.unwrap();
        assert_eq!((health.interval, health.retries), (Duration::from_secs(5), 2));
        assert_eq!(health.timeout, Duration::ZERO);
        assert_eq!(config.platform.to_string(), "linux/arm64");
    }

    #[test]
    fn excess_layers_and_invalid_diff_ids_are_refused() {
        let id = format!("\"{}\"", Digest::of(b""));
        let json = |ids: &[String]| {
            let ids = ids.join(",");
            format!(
                r#"{{"architecture":"amd64","os":"linux","rootfs":{{"type":"layers","diff_ids":[{ids}]}}}}"#
            )
        };
        assert_eq!(Config::parse(json(&vec![id.clone(); 128])).unwrap().diff_ids.len(), 128);
        assert!(matches!(Config::parse(json(&vec![id; 129])), Err(ConfigError::Layers(129))));
        assert!(matches!(Config::parse(json(&["\"md5:0\"".into()])), Err(ConfigError::DiffId(_))));
    }
}
