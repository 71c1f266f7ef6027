//! What users type to name an image, as Docker reads and prints it.
//!
//! `nginx` is `docker.io/library/nginx:latest`, and is shown as `nginx:latest`. The grammar is that
//! of `github.com/distribution/reference`. The reader is our own since users meet its errors: the
//! one of `oci-spec` says "invalid reference format" to most mistakes and knows no IPv6 addresses.
//! It judges this one in the tests.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};
use thiserror::Error;

use crate::{Digest, digest::DigestError};

/// The registry of names without one.
pub const DOCKER_IO: &str = "docker.io";
/// Its old name, which still turns up in credentials and scripts.
const DOCKER_IO_OLD: &str = "index.docker.io";
/// Where docker.io keeps what has no owner.
const LIBRARY: &str = "library/";
const LATEST: &str = "latest";
const REPOSITORY_BYTES_MAX: usize = 255;
const TAG_BYTES_MAX: usize = 128;

/// The name of an image: where it is, and which one is meant. Always complete: without a tag and a
/// digest, `latest` was meant.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Reference {
    registry: String,
    repository: String,
    tag: Option<String>,
    digest: Option<Digest>,
}

impl Reference {
    /// The registry's host, and its port if one was given: `docker.io`, `registry.test:5000`.
    pub fn registry(&self) -> &str {
        &self.registry
    }

    /// The repository in that registry: `library/nginx`.
    pub fn repository(&self) -> &str {
        &self.repository
    }

    /// The tag. With a digest it is a note for people: the digest says which image is meant.
    pub fn tag(&self) -> Option<&str> {
        self.tag.as_deref()
    }

    /// The digest of the image's manifest, or of the list of its manifests.
    pub fn digest(&self) -> Option<Digest> {
        self.digest
    }

    /// The name without tag and digest, as Docker shows it: `nginx`, `registry.test:5000/a/b`.
    pub fn familiar_name(&self) -> String {
        let short = self.repository.strip_prefix(LIBRARY).unwrap_or(&self.repository);
        // Whatever is left out must be what a reader adds: `docker.io/a.b/c` is not `a.b/c`.
        for name in [short, &self.repository] {
            let read = split_registry(name);
            if read.is_ok_and(|read| read == (self.registry.clone(), self.repository.clone())) {
                return name.to_owned();
            }
        }
        format!("{}/{}", self.registry, self.repository)
    }

    /// The name with nothing left out: `docker.io/library/nginx:latest`.
    pub fn full(&self) -> String {
        let tag = self.tag.iter().map(|tag| format!(":{tag}"));
        let digest = self.digest.iter().map(|digest| format!("@{digest}"));
        let rest: String = tag.chain(digest).collect();
        format!("{}/{}{rest}", self.registry, self.repository)
    }

    /// The same repository, this tag and no digest: what an image is listed under.
    pub fn tagged(&self) -> Option<Self> {
        self.tag.is_some().then(|| Self { digest: None, ..self.clone() })
    }

    /// The same repository, this digest and no tag: what stays true when the tag moves.
    pub fn at(&self, digest: Digest) -> Self {
        Self { tag: None, digest: Some(digest), ..self.clone() }
    }

    /// The same name and tag, pinned to `digest`: what a service keeps.
    pub fn pinned(&self, digest: Digest) -> Self {
        Self { digest: Some(digest), ..self.clone() }
    }
}

/// Docker's familiar form, with the tag and the digest.
impl fmt::Display for Reference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.familiar_name())?;
        if let Some(tag) = &self.tag {
            write!(f, ":{tag}")?;
        }
        self.digest.map_or(Ok(()), |digest| write!(f, "@{digest}"))
    }
}

/// Why a text names no image.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum ReferenceError {
    /// Nothing, or nothing in front of the tag.
    #[error("the name of an image is missing: write NAME[:TAG] or NAME@DIGEST")]
    Empty,
    /// Longer than any registry takes.
    #[error("the image's name is longer than {REPOSITORY_BYTES_MAX} characters")]
    Long,
    /// Docker has no such registry host.
    #[error("`{0}` is no registry: write HOST or HOST:PORT in front of the first slash")]
    Registry(String),
    /// Registries know lower case alone.
    #[error("`{0}` has capital letters: the name of an image is in lower case")]
    Capitals(String),
    /// A part between slashes that no registry takes.
    #[error(
        "`{0}` cannot be part of an image's name: letters and digits, with `.`, `_` or `-` \
         between them"
    )]
    Name(String),
    /// A tag that no registry takes.
    #[error(
        "`{0}` is no tag: up to {TAG_BYTES_MAX} letters, digits, `_`, `.` and `-`, not beginning \
         with `.` or `-`"
    )]
    Tag(String),
    /// It would be taken for an image's id.
    #[error("64 hexadecimal digits are the id of an image, not the name of one")]
    Id,
    /// What follows the `@`.
    #[error(transparent)]
    Digest(#[from] DigestError),
}

