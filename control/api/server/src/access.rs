//! Who sent a request, and what that caller may do.
//!
//! The route table names the minimum role of each route. A handler that non-admins may call must
//! write only through `Access::propose`, and pass confidential data through `redact`.

pub(crate) mod images;
pub(crate) mod redact;
pub(crate) mod volumes;

use std::{fmt::Display, sync::Arc};

use axum::{
    extract::FromRequestParts,
    http::{StatusCode, request::Parts},
};
use mesh_control::{
    access::{self as rules, Claim, Denial, stacks},
    command::{Command, Outcome, Rejection, UserChange},
    model::{Secret, Service, Task, User, UserRole},
    store::Store,
};
use mesh_types::{
    ServiceId, TaskId, UserId,
    spec::{Labels, ServiceSpec},
    template::quoted,
};

use super::{
    convert::service::raw_spec,
    error::ApiError,
    request::typed,
    rule::Rule,
    shared::{Shared, read},
    volume_nodes::locate,
};

/// The client of a connection, as authenticated by the listener. Every request carries it as an
/// extension.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Caller {
    /// A process that connects to the node's unix socket. It has full access.
    Local {
        /// The user id from the socket's peer credentials.
        uid: Option<u32>,
    },
    /// A user or a login, with a certificate. Its rights are read from the store at each request.
    User(UserId),
    /// A task that calls through the read-only API socket in its container.
    Task(TaskId),
}

/// A caller's rights during one request.
#[derive(Debug, Clone)]
pub(crate) enum Access {
    Local,
    User(Arc<User>),
    Task,
}

impl<S: Send + Sync> FromRequestParts<S> for Access {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        parts.extensions.get().cloned().ok_or_else(unknown_caller)
    }
}

fn unknown_caller() -> ApiError {
    let message = "the caller is not a user of this cluster: ask an admin for a new certificate";
    ApiError::new(StatusCode::UNAUTHORIZED, message)
}

/// Removes the keys that this server ignores from a spec's stored JSON, such as `mounts` when
/// `Mounts` is also present.
///
/// The access checks never see such a key. But an admin's client may read it as a real setting, and
/// send that setting back in its next update, with the admin's rights.
fn strip_unchecked_json(spec: &mut ServiceSpec) -> Result<(), ApiError> {
    let mut known: mesh_api::ServiceSpec = typed(raw_spec(spec))?;
    if !known.task_template.networks.is_empty() {
        known.networks.clear();
    }
    spec.raw = serde_json::to_value(known).ok().map(|json| json.to_string());
    Ok(())
}

impl Access {
    /// Looks up the caller's current rights.
    pub(crate) fn for_caller(node_api: &Shared, caller: Option<Caller>) -> Result<Self, ApiError> {
        match caller.ok_or_else(unknown_caller)? {
            Caller::Local { .. } => Ok(Self::Local),
            Caller::Task(_) => Ok(Self::Task),
            Caller::User(id) => {
                let mut user = None;
                node_api.recall(&mut |store| user = store.acting_user(id).cloned())?;
                user.map(|user| Self::User(Arc::new(user))).ok_or_else(unknown_caller)
            }
        }
    }

    pub(crate) fn user(&self) -> Option<&User> {
        match self {
            Self::User(user) => Some(user),
            Self::Local | Self::Task => None,
        }
    }

    fn role(&self) -> UserRole {
        match self {
            Self::Local => UserRole::Admin,
            Self::User(user) => user.rights.role,
            Self::Task => UserRole::Viewer,
        }
    }

    pub(crate) fn is_admin(&self) -> bool {
        self.role() == UserRole::Admin
    }

    /// Whether the caller may see a service and its tasks unredacted.
    pub(crate) fn sees_all_of(&self, store: &Store, id: ServiceId) -> bool {
        let is_own =
            |user| store.services.get(&id).is_some_and(|it| stacks::is_own(user, &it.spec.labels));
        self.is_admin() || self.user().is_some_and(is_own)
    }

    /// Whether a secret or config is visible to the caller.
    pub(crate) fn sees(&self, secret: &Secret) -> bool {
        self.is_admin() || self.user().is_some_and(|user| rules::may_use(user, secret))
    }

    fn refusal(&self, reason: impl Display) -> ApiError {
        let caller = match self {
            Self::Local => "the local socket".to_owned(),
            Self::User(user) => format!("{} {}", user.rights.role, user.name),
            Self::Task => "a task's read-only socket".to_owned(),
        };
        let message = format!(
            "permission denied for {caller}: {reason}. See /usr/share/doc/mesh/docs/roles.md"
        );
        ApiError::new(StatusCode::FORBIDDEN, message)
    }

