//! Users of the remote API: `/mesh/users` and `/mesh/self`.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::Version;

/// The conventional port of the remote API.
pub const REMOTE_API_PORT: u16 = 2376;

/// A user.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct User {
    #[serde(rename = "ID")]
    pub id: String,
    pub version: Version,
    pub created_at: String,
    pub updated_at: String,
    pub name: String,
    pub spec: UserSpec,
    /// The stacks that the user owns because it deployed them first.
    pub owned_stacks: BTreeSet<String>,
    /// Oldest first.
    pub certificates: Vec<UserCertificate>,
}

/// A user's rights. An unknown field is an error, because ignoring a misspelt restriction would
/// give the user too many rights.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
pub struct UserSpec {
    /// `viewer`, `deployer` or `admin`.
    pub role: String,
    /// The stacks that a deployer is limited to.
    pub stacks: BTreeSet<String>,
    /// Extra permissions that an admin has granted to a deployer, such as access to a particular
    /// volume.
    pub grants: BTreeSet<String>,
}

/// The bounds of all stacks of a deployer: `/mesh/users/{id}/confinement`. A limit of 0 is none.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
#[non_exhaustive]
pub struct Confinement {
    /// The most tasks that run at once.
    pub tasks: u64,
    /// The most that the tasks' CPU limits add up to, in billionths of a CPU.
    #[serde(rename = "NanoCPUs")]
    pub nano_cpus: u64,
    /// The most that the tasks' memory limits add up to.
    pub memory_bytes: u64,
    /// The placement constraints that every task gets.
    pub constraints: Vec<String>,
    /// The widest rules of `mesh.allow-from`. Empty if any are allowed, and none is needed.
    pub allow_from: String,
    /// The same for `mesh.allow-to`.
    pub allow_to: String,
    /// What counts against the limits now. Only responses have it, and only with a confinement.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub usage: Option<ConfinementUsage>,
}

/// A number of tasks, and the sums of their CPU and memory limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[non_exhaustive]
pub struct ConfinementUsage {
    pub tasks: u64,
    #[serde(rename = "NanoCPUs")]
    pub nano_cpus: u64,
    pub memory_bytes: u64,
}

/// A certificate that identifies a user.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UserCertificate {
    /// SHA-256 of the certificate (DER), in hexadecimal.
    pub fingerprint: String,
    pub expires_at: String,
}

/// The body of `POST /mesh/users`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
pub struct UserCreate {
    pub name: String,
    pub spec: UserSpec,
    pub certificate: CertificateRequest,
}

/// The body of `POST /mesh/users/{id}/issue`. The daemon never sees a user's private key.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
pub struct CertificateRequest {
    /// A certificate signing request in PEM. Only its public key is used.
    #[serde(rename = "CSR")]
    pub csr: String,
    /// The certificate's lifetime in nanoseconds. The default is the maximum, 90 days.
    pub expiry: Option<u64>,
}

/// The body of `POST /mesh/self/renew`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CertificateRenewal {
    /// The caller's certificate, PEM.
    pub certificate: String,
}

/// A user's certificate, with the trust root and the address that a client needs to call the remote
/// API.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct IssuedCertificate {
    /// The user's certificate, PEM.
    pub certificate: String,
    pub expires_at: String,
    /// The cluster's root certificate, or both roots during a rotation, PEM.
    pub trust_root: String,
    /// The manager that answered, as `HOST:PORT`.
    pub addr: String,
    /// Whether the manager at `addr` serves the remote API. It does so only if its option
    /// `api_addr` is set.
    pub listening: bool,
}
