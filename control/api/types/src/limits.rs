//! Versions and limits that the daemon and its clients share.

/// The version of the Docker Engine API that these types describe. Every release supports it, and
/// uses it for paths without a version. `GET /version` names the newest that a daemon supports.
pub const API_VERSION: (u32, u32) = (1, 51);
/// The oldest version of the Docker Engine API that the daemon supports. A Docker client falls back
/// to this version permanently if its first ping fails.
pub const MIN_API_VERSION: (u32, u32) = (1, 24);
/// Request bodies larger than this are refused with 413 before they are parsed.
pub const BODY_BYTES_MAX: usize = 4 << 20;
/// The default path of the daemon's socket.
pub const DEFAULT_SOCKET: &str = "/run/mesh/mesh.sock";
/// The longest path of a unix socket: the size of `sun_path` in unix(7), minus the final NUL.
pub const SOCKET_PATH_MAX: usize = 107;
/// The maximum size of a backup, in bytes. The raft snapshots that managers send to each other have
/// the same limit.
pub const BACKUP_BYTES_MAX: usize = 1 << 30;
/// The HTTP header that marks a backup as possibly stale: no quorum confirmed its latest changes.
pub const BACKUP_STALE: &str = "mesh-stale";
