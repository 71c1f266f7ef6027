//! Login through an OpenID Connect provider.
//!
//! [`endpoint`] serves people who have no certificate yet. It relays the device flow to the
//! [`provider`], so that the client's secret stays on the managers. The ID [`token`] that comes of
//! it is then [exchanged](exchange) for a certificate. [`admin`] has the admins' routes.

pub(crate) mod admin;
mod endpoint;
mod exchange;
mod provider;
mod signature;
mod token;

pub use self::endpoint::LoginApi;
