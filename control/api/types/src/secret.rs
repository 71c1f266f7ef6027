//! `/secrets` and `/configs`, which share their types, and a service's references to them.

use std::fmt;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use mesh_types::secret::Sensitive;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use crate::{DriverConfig, Map, Version, is_default};

/// A secret or a config.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct Secret {
    #[serde(rename = "ID")]
    pub id: String,
    pub version: Version,
    pub created_at: String,
    pub updated_at: String,
    pub spec: SecretSpec,
}

/// The name, labels and content of a secret or config.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct SecretSpec {
    pub name: String,
    pub labels: Map,
    /// Responses include the data only for configs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data: Option<Data>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub driver: Option<DriverConfig>,
    /// `golang`, if the data is a template.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub templating: Option<DriverConfig>,
}

/// The response to `POST /secrets/create` and `/configs/create`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct SecretCreated {
    #[serde(rename = "ID")]
    pub id: String,
}

/// Bytes that are serialized as base64. `Debug` does not print them.
#[derive(Clone, PartialEq, Eq)]
pub struct Data(pub Sensitive);

impl fmt::Debug for Data {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl Serialize for Data {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&BASE64_STANDARD.encode(self.0.bytes()))
    }
}

impl<'de> Deserialize<'de> for Data {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        let bytes = BASE64_STANDARD.decode(text);
        // Discard the decoder's error, because it may quote a part of the secret.
        let bytes = bytes.map_err(|_| de::Error::custom("Data must be in base64"))?;
        Ok(Self(bytes.into()))
    }
}

/// The file in which a container sees a secret or config.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct FileTarget {
    pub name: String,
    #[serde(rename = "UID")]
    pub uid: String,
    #[serde(rename = "GID")]
    pub gid: String,
    pub mode: u32,
}

/// A secret that a service uses.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct SecretReference {
    #[serde(skip_serializing_if = "is_default")]
    pub file: Option<FileTarget>,
    #[serde(rename = "SecretID")]
    pub secret_id: String,
    pub secret_name: String,
}

/// A config that a service uses.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct ConfigReference {
    #[serde(skip_serializing_if = "is_default")]
    pub file: Option<FileTarget>,
    #[serde(rename = "ConfigID")]
    pub config_id: String,
    pub config_name: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_is_base64_and_never_printed() {
        let sent = r#"{"Name":"a","Labels":{},"Data":"aHVudGVyMg=="}"#;
        let spec: SecretSpec = serde_json::from_str(sent).unwrap();
        assert_eq!(spec.data.as_ref().unwrap().0.bytes(), b"hunter2");
        assert_eq!(serde_json::to_string(&spec).unwrap(), sent);
        assert!(!format!("{spec:?}").contains("hunter2") && !format!("{spec:?}").contains("aHVu"));
        let wrong = serde_json::from_str::<SecretSpec>(r#"{"Data":"hunter2!"}"#).unwrap_err();
        assert!(!wrong.to_string().contains("hunter2"), "{wrong}");
    }
}