impl FromStr for Reference {
    type Err = ReferenceError;

    fn from_str(text: &str) -> Result<Self, ReferenceError> {
        if text.len() > 2 * REPOSITORY_BYTES_MAX + TAG_BYTES_MAX + 80 {
            return Err(ReferenceError::Long);
        }
        if Digest::from_hex(text).is_some() {
            return Err(ReferenceError::Id);
        }
        let (rest, digest) = match text.split_once('@') {
            Some((rest, digest)) => (rest, Some(digest.parse()?)),
            None => (text, None),
        };
        // A colon in front of a slash belongs to the port.
        let (name, tag) = match rest.rsplit_once(':') {
            Some((name, tag)) if !tag.contains('/') => (name, Some(tag)),
            _ => (rest, None),
        };
        let tag = match tag {
            Some(tag) if is_tag(tag) => Some(tag.to_owned()),
            Some(tag) => return Err(ReferenceError::Tag(tag.to_owned())),
            None => digest.is_none().then(|| LATEST.to_owned()),
        };
        let (registry, repository) = split_registry(name)?;
        check_repository(&repository)?;
        Ok(Self { registry, repository, tag, digest })
    }
}

/// What is in front of the first slash is a registry if it looks like a host; else all of it is a
/// repository of docker.io.
fn split_registry(name: &str) -> Result<(String, String), ReferenceError> {
    let looks_like_a_host = |first: &str| {
        first == "localhost"
            || first.contains(['.', ':'])
            || first.bytes().any(|byte| byte.is_ascii_uppercase())
    };
    let (registry, rest) = match name.split_once('/') {
        Some((first, rest)) if looks_like_a_host(first) => (first, rest),
        _ => (DOCKER_IO, name),
    };
    if !is_host(registry) {
        return Err(ReferenceError::Registry(registry.to_owned()));
    }
    if registry != DOCKER_IO && registry != DOCKER_IO_OLD {
        return Ok((registry.to_owned(), rest.to_owned()));
    }
    let owner = if rest.contains('/') || rest.is_empty() { "" } else { LIBRARY };
    Ok((DOCKER_IO.to_owned(), format!("{owner}{rest}")))
}

/// A host name, an IPv4 address or an IPv6 address in brackets, and perhaps a port.
fn is_host(text: &str) -> bool {
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) if !port.ends_with(']') => (host, Some(port)),
        _ => (text, None),
    };
    let label = |label: &str| {
        !label.is_empty()
            && !label.starts_with('-')
            && !label.ends_with('-')
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    };
    let ipv6 = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    let host = match ipv6 {
        Some(address) => address.parse::<std::net::Ipv6Addr>().is_ok(),
        None => host.split('.').all(label),
    };
    let digits = |port: &str| port.bytes().all(|byte| byte.is_ascii_digit());
    host && port.is_none_or(|port| digits(port) && port.parse::<u16>().is_ok())
}

fn check_repository(repository: &str) -> Result<(), ReferenceError> {
    if repository.is_empty() {
        return Err(ReferenceError::Empty);
    }
    if repository.len() > REPOSITORY_BYTES_MAX {
        return Err(ReferenceError::Long);
    }
    if repository.bytes().any(|byte| byte.is_ascii_uppercase()) {
        return Err(ReferenceError::Capitals(repository.to_owned()));
    }
    match repository.split('/').find(|part| !is_part(part)) {
        Some("") => Err(ReferenceError::Empty),
        Some(part) => Err(ReferenceError::Name(part.to_owned())),
        None => Ok(()),
    }
}

/// Letters and digits with `.`, `_`, `__` or any number of `-` between them.
fn is_part(part: &str) -> bool {
    let is_word = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let bytes = part.as_bytes();
    let ends =
        bytes.first().is_some_and(|b| is_word(*b)) && bytes.last().is_some_and(|b| is_word(*b));
    let mut between = part.split(|c: char| c.is_ascii_lowercase() || c.is_ascii_digit());
    ends && between.all(|separator| {
        matches!(separator, "" | "." | "_" | "__") || separator.bytes().all(|byte| byte == b'-')
    })
}

fn is_tag(tag: &str) -> bool {
    (1..=TAG_BYTES_MAX).contains(&tag.len())
        && !tag.starts_with(['.', '-'])
        && tag.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'_' | b'.' | b'-'))
}

impl Serialize for Reference {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Reference {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use oci_spec::distribution;
    use proptest::prelude::*;

    use super::*;

    const DIGEST: &str = "sha256:e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";

    fn parsed(text: &str) -> Result<Reference, ReferenceError> {
        text.parse()
    }

