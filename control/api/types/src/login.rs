//! Login through an OpenID Connect provider: what admins configure, and the steps of a login.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::user::{IssuedCertificate, UserSpec};

/// The conventional port of a manager's `login_addr`.
pub const LOGIN_PORT: u16 = 2374;
/// The only route on that port. It takes a [`LoginRequest`] by `POST`.
pub const LOGIN_PATH: &str = "/mesh/login";
/// Precedes a person's name in certificates and in the audit trail. No user's name has a colon.
pub const LOGIN_NAME_PREFIX: &str = "oidc:";

/// The OpenID Connect provider through which people log in.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
#[non_exhaustive]
pub struct LoginProvider {
    /// The provider's URL, exactly as its tokens have it.
    pub issuer: String,
    #[serde(rename = "ClientID")]
    pub client_id: String,
    /// Empty for a public client. Responses never have it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub client_secret: String,
    /// The CAs to trust beside the system's, PEM.
    #[serde(rename = "CA")]
    pub ca: String,
    /// The scopes to request beside `openid`. The default is `profile`.
    pub scopes: BTreeSet<String>,
    /// The claim that lists a person's groups. The default is `groups`.
    pub groups_claim: Option<String>,
    /// How long a login lasts, in nanoseconds. The default is 8 hours, and the maximum 24.
    pub expiry: Option<u64>,
    /// What people must present to log in. The default is the current one, or else a random one.
    pub invitation: Option<String>,
}

/// A user as whom the members of a provider's group act.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
#[non_exhaustive]
pub struct GroupUser {
    pub name: String,
    pub group: String,
    pub spec: UserSpec,
}

/// A person's login.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[non_exhaustive]
pub struct UserLogin {
    /// What identifies the person at the provider.
    pub subject: String,
    /// The person's name, for display.
    pub name: String,
    /// The user as whom the person acts.
    pub user: String,
    pub expires_at: String,
}

/// A request to [`LOGIN_PATH`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
#[non_exhaustive]
pub struct LoginRequest {
    /// See [`LoginProvider::invitation`].
    #[serde(default)]
    pub invitation: String,
    #[serde(flatten)]
    pub step: LoginStep,
}

impl LoginRequest {
    /// Creates the request for one step.
    #[must_use]
    pub fn new(invitation: &str, step: LoginStep) -> Self {
        Self { invitation: invitation.to_owned(), step }
    }
}

/// A step of a login. Managers keep no state between the steps.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "Step", rename_all = "lowercase", rename_all_fields = "PascalCase")]
#[non_exhaustive]
pub enum LoginStep {
    /// Begins the device flow. The response is a [`DeviceCode`].
    Start,
    /// Asks whether the person has confirmed the code. The response is a [`DevicePoll`].
    Poll { device_code: String },
    /// Exchanges an ID token for a certificate. The response is [`LoggedIn`].
    Finish {
        token: String,
        /// A certificate signing request in PEM.
        #[serde(rename = "CSR")]
        csr: String,
        /// The user to act as. The default is the one with the highest role.
        user: Option<String>,
    },
}

/// What a person needs to confirm a login in a browser.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[non_exhaustive]
pub struct DeviceCode {
    pub device_code: String,
    pub user_code: String,
    #[serde(rename = "URL")]
    pub url: String,
    pub lifetime_secs: u64,
    /// The least time between two polls.
    pub interval_secs: u64,
}

/// The state of a device flow.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[non_exhaustive]
pub struct DevicePoll {
    /// The ID token, once the person has confirmed the code.
    pub token: Option<String>,
    /// Whether the provider asks for a longer interval.
    pub slow_down: bool,
}

/// The result of a login.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[non_exhaustive]
pub struct LoggedIn {
    pub login: UserLogin,
    pub issued: IssuedCertificate,
}
