//! Aim: a registry login that a service has lost makes the next snapshot worthwhile.

use std::sync::Arc;

use futures::stream;
use mesh_control::command::{Command, Proposal};
use mesh_types::{
    ServiceId,
    container::RegistryAuth,
    spec::{EndpointMode, Runtime, ServiceMode, ServiceSpec, TaskSpec, UpdatePolicy},
};
use openraft::{EntryPayload, storage::RaftStateMachine as _};

use super::{histories::init, net::TempDir};
use crate::{
    disk::Disk,
    state_machine::Machine,
    types::{Entry, LogId, Write},
};

const SERVICE: ServiceId = ServiceId::from_bits(1);

struct Manager {
    machine: Machine,
    disk: Arc<Disk>,
    index: u8,
}

impl Manager {
    /// Applies a command, and returns whether that has retired a credential.
    async fn apply(&mut self, command: Command) -> bool {
        self.index += 1;
        let write = Write { id: [self.index; 16], proposal: Proposal { now_ms: 0, command } };
        let log_id = LogId::new_term_index(1, self.index.into());
        let entry = Entry { log_id, payload: EntryPayload::Normal(write) };

        self.disk.set_has_retired_credential(false);
        self.machine.apply(stream::iter([Ok((entry, None))])).await.unwrap();
        self.machine.ordered(|_| ()).await.unwrap();

        self.disk.has_retired_credential()
    }

    async fn update(&mut self, image: &str, login: Option<&str>) -> bool {
        let service = self.machine.shared().read(|store| store.services.get(&SERVICE).cloned());
        let version = service.unwrap().meta.version;

        self.apply(Command::UpdateService { id: SERVICE, version, spec: spec(image, login) }).await
    }
}

fn spec(image: &str, login: Option<&str>) -> Box<ServiceSpec> {
    let mut task = TaskSpec { image: image.into(), runtime: Runtime::Oci, ..TaskSpec::default() };
    task.container.registry_auth = login.map(|login| RegistryAuth(login.into()));

    Box::new(ServiceSpec {
        name: "web".into(),
        labels: Default::default(),
        mode: ServiceMode::Global,
        task,
        networks: Vec::new(),
        endpoint_mode: EndpointMode::Vip,
        ports: Vec::new(),
        update: UpdatePolicy::default(),
        rollback: UpdatePolicy::default(),
        raw: None,
    })
}

#[tokio::test]
async fn a_login_is_retired_when_it_leaves_its_service() {
    let dir = TempDir::new("logins");
    let disk = Arc::new(Disk::open(dir.path(), &[1; 32]).unwrap());
    let machine = Machine::load(Arc::clone(&disk), |_, _| {}).unwrap();
    let mut manager = Manager { machine, disk, index: 0 };
    manager.apply(init()).await;
    manager.apply(Command::CreateService { id: SERVICE, spec: spec("web:1", None) }).await;

    assert!(!manager.update("web:2", None).await);
    manager.update("web:3", Some("word")).await;
    assert!(!manager.update("web:4", None).await, "the spec for a rollback still has the login");
    assert!(manager.update("web:5", None).await);

    manager.update("web:6", Some("word")).await;
    assert!(manager.apply(Command::RemoveService { id: SERVICE }).await);
}
