//! Commands about users, and about the stacks that they own.

use std::collections::{BTreeMap, BTreeSet};

use mesh_types::{UserId, template::quoted};

use super::{ApplyContext, Store};
use crate::{
    access::stacks,
    command::{Outcome, Rejection, UserChange},
    model::{Confinement, Rights, User, UserCertificate, UserRole},
};

const USERS_MAX: usize = 1000;
/// The maximum length of the name of a user or a stack.
const NAME_MAX: usize = 63;
/// The maximum length of a group's name, which may be a distinguished name from LDAP.
const GROUP_MAX: usize = 512;
/// The maximum length of each of these lists: a user's stacks, a user's grants, and the volumes of
/// a stack that a user owns.
const LIST_MAX: usize = 256;
/// The maximum number of certificates per user. A renewal leaves the earlier certificates valid,
/// since a Docker context may still use one, so a user can have several.
const CERTIFICATES_MAX: usize = 8;

impl Store {
    /// The user with this name, ignoring case.
    #[must_use]
    pub fn user_named(&self, name: &str) -> Option<&User> {
        self.users.values().find(|user| user.name.eq_ignore_ascii_case(name))
    }

    pub(super) fn change_user(
        &mut self,
        at: ApplyContext,
        id: UserId,
        change: &UserChange,
    ) -> Result<Outcome, Rejection> {
        let existing = self.users.get(&id).cloned();
        let existing = existing.ok_or_else(|| Rejection::NotFound(format!("user {id} not found")));
        let mut user = match change {
            UserChange::Create { name, rights, certificate } => {
                let user = self.new_user(at, id, name, rights)?;
                User { certificates: vec![certificate.clone()], ..user }
            }
            UserChange::CreateForGroup { name, rights, group } => {
                check_group(group)?;
                User { group: Some(group.clone()), ..self.new_user(at, id, name, rights)? }
            }
            UserChange::SetRights { version, rights } => {
                let mut user = User { rights: checked(rights)?, ..existing? };
                if user.meta.version != *version {
                    return Err(Rejection::OutOfSequence);
                }
                if !user.rights.stacks.is_empty() {
                    user.owns.retain(|stack, _| rights.stacks.contains(stack));
                }
                user
            }
            UserChange::AddCertificate { certificate, revoke_others } => {
                with_certificate(existing?, at, certificate.clone(), *revoke_others)?
            }
            UserChange::Renew { replaces, certificate } => {
                let user = existing?;
                if !user.certificates.iter().any(|held| held.digest == *replaces) {
                    return Err(Rejection::OutOfSequence);
                }
                with_certificate(user, at, certificate.clone(), false)?
            }
            UserChange::Claim { stack, volumes } => self.with_claim(existing?, stack, volumes)?,
            UserChange::Confine(confinement) => self.confined(existing?, confinement)?,
            UserChange::Remove => {
                self.users.remove(&existing?.id);
                self.logins.current.retain(|_, login| login.user != id);
                return Ok(Outcome::Done);
            }
        };
        at.touch(&mut user.meta);
        self.users.insert(id, user);
        Ok(Outcome::Done)
    }

    fn new_user(
        &self,
        at: ApplyContext,
        id: UserId,
        name: &str,
        rights: &Rights,
    ) -> Result<User, Rejection> {
        check_name("user", name, "-_.@")?;
        if self.users.contains_key(&id) || self.user_named(name).is_some() {
            return Err(Rejection::Exists(format!("user {name} already exists")));
        }
        check_count("users", self.users.len() + 1, USERS_MAX)?;

        Ok(User {
            id,
            meta: at.new_meta(),
            name: name.to_owned(),
            rights: checked(rights)?,
            certificates: Vec::new(),
            owns: BTreeMap::new(),
            confinement: Confinement::default(),
            group: None,
        })
    }

    fn confined(&self, user: User, confinement: &Confinement) -> Result<User, Rejection> {
        if user.rights.role != UserRole::Deployer {
            return Err(Rejection::Invalid(format!(
                "user {} has the role {}, and only a deployer can be confined",
                user.name, user.rights.role
            )));
        }
        check_count("constraints", confinement.constraints.len(), LIST_MAX)?;
        if confinement.has_policy() && !user.confinement.has_policy() {
            self.check_nodes_enforce()?;
        }
        Ok(User { confinement: confinement.clone(), ..user })
    }

    fn with_claim(
        &self,
        mut user: User,
        stack: &str,
        volumes: &BTreeSet<String>,
    ) -> Result<User, Rejection> {
        check_name("stack", stack, "-_.")?;
        if !user.deploys(stack) && !stacks::is_free_for(self, &user, stack) {
            return Err(Rejection::Forbidden(format!(
                "the stack {stack} belongs to someone else: choose another name"
            )));
        }
        let owned = user.owns.entry(stack.to_owned()).or_default();
        owned.extend(volumes.iter().cloned());
        check_count("volumes in one stack", owned.len(), LIST_MAX)?;
        check_count("stacks of one user", user.owns.len(), LIST_MAX)?;
        Ok(user)
    }
}

fn with_certificate(
    mut user: User,
    at: ApplyContext,
    new: UserCertificate,
    revoke_others: bool,
) -> Result<User, Rejection> {
    if user.group.is_some() {
        return Err(Rejection::Invalid(format!(
            "user {} stands for a group, whose members get certificates from `meshctl user login`",
            user.name
        )));
    }

    user.certificates.retain(|old| !revoke_others && old.expires_ms > at.now_ms);
    if user.certificates.len() >= CERTIFICATES_MAX {
        user.certificates.remove(0);
    }
    user.certificates.push(new);
    Ok(user)
}

fn check_group(group: &str) -> Result<(), Rejection> {
    if group.is_empty() || group.len() > GROUP_MAX || group.contains(char::is_control) {
        return Err(Rejection::Invalid(format!(
            "invalid --group {}: use 1 to {GROUP_MAX} bytes without control characters",
            quoted(group)
        )));
    }
    Ok(())
}

fn checked(rights: &Rights) -> Result<Rights, Rejection> {
    let Rights { role, stacks, grants } = rights;
    if *role != UserRole::Deployer && !(stacks.is_empty() && grants.is_empty()) {
        return Err(Rejection::Invalid(format!(
            "the role {role} takes no stacks and no grants: remove them, or use the role \
             deployer"
        )));
    }
    check_count("stacks of one user", stacks.len(), LIST_MAX)?;
    check_count("grants of one user", grants.len(), LIST_MAX)?;
    stacks.iter().try_for_each(|stack| check_name("stack", stack, "-_."))?;
    Ok(rights.clone())
}

fn check_name(kind: &str, name: &str, punctuation: &str) -> Result<(), Rejection> {
    if name.len() <= NAME_MAX
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.chars().all(|it| it.is_ascii_alphanumeric() || punctuation.contains(it))
    {
        return Ok(());
    }
    Err(Rejection::Invalid(format!(
        "invalid {kind} name {}: use up to {NAME_MAX} letters, digits and `{punctuation}`, and \
         begin with a letter or a digit",
        quoted(name)
    )))
}

fn check_count(noun: &str, count: usize, max: usize) -> Result<(), Rejection> {
    if count > max {
        return Err(Rejection::Invalid(format!("too many {noun}: at most {max} are allowed")));
    }
    Ok(())
}
