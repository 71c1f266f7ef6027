//! Decides when a node's certificate is due for renewal.

use std::time::SystemTime;

use rustls_pki_types::CertificateDer;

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
