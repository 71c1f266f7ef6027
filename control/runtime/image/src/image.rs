//! An image as the node has it: ready to run.

use std::{path::PathBuf, sync::Arc, time::Duration};

use oci_spec::image::ImageConfiguration;
use serde::{Deserialize, Deserializer};
use thiserror::Error;

use crate::{Digest, Platform, Reference};

/// More than overlayfs can stack.
const LAYERS_MAX: usize = 128;

/// An image in the node's store.
#[derive(Debug, Clone)]
pub struct Image {
    /// The digest of its configuration.
    pub id: Digest,
    /// What it says about itself.
    pub config: Arc<Config>,
    /// The names that it has on this node, without digests.
    pub repo_tags: Vec<Reference>,
    /// What it was pulled as, by digest: names that never mean anything else.
    pub repo_digests: Vec<Reference>,
    /// Bytes of its unpacked files, all layers together.
    pub size: u64,
    /// The same for each layer, the lowest first.
    pub layer_sizes: Vec<u64>,
    /// Its unpacked layers, lowest first; overlayfs's `lowerdir=` wants them the other way round.
    /// Whiteouts and opaque directories are overlayfs's own. They are there as long as somebody
    /// holds the image (`Store::hold`).
    pub layers: Vec<PathBuf>,
}

/// The configuration of an image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// What the standard knows of it.
    pub oci: ImageConfiguration,
    /// What it runs on.
    pub platform: Platform,
    /// What Docker adds to the standard.
    pub healthcheck: Option<Healthcheck>,
    /// The digest of each layer's tar archive, the lowest layer first.
    pub diff_ids: Vec<Digest>,
    /// Exactly what its maker wrote: the bytes that the image's id is the digest of.
    pub json: String,
}

/// How to find out whether a container works.
#[derive(Debug, Clone, PartialEq, Eq, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Healthcheck {
    /// `["CMD", …]`, `["CMD-SHELL", command]` or `["NONE"]`.
    pub test: Vec<String>,
    /// The time between two checks; zero is Docker's default, as in all that follow.
    #[serde(deserialize_with = "nanoseconds")]
    pub interval: Duration,
    /// What one check may take.
    #[serde(deserialize_with = "nanoseconds")]
    pub timeout: Duration,
    /// How long failures do not count after the start.
    #[serde(deserialize_with = "nanoseconds")]
    pub start_period: Duration,
    /// The time between two checks in that period.
    #[serde(deserialize_with = "nanoseconds")]
    pub start_interval: Duration,
    /// Failures in a row that make a container unhealthy.
    pub retries: u32,
}

fn nanoseconds<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
    u64::deserialize(deserializer).map(Duration::from_nanos)
}

/// Why some JSON is not the configuration of an image that can run here.
#[derive(Debug, Error)]
pub enum ConfigError {
    /// Not what the standard describes.
    #[error("its configuration cannot be read: {0}")]
    Json(#[from] serde_json::Error),
    /// The layers' digests.
    #[error("its configuration names a layer wrongly: {0}")]
    DiffId(#[from] crate::DigestError),
    /// overlayfs would refuse it.
    #[error("it has {0} layers, and {LAYERS_MAX} can be stacked: build it with fewer")]
    Layers(usize),
}

impl Config {
    /// Reads a configuration.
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

        let oci: ImageConfiguration = serde_json::from_str(&json)?;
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
    fn what_cannot_be_stacked_is_refused() {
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
