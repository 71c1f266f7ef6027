//! The JSON of Docker's secret plugins (`SecretProvider.GetSecret`).

use std::process::ExitStatus;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use mesh_control::model::{Secret, Service, Task};
use mesh_types::{
    NodeId, Protocol, Revision, SecretId, ServiceId, TaskId,
    secret::{SecretKind, Sensitive},
    spec::{EndpointMode, PortSpec},
};
use serde::Deserialize;
use serde_json::json;
use zeroize::Zeroizing;

/// How many characters of a driver's error message are quoted in the task's error.
const ERROR_MAX: usize = 512;

/// Identifies the tasks that may share one value from a secret driver.
///
/// It includes the service and the node, because a driver may answer differently for each. It
/// includes the spec's version, so that an update that replaces tasks asks the driver again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Scope {
    pub(super) secret: SecretId,
    pub(super) service: ServiceId,
    pub(super) spec_version: Revision,
    pub(super) node: NodeId,
}

/// A request to a driver for one task.
#[derive(Debug, Clone)]
pub(in crate::node) struct DriverRequest {
    pub(super) driver: String,
    /// The secret's name.
    pub(super) name: String,
    pub(super) template: bool,
    pub(super) scope: Scope,
    pub(super) task: TaskId,
    pub(super) json: String,
}

impl DriverRequest {
    pub(in crate::node) fn new(
        driver: &str,
        secret: &Secret,
        service: &Service,
        task: &Task,
        node: NodeId,
    ) -> Self {
        // Swarm encodes these enums as numbers. Protocol: tcp 0, udp 1, sctp 2. Endpoint mode: vip
        // 0, dnsrr 1. Publish mode: ingress 0, host 1.
        let port = |port: &PortSpec, mode: u8| {
            let protocol: u8 = match port.protocol {
                Protocol::Tcp => 0,
                Protocol::Udp => 1,
                Protocol::Sctp => 2,
            };
            json!({
                "Protocol": protocol,
                "TargetPort": port.target,
                "PublishedPort": port.published,
                "PublishMode": mode,
            })
        };
        let on_mesh = service.spec.ports.iter().map(|spec| port(spec, 0));
        let ports = on_mesh.chain(task.spec.host_ports.iter().map(|spec| port(spec, 1)));
        let json = json!({
            "SecretName": secret.spec.name,
            "SecretLabels": secret.spec.labels,
            "ServiceID": service.id.to_string(),
            "ServiceName": service.spec.name,
            "ServiceLabels": service.spec.labels,
            "ServiceHostname": task.spec.hostname.as_deref().unwrap_or_default(),
            "ServiceEndpointSpec": {
                "Mode": u8::from(service.spec.endpoint_mode == EndpointMode::Dnsrr),
                "Ports": ports.collect::<Vec<_>>(),
            },
            "TaskID": task.id.to_string(),
            "TaskName": task.name(),
            "TaskImage": task.spec.image,
            "NodeID": node.to_string(),
        });
        Self {
            driver: driver.to_owned(),
            name: secret.spec.name.clone(),
            template: secret.spec.template,
            scope: Scope {
                secret: secret.id,
                service: service.id,
                spec_version: task.spec_version,
                node,
            },
            task: task.id,
            json: format!("{json}\n"),
        }
    }
}

/// A driver's successful answer.
pub(super) struct Answer {
    pub(super) value: Sensitive,
    pub(super) reuse: bool,
}

impl Answer {
    /// Parses a driver's output. Errors quote only its `Err` field, because everyone who can see
    /// the task can read them.
    pub(super) fn read(status: ExitStatus, output: &[u8]) -> Result<Self, String> {
        #[derive(Deserialize)]
        #[serde(rename_all = "PascalCase")]
        struct Response {
            value: Option<String>,
            err: Option<String>,
            do_not_reuse: Option<bool>,
        }
        let response = match serde_json::from_slice(output) {
            Ok(Response { err: Some(err), .. }) if !err.is_empty() => {
                let plain = err.chars().map(|c| if c.is_control() { ' ' } else { c });
                return Err(plain.take(ERROR_MAX).collect());
            }
            _ if !status.success() => return Err(format!("it failed ({status})")),
            Err(_) => return Err("its answer is not a JSON object with Value or Err".to_owned()),
            Ok(response) => response,
        };
        let encoded = Zeroizing::new(response.value.unwrap_or_default());
        let value = BASE64_STANDARD.decode(&*encoded).map_err(|_| "its Value is not in base64")?;
        let (value, limit) = (Sensitive::from(value), SecretKind::Secret.limit());
        if !(1..limit).contains(&value.bytes().len()) {
            return Err(format!("its Value must be larger than 0 and less than {limit} bytes"));
        }
        Ok(Self { value, reuse: response.do_not_reuse != Some(true) })
    }
}
