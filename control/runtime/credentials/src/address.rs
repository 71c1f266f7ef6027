//! Finds the registry in an image's name, and in the address of a login.

use serde_json::{Map, Value};

/// The default registry, for names that do not include one.
pub const DOCKER_IO: &str = "docker.io";

/// Splits the registry off an image's name, if the name begins with one. A repository has no
/// capitals, so they mark a host too.
#[must_use]
pub fn split_host(image: &str) -> Option<(&str, &str)> {
    let (first, rest) = image.split_once('/')?;
    let has_capitals = first.bytes().any(|byte| byte.is_ascii_uppercase());
    let is_host = first == "localhost" || first.contains(['.', ':']) || has_capitals;

    is_host.then_some((first, rest))
}

/// The host in a login's address, which may be a URL. An empty address, and each of Docker Hub's,
/// gives [`DOCKER_IO`].
#[must_use]
pub fn host(address: &str) -> &str {
    let rest = address.split_once("://").map_or(address, |(_, rest)| rest);

    match rest.split('/').next().unwrap_or_default() {
        "" | "index.docker.io" | "registry-1.docker.io" => DOCKER_IO,
        host => host,
    }
}

/// Whether the login that is kept under `key` is for the registry at `address`.
#[must_use]
pub fn is_for(key: &str, address: &str) -> bool {
    // Docker keeps the tokens of its own OAuth login below the key of docker.io.
    let is_oauth = key.ends_with("/access-token") || key.ends_with("/refresh-token");
    !is_oauth && !key.is_empty() && host(key) == host(address)
}

/// A registry's entries among the logins of all: first the one under `address`, and then those
/// under keys such as `https://host/v2/`.
#[must_use]
pub fn entries<'a>(all: &'a Map<String, Value>, address: &str) -> Vec<&'a Value> {
    let mut found = Vec::from_iter(all.iter().filter(|(key, _)| is_for(key, address)));
    found.sort_by_key(|(key, _)| *key != address);

    found.into_iter().map(|(_, entry)| entry).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_host_is_split_off_a_name() {
        for host in ["localhost", "a.test", "a:5000", "MyUser"] {
            assert_eq!(split_host(&format!("{host}/b/c")), Some((host, "b/c")));
        }
        for image in ["nginx:1.2", "me/app", "me/app:Tag"] {
            assert_eq!(split_host(image), None, "{image}");
        }
    }

    #[test]
    fn a_login_is_for_the_host_of_its_address() {
        assert_eq!(host(""), DOCKER_IO);
        assert!(is_for("https://a.test/v2/", "a.test"));
        assert!(is_for("https://index.docker.io/v1/", DOCKER_IO));

        for key in ["", "a.test", "https://index.docker.io/v1/access-token"] {
            assert!(!is_for(key, DOCKER_IO), "{key}");
        }
    }
}
