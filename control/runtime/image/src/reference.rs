//! Image references: the names that users type, parsed and printed as Docker does.
//!
//! `nginx` means `docker.io/library/nginx:latest`, and is shown as `nginx:latest`. The grammar is
//! that of `github.com/distribution/reference`. We have our own parser because users see its
//! errors: the parser of `oci-spec` reports most mistakes as "invalid reference format", and does
//! not accept IPv6 addresses. The tests compare the two parsers.

use std::{fmt, str::FromStr};

use mesh_credentials::address::{DOCKER_IO, split_host};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};
use thiserror::Error;

use crate::{Digest, digest::DigestError};

/// The old name of docker.io, which still appears in credentials and scripts.
const DOCKER_IO_OLD: &str = "index.docker.io";
/// The namespace on docker.io for names without an owner.
const LIBRARY: &str = "library/";
const LATEST: &str = "latest";
const REPOSITORY_BYTES_MAX: usize = 255;
const TAG_BYTES_MAX: usize = 128;

/// The name of an image: registry, repository, and a tag, a digest or both. A name with neither
/// gets the tag `latest` when it is parsed.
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

    /// The tag. If there is also a digest, the digest selects the image and the tag is only
    /// informational.
    pub fn tag(&self) -> Option<&str> {
        self.tag.as_deref()
    }

    /// The digest of the image's manifest or manifest list.
    pub fn digest(&self) -> Option<Digest> {
        self.digest
    }

    /// The name without tag and digest, as Docker shows it: `nginx`, `registry.test:5000/a/b`.
    pub fn familiar_name(&self) -> String {
        let short = self.repository.strip_prefix(LIBRARY).unwrap_or(&self.repository);
        // Shorten the name only if it parses back to the same reference. For example,
        // `docker.io/a.b/c` keeps its prefix, because `a.b` would be taken for a registry.
        for name in [short, &self.repository] {
            let read = split_registry(name);
            if read.is_ok_and(|read| read == (self.registry.clone(), self.repository.clone())) {
                return name.to_owned();
            }
        }
        format!("{}/{}", self.registry, self.repository)
    }

    /// The fully qualified name: `docker.io/library/nginx:latest`.
    pub fn full(&self) -> String {
        let tag = self.tag.iter().map(|tag| format!(":{tag}"));
        let digest = self.digest.iter().map(|digest| format!("@{digest}"));
        let rest: String = tag.chain(digest).collect();
        format!("{}/{}{rest}", self.registry, self.repository)
    }

    /// This name without its digest, which is how images are listed. `None` if there is no tag.
    pub fn tagged(&self) -> Option<Self> {
        self.tag.is_some().then(|| Self { digest: None, ..self.clone() })
    }

    /// Returns `REPOSITORY@DIGEST`, without a tag. It keeps naming the same image when the tag
    /// moves to another.
    pub fn at(&self, digest: Digest) -> Self {
        Self { tag: None, digest: Some(digest), ..self.clone() }
    }

    /// This name and tag, pinned to `digest`. Services store this form.
    pub fn pinned(&self, digest: Digest) -> Self {
        Self { digest: Some(digest), ..self.clone() }
    }
}

/// Prints the short name that Docker shows, such as `nginx`, followed by the tag and the digest.
impl fmt::Display for Reference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.familiar_name())?;
        if let Some(tag) = &self.tag {
            write!(f, ":{tag}")?;
        }
        self.digest.map_or(Ok(()), |digest| write!(f, "@{digest}"))
    }
}

/// Why a text is not a valid image reference.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum ReferenceError {
    /// The name, or one of its path components, is empty.
    #[error("the name of an image is missing: write NAME[:TAG] or NAME@DIGEST")]
    Empty,
    /// The name is longer than any registry accepts.
    #[error("the image's name is longer than {REPOSITORY_BYTES_MAX} characters")]
    Long,
    /// The registry is not a valid host with an optional port.
    #[error("`{0}` is not a valid registry: write HOST or HOST:PORT before the first slash")]
    Registry(String),
    /// The repository has capital letters, which registries do not accept.
    #[error("`{0}` has capital letters: image names must be lowercase")]
    Capitals(String),
    /// A path component of the repository is invalid.
    #[error(
        "`{0}` cannot be part of an image's name: use letters and digits, with `.`, `_` or `-` \
         between them"
    )]
    Name(String),
    /// The tag is invalid.
    #[error(
        "`{0}` is not a valid tag: up to {TAG_BYTES_MAX} letters, digits, `_`, `.` and `-`, not \
         beginning with `.` or `-`"
    )]
    Tag(String),
    /// The name could be mistaken for an image id.
    #[error("64 hexadecimal digits are an image id, not an image name")]
    Id,
    /// The digest after the `@` is invalid.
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
        // A colon before a slash introduces a port, not a tag.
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

