//! An image's labels and the forms of its name, as lists, filters and events use them.

use mesh_api as api;
use mesh_image::Config;

pub(crate) fn labels(config: &Config) -> api::Map {
    let config = config.oci.config().as_ref();
    let labels = config.and_then(|config| config.labels().clone()).unwrap_or_default();
    labels.into_iter().collect()
}

/// Returns three forms of an image name: `repo:tag@digest` as given, `repo:tag`, and `repo`.
pub(crate) fn forms(name: &str) -> [&str; 3] {
    let (path, _) = name.split_once('@').unwrap_or((name, ""));
    let repository = match path.rsplit_once(':') {
        Some((repository, tag)) if !tag.contains('/') => repository,
        _ => path,
    };
    [name, path, repository]
}