    #[test]
    fn names_are_completed_and_shown_as_docker_does() {
        let at = |text: &str| text.replace('@', &format!("@{DIGEST}"));
        for (typed, registry, repository, shown) in [
            ("nginx", "docker.io", "library/nginx", "nginx:latest"),
            ("library/nginx:1.27", "docker.io", "library/nginx", "nginx:1.27"),
            ("docker.io/nginx", "docker.io", "library/nginx", "nginx:latest"),
            ("index.docker.io/a/b", "docker.io", "a/b", "a/b:latest"),
            ("nginx@", "docker.io", "library/nginx", "nginx@"),
            ("nginx:1.27@", "docker.io", "library/nginx", "nginx:1.27@"),
            ("registry.test:5000/a/b@", "registry.test:5000", "a/b", "registry.test:5000/a/b@"),
            ("localhost/a", "localhost", "a", "localhost/a:latest"),
            ("localhost:5000", "docker.io", "library/localhost", "localhost:5000"),
            ("[::1]:5000/a", "[::1]:5000", "a", "[::1]:5000/a:latest"),
            ("[::1]/a:b", "[::1]", "a", "[::1]/a:b"),
            ("Host/a", "Host", "a", "Host/a:latest"),
            ("docker.io/library/a/b", "docker.io", "library/a/b", "library/a/b:latest"),
            ("docker.io/a.b/c", "docker.io", "a.b/c", "docker.io/a.b/c:latest"),
        ] {
            let reference = parsed(&at(typed)).unwrap();
            assert_eq!(reference.registry(), registry, "{typed}");
            assert_eq!(reference.repository(), repository, "{typed}");
            assert_eq!(reference.to_string(), at(shown), "{typed}");
        }
    }

    #[test]
    fn mistakes_are_named() {
        use ReferenceError::*;
        let named = |text: &str| text.to_owned();
        for (typed, error) in [
            ("", Empty),
            (":1", Empty),
            ("a//b", Empty),
            ("registry.test/", Empty),
            ("Nginx", Capitals(named("library/Nginx"))),
            ("nginx:", Tag(named(""))),
            ("nginx:-1", Tag(named("-1"))),
            ("a:b:c", Name(named("a:b"))),
            ("a/-b", Name(named("-b"))),
            ("a..b/c", Registry(named("a..b"))),
            ("a:99999/c", Registry(named("a:99999"))),
            ("[::g]/c", Registry(named("[::g]"))),
            (&DIGEST[7..], Id),
            ("../../etc", Registry(named(".."))),
        ] {
            assert_eq!(parsed(typed), Err(error), "{typed}");
        }
        assert!(matches!(parsed("nginx@sha256:12"), Err(Digest(_))));
        assert_eq!(parsed(&"a".repeat(300)), Err(Long));
        assert_eq!(parsed(&"a".repeat(3000)), Err(Long));
    }

    #[test]
    fn a_service_keeps_tag_and_digest() {
        let digest = DIGEST.parse().unwrap();
        let pinned = parsed("nginx:1.27").unwrap().pinned(digest);
        assert_eq!(pinned.to_string(), format!("nginx:1.27@{DIGEST}"));
        assert_eq!(pinned.tagged().unwrap().to_string(), "nginx:1.27");
        assert_eq!(pinned.at(digest).to_string(), format!("nginx@{DIGEST}"));
        assert_eq!(pinned.at(digest).tagged(), None);
    }

    proptest! {
        /// What is shown means the same when it is typed again.
        #[test]
        fn what_is_shown_can_be_typed(
            text in "([a-zA-Z0-9.:-]{1,8}/)?[a-z0-9._/-]{1,12}(:[a-zA-Z0-9._-]{1,5})?"
        ) {
            if let Ok(reference) = parsed(&text) {
                prop_assert_eq!(parsed(&reference.to_string()), Ok(reference));
            }
        }

        /// `oci-spec` reads the same names, but for hosts in capital letters, ports over 65535 and
        /// ids, of which it knows nothing.
        #[test]
        fn another_reader_agrees(
            text in "([a-z0-9.:-]{1,8}/)?[a-zA-Z0-9._/:-]{1,12}(:[a-zA-Z0-9._-]{1,5})?"
        ) {
            let first = text.split('/').next().unwrap_or_default();
            prop_assume!(!first.bytes().any(|byte| byte.is_ascii_uppercase()));
            prop_assume!(first.rsplit_once(':').is_none_or(|(_, port)| port.len() < 5));
            let theirs = distribution::Reference::try_from(text.as_str()).ok();
            let theirs = theirs.map(|t| {
                (t.registry().to_owned(), t.repository().to_owned(), t.tag().map(str::to_owned))
            });
            let ours = parsed(&text).ok();
            let ours = ours.map(|o| (o.registry, o.repository, o.tag));
            prop_assert_eq!(ours, theirs);
        }

        #[test]
        fn no_text_is_too_strange(text in ".{0,80}") {
            let _ = parsed(&text);
        }
    }
}
