//! Notices when a service loses a registry login. The command alone does not tell: a login that an
//! update removes stays in the spec for a rollback, and in tasks, until later commands drop those.

use mesh_control::{
    command::{Command, TaskChange},
    model::Service,
    store::Store,
};
use mesh_types::{ServiceId, container::RegistryAuth};

/// The logins that a command may drop, with their services.
#[derive(Default)]
pub(crate) struct AtStake(Vec<(ServiceId, RegistryAuth)>);

impl AtStake {
    /// Reads the store before the command is applied.
    pub(crate) fn of(store: &Store, command: &Command) -> Self {
        let mut logins = Self::default();

        match command {
            Command::UpdateService { id, .. }
            | Command::RollBackService { id, .. }
            | Command::DecideCanary { id, .. }
            | Command::RemoveService { id } => logins.add_service(store, *id),
            Command::ChangeTasks(changes) => {
                for change in changes {
                    logins.add_change(store, change);
                }
            }
            _ => {}
        }

        logins
    }

    /// Whether one of the logins is in no spec of its service, now that the command is applied.
    pub(crate) fn has_lost_one(&self, store: &Store) -> bool {
        self.0.iter().any(|(id, login)| !logins_of(store, *id).any(|kept| kept == login))
    }

    fn add_change(&mut self, store: &Store, change: &TaskChange) {
        match change {
            TaskChange::Update { service, .. } | TaskChange::EndCanary { service, .. } => {
                self.add_service(store, *service);
            }
            TaskChange::Delete { id } => {
                if let Some(task) = store.tasks.get(id)
                    && let Some(login) = &task.spec.container.registry_auth
                {
                    self.0.push((task.service, login.clone()));
                }
            }
            _ => {}
        }
    }

    fn add_service(&mut self, store: &Store, id: ServiceId) {
        self.0.extend(logins_of(store, id).map(|login| (id, login.clone())));
    }
}

fn logins_of(store: &Store, id: ServiceId) -> impl Iterator<Item = &RegistryAuth> {
    let specs = store.services.get(&id).into_iter().flat_map(Service::specs);
    specs.filter_map(|spec| spec.task.container.registry_auth.as_ref())
}