    pub(crate) fn check_route(&self, rule: &Rule) -> Result<(), ApiError> {
        let Rule { method, path, role, .. } = *rule;
        if self.role() < role {
            return Err(self.refusal(format!("{method} {path} needs the role {role}")));
        }
        // A task has the viewer role, but is limited to `GET`. The role alone would also allow
        // renewing a certificate, which is only for users.
        if matches!(self, Self::Task) && method != "GET" {
            return Err(self.refusal(format!("{method} {path} needs a user")));
        }
        Ok(())
    }

    /// Checks the caller's permission: an admin always passes, a viewer never does, and `rule`
    /// decides for a deployer.
    fn check<T: Default>(
        &self,
        rule: impl FnOnce(&User) -> Result<T, Denial>,
    ) -> Result<T, ApiError> {
        match (self.role(), self.user()) {
            (UserRole::Admin, _) => Ok(T::default()),
            (UserRole::Deployer, Some(user)) => rule(user).map_err(|denial| match denial {
                Denial::Stale => Rejection::OutOfSequence.into(),
                denial => self.refusal(denial),
            }),
            _ => Err(self.refusal("this needs the role deployer")),
        }
    }

    /// Fails unless the caller is an admin. The error reads "only an admin may `action`".
    pub(crate) fn check_admin(&self, action: &'static str) -> Result<(), ApiError> {
        if self.is_admin() { Ok(()) } else { Err(self.refusal(Denial::AdminOnly(action))) }
    }

    /// Fails unless the caller is an admin, or a deployer who owns the object according to its
    /// `labels`.
    pub(crate) fn check_own(
        &self,
        kind: &str,
        name: &str,
        labels: &Labels,
    ) -> Result<(), ApiError> {
        self.check(|user| rules::check_own(user, kind, name, labels))
    }

    pub(crate) fn check_service(&self, service: &Service) -> Result<(), ApiError> {
        self.check_own("service", &service.spec.name, &service.spec.labels)
    }

    pub(crate) fn check_secret(&self, secret: &Secret) -> Result<(), ApiError> {
        self.check_own(secret.kind.name(), &secret.spec.name, &secret.spec.labels)
    }

    pub(crate) fn check_task(&self, store: &Store, task: &Task) -> Result<(), ApiError> {
        match store.services.get(&task.service) {
            Some(service) => self.check_service(service),
            None => self.check_admin("reach the tasks of a removed service"),
        }
    }

    pub(crate) fn check_exec(&self, store: &Store, task: &Task) -> Result<(), ApiError> {
        self.check_task(store, task)?;
        self.check(|user| rules::check_exec(store, user, task))
    }

    /// Proposes a command to raft, after checking that the caller is allowed to issue it.
    pub(crate) async fn propose(
        &self,
        node_api: &Shared,
        mut command: Command,
    ) -> Result<Outcome, ApiError> {
        crate::floating::await_release(node_api, &command).await?;

        // The user's rights may have changed since the request began, for example during a slow
        // upload, so read them again.
        let access = match self.user() {
            Some(user) => Self::for_caller(node_api, Some(Caller::User(user.id)))?,
            None => self.clone(),
        };
        if !access.is_admin() {
            let claim =
                read(node_api, |store| access.check(|user| rules::check(store, user, &command)))??;
            if let Command::CreateService { id, spec } | Command::UpdateService { id, spec, .. } =
                &mut command
                && let Some(user) = access.user()
            {
                strip_unchecked_json(spec)?;
                let before = read(node_api, |store| Some(store.services.get(id)?.spec.clone()))?;
                rules::volumes::restrict(user, spec, before.as_ref());
            }
            images::check(&access, node_api, &command).await?;
            if let Some((claim, user)) = claim.zip(access.user()) {
                // Validate before claiming the stack, so that an invalid spec does not make the
                // user its owner.
                read(node_api, |store| command.check(store))??;
                access.claim(node_api, user.id, claim).await?;
            }
        }

        let found = crate::volume_copies::discover(node_api, &command).await?;
        let mut outcome = node_api.propose(command).await?;
        if let Outcome::Warnings(warnings) = &mut outcome {
            warnings.extend(found);
        }
        Ok(outcome)
    }

    /// Records the user as the owner of a new stack or of new volumes. If two users claim one stack
    /// at once, the store accepts only one claim.
    async fn claim(&self, node_api: &Shared, id: UserId, claim: Claim) -> Result<(), ApiError> {
        let Claim { stack, volumes } = claim;
        for name in &volumes {
            let nodes = locate(node_api, name).await?;
            let conflict = match (nodes.found.first(), nodes.unknown.first()) {
                (Some(_), _) => "already exists".to_owned(),
                (None, Some(node)) => format!("may exist on node {node}, which does not respond"),
                (None, None) => continue,
            };
            return Err(self.refusal(format!(
                "volume {} {conflict}, so it may hold someone else's data: ask an admin to allow \
                 it",
                quoted(name)
            )));
        }
        let change = UserChange::Claim { stack, volumes };
        node_api.propose(Command::ChangeUser { id, change }).await.map(drop)
    }
}
