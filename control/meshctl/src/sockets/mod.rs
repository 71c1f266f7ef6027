//! The commands that reach into the network namespaces of a service's tasks.

pub(crate) mod capture;
mod capture_file;
pub(crate) mod forward;
mod stream;
