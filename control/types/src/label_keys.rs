//! The keys of the labels that several crates read or write, and that have no module of their own.

/// The container label that decides whether tasks run as containers or as host programs.
pub const RUNTIME_LABEL: &str = "mesh.runtime";

/// How long a task of an update may take to start.
pub const PROGRESS_DEADLINE_LABEL: &str = "mesh.progress-deadline";

/// The label that holds a job's schedule, as a cron expression in UTC.
pub const SCHEDULE_LABEL: &str = "mesh.schedule";

/// A service that sets this label to `auto` is rebalanced whenever a node joins or becomes
/// available again.
pub const REBALANCE_LABEL: &str = "mesh.rebalance";

/// With the value `stay`, a service's tasks wait for their data instead of starting without it.
pub const VOLUMES_LABEL: &str = "mesh.volumes";

/// The label of a service that an import has stopped.
pub const IMPORT_LABEL: &str = "mesh.import";

/// The label of what an import needs only while it runs.
pub const IMPORT_HELPER_LABEL: &str = "mesh.import-helper";

/// The name behind a rotated version of a secret or config.
pub const VERSION_OF_LABEL: &str = "mesh.version-of";
