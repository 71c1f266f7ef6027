//! Users of the remote API, and their rights.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    str::FromStr,
};

use mesh_types::{UserId, template::quoted};
use serde::{Deserialize, Serialize};

use super::{Confinement, Grant, meta::Meta};
use crate::command::Rejection;

/// A person or a program that calls the API with a certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    pub id: UserId,
    pub meta: Meta,
    /// Unique, ignoring case. The name never changes.
    pub name: String,
    pub rights: Rights,
    /// The certificates that identify the user, oldest first.
    pub certificates: Vec<UserCertificate>,
    /// The stacks that the user owns by having deployed them first. Each maps to the volumes that
    /// were created for it.
    pub owns: BTreeMap<String, BTreeSet<String>>,
    /// The bounds of the user's stacks.
    #[serde(default, skip_serializing_if = "Confinement::is_default")]
    pub confinement: Confinement,
    /// The login provider's group whose members act as this user. Such a user has
    /// [logins](super::Logins) instead of certificates.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
}

impl User {
    /// Whether the user is a deployer of this stack.
    #[must_use]
    pub fn deploys(&self, stack: &str) -> bool {
        self.rights.stacks.contains(stack) || (self.may_claim() && self.owns.contains_key(stack))
    }

    /// The stacks that the user [deploys](Self::deploys).
    pub(crate) fn stacks(&self) -> BTreeSet<String> {
        let all = self.rights.stacks.iter().chain(self.owns.keys());
        all.filter(|stack| self.deploys(stack)).cloned().collect()
    }

    /// Whether the user may become the owner of a new stack.
    #[must_use]
    pub fn may_claim(&self) -> bool {
        self.rights.role == UserRole::Deployer && self.rights.stacks.is_empty()
    }
}

/// What an admin has allowed a user. Only a deployer has stacks and grants.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rights {
    pub role: UserRole,
    /// The stacks that the deployer is limited to. If the set is empty, the deployer may create new
    /// stacks, and then owns them.
    pub stacks: BTreeSet<String>,
    /// What the deployer's stacks may use beyond the role's allow-list.
    pub grants: BTreeSet<Grant>,
}

impl Rights {
    /// Whether one of the grants covers `needed`.
    #[must_use]
    pub fn allow(&self, needed: &Grant) -> bool {
        self.grants.iter().any(|grant| grant.covers(needed))
    }
}

impl From<UserRole> for Rights {
    fn from(role: UserRole) -> Self {
        Self { role, stacks: BTreeSet::new(), grants: BTreeSet::new() }
    }
}

/// A user's role. Each role has all the rights of the roles that are declared before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum UserRole {
    /// Reads the cluster's state, without the values that may be confidential.
    Viewer,
    /// Has a viewer's rights, and manages its own stacks.
    Deployer,
    /// May do everything.
    Admin,
}

impl UserRole {
    pub const ALL: [Self; 3] = [Self::Viewer, Self::Deployer, Self::Admin];

    /// The role's name in the API and the CLI.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Viewer => "viewer",
            Self::Deployer => "deployer",
            Self::Admin => "admin",
        }
    }
}

impl fmt::Display for UserRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for UserRole {
    type Err = Rejection;

    fn from_str(text: &str) -> Result<Self, Rejection> {
        Self::ALL.into_iter().find(|role| role.name() == text).ok_or_else(|| {
            let role = quoted(text);
            Rejection::Invalid(format!("invalid role {role}: use viewer, deployer or admin"))
        })
    }
}

/// A certificate that was issued to a user.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct UserCertificate {
    /// SHA-256 of the certificate (DER).
    pub digest: [u8; 32],
    /// When the certificate expires, in ms since the epoch.
    pub expires_ms: u64,
    /// The certificate, PEM. It is kept so that a repeated renewal request gets the same
    /// certificate.
    pub pem: String,
}
