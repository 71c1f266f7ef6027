//! Why something failed: a machine-readable [`Cause`], together with a message for people.
//!
//! Code branches on the cause and never on the message. So a message can be reworded freely, and a
//! file name or program output that it quotes cannot be mistaken for a diagnosis.

pub use mesh_net_types::{error_chain, with_sources};
use serde::{Deserialize, Serialize};

macro_rules! causes {
    ($($cause:ident $name:literal $doc:literal;)*) => {
        /// Why a task is not running, or why a command in the task did not start.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub enum Cause {
            $(#[doc = $doc] #[serde(rename = $name)] $cause,)*
            /// A failure without a specific cause, which only its message explains. Unknown causes
            /// of later releases deserialize as this variant.
            #[serde(other, rename = "other")]
            Other,
        }

        impl Cause {
    /// Picks the cause to report when nodes refuse a task for different causes. A lack of capacity
    /// takes priority.
    pub fn easiest_to_fix(causes: impl Iterator<Item = Self>) -> Self {
        const ORDER: [Cause; 5] = [
            Cause::InsufficientMemory,
            Cause::InsufficientResources,
            Cause::HostPortInUse,
            Cause::MaxReplicas,
            Cause::Constraints,
        ];
        let causes: Vec<Self> = causes.collect();
        ORDER.into_iter().find(|cause| causes.contains(cause)).unwrap_or(Self::NoNode)
    }

            /// All causes.
            pub const ALL: &[Self] = &[$(Self::$cause,)* Self::Other];

            /// The cause's name in messages and in the API.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$cause => $name,)*
                    Self::Other => "other",
                }
            }
        }
    };
}

causes! {
    NoAddress "no_address" "A network of the task has no free address.";
    InsufficientMemory "insufficient_memory" "Nodes have too little unreserved memory.";
    InsufficientResources "insufficient_resources" "Nodes lack CPUs or generic resources.";
    HostPortInUse "host_port_in_use" "Other tasks have its host-mode port.";
    MaxReplicas "max_replicas" "Nodes have reached the limit of replicas per node.";
    Constraints "constraints" "Nodes do not meet its constraints.";
    NoNode "no_node" "No available node has its platform, runtime and features.";
    AwaitsData "awaits_data" "The node with its data cannot run it.";
    Pulling "pulling" "Its image is being pulled, or copied into its volumes. Not an error.";
    ImageNotFound "image_not_found" "The registry has no such image.";
    ImageDenied "image_denied" "The registry refuses access to the image.";
    Mount "mount" "The source of a mount is missing or cannot be used.";
    MountInUse "mount_in_use" "A removed task, a move, a backup or a restore has its data.";
    Network "network" "Its interfaces cannot be attached or detached.";
    StartFailed "start_failed" "Its program could not be started.";
    FileNotFound "file_not_found" "The program or working directory of an `exec` does not exist.";
    NotHealthyYet "not_healthy_yet" "Its health check fails, and has attempts left.";
    Unhealthy "unhealthy" "Its health check has failed too often.";
    OutOfMemory "out_of_memory" "The kernel killed it for lack of memory.";
    Exited "exited" "Its program ended with a status other than 0.";
    Lost "lost" "Its shim or its node is gone, so its exit status is unknown.";
    CutConnections "cut_connections" "Its stop cut connections that were in use. Not an error.";
}

/// An error with its cause.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{text}")]
pub struct Failure {
    /// The machine-readable cause, for code to branch on.
    pub cause: Cause,
    /// The message for people.
    pub text: String,
}

impl Failure {
    /// Creates a failure from a cause and a message.
    pub fn new(cause: Cause, text: impl Into<String>) -> Self {
        Self { cause, text: text.into() }
    }
}

impl From<String> for Failure {
    fn from(text: String) -> Self {
        Self::new(Cause::Other, text)
    }
}

impl From<&str> for Failure {
    fn from(text: &str) -> Self {
        Self::new(Cause::Other, text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cause_of_a_later_release_is_read_as_other() {
        let later = serde_json::json!({ "cause": "solar_flare", "text": "too bright" });
        let expected = Failure::from("too bright");
        let packed = rmp_serde::to_vec_named(&later).unwrap();
        assert_eq!(rmp_serde::from_slice::<Failure>(&packed).unwrap(), expected);
        assert_eq!(serde_json::from_value::<Failure>(later).unwrap(), expected);
        for cause in Cause::ALL {
            let packed = rmp_serde::to_vec_named(cause).unwrap();
            assert_eq!(rmp_serde::from_slice::<String>(&packed).unwrap(), cause.name());
            assert_eq!(rmp_serde::from_slice::<Cause>(&packed).unwrap(), *cause);
        }
    }
}
