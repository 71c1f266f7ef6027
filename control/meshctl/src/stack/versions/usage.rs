//! Which versions of a secret or config are needed, and whether those in use are known to work.
//!
//! A service's previous spec is not its last good one: after two failed updates both of its specs
//! are bad, and no task with the good version may be left.

use anyhow::Result;
use mesh_api::{Secret, Service, Task};

use crate::{
    client::{Client, filter_query},
    stack::deployed::{is_ended, label},
};

/// Services and their tasks at one moment.
pub(in crate::stack) struct Usage {
    pub(super) services: Vec<Service>,
    tasks: Vec<Task>,
}

impl Usage {
    /// A stack's `services`, with only the tasks of their current specs.
    pub(in crate::stack) async fn of_stack(
        client: &Client,
        stack: &str,
        services: &[Service],
    ) -> Result<Self> {
        let filter = filter_query(&[label(stack), "_up-to-date=true".to_owned()])?;
        let tasks = client.get(&format!("/tasks?{filter}")).await?;
        Ok(Self { services: services.to_vec(), tasks })
    }

    /// All services and tasks, because other stacks may use a version too.
    pub(in crate::stack) async fn of_cluster(client: &Client) -> Result<Self> {
        let services = client.get("/services").await?;
        let tasks = client.get("/tasks").await?;
        Ok(Self { services, tasks })
    }

    /// Whether a service, its rollback, or a task that has not ended needs this version.
    pub(super) fn needs(&self, version: &Secret) -> bool {
        let is_mounted = self.tasks.iter().any(|task| !is_ended(task) && mounts(task, version));

        is_mounted || self.services.iter().any(|service| either_spec_refers(service, version))
    }

    pub(super) fn runs_with(&self, version: &Secret) -> bool {
        self.tasks
            .iter()
            .any(|task| task.status.state.as_str() == "running" && mounts(task, version))
    }

    /// Why the services that use these versions are not known to work, unless they are.
    pub(super) fn why_unproven(&self, versions: &[&Secret]) -> Option<String> {
        let mut users = Vec::from_iter(&self.services);
        users.retain(|service| versions.iter().any(|version| either_spec_refers(service, version)));
        if users.is_empty() {
            // Any service may be failing because its last updates dropped the reference.
            users.extend(&self.services);
        }

        let mut has_worked = false;
        for service in users {
            let name = service.spec["Name"].as_str().unwrap_or(&service.id);
            if let Some(update) = &service.update_status
                && !matches!(update.state.as_str(), "completed" | "rollback_completed")
            {
                return Some(format!("the last update of {name} had not completed"));
            }

            // An update that tolerates failures completes too, and a job has no update.
            let goal = if service.job_status.is_some() { "complete" } else { "running" };
            for task in self.tasks.iter().filter(|task| task.service_id == service.id) {
                let state = task.status.state.as_str();
                if state == goal {
                    has_worked = true;
                } else if !is_ended(task) || matches!(state, "failed" | "rejected") {
                    return Some(format!("a task of {name} had the state {state}"));
                }
            }
        }

        if has_worked { None } else { Some("no task has shown that another one works".to_owned()) }
    }
}

fn mounts(task: &Task, version: &Secret) -> bool {
    task.spec.container_spec.as_ref().is_some_and(|spec| {
        spec.secrets.iter().any(|used| used.secret_id == version.id)
            || spec.configs.iter().any(|used| used.config_id == version.id)
    })
}

fn either_spec_refers(service: &Service, version: &Secret) -> bool {
    service.previous_spec.iter().chain([&service.spec]).any(|spec| refers(spec, version))
}

/// Whether a service's spec uses a secret or config.
pub(super) fn refers(spec: &serde_json::Value, stored: &Secret) -> bool {
    [("Secrets", "SecretID"), ("Configs", "ConfigID")].into_iter().any(|(list, key)| {
        let list = spec["TaskTemplate"]["ContainerSpec"][list].as_array();
        list.into_iter().flatten().any(|used| used[key] == *stored.id)
    })
}

#[cfg(test)]
mod tests {
    use mesh_api::{JobStatus, UpdateStatus};
    use serde_json::{Value, from_value, json};

    use super::*;

    fn version(id: &str) -> Secret {
        Secret { id: id.to_owned(), ..Secret::default() }
    }

    fn template(number: u8) -> Value {
        json!({"ContainerSpec": {
            "Secrets": [{"SecretID": format!("secret{number}")}],
            "Configs": [{"ConfigID": format!("config{number}")}],
        }})
    }

    /// A service that went from version 2 to 3, with tasks of version `number` in these `states`.
    fn usage(update: &str, number: u8, states: &[&str]) -> Usage {
        let service = Service {
            spec: json!({"Name": "web", "TaskTemplate": template(3)}),
            previous_spec: Some(json!({"TaskTemplate": template(2)})),
            update_status: Some(UpdateStatus { state: update.into(), ..UpdateStatus::default() }),
            ..Service::default()
        };
        let tasks = states.iter().map(|state| {
            from_value(json!({"Spec": template(number), "Status": {"State": state}})).unwrap()
        });
        Usage { services: vec![service], tasks: tasks.collect() }
    }

    #[test]
    fn a_version_is_needed_until_its_last_task_has_ended() {
        for id in ["secret1", "config1"] {
            assert!(usage("paused", 1, &["shutdown", "running"]).needs(&version(id)));
            assert!(!usage("completed", 1, &["shutdown"]).needs(&version(id)));
        }
        assert!(usage("completed", 3, &[]).needs(&version("secret2")));
    }

    #[test]
    fn only_running_tasks_are_reported_as_users() {
        assert!(usage("paused", 1, &["running"]).runs_with(&version("secret1")));
        assert!(!usage("paused", 1, &["running"]).runs_with(&version("secret2")));
        assert!(!usage("paused", 3, &["failed", "ready"]).runs_with(&version("secret3")));
    }

    #[test]
    fn only_a_finished_update_with_working_tasks_proves_a_version() {
        for (update, states, is_proven) in [
            ("completed", vec!["running", "shutdown"], true),
            ("rollback_completed", vec!["running"], true),
            ("updating", vec!["running"], false),
            ("paused", vec!["running"], false),
            ("rollback_paused", vec!["running"], false),
            ("completed", vec!["running", "failed"], false),
            ("completed", vec!["running", "starting"], false),
            ("completed", vec![], false),
        ] {
            for id in ["secret3", "config3", "dropped"] {
                let reason = usage(update, 3, &states).why_unproven(&[&version(id)]);
                assert_eq!(reason.is_none(), is_proven, "{update} {states:?} {id}: {reason:?}");
            }
        }
    }

    #[test]
    fn a_job_proves_a_version_by_completing() {
        for state in ["complete", "running", "failed"] {
            let mut job = usage("", 3, &[state]);
            job.services[0].update_status = None;
            job.services[0].job_status = Some(JobStatus::default());
            assert_eq!(job.why_unproven(&[&version("secret3")]).is_none(), state == "complete");
        }
    }
}
