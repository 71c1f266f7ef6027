//! Records logins, and accepts each ID token once.

use mesh_types::UserId;

use super::{ApplyContext, Store};
use crate::{
    command::{Command, LoginChange, Outcome, Rejection},
    model::{Login, LoginProvider, Logins, UsedToken, User},
};

const LOGINS_MAX: usize = 10_000;
/// A person's further login replaces the one that would expire first.
const LOGINS_PER_PERSON: usize = 8;
const USED_TOKENS_MAX: usize = 10_000;

impl Store {
    /// The user whose rights a caller has. `id` is that of a user or of a login.
    #[must_use]
    pub fn acting_user(&self, id: UserId) -> Option<&User> {
        let id = self.logins.current.get(&id).map_or(id, |login| login.user);
        self.users.get(&id)
    }

    pub(super) fn change_logins(
        &mut self,
        at: ApplyContext,
        change: &LoginChange,
    ) -> Result<Outcome, Rejection> {
        let logins = &mut self.logins;
        match change {
            LoginChange::SetProvider(provider) => logins.set_provider(at, provider.clone()),
            LoginChange::Add { id, version, token, login } => {
                let is_mapped = self.users.get(&login.user).is_some_and(|it| it.group.is_some());
                if !is_mapped || *version != logins.version {
                    return Err(Rejection::OutOfSequence);
                }

                logins.check_unused(token)?;
                logins.make_room(&login.subject)?;
                logins.used_tokens.insert(*token);
                logins.current.insert(*id, Login::clone(login));
            }
            LoginChange::End { subject } => {
                logins.current.retain(|_, login| login.subject != *subject);
            }
            LoginChange::Expire => logins.current.retain(|_, login| login.expires_ms > at.now_ms),
        }

        logins.forget_tokens(at.now_ms);
        self.prune_retired_roots(at);
        Ok(Outcome::Done)
    }
}

impl Logins {
    /// Checks that a token cannot have been used before.
    ///
    /// # Errors
    /// [`Rejection::Forbidden`].
    pub fn check_unused(&self, token: &UsedToken) -> Result<(), Rejection> {
        let why = if self.used_tokens.contains(token) {
            "was already used"
        } else if token.issued_ms <= self.forgotten_ms {
            "is too old"
        } else {
            return Ok(());
        };
        Err(Rejection::Forbidden(format!("the ID token {why}: log in again")))
    }

    /// The command that removes expired logins if it is due, and otherwise when it will be.
    pub(crate) fn expiry(&self, now_ms: u64) -> (Option<Command>, Option<u64>) {
        match self.current.values().map(|login| login.expires_ms).min() {
            Some(due) if due <= now_ms => (Some(Command::ChangeLogins(LoginChange::Expire)), None),
            next => (None, next),
        }
    }

    fn set_provider(&mut self, at: ApplyContext, provider: Option<Box<LoginProvider>>) {
        let is_same = self.provider.as_ref().zip(provider.as_ref()).is_some_and(|(old, new)| {
            old.issuer == new.issuer
                && old.client_id == new.client_id
                && old.groups_claim == new.groups_claim
        });
        if !is_same {
            self.current.clear();
        }

        // If all clocks were once ahead, this lets an admin make today's tokens valid again.
        self.forgotten_ms = self.forgotten_ms.min(at.now_ms);
        self.provider = provider;
        self.version = at.revision;
    }

    fn make_room(&mut self, subject: &str) -> Result<(), Rejection> {
        let own = self.current.iter().filter(|(_, login)| login.subject == subject);
        let own = Vec::from_iter(own.map(|(id, login)| (login.expires_ms, *id)));

        if own.len() >= LOGINS_PER_PERSON
            && let Some((_, first)) = own.iter().min()
        {
            self.current.remove(first);
        } else if self.current.len() >= LOGINS_MAX {
            return Err(Rejection::Exhausted(format!(
                "the cluster has {LOGINS_MAX} logins, which is the limit: ask an admin to end some"
            )));
        }
        Ok(())
    }

    fn forget_tokens(&mut self, now_ms: u64) {
        while let Some(oldest) = self.used_tokens.first().copied() {
            let is_recent = now_ms.saturating_sub(oldest.issued_ms) <= UsedToken::AGE_MAX_MS;
            if is_recent && self.used_tokens.len() <= USED_TOKENS_MAX {
                break;
            }

            self.used_tokens.remove(&oldest);
            self.forgotten_ms = self.forgotten_ms.max(oldest.issued_ms);
        }
    }
}

#[cfg(test)]
mod tests {
    use mesh_types::Revision;

    use super::*;
    use crate::{command::UserChange, model::UserRole};

    const TEAM: UserId = UserId::from_bits(1000);

    fn at(now_ms: u64) -> ApplyContext {
        ApplyContext { revision: Revision::default(), now_ms }
    }

    fn set_provider(store: &mut Store, issuer: &str) {
        let provider = Box::new(LoginProvider { issuer: issuer.into(), ..Default::default() });
        store.change_logins(at(1), &LoginChange::SetProvider(Some(provider))).unwrap();
    }

    fn mapped() -> Store {
        let mut store = Store::default();
        set_provider(&mut store, "first");

        let rights = Box::new(UserRole::Deployer.into());
        let create = UserChange::CreateForGroup { name: "team".into(), rights, group: "g".into() };
        store.change_user(at(1), TEAM, &create).unwrap();
        store
    }

    fn log_in(store: &mut Store, subject: &str, number: u8) -> Result<Outcome, Rejection> {
        let digest = [number; 32];
        let login = Login {
            user: TEAM,
            subject: subject.into(),
            name: String::new(),
            digest,
            expires_ms: 1000,
        };
        let add = LoginChange::Add {
            id: UserId::from_bits(number.into()),
            version: store.logins.version,
            token: UsedToken { issued_ms: number.into(), digest },
            login: Box::new(login),
        };
        store.change_logins(at(100), &add)
    }

    #[test]
    fn a_token_stays_used_when_it_is_forgotten_and_the_clock_goes_back() {
        let mut store = mapped();
        log_in(&mut store, "ann", 1).unwrap();
        assert!(log_in(&mut store, "ann", 1).is_err());

        store.change_logins(at(2 * UsedToken::AGE_MAX_MS), &LoginChange::Expire).unwrap();
        assert!(store.logins.current.is_empty() && store.logins.used_tokens.is_empty());
        assert!(log_in(&mut store, "ann", 1).is_err());
        log_in(&mut store, "ann", 2).unwrap();
    }

    #[test]
    fn a_person_displaces_only_their_own_logins() {
        let mut store = mapped();
        log_in(&mut store, "ann", 1).unwrap();
        for number in 2..20 {
            log_in(&mut store, "bob", number).unwrap();
        }

        assert_eq!(store.logins.current.len(), 1 + LOGINS_PER_PERSON);
        assert_eq!(store.acting_user(UserId::from_bits(1)).unwrap().id, TEAM);
    }

    #[test]
    fn logins_end_with_their_issuer_or_their_user() {
        let mut store = mapped();
        log_in(&mut store, "ann", 1).unwrap();
        set_provider(&mut store, "first");
        assert_eq!(store.logins.current.len(), 1);
        set_provider(&mut store, "second");
        assert!(store.logins.current.is_empty());

        log_in(&mut store, "ann", 2).unwrap();
        store.change_user(at(100), TEAM, &UserChange::Remove).unwrap();
        assert!(store.logins.current.is_empty());
        assert!(log_in(&mut store, "ann", 3).is_err());
    }
}