/// Splits a name into registry and repository. The part before the first slash is the registry if
/// it looks like a host. Otherwise the whole name is a repository on docker.io.
fn split_registry(name: &str) -> Result<(String, String), ReferenceError> {
    let (registry, rest) = split_host(name).unwrap_or((DOCKER_IO, name));
    if !is_host(registry) {
        return Err(ReferenceError::Registry(registry.to_owned()));
    }
    if registry != DOCKER_IO && registry != DOCKER_IO_OLD {
        return Ok((registry.to_owned(), rest.to_owned()));
    }
    let owner = if rest.contains('/') || rest.is_empty() { "" } else { LIBRARY };
    Ok((DOCKER_IO.to_owned(), format!("{owner}{rest}")))
}

/// Whether `text` is a host name, an IPv4 address or a bracketed IPv6 address, with an optional
/// port.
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

/// Whether `part` consists of lower-case letters and digits, separated by `.`, `_`, `__` or any
/// number of `-`.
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
        let with_digest = |text: &str| text.replace('@', &format!("@{DIGEST}"));
        for (input, registry, repository, expected) in [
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
            let reference = parsed(&with_digest(input)).unwrap();
            assert_eq!(reference.registry(), registry, "{input}");
            assert_eq!(reference.repository(), repository, "{input}");
            assert_eq!(reference.to_string(), with_digest(expected), "{input}");
        }
    }

    #[test]
    fn mistakes_are_named() {
        use ReferenceError::*;
        let owned = |text: &str| text.to_owned();
        for (input, error) in [
            ("", Empty),
            (":1", Empty),
            ("a//b", Empty),
            ("registry.test/", Empty),
            ("Nginx", Capitals(owned("library/Nginx"))),
            ("nginx:", Tag(owned(""))),
            ("nginx:-1", Tag(owned("-1"))),
            ("a:b:c", Name(owned("a:b"))),
            ("a/-b", Name(owned("-b"))),
            ("a..b/c", Registry(owned("a..b"))),
            ("a:99999/c", Registry(owned("a:99999"))),
            ("[::g]/c", Registry(owned("[::g]"))),
            (&DIGEST[7..], Id),
            ("../../etc", Registry(owned(".."))),
        ] {
            assert_eq!(parsed(input), Err(error), "{input}");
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
        /// A printed reference parses back to the same reference.
        #[test]
        fn a_printed_reference_parses_back(
            text in "([a-zA-Z0-9.:-]{1,8}/)?[a-z0-9._/-]{1,12}(:[a-zA-Z0-9._-]{1,5})?"
        ) {
            if let Ok(reference) = parsed(&text) {
                prop_assert_eq!(parsed(&reference.to_string()), Ok(reference));
            }
        }

        /// Our parser must agree with the parser of `oci-spec`. The test skips what `oci-spec` does
        /// not handle: hosts with capital letters, ports above 65535, and image ids.
        #[test]
        fn the_oci_spec_parser_agrees(
            text in "([a-z0-9.:-]{1,8}/)?[a-zA-Z0-9._/:-]{1,12}(:[a-zA-Z0-9._-]{1,5})?"
        ) {
            let first = text.split('/').next().unwrap_or_default();
            prop_assume!(!first.bytes().any(|byte| byte.is_ascii_uppercase()));
            prop_assume!(first.rsplit_once(':').is_none_or(|(_, port)| port.len() < 5));
            let expected = distribution::Reference::try_from(text.as_str()).ok();
            let expected = expected.map(|t| {
                (t.registry().to_owned(), t.repository().to_owned(), t.tag().map(str::to_owned))
            });
            let actual = parsed(&text).ok();
            let actual = actual.map(|o| (o.registry, o.repository, o.tag));
            prop_assert_eq!(actual, expected);
        }

        #[test]
        fn arbitrary_text_does_not_panic(text in ".{0,80}") {
            let _ = parsed(&text);
        }
    }
}
