//! `--resolve-image`: decides when a deployment pins a service's image to a new digest.

use anyhow::Result;
use clap::{Args, ValueEnum};
use mesh_api::ServiceSpec;

use super::deployed::IMAGE;
use crate::{
    client::Client,
    login::Logins,
    service::{resolved, same_image},
};

/// When an image's name is resolved to a digest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Resolve {
    /// At each deployment
    Always,
    /// When the image's name has changed since the last deployment
    Changed,
    /// Each node resolves the tag itself
    Never,
}

#[derive(Debug, Clone, Copy, Args)]
pub(super) struct ImageArgs {
    /// When to ask the registry for an image's digest
    #[arg(long, value_enum, default_value = "always", value_name = "WHEN")]
    resolve_image: Resolve,
}

/// What a command needs to ask registries for a stack's images, and to pass their logins on.
pub(super) struct Images {
    resolve: Resolve,
    logins: Logins,
    /// Whether services get the logins (`--with-registry-auth`).
    pub(super) sends_logins: bool,
}

impl Images {
    /// Reads the logins at once, so that one that cannot be read leaves no stack half deployed.
    pub(super) fn new(
        args: ImageArgs,
        services: &[ServiceSpec],
        sends_logins: bool,
    ) -> Result<Self> {
        let resolve = args.resolve_image;
        let logins = if sends_logins || resolve != Resolve::Never {
            Logins::read(services.iter().filter_map(image_of))?
        } else {
            Logins::default()
        };

        Ok(Self { resolve, logins, sends_logins })
    }

    /// Returns the client that creates or updates a service.
    pub(super) fn sender(&self, client: &Client, spec: &ServiceSpec) -> Client {
        match image_of(spec) {
            Some(image) if self.sends_logins => self.logins.client(client, image),
            _ => client.clone(),
        }
    }
}

fn image_of(spec: &ServiceSpec) -> Option<&str> {
    Some(&spec.task_template.container_spec.as_ref()?.image)
}

/// Pins the image to a digest, if `--resolve-image` asks for that.
///
/// If the registry was not asked or did not answer, the service keeps its deployed image and
/// digest, provided that the Compose file still names the same image.
pub(super) async fn pin(
    client: &Client,
    images: &Images,
    spec: &mut ServiceSpec,
    previous: Option<&ServiceSpec>,
) {
    let same = previous.filter(|previous| {
        let names = previous.labels.get(IMAGE).zip(spec.labels.get(IMAGE));
        names.is_some_and(|(old, new)| same_image(old, new))
    });
    let should_resolve = match images.resolve {
        Resolve::Always => true,
        Resolve::Changed => same.is_none(),
        Resolve::Never => false,
    };
    let Some(container) = &mut spec.task_template.container_spec else { return };
    let mut platforms = Vec::new();
    if should_resolve {
        let client = images.logins.client(client, &container.image);
        (container.image, platforms) = resolved(&client, &container.image).await;
    }
    if let Some(previous) = same.filter(|_| !container.image.contains('@'))
        && let Some(deployed) = &previous.task_template.container_spec
    {
        container.image.clone_from(&deployed.image);
        platforms = previous.task_template.placement.clone().unwrap_or_default().platforms;
    }
    // Keep the deployed spelling if it names the same image. The Docker CLI shortens image names,
    // and that difference alone must not update the service.
    if let Some(deployed) =
        previous.and_then(|previous| previous.task_template.container_spec.as_ref())
        && same_image(&deployed.image, &container.image)
    {
        container.image.clone_from(&deployed.image);
    }
    spec.task_template.placement.get_or_insert_default().platforms = platforms;
}
