//! Former names of exported items.

#[expect(deprecated, reason = "these names were exported at the root too")]
pub use crate::{cause::whole, ids::PayloadId};
use crate::{
    container::{Container, Ulimit},
    host_access::HostAccess,
    resources::{Limits, Tuning},
    spec::RestartPolicy,
    task_state::TaskState,
};

#[doc(hidden)]
#[deprecated(note = "use `secret`")]
pub mod payload {
    pub use crate::secret::*;

    #[doc(hidden)]
    #[deprecated(note = "use `SECRETS_BYTES_MAX`")]
    pub const PAYLOADS_BYTES_MAX: usize = SECRETS_BYTES_MAX;

    #[doc(hidden)]
    #[deprecated(note = "use `SecretContent`")]
    pub type PayloadContent = SecretContent;

    #[doc(hidden)]
    pub use crate::secret::SecretKind as PayloadKind;

    #[doc(hidden)]
    #[deprecated(note = "use `SecretRef`")]
    pub type PayloadRef = SecretRef;
}

impl Container {
    #[doc(hidden)]
    #[deprecated(note = "use `volumes_without_options`")]
    pub fn bare_volumes(&self) -> impl Iterator<Item = &String> {
        self.volumes_without_options()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `has_persistent_mount`")]
    pub fn keeps_files(&self) -> bool {
        self.has_persistent_mount()
    }
}

impl Ulimit {
    #[doc(hidden)]
    #[deprecated(note = "use `validation_error`")]
    pub fn fault(&self, name: &str) -> Option<String> {
        self.validation_error(name)
    }
}

impl HostAccess {
    #[doc(hidden)]
    #[deprecated(note = "use `validation_error`")]
    pub fn fault(&self) -> Option<String> {
        self.validation_error()
    }
}

impl Tuning {
    #[doc(hidden)]
    #[deprecated(note = "use `validation_error`")]
    pub fn fault(&self, limits: &Limits) -> Option<String> {
        self.validation_error(limits)
    }
}

impl RestartPolicy {
    #[doc(hidden)]
    #[deprecated(note = "use `should_restart`")]
    pub fn wants_again(&self, end: TaskState) -> bool {
        self.should_restart(end)
    }
}
