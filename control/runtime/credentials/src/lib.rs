//! Logins for registries, in Docker's formats, and the registry that a login or an image is for.
//! The CLI and the daemon share this, because a password goes to the wrong host if they disagree.

#![forbid(unsafe_code)]

pub mod address;
mod credentials;
pub mod json;

pub use self::credentials::{Credentials, CredentialsError, LoginError};
