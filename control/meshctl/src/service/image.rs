//! Resolves image names through their registries, and compares image names.

use mesh_api::{Platform, SharedImage};
use mesh_credentials::address::split_host;
use mesh_types::image_id::ImageId;
use serde_json::Value;

use crate::{
    client::Client,
    output::{note, warning},
};

/// Returns the image's name pinned to its digest, and the image's platforms. Pinning makes all
/// nodes run the same image. `client` must carry the user's login for the image.
///
/// If the registry does not answer, returns the name unchanged, and warns unless the name is an id
/// or already has a digest.
pub(crate) async fn resolved(client: &Client, image: &str) -> (String, Vec<Platform>) {
    let path = format!("/distribution/{image}/json");
    match client.get::<Value>(&path).await {
        Ok(distribution) => {
            if distribution["Shared"] == true && !image.contains('@') {
                let notice = SharedImage::notice(image);
                note(format!(
                    "Note: {notice}. For a new build, run `meshctl image share {image}` again"
                ));
            }

            let digest = distribution["Descriptor"]["digest"].as_str().unwrap_or_default();
            (with_digest(image, digest), platforms(&distribution["Platforms"]))
        }
        Err(error) => {
            // A digest or an id needs no warning, because it means the same image on every node.
            if !image.contains('@') && ImageId::parse(image).is_none() {
                warning(format!(
                    "cannot resolve image {image} to a digest ({}): each node asks the registry \
                     itself, and nodes may run different images. If it is only on one node, first \
                     run `meshctl image share {image}`",
                    mesh_types::error_chain(&error)
                ));
            }
            (image.to_owned(), Vec::new())
        }
    }
}

/// Converts the platforms that a registry lists for an image to the format of a service spec, as
/// the Docker CLI does.
fn platforms(entries: &Value) -> Vec<Platform> {
    let mut platforms = Vec::new();
    for platform in entries.as_array().into_iter().flatten() {
        let text = |key: &str| platform[key].as_str().unwrap_or_default().to_owned();
        let mut platform = Platform { architecture: text("architecture"), os: text("os") };
        // An entry with an `unknown` platform is not an image, but an attestation for the other
        // entries.
        if platform.architecture == "unknown" || platform.os == "unknown" {
            continue;
        }
        // 32-bit ARM nodes report an architecture such as `armv7l`, so the registry's `arm` would
        // match no node. Leave the architecture empty instead, which matches every node.
        if platform.architecture == "arm" {
            platform.architecture.clear();
        }
        if !platforms.contains(&platform) {
            platforms.push(platform);
        }
    }
    platforms
}

/// Whether two names are spellings of one image, like `nginx` and `docker.io/library/nginx:latest`.
pub(crate) fn same_image(a: &str, b: &str) -> bool {
    normalized(a) == normalized(b)
}

/// Removes Docker Hub's default prefixes from a name, and adds the default tag.
pub(super) fn normalized(image: &str) -> String {
    let on_hub = ["docker.io/", "index.docker.io/"].iter().find_map(|hub| image.strip_prefix(hub));
    // Keep the prefix of `docker.io/a.b/c`: without it, `a.b` would be read as a registry's host.
    let on_hub = on_hub.filter(|rest| split_host(rest).is_none());
    let name = on_hub.unwrap_or(image);
    let name = name.strip_prefix("library/").filter(|rest| !rest.contains('/')).unwrap_or(name);
    format!("{name}{}", default_tag(name))
}

/// Returns `:latest` for a name that has neither a tag nor a digest.
fn default_tag(image: &str) -> &'static str {
    // A colon in front of a slash belongs to the registry's port.
    let tagged = image.rsplit('/').next().is_some_and(|name| name.contains(':'));
    if tagged { "" } else { ":latest" }
}

fn with_digest(image: &str, digest: &str) -> String {
    if image.contains('@') || digest.is_empty() {
        return image.to_owned();
    }
    format!("{image}{}@{digest}", default_tag(image))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_digest_follows_the_tag() {
        assert_eq!(with_digest("nginx", "sha256:1"), "nginx:latest@sha256:1");
        assert_eq!(with_digest("a.test:5000/b", "sha256:1"), "a.test:5000/b:latest@sha256:1");
        assert_eq!(with_digest("a/b:1.2", "sha256:1"), "a/b:1.2@sha256:1");
        assert_eq!(with_digest("a/b@sha256:2", "sha256:1"), "a/b@sha256:2");
    }

    #[test]
    fn spellings_of_one_image_are_the_same() {
        for (a, b, same) in [
            ("docker.io/library/busybox", "busybox:latest", true),
            ("index.docker.io/a/b:1@sha256:1", "a/b:1@sha256:1", true),
            ("library/a:1", "docker.io/a:1", true),
            ("a.test:5000/b", "a.test:5000/b:latest", true),
            ("a:1", "a:1@sha256:1", false),
            ("docker.io/a.b/c", "a.b/c", false),
            ("docker.io/MyUser/app", "MyUser/app", false),
            ("library/a/b", "a/b", false),
            ("a.test/library/b", "a.test/b", false),
        ] {
            assert_eq!(same_image(a, b), same, "{a} {b}");
        }
    }

    #[test]
    fn each_platform_is_named_once() {
        let entries = json!([
            {"architecture": "amd64", "os": "linux"},
            {"architecture": "arm", "os": "linux", "variant": "v6"},
            {"architecture": "arm", "os": "linux", "variant": "v7"},
            {"architecture": "unknown", "os": "unknown"},
        ]);
        let expected = json!([{"Architecture": "amd64", "OS": "linux"}, {"OS": "linux"}]);
        assert_eq!(json!(platforms(&entries)), expected);
        assert_eq!(platforms(&Value::Null), []);
    }
}
