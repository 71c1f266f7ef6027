//! What a route requires of the node and of its caller.

use mesh_control::model::UserRole;

/// What a route requires of the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Needs {
    /// Nothing: the handler runs in any state of the node, without waiting for the store.
    Nothing,
    /// On a manager, the request first waits until the store has every acknowledged write. On other
    /// nodes the handler runs at once.
    Store,
    /// The node must be a manager with a quorum. The request waits until the node's store is up to
    /// date.
    Manager,
}

/// A route without its handler.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rule {
    /// The method. A `GET` route also answers `HEAD`.
    pub method: &'static str,
    /// The path, as a pattern.
    pub path: &'static str,
    /// The minimum role that may call the route. For non-admins, the handler must limit what it
    /// shows and changes: see [`crate::access`].
    pub role: UserRole,
    /// What the route requires of the node.
    pub needs: Needs,
    /// The maximum size of the body, in bytes.
    pub body: usize,
}
