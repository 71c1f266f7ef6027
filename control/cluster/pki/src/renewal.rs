//! Decides when a node's certificate is due for renewal, and undoes a renewal that a wrong clock
//! caused.

use std::time::SystemTime;

use rustls_pki_types::CertificateDer;
use zeroize::Zeroizing;

use crate::{PkiError, digest, identity::Identity, parse_pem, validity};

impl Identity {
    /// Whether the certificate is due for renewal. That happens between 50 % and 80 % of its
    /// lifetime, at a point derived from the certificate's digest.
    #[must_use]
    pub fn renewal_due(&self, now: SystemTime) -> bool {
        let due = parse_pem(&self.cert_pem).and_then(|cert| {
            let [random, ..] = digest(&cert);
            renew_at(&cert, f64::from(random) / 255.0)
        });
        due.is_ok_and(|due| now >= due)
    }

    /// When the certificate becomes valid, if that is after `now`. The clock is then behind, or
    /// the clock that issued the certificate was ahead.
    #[must_use]
    pub fn valid_only_from(&self, now: SystemTime) -> Option<SystemTime> {
        let (from, _) = validity(&parse_pem(&self.cert_pem).ok()?).ok()?;
        (now < from).then_some(from)
    }

    /// Keeps the certificate of `old` as the spare, if it could stand in for this identity's. A new
    /// role or root leaves no spare, so that the old key is gone.
    #[must_use]
    pub fn replacing(self, old: &Self) -> Self {
        let stands_in = old.subject() == self.subject() && old.roots().1 == self.roots().1;
        let spare = stands_in.then(|| [old.cert_pem.as_str(), &old.key_pem].concat());
        Self { spare_pem: Zeroizing::new(spare.unwrap_or_default()), ..self }
    }

    /// Swaps the certificate and the spare, if only the spare is valid at `now`.
    ///
    /// A clock that is ahead causes a renewal, whose result nobody accepts once the clock is right.
    /// The node cannot tell that from a clock that is behind, so it discards neither certificate.
    #[must_use]
    pub fn valid_at(&self, now: SystemTime) -> Option<Self> {
        let is_valid = |it: &Self| it.valid_only_from(now).is_none() && !it.expired(now);
        if is_valid(self) || self.spare_pem.is_empty() {
            return None;
        }
        let (cert_pem, key_pem) = split_before(&self.spare_pem, "-----BEGIN PRIVATE KEY");
        let spare = Self { cert_pem: cert_pem.to_string(), key_pem, ..self.clone() };
        (spare.check().is_ok() && is_valid(&spare)).then(|| spare.replacing(self))
    }
}

/// Splits PEM blocks before the first `header`. Without one, the second part is empty.
pub(crate) fn split_before(pems: &str, header: &str) -> (Zeroizing<String>, Zeroizing<String>) {
    let (first, second) = pems.split_at(pems.find(header).unwrap_or(pems.len()));
    (first.to_owned().into(), second.to_owned().into())
}

/// Returns when to renew a certificate. As in Swarm, `random` (0..=1) picks a point at 50–80 % of
/// the lifetime, so that the nodes of a cluster do not all renew at once.
///
/// # Errors
/// [`PkiError::Parse`].
pub fn renew_at(cert: &CertificateDer<'_>, random: f64) -> Result<SystemTime, PkiError> {
    let (from, to) = validity(cert)?;
    let lifetime = to.duration_since(from).unwrap_or_default();
    Ok(from + lifetime.mul_f64(0.5 + 0.3 * random.clamp(0.0, 1.0)))
}

#[cfg(test)]
mod tests {
    use std::{fs, time::Duration};

    use mesh_control::model::{Role, UnlockKey};

    use super::*;
    use crate::{fixtures::Cluster, identity::Lock};

    #[test]
    fn a_renewal_in_the_future_is_undone_and_redone() {
        let dir = std::env::temp_dir().join(format!("mesh-spare-{}", std::process::id()));
        let (cluster, now, key) = (Cluster::new(1), SystemTime::now(), UnlockKey([1; 32]));
        let ahead = now + Duration::from_secs(400 * 24 * 3600);
        let [old, new] = [now, ahead].map(|at| cluster.node_since(2, Role::Manager, at));
        for lock in [Lock::Off, Lock::Unlocked(key)] {
            Identity { lock, ..new.clone() }.replacing(&old).save(&dir).unwrap();
            let loaded = Identity::load(&dir).unwrap().unwrap();
            assert_eq!(loaded.spare_pem.is_empty(), loaded.is_locked(), "a key is unencrypted");
            let loaded = loaded.unlock(key).unwrap_or(loaded);
            assert!(
                [ahead, SystemTime::UNIX_EPOCH].iter().all(|at| loaded.valid_at(*at).is_none())
            );
            let undone = loaded.valid_at(now).unwrap();
            assert_eq!((&undone.cert_pem, &undone.key_pem), (&old.cert_pem, &old.key_pem));
            assert_eq!(undone.valid_at(ahead).unwrap().key_pem, new.key_pem);
        }
        assert!(cluster.node(2, Role::Worker).replacing(&old).spare_pem.is_empty());
        fs::remove_dir_all(dir).unwrap();
    }
}
