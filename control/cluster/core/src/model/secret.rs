//! Stored secrets and configs.

use mesh_types::{
    SecretId,
    secret::{SecretKind, Sensitive},
    spec::Labels,
    template,
};
use serde::{Deserialize, Serialize};

use super::meta::Meta;

/// Docker's limit on the length of a name.
const NAME_MAX: usize = 64;

/// A secret or a config. Only its labels ever change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret {
    pub id: SecretId,
    pub kind: SecretKind,
    pub meta: Meta,
    pub spec: SecretSpec,
}

/// The user's definition of a secret or config.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretSpec {
    /// Unique within its kind, ignoring case.
    pub name: String,
    /// User labels.
    pub labels: Labels,
    pub data: Sensitive,
    /// Whether `data` is a template, which each task's node expands.
    pub template: bool,
    /// The program on the leader that supplies a secret's value. If it is set, `data` is empty.
    #[serde(default)]
    pub driver: Option<String>,
    /// Docker's `Templating.Options`. As in Swarm, they have no effect, and are only stored and
    /// shown.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub template_options: Labels,
}

/// Docker's rule for names. A valid name cannot escape a directory when it is used as a path.
fn is_valid_name(name: &str) -> bool {
    let name = name.as_bytes();
    let edge = |byte: Option<&u8>| byte.is_some_and(u8::is_ascii_alphanumeric);
    let inner = |byte: &u8| byte.is_ascii_alphanumeric() || b"-_.".contains(byte);
    edge(name.first()) && edge(name.last()) && name.iter().all(inner) && name.len() <= NAME_MAX
}

impl SecretSpec {
    /// Why the spec is invalid, if it is. The messages are Docker's where Docker has one.
    ///
    /// Decides by text: `secret_template_error` returns the error's position only within its text.
    #[must_use]
    pub fn validation_error(&self, kind: SecretKind) -> Option<String> {
        let bytes = self.data.bytes();
        if !is_valid_name(&self.name) {
            return Some(format!(
                "invalid name, only {NAME_MAX} [a-zA-Z0-9-_.] characters allowed, and the start \
                 and end character must be [a-zA-Z0-9]"
            ));
        }
        if let Some(driver) = &self.driver {
            let reason = match kind {
                SecretKind::Config => "configs have no drivers: make it a secret",
                _ if !is_valid_name(driver) => {
                    "must be the name of a program in secret_drivers_dir"
                }
                _ if !bytes.is_empty() => "the driver supplies the value: omit the file",
                SecretKind::Secret => return None,
            };
            return Some(format!("invalid --driver {driver}: {reason}"));
        }
        let limit = kind.limit();
        if bytes.is_empty() || bytes.len() >= limit {
            let kind = kind.name();
            return Some(format!("{kind} data must be larger than 0 and less than {limit} bytes"));
        }
        if !self.template {
            return None;
        }
        let error = match std::str::from_utf8(bytes) {
            Ok(text) => template::secret_template_error(text)?,
            Err(_) => "it is not UTF-8 text".to_owned(),
        };
        let error = match (kind, error.split_once(": ")) {
            // The error's details may quote the secret, so only its position is shown.
            (SecretKind::Secret, Some((position, _))) => {
                format!("{position} is not a valid template")
            }
            _ => error,
        };
        Some(format!("template in {} {}: {error}", kind.name(), self.name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error_for(name: &str, bytes: usize, template: bool) -> String {
        let data = "{{.Nope}}".bytes().cycle().take(bytes).collect::<Vec<u8>>().into();
        let spec = SecretSpec {
            name: name.into(),
            labels: Labels::new(),
            data,
            template,
            driver: None,
            template_options: Labels::new(),
        };
        spec.validation_error(SecretKind::Secret).unwrap_or_default()
    }

    #[test]
    fn name_and_size_limits_match_docker() {
        for name in ["a", "db.password-2_x", &"n".repeat(64)] {
            assert_eq!(error_for(name, 1, false), "", "{name}");
        }
        for name in ["", "-a", "a.", "a b", "ä", "a/b", &"n".repeat(65)] {
            assert!(error_for(name, 1, false).starts_with("invalid name, only 64"), "{name}");
        }
        assert_eq!(error_for("a", 511_999, false), "");
        let size = "secret data must be larger than 0 and less than 512000 bytes";
        assert_eq!((&*error_for("a", 0, false), &*error_for("a", 512_000, false)), (size, size));
    }

    #[test]
    fn template_errors_do_not_quote_a_secret() {
        assert_eq!(
            error_for("a", 9, true),
            "template in secret a: line 1, column 3 is not a valid template"
        );
        let data = b"x {{hunter2".to_vec().into();
        let spec = SecretSpec {
            name: "a".into(),
            labels: Labels::new(),
            data,
            template: true,
            driver: None,
            template_options: Labels::new(),
        };
        let message = spec.validation_error(SecretKind::Secret).unwrap();
        assert!(message.starts_with("template in secret a: line 1, column "), "{message}");
        assert!(message.ends_with(" is not a valid template"), "{message}");
        let message = spec.validation_error(SecretKind::Config).unwrap();
        assert!(message.starts_with("template in config a: line 1, column "), "{message}");
        assert!(!message.ends_with(" is not a valid template"), "configs show details: {message}");
    }
}
