//! The interface to the signer of users' certificates.

use std::time::Duration;

use mesh_control::model::{Cluster, User, UserCertificate};

use crate::error::ApiError;

/// Signs users' certificates. A signed certificate authenticates its user only once it is recorded
/// in the store.
pub trait Issuer: Send + Sync {
    /// Issues a certificate for the key of a signing request (PEM).
    ///
    /// # Errors
    /// 400 for a bad request, and if the cluster has an external CA.
    fn issue(
        &self,
        cluster: &Cluster,
        name: &str,
        csr: &str,
        lifetime: Duration,
    ) -> Result<UserCertificate, ApiError>;

    /// Renews `held`, the user's current certificate in PEM.
    ///
    /// Returns the digest of `held` and the certificate to use from now on. If the user already has
    /// a certificate for the same key, from the current root and with over half its lifetime left,
    /// that one is returned instead of a new one.
    ///
    /// # Errors
    /// 400 if `held` is not a valid certificate of this user.
    fn renew(
        &self,
        cluster: &Cluster,
        user: &User,
        held: &str,
    ) -> Result<([u8; 32], UserCertificate), ApiError>;

    /// Returns the `HOST:PORT` of this manager's remote API, and whether the manager is listening
    /// on it.
    fn endpoint(&self) -> (String, bool);
}
