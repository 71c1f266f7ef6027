//! Request and response types for the Swarm part of the Docker Engine API, and for mesh's
//! extensions under `/mesh/`. They are plain serde types that distinguish absent, null and zero
//! wherever Docker's clients do. They contain no store types: the daemon converts explicitly.
//!
//! Field names are Docker's (`PascalCase`, ids as `ID`), so a field is documented only where the
//! Engine API reference is not enough.

#![forbid(unsafe_code)]

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

mod attachment;
mod audit;
mod autoscale;
mod balancing;
mod bench;
mod container;
mod container_create;
mod container_spec;
mod counters;
mod doctor;
mod error;
mod events;
mod exec;
mod floating;
mod flows;
mod image;
mod job;
mod join_token;
mod limits;
mod login;
mod network;
mod node;
mod outcomes;
mod paths;
mod policy;
mod rebalance;
mod secret;
mod service;
mod status;
mod swarm;
mod system;
mod task;
mod task_socket;
mod trace;
mod user;
mod volume;
mod volume_copies;
mod warning;

pub use attachment::{Attach, Attached, AttachmentKey, pending_detaches};
pub use audit::Audit;
pub use autoscale::{AutoscaleDecision, AutoscaleStatus};
pub use balancing::{Backend, ServiceBalancing, UncountedNode};
pub use bench::{BenchEvent, BenchLimit, BenchPath};
pub use container::{
    Container, ContainerConfig, ContainerEnd, ContainerHealth, ContainerPort, ContainerState,
    ContainerSummary, ContainerTop, ContainersPruned, EndpointSettings, Exec, ExecCreate,
    ExecCreated, ExecProcess, ExecStart, HealthTest, HostConfig, LogConfig, MountPoint,
    NetworkSettings, SummaryNetworks, TaskStats,
};
pub use container_create::{
    ContainerCreate, ContainerCreated, ContainerRestart, ContainerUpdated, DeviceMapping,
    DeviceRequest, HostSettings, NetworkingConfig, PortBinding,
};
pub use container_spec::{
    AppArmorOptions, BindOptions, DriverConfig, Healthcheck, Mount, Privileges, SeccompOptions,
    TmpfsOptions, Ulimit, VolumeOptions,
};
pub use counters::{CounterReading, Counters, MissedName, NodeCounters, TaskCounters};
pub use doctor::{Finding, Verdict};
pub use error::{ErrorBody, ErrorCause};
pub use events::{Actor, Event};
pub use exec::{ExecRequest, Frame, FrameError, FrameKind};
pub use floating::FloatingAddress;
pub use flows::{
    Flow, FlowConnection, FlowEvent, FlowNode, FlowPeer, FlowPeerKind, FlowViolation, Flows,
    NoFlows,
};
pub use image::{
    GraphDriver, ImageDeleted, ImageHistory, ImageInspect, ImageSummary, ImagesPruned, RootFs,
    SharedImage,
};
pub use job::{JobStatus, ReplicatedJob};
pub use join_token::{JoinTokenCreate, TemporaryToken};
pub use limits::{
    API_VERSION, BACKUP_BYTES_MAX, BACKUP_STALE, BODY_BYTES_MAX, DEFAULT_SOCKET, MIN_API_VERSION,
    SOCKET_PATH_MAX,
};
pub use login::{
    DeviceCode, DevicePoll, GroupUser, LOGIN_NAME_PREFIX, LOGIN_PATH, LOGIN_PORT, LoggedIn,
    LoginProvider, LoginRequest, LoginStep, UserLogin,
};
pub use network::{
    AttachedContainer, ConfigFrom, EndpointAddresses, EndpointConfig, HOST_NETWORK, Ipam,
    IpamConfig, IpamStatus, Network, NetworkConnect, NetworkCreate, NetworkCreated, NetworkPeer,
    NetworkService, NetworkStatus, NetworkTask, NetworksPruned, SubnetStatus,
};
pub use node::{
    BalancerInfo, EngineDescription, ManagerStatus, NatInfo, Node, NodeDescription, NodeSpec,
    NodeStatus, Platform, Resources, TlsInfo,
};
pub use outcomes::{
    Answers, BackendOutcomes, CanaryStatus, Outcomes, OutcomesReport, ServiceAnswers,
    ServiceOutcomes, VersionStatus,
};
pub use paths::{EncryptionInfo, NetworkPath, NetworkPaths, NetworkPathsAndPorts, NodePaths};
pub use policy::{
    PolicyCheck, PolicyEnd, PolicyResult, PolicyRule, PolicySuggestion, SuggestedPolicy,
    WorkloadPolicy,
};
pub use rebalance::{Rebalance, TaskMove};
pub use secret::{
    ConfigReference, Data, FileTarget, Secret, SecretCreated, SecretReference, SecretSpec,
};
pub use service::{
    ContainerSpec, DiscreteResource, DnsConfig, Endpoint, EndpointSpec, GenericResource,
    GlobalMode, InspectedService, Limit, NamedResource, NetworkTarget, PINNED_LABEL, Placement,
    PlacementPreference, Port, ReplicatedMode, Reservation, ResourceRequirements, RestartPolicy,
    Service, ServiceCreated, ServiceMode, ServiceSpec, ServiceStatus, SpreadOver, TaskTemplate,
    UpdateConfig, UpdateStatus, VirtualIp,
};
pub use status::{Counter, GossipKey, NodeStats, Status, StatusManager, StatusNode};
pub use swarm::{
    CaConfig, ClusterSpec, Dispatcher, EncryptionConfig, ExternalCa, JoinTokens, Orchestration,
    RaftConfig, Swarm, SwarmInit, SwarmJoin, SwarmRestore, SwarmUnlock,
};
pub use system::{ComponentVersion, Info, RemoteManager, SwarmInfo, VersionInfo};
pub use task::{
    ContainerStatus, IpamOptions, NetworkAttachment, NetworkRef, NetworkRefSpec, PortStatus, Task,
    TaskStatus,
};
pub use task_socket::{
    CaptureEnd, CaptureEvent, CaptureReport, CaptureRequest, CapturedTask, ForwardRequest,
};
pub use trace::{Trace, TraceHop, TraceProgress, TraceResult, Unwatched};
pub use user::{
    CertificateRenewal, CertificateRequest, Confinement, ConfinementUsage, IssuedCertificate,
    REMOTE_API_PORT, User, UserCertificate, UserCreate, UserSpec,
};
pub use volume::{
    ClusterVolume, Volume, VolumeCreate, VolumeList, VolumeNodes, VolumePruneReport, VolumeUsage,
    VolumesPruned,
};
pub use volume_copies::{
    ServiceHomes, VolumeCopies, VolumeCopy, VolumeMove, VolumeProgress, VolumeResult, VolumeUse,
};
pub use warning::{NodeFit, Warning};

/// Labels and other string maps.
pub type Map = BTreeMap<String, String>;

/// An object's version, for optimistic locking of updates.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Version {
    /// An update must send this back as `?version=`.
    pub index: u64,
}

/// Recursively removes object fields that are `null`, which Go clients send for unset values.
pub fn strip_nulls(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, field| !field.is_null());
            fields.values_mut().for_each(strip_nulls);
        }
        Value::Array(items) => items.iter_mut().for_each(strip_nulls),
        _ => {}
    }
}

/// Whether a value is its type's default. Such fields are omitted, as with Go's `omitempty`.
pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
