//! Gives a verified person a certificate, for the user that one of their groups is mapped to.

use std::time::Duration;

use http::StatusCode;
use mesh_api::{LOGIN_NAME_PREFIX, LoggedIn};
use mesh_control::{
    command::{LoginChange, Rejection},
    model::{Login, LoginProvider, User},
    store::Store,
};
use mesh_types::{Revision, UserId, template::quoted};

use super::{admin, token::Person};
use crate::{
    error::ApiError,
    shared::{Shared, read},
    users,
};

/// A request for a certificate, whose token is valid under `settings`.
pub(super) struct Exchange<'a> {
    pub(super) settings: &'a LoginProvider,
    pub(super) person: Person,
    pub(super) csr: String,
    /// The name of the user that the person has asked to act as.
    pub(super) user: Option<String>,
}

impl Exchange<'_> {
    pub(super) async fn run(self, node_api: &Shared) -> Result<LoggedIn, ApiError> {
        let version = read(node_api, |store| self.check(store))?;
        let version = version.map_err(|rejection| ApiError::from(rejection).without_grpc())?;
        let user = read(node_api, |store| self.choose_user(store))??;

        let Person { subject, name, token, .. } = self.person;
        let (issuer, cluster) = users::issuer(node_api)?;
        let lifetime = Duration::from_secs(self.settings.lifetime_secs);
        let common_name = format!("{LOGIN_NAME_PREFIX}{name}");
        let certificate = issuer.issue(&cluster, &common_name, &self.csr, lifetime)?;

        let login = Box::new(Login {
            user: user.id,
            subject,
            name,
            digest: certificate.digest,
            expires_ms: certificate.expires_ms,
        });
        let mut answer = LoggedIn::default();
        answer.login = admin::login_to_api(&login, &user);
        answer.issued = users::issued(issuer, &cluster, &certificate).0;

        let id = UserId::from_bits(node_api.fresh_id());
        admin::change(node_api, LoginChange::Add { id, version, token, login }).await?;
        Ok(answer)
    }

    /// Returns the version of the settings. The store checks the token again, but a refusal here
    /// costs no raft entry.
    fn check(&self, store: &Store) -> Result<Revision, Rejection> {
        if store.logins.provider.as_deref() != Some(self.settings) {
            return Err(Rejection::OutOfSequence);
        }
        store.logins.check_unused(&self.person.token)?;
        Ok(store.logins.version)
    }

    /// A login acts as one user. The rights of several are never added up, since one's grants would
    /// then apply to another's stacks.
    fn choose_user(&self, store: &Store) -> Result<User, ApiError> {
        let refusal = |why: String| ApiError::new(StatusCode::FORBIDDEN, why);
        let Some(groups) = &self.person.groups else {
            return Err(refusal(format!(
                "the ID token has no claim {}, so you are in no group. \
                 See /usr/share/doc/mesh/docs/login.md#providers",
                quoted(&self.settings.groups_claim)
            )));
        };

        let is_member = |user: &&User| user.group.as_ref().is_some_and(|it| groups.contains(it));
        let mapped = Vec::from_iter(store.users.values().filter(is_member));
        let Some(highest) = mapped.iter().map(|user| user.rights.role).max() else {
            return Err(refusal(format!(
                "none of your groups has access to this cluster: ask an admin to map one of \
                 {groups:?}"
            )));
        };

        let chosen = mapped.iter().copied().filter(|user| match &self.user {
            Some(name) => user.name.eq_ignore_ascii_case(name),
            None => user.rights.role == highest,
        });
        if let [user] = Vec::from_iter(chosen)[..] {
            return Ok(user.clone());
        }

        let mut names = Vec::from_iter(mapped.iter().map(|user| user.name.as_str()));
        names.sort_unstable();
        Err(refusal(format!("choose one of your groups' users with --as: {}", names.join(", "))))
    }
}
