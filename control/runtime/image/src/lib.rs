//! Image formats, the registry client and the node's image store. This crate knows nothing about
//! tasks, clusters or HTTP servers.
//!
//! A [`Reference`] is an image name as users type it. A [`Registry`] resolves the name to a digest
//! and downloads the content. A [`Store`] holds the [`Image`]s of a node, each with its
//! configuration and its unpacked layers, ready for overlayfs. [`files`] copies to and from the
//! file system of a container.

mod digest;
pub mod files;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
mod image;
mod platform;
mod progress;
mod reference;
mod registry;
mod store;
mod unpack;

pub use mesh_credentials::{Credentials, CredentialsError, address::DOCKER_IO};

pub use self::{
    digest::{Digest, DigestError},
    image::{Config, ConfigError, Healthcheck, Image},
    platform::{Platform, PlatformError},
    progress::{LayerProgress, LayerState, Progress, Retry},
    reference::{Reference, ReferenceError},
    registry::{
        HttpsClient, ManifestError, Proxies, ProxyUrl, Registry, RegistryConfig, RegistryError,
        Resolved,
    },
    store::{
        Action, Collected, ContentError, Event, Hold, LayerError, LoadError, PullError, Pushed,
        RemoveError, Removed, Retention, Saved, Source, Store, StoreError,
    },
    unpack::{Limits, UnpackError},
};
