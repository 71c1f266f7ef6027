//! Platforms, and how to choose the variant of an image that suits a machine best.

use std::{env::consts, fmt, str::FromStr};

use serde::{Deserialize, Serialize};
use thiserror::Error;

/// An operating system and a CPU architecture, as images name them: `linux/amd64`, `linux/arm/v7`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Platform {
    /// `linux`.
    pub os: String,
    /// `amd64`, `arm64`, …
    pub architecture: String,
    /// The generation of the CPU, such as `v7`. `None` is the architecture's baseline.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub variant: Option<String>,
}

impl Platform {
    /// Builds a platform from its parts, and normalises aliases such as `x86_64`.
    pub fn new(os: &str, architecture: &str, variant: Option<&str>) -> Self {
        let (architecture, variant) = match (architecture, variant.filter(|v| !v.is_empty())) {
            ("x86_64" | "x86-64" | "amd64", variant) => ("amd64", variant.filter(|v| *v != "v1")),
            ("i386" | "i686" | "x86", _) => ("386", None),
            // v8 is the baseline of arm64.
            ("aarch64" | "arm64", None | Some("v8" | "8")) => ("arm64", None),
            ("aarch64", variant) => ("arm64", variant),
            ("armhf", _) | ("arm", None | Some("7")) => ("arm", Some("v7")),
            ("armel", _) | ("arm", Some("6")) => ("arm", Some("v6")),
            ("arm", Some("5")) => ("arm", Some("v5")),
            ("powerpc64le", variant) => ("ppc64le", variant),
            other => other,
        };
        Self {
            os: os.to_lowercase(),
            architecture: architecture.to_owned(),
            variant: variant.map(str::to_owned),
        }
    }

    /// The platform that this program was built for, and therefore runs on.
    pub fn of_this_machine() -> Self {
        let architecture = match consts::ARCH {
            "powerpc64" if cfg!(target_endian = "little") => "ppc64le",
            architecture => architecture,
        };
        Self::new(consts::OS, architecture, None)
    }

    /// Ranks how well an image built for `offered` suits this platform. Lower is better, and `None`
    /// means that the image cannot run.
    pub fn fit(&self, offered: &Self) -> Option<usize> {
        if self.os != offered.os || self.architecture != offered.architecture {
            return None;
        }
        if self.variant == offered.variant {
            return Some(0);
        }
        // A CPU also runs code that was built for an older generation of its architecture.
        let generation = |platform: &Self| {
            let Some(variant) = platform.variant.as_deref() else { return Some(0) };
            variant.strip_prefix('v')?.parse::<usize>().ok()
        };
        generation(self)?.checked_sub(generation(offered)?)
    }
}

impl fmt::Display for Platform {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.os, self.architecture)?;
        self.variant.as_ref().map_or(Ok(()), |variant| write!(f, "/{variant}"))
    }
}

/// The text is not a valid platform.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("`{0}` is not a valid platform: write OS/ARCHITECTURE[/VARIANT], such as linux/arm64")]
pub struct PlatformError(String);

impl FromStr for Platform {
    type Err = PlatformError;

    fn from_str(text: &str) -> Result<Self, PlatformError> {
        let parts: Vec<_> = text.split('/').collect();
        let is_word = |part: &&str| {
            (1..=32).contains(&part.len())
                && part
                    .bytes()
                    .all(|b| b.is_ascii_alphanumeric() || matches!(b, b'_' | b'.' | b'-'))
        };
        match parts[..] {
            [os, architecture] if parts.iter().all(is_word) => {
                Ok(Self::new(os, architecture, None))
            }
            [os, architecture, variant] if parts.iter().all(is_word) => {
                Ok(Self::new(os, architecture, Some(variant)))
            }
            _ => Err(PlatformError(text.chars().take(80).collect())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn platform(text: &str) -> Platform {
        text.parse().unwrap()
    }

    #[test]
    fn architecture_aliases_are_normalised() {
        for (input, expected) in [
            ("linux/x86_64", "linux/amd64"),
            ("linux/amd64/v1", "linux/amd64"),
            ("Linux/aarch64/v8", "linux/arm64"),
            ("linux/arm64/v9", "linux/arm64/v9"),
            ("linux/armhf", "linux/arm/v7"),
            ("linux/arm", "linux/arm/v7"),
        ] {
            assert_eq!(platform(input).to_string(), expected);
        }
        for invalid in ["", "linux", "linux/", "a/b/c/d", "linux/am d64"] {
            assert!(invalid.parse::<Platform>().is_err(), "{invalid}");
        }
    }

    #[test]
    fn the_nearest_older_processor_fits_best() {
        let native = platform("linux/arm/v7");
        assert_eq!(native.fit(&platform("linux/arm/v7")), Some(0));
        assert!(native.fit(&platform("linux/arm/v6")) < native.fit(&platform("linux/arm/v5")));
        assert_eq!(native.fit(&platform("linux/arm64")), None);
        assert_eq!(platform("linux/amd64").fit(&platform("linux/amd64/v3")), None);
        assert_eq!(platform("linux/amd64").fit(&platform("windows/amd64")), None);
    }
}
