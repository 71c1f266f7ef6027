//! Keeps a replaced root certificate for as long as a user of the remote API may still trust it.
//!
//! There is no need to check `Store::level` for managers that are too old for this feature.
//! Replaced roots are kept only if the cluster has users, and every release that supports users
//! also has this feature.

use super::{ApplyContext, Store};
use crate::model::RetiredRoot;

/// The maximum number of former root certificates to keep. Each adds a certificate to every TLS
/// handshake of the remote API.
const RETIRED_ROOTS_MAX: usize = 8;
/// How long a former root is kept for the people who log in. They trust it until their next login,
/// which may be long after their certificate has expired.
const LOGIN_GRACE_MS: u64 = 30 * 24 * 3600 * 1000;

impl Store {
    pub(super) fn retire_root(&mut self, at: ApplyContext, cert_pem: String, key_pem: String) {
        let for_logins = self.logins.provider.as_ref().map(|_| at.now_ms + LOGIN_GRACE_MS);
        if let Some(until_ms) = self.user_expiries(at).chain(for_logins).max() {
            self.retired_roots.insert(0, RetiredRoot { cert_pem, key_pem, until_ms });
        }
        self.prune_retired_roots(at);
    }

    pub(super) fn prune_retired_roots(&mut self, at: ApplyContext) {
        let for_logins = self.logins.provider.as_ref().map(|_| at.now_ms);
        let first = self.user_expiries(at).chain(for_logins).min();
        self.retired_roots.retain(|root| first.is_some_and(|first| first <= root.until_ms));
        self.retired_roots.truncate(RETIRED_ROOTS_MAX);
    }

    /// The expiry times of all users' certificates that are still valid.
    fn user_expiries(&self, at: ApplyContext) -> impl Iterator<Item = u64> {
        let certificates = self.users.values().flat_map(|user| &user.certificates);
        certificates.map(|it| it.expires_ms).filter(move |expiry| *expiry > at.now_ms)
    }
}

#[cfg(test)]
mod tests {
    use mesh_types::UserId;

    use super::*;
    use crate::{
        command::UserChange,
        model::{UserCertificate, UserRole},
    };

    #[test]
    fn a_root_is_kept_only_while_an_older_certificate_is_valid() {
        let (mut store, id) = (Store::default(), UserId::from_bits(1));
        let revision = store.revision;
        let at = |now_ms| ApplyContext { revision, now_ms };
        let until = |expires_ms| UserCertificate { expires_ms, ..UserCertificate::default() };
        store.retire_root(at(1), "unused".into(), "key".into());
        assert!(store.retired_roots.is_empty());

        let rights = Box::new(UserRole::Viewer.into());
        let create = UserChange::Create { name: "ann".into(), rights, certificate: until(100) };
        store.change_user(at(2), id, &create).unwrap();
        store.retire_root(at(3), "used".into(), "key".into());
        let renew = |replaces| UserChange::Renew { replaces, certificate: until(150) };
        assert!(store.change_user(at(50), id, &renew([1; 32])).is_err());
        store.change_user(at(50), id, &renew([0; 32])).unwrap();
        store.prune_retired_roots(at(99));
        assert_eq!(store.retired_roots.len(), 1);
        store.prune_retired_roots(at(100));
        assert!(store.retired_roots.is_empty());
    }
}
