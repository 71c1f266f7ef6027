//! The plan's rows for what stays with Docker, and for what goes on reading Docker's copy of a
//! volume that has moved. Nothing here does IO.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{
    findings::{Finding, Verdict::Differs},
    inventory::{container_name, list, text},
    spec::{Service, names_volume},
};

/// Mounts may use this path although it is only a link to the real directory.
const USUAL_DIRECTORY: &str = "/var/lib/docker/volumes";

/// What Docker has on one node.
#[derive(Serialize, Deserialize)]
pub(super) struct Stock {
    /// The directory of its volumes.
    pub(super) directory: PathBuf,
    /// All volumes but the anonymous ones of running tasks.
    pub(super) volumes: BTreeSet<String>,
    /// The containers that are no tasks, running or not.
    pub(super) containers: Vec<Value>,
}

impl Stock {
    /// The volumes that none of the sources in `moving` names. `services` are all of the Swarm's.
    pub(super) fn staying(
        &self,
        node: &str,
        moving: &[String],
        services: &[Service],
    ) -> Vec<Finding> {
        let mut found = Vec::new();
        for volume in self.volumes.iter().filter(|volume| !is_among(moving, volume)) {
            let users = self.users(volume, services);
            let users = Vec::from_iter(users.iter().map(|(kind, name)| format!("{kind} {name}")));
            let users = if users.is_empty() { "nothing".to_owned() } else { users.join(", ") };

            let details =
                format!("stays behind on {node}, used by {users}: copy it if you need it");
            found.push(Differs.on("volume", volume, details));
        }
        found
    }

    /// The services, jobs and containers that will see old data.
    pub(super) fn stale(
        &self,
        node: &str,
        moving: &[String],
        services: &[Service],
    ) -> Vec<Finding> {
        let mut found = Vec::new();
        for volume in self.volumes.iter().filter(|volume| is_among(moving, volume)) {
            for (kind, name) in self.users(volume, services) {
                let details = format!(
                    "keeps Docker's copy of volume {volume} on {node}, which goes stale: create \
                     the {kind} here"
                );
                found.push(Differs.on(kind, name, details));
            }
        }

        let services =
            services.iter().map(|service| ("service", &*service.name, service.container()));
        let containers = self
            .containers
            .iter()
            .map(|container| ("container", container_name(container), container));
        for (kind, name, container) in services.chain(containers) {
            let paths = list(&container["Mounts"]).iter().filter_map(host_path);
            for path in paths.filter(|path| self.shows_volumes(Path::new(path))) {
                let details = format!(
                    "sees Docker's volumes through {path}, and they go stale as they move: point \
                     it at mesh's"
                );
                found.push(Differs.on(kind, name, details));
            }
        }
        found
    }

    /// The jobs and containers that mount a volume, each as a kind and a name.
    fn users<'a>(&'a self, volume: &str, services: &'a [Service]) -> Vec<(&'static str, &'a str)> {
        let mut users = Vec::new();
        for job in services.iter().filter(|service| service.is_job) {
            if job.volumes().any(|source| names_volume(&source, volume)) {
                users.push(("job", job.name.as_str()));
            }
        }
        for container in &self.containers {
            if list(&container["Mounts"]).iter().any(|mount| mount["Name"] == volume) {
                users.push(("container", container_name(container)));
            }
        }
        users
    }

    fn shows_volumes(&self, path: &Path) -> bool {
        let directories = [self.directory.as_path(), Path::new(USUAL_DIRECTORY)];
        directories
            .iter()
            .any(|directory| directory.starts_with(path) || path.starts_with(directory))
    }
}

fn is_among(sources: &[String], volume: &str) -> bool {
    sources.iter().any(|source| names_volume(source, volume))
}

/// The node's path that a mount shows. A volume can bind one through its options.
fn host_path(mount: &Value) -> Option<&str> {
    let path = match text(&mount["Type"]) {
        "bind" => &mount["Source"],
        _ => &mount["VolumeOptions"]["DriverConfig"]["Options"]["device"],
    };
    path.as_str().filter(|path| path.starts_with('/'))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn what_stays_or_goes_stale_is_named() {
        let service = |(name, kind, source): (&str, &str, &str)| Service {
            name: name.to_owned(),
            is_job: kind == "volume",
            spec: json!({"TaskTemplate": {"ContainerSpec": {
                "Mounts": [{"Type": kind, "Source": source}]}}}),
            ..Service::default()
        };
        let services = [
            ("migrate", "volume", "rows-1"),
            ("dump", "volume", "dumps"),
            ("above", "bind", "/disk"),
            ("below", "bind", "/var/lib/docker/volumes/rows-1/_data"),
            ("beside", "bind", "/disk/volumes-old"),
        ]
        .map(service);
        let stock = Stock {
            directory: "/disk/volumes".into(),
            volumes: ["dumps", "rows-1", "unused"].map(str::to_owned).into(),
            containers: vec![json!({"Names": ["/reader"], "Mounts": [{"Name": "rows-1"}]})],
        };
        let moving = ["rows-{{.Task.Slot}}".to_owned()];
        let names = |rows: Vec<Finding>| Vec::from_iter(rows.into_iter().map(|row| row.object.1));

        let staying = stock.staying("w1", &moving, &services);
        assert!(staying[0].text.contains("job dump"));
        assert_eq!(names(staying), ["dumps", "unused"]);

        let stale = stock.stale("w1", &moving, &services);
        assert_eq!(names(stale), ["migrate", "reader", "above", "below"]);
    }
}
