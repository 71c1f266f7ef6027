//! What the import reads from a service's spec, and how it changes one. Nothing here does IO.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result};
use jiff::Timestamp;
use mesh_types::label_keys::IMPORT_LABEL;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{
    inventory::{Inventory, Named, id, list, name_of, text},
    slots::{self, Slots},
};

/// The label of a service that the import has stopped. In the Swarm its value is a [`Before`].
const STOPPED: &str = IMPORT_LABEL;
/// A global service cannot be scaled, so it gets a constraint that no node meets.
const NOWHERE: &str = "node.labels.mesh.import==stopped";

/// What stopping a service takes from it.
#[derive(Debug, Serialize, Deserialize)]
struct Before {
    mode: Value,
    endpoint: Value,
    nodes: BTreeSet<String>,
    running: usize,
    since: Timestamp,
    #[serde(default)]
    slots: Slots,
    #[serde(default)]
    awaits_copy: bool,
    /// The service's own constraints, while an undo starts its slots under narrower ones.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    constraints: Option<Vec<String>>,
}

/// One of the Swarm's services, as it was before the import stopped it.
#[derive(Debug, Clone, Default)]
pub(super) struct Service {
    pub(super) name: String,
    pub(super) id: String,
    pub(super) spec: Value,
    /// The nodes on which it ran.
    pub(super) nodes: BTreeSet<String>,
    /// A stored label may have none.
    pub(super) slots: Slots,
    /// Whether a cut-over has stopped it, and has yet to copy its volumes.
    pub(super) awaits_copy: bool,
    /// Whether a user has started it in the Swarm again, away from its data.
    pub(super) has_strayed: bool,
    /// How many of its tasks ran.
    pub(super) running: usize,
    /// Whether it runs to an end, and would do its work again if it were started.
    pub(super) is_job: bool,
    /// The names of its networks.
    pub(super) networks: Vec<String>,
    /// Whether the import took its ports, even if a user has started it since.
    pub(super) is_labelled: bool,
    pub(super) stopped_since: Option<Timestamp>,
}

pub(super) fn is_labelled(spec: &Value) -> bool {
    spec["Labels"].get(STOPPED).is_some()
}

/// The label alone does not tell, since it stays when a user scales the service.
pub(super) fn is_stopped(spec: &Value) -> bool {
    is_labelled(spec)
        && (spec["Mode"]["Replicated"]["Replicas"] == 0
            || constraints(spec).any(|it| it == NOWHERE))
}

pub(super) fn constraints(spec: &Value) -> impl Iterator<Item = &str> {
    list(&spec["TaskTemplate"]["Placement"]["Constraints"]).iter().map(text)
}

/// Splits a constraint into its key, its operator and its value.
pub(super) fn split(constraint: &str) -> Option<(&str, &str, &str)> {
    let operator = ["==", "!="].into_iter().find(|operator| constraint.contains(operator))?;
    constraint.split_once(operator).map(|(key, value)| (key.trim(), operator, value.trim()))
}

fn constrain(spec: &mut Value, constraint: &str) {
    let all = Vec::from_iter(constraints(spec).filter(|it| *it != constraint).chain([constraint]));
    spec["TaskTemplate"]["Placement"]["Constraints"] = json!(all);
}

fn list_mut<'a>(spec: &'a mut Value, path: &str) -> impl Iterator<Item = &'a mut Value> + use<'a> {
    spec.pointer_mut(path).and_then(Value::as_array_mut).into_iter().flatten()
}

/// Takes a service's tasks and ports away.
pub(super) fn stop(spec: &mut Value) {
    if spec["Mode"].get("Global").is_some() {
        constrain(spec, NOWHERE);
    } else {
        spec["Mode"] = json!({"Replicated": {"Replicas": 0}});
    }
    spec["EndpointSpec"]["Ports"] = json!([]);
    spec["Labels"][STOPPED] = "stopped".into();
}

/// Keeps a service on `nodes`. Constraints know no "or", so for several they exclude the others.
pub(super) fn pin(spec: &mut Value, nodes: &BTreeSet<String>, all: &Named) {
    match Vec::from_iter(nodes)[..] {
        [] => {}
        [only] => constrain(spec, &format!("node.hostname=={only}")),
        _ => {
            let others = all.keys().filter(|node| !nodes.contains(*node));
            others.for_each(|other| constrain(spec, &format!("node.hostname!={other}")));
        }
    }
}

/// Whether a volume may be the one that a mount's source names, which can have templates.
pub(super) fn names_volume(source: &str, volume: &str) -> bool {
    let Some((start, rest)) = source.split_once("{{") else { return source == volume };
    let (template, end) = rest.split_once("}}").unwrap_or_default();
    let Some(volume) = volume.strip_prefix(start) else { return false };
    let fits = |next: &u8| next.is_ascii_digit() || !template.contains(".Task.Slot");
    let longest = volume.bytes().take_while(fits).count();
    (1..=longest).any(|at| volume.get(at..).is_some_and(|rest| names_volume(end, rest)))
}

fn is_data(mount: &Value) -> bool {
    let (source, options) =
        (text(&mount["Source"]), &mount["VolumeOptions"]["DriverConfig"]["Options"]);
    match text(&mount["Type"]) {
        "volume" => {
            !source.is_empty()
                && !["nfs", "nfs4", "cifs", "tmpfs"].contains(&text(&options["type"]))
        }
        "bind" => mount["ReadOnly"] != true && !source.ends_with(".sock"),
        _ => false,
    }
}

impl Service {
    pub(super) fn new(object: &Value, swarm: &Inventory) -> Result<Self> {
        let mut spec = object["Spec"].clone();
        let name = text(&spec["Name"]).to_owned();
        let label = spec["Labels"].as_object_mut().and_then(|labels| labels.remove(STOPPED));
        let before = label.map(|label| serde_json::from_str::<Before>(text(&label))).transpose();
        let before =
            before.with_context(|| format!("service {name}: remove the label {STOPPED}"))?;
        let is_labelled = before.is_some();

        let tasks = swarm.tasks_of(object);
        let runs = |task: &&Value| {
            task["DesiredState"] == "running" && task["Status"]["State"] == "running"
        };
        let running = tasks.clone().filter(runs).count();
        let restarts = text(&spec["TaskTemplate"]["RestartPolicy"]["Condition"]);
        let last = tasks
            .max_by_key(|task| text(&task["CreatedAt"]))
            .map_or("", |it| text(&it["Status"]["State"]));
        let is_done =
            matches!((restarts, last), ("none" | "on-failure", "complete") | ("none", "failed"));
        let is_job = is_done && running == 0 && !is_labelled
            || ["ReplicatedJob", "GlobalJob"].iter().any(|job| spec["Mode"].get(job).is_some());

        let old_place = spec.as_object_mut().and_then(|spec| spec.remove("Networks"));
        if let Some(networks) =
            old_place.filter(|_| list(&spec["TaskTemplate"]["Networks"]).is_empty())
        {
            spec["TaskTemplate"]["Networks"] = networks;
        }
        let targets = list(&spec["TaskTemplate"]["Networks"]).iter().map(|it| text(&it["Target"]));
        let networks =
            targets.map(|it| name_of(&swarm.networks, it).unwrap_or(it).into()).collect();

        let mut service = Self {
            name,
            id: id(object).to_owned(),
            spec,
            nodes: swarm.nodes_of(object),
            slots: swarm.slots_of(object),
            running,
            is_job,
            networks,
            is_labelled,
            ..Self::default()
        };
        if let Some(before) = before {
            service.restore(before, is_stopped(&object["Spec"]));
        } else if let Some(ports) = object["Endpoint"].get("Ports") {
            // These have the numbers that the Swarm chose, which clients know by now.
            service.spec["EndpointSpec"]["Ports"] = ports.clone();
        }
        Ok(service)
    }

    fn restore(&mut self, before: Before, is_stopped: bool) {
        self.spec["EndpointSpec"] = before.endpoint;

        let is_started_by_user = !is_stopped && before.constraints.is_none();
        if is_started_by_user {
            let has_left = !before.nodes.is_subset(&self.nodes);
            let is_mixed =
                before.slots.iter().any(|(slot, node)| self.slots.get(slot) != Some(node));
            self.has_strayed = self.has_data() && (has_left || is_mixed && self.uses_slot());
            return;
        }

        let own = before.constraints.unwrap_or_else(|| self.own_constraints());
        self.spec["TaskTemplate"]["Placement"]["Constraints"] = json!(own);
        self.spec["Mode"] = before.mode;
        self.nodes = before.nodes;
        self.slots = before.slots;
        self.running = before.running;
        self.awaits_copy = before.awaits_copy;
        self.stopped_since = is_stopped.then_some(before.since);
    }

    fn own_constraints(&self) -> Vec<String> {
        constraints(&self.spec)
            .filter(|constraint| *constraint != NOWHERE)
            .map(str::to_owned)
            .collect()
    }

    fn before(&self, since: Timestamp) -> Before {
        Before {
            mode: self.spec["Mode"].clone(),
            endpoint: self.spec["EndpointSpec"].clone(),
            nodes: self.nodes.clone(),
            running: self.running,
            since,
            slots: self.slots.clone(),
            awaits_copy: self.awaits_copy,
            constraints: None,
        }
    }

    /// The spec that stops the service in the Swarm, and from which [`Self::new`] restores it.
    pub(super) fn stopped(&self, since: Timestamp) -> Value {
        let mut spec = self.spec.clone();
        stop(&mut spec);
        spec["Labels"][STOPPED] = json!(self.before(since)).to_string().into();
        spec
    }

    /// The Swarm's spec with only the slots up to `last`, and only their nodes.
    pub(super) fn up_to_slot(&self, last: u64, all: &Named, since: Timestamp) -> Value {
        let nodes = self.slots.range(..=last).map(|(_, node)| node.clone());
        let before = Before { constraints: Some(self.own_constraints()), ..self.before(since) };

        let mut spec = self.spec.clone();
        pin(&mut spec, &BTreeSet::from_iter(nodes), all);
        spec["Mode"]["Replicated"]["Replicas"] = last.into();
        spec["Labels"][STOPPED] = json!(before).to_string().into();
        spec
    }

    /// Whether a user has started it in mesh, with the spec `here`, before the cut-over was done.
    pub(super) fn is_premature(&self, here: &Value) -> bool {
        !is_stopped(here) && (self.awaits_copy || is_labelled(here))
    }

    /// The spec with mesh's networks, secrets, configs and nodes in place of the Swarm's.
    pub(super) fn translated(&self, swarm: &Inventory, mesh: &Inventory) -> Value {
        let mut spec = self.spec.clone();
        for (network, name) in list_mut(&mut spec, "/TaskTemplate/Networks").zip(&self.networks) {
            network["Target"] = name.clone().into();
        }
        for (kind, here) in [("Secret", &mesh.secrets), ("Config", &mesh.configs)] {
            for used in list_mut(&mut spec, &format!("/TaskTemplate/ContainerSpec/{kind}s")) {
                used[format!("{kind}ID")] =
                    here.get(text(&used[format!("{kind}Name")])).map(id).into();
            }
        }
        for constraint in list_mut(&mut spec, "/TaskTemplate/Placement/Constraints") {
            if let Some(("node.id", operator, node)) = split(text(constraint))
                && let Some(name) = name_of(&swarm.nodes, node)
            {
                *constraint = format!("node.hostname{operator}{name}").into();
            }
        }
        spec
    }

    pub(super) fn container(&self) -> &Value {
        &self.spec["TaskTemplate"]["ContainerSpec"]
    }

    pub(super) fn image(&self) -> &str {
        text(&self.container()["Image"])
    }

    /// The name under which its image is shared if no registry has it.
    pub(super) fn shared_name(&self) -> String {
        match self.image().split_once('@') {
            _ if self.image().starts_with("sha256:") => format!("imported:{}", self.name),
            Some((name, _)) if crate::image::split(name).0 == name => format!("{name}:imported"),
            Some((name, _)) => name.to_owned(),
            None => self.image().to_owned(),
        }
    }

    pub(super) fn stack(&self) -> Option<&str> {
        self.spec["Labels"]["com.docker.stack.namespace"].as_str()
    }

    /// `None` for a global service.
    pub(super) fn replicas(&self) -> Option<u64> {
        self.spec["Mode"]["Replicated"]["Replicas"].as_u64()
    }

    /// The sources of its named volumes.
    pub(super) fn volumes(&self) -> impl Iterator<Item = String> {
        let volumes = list(&self.container()["Mounts"]).iter().filter(|it| it["Type"] == "volume");
        let sources = volumes.map(|mount| text(&mount["Source"])).filter(|it| !it.is_empty());
        sources.map(|source| source.replace(' ', "").replace("{{.Service.Name}}", &self.name))
    }

    /// Whether its tasks have data on their nodes.
    pub(super) fn has_data(&self) -> bool {
        list(&self.container()["Mounts"]).iter().any(is_data)
    }

    /// Whether two of its tasks could damage data, on a node or on a file server.
    pub(super) fn writes(&self) -> bool {
        self.has_data() || self.volumes().next().is_some()
    }

    /// Whether its replicas differ by their numbers: in a mount, a variable or the host name.
    pub(super) fn uses_slot(&self) -> bool {
        self.replicas().is_some() && self.container().to_string().contains(".Task.Slot")
    }

    /// Whether its slots read mounts of their own, and write no data on their nodes. mesh
    /// ties a slot to a node only by what it writes.
    pub(super) fn has_untied_slots(&self) -> bool {
        let mounts = list(&self.container()["Mounts"]).iter();
        let (read, written): (Vec<_>, Vec<_>) = mounts.partition(|mount| mount["ReadOnly"] == true);
        let reads_own = read.iter().any(|mount| mount.to_string().contains(".Task.Slot"));
        self.uses_slot() && reads_own && !written.into_iter().any(is_data)
    }

    /// Whether a replica may get the wrong data, or none, if only constraints place it.
    pub(super) fn may_mix_slots(&self) -> bool {
        let is_spread = self.has_data() && self.nodes.len() > 1;
        let has_gaps = slots::has_gaps(&self.slots, self.replicas().unwrap_or(0));
        self.uses_slot() && (is_spread || self.writes() && has_gaps)
    }

    /// Whether an undo can give each slot its node. Preferences override Swarm's even spread.
    pub(super) fn can_steer_back(&self) -> bool {
        let preferences = list(&self.spec["TaskTemplate"]["Placement"]["Preferences"]);
        preferences.is_empty() && slots::can_steer(&self.slots)
    }

    /// Whether only a constraint of the import keeps its tasks with their data.
    pub(super) fn needs_pin(&self) -> bool {
        let names_a_node = |it| matches!(split(it), Some(("node.id" | "node.hostname", "==", _)));
        self.has_data() && self.replicas().is_some() && !constraints(&self.spec).any(names_a_node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slot_stands_only_for_digits() {
        let names = ["db-1", "db-12", "db-", "db-logs", "db-1-old"];
        assert_eq!(
            names.map(|it| names_volume("db-{{.Task.Slot}}", it)),
            [true, true, false, false, false]
        );
        assert!(names_volume("{{.Node.Hostname}}-db", "w1-db") && !names_volume("db", "db-1"));
    }

    #[test]
    fn a_pin_to_several_nodes_excludes_the_others_once() {
        let all = Named::from(["a", "b", "c"].map(|name| (name.to_owned(), Value::Null)));
        let mut spec =
            json!({"TaskTemplate": {"Placement": {"Constraints": ["node.role==worker"]}}});
        (0..2).for_each(|_| pin(&mut spec, &["a", "c"].map(str::to_owned).into(), &all));
        assert!(constraints(&spec).eq(["node.role==worker", "node.hostname!=b"]));
    }

    fn replicas_on(slots: &[(u64, &str)]) -> Service {
        Service {
            spec: json!({"Mode": {"Replicated": {"Replicas": slots.len()}},
                "TaskTemplate": {"ContainerSpec": {
                    "Mounts": [{"Type": "bind", "Source": "/srv/{{.Task.Slot}}"}]}}}),
            slots: slots.iter().map(|&(slot, node)| (slot, node.to_owned())).collect(),
            nodes: slots.iter().map(|&(_, node)| node.to_owned()).collect(),
            ..Service::default()
        }
    }

    #[test]
    fn several_nodes_and_gaps_may_mix_slots() {
        assert!(replicas_on(&[(1, "a"), (2, "b")]).may_mix_slots());
        assert!(replicas_on(&[(1, "a"), (3, "a")]).may_mix_slots());
        assert!(!replicas_on(&[(1, "a"), (2, "a")]).may_mix_slots());
    }

    #[test]
    fn a_mount_that_is_only_read_ties_no_slot() {
        let mut service = replicas_on(&[(1, "a"), (2, "b")]);
        assert!(!service.has_untied_slots());

        service.spec["TaskTemplate"]["ContainerSpec"]["Mounts"][0]["ReadOnly"] = true.into();
        assert!(service.has_untied_slots());
    }

    #[test]
    fn a_service_that_a_user_has_started_has_not_moved() {
        let mut service = replicas_on(&[(1, "a")]);
        let deployed = service.spec.clone();
        let mut scaled = service.stopped(Timestamp::UNIX_EPOCH);
        assert!(!service.is_premature(&scaled) && !service.is_premature(&deployed));

        scaled["Mode"] = deployed["Mode"].clone();
        assert!(service.is_premature(&scaled));

        service.awaits_copy = true;
        assert!(service.is_premature(&deployed));

        for (node, has_strayed) in [("a", false), ("b", true)] {
            let mut in_swarm = replicas_on(&[(1, node)]);
            in_swarm.restore(service.before(Timestamp::UNIX_EPOCH), false);
            assert_eq!(in_swarm.has_strayed, has_strayed);
        }
    }

    #[test]
    fn an_undo_that_is_killed_between_two_slots_forgets_nothing() {
        let whole = replicas_on(&[(1, "b"), (2, "a")]);
        let spec = whole.up_to_slot(1, &Named::new(), Timestamp::UNIX_EPOCH);
        assert!(constraints(&spec).eq(["node.hostname==b"]));

        let before = serde_json::from_str(text(&spec["Labels"][STOPPED])).unwrap();
        let mut read = Service { spec, ..Service::default() };
        read.restore(before, false);
        assert_eq!(read.slots, whole.slots);
        assert_eq!(read.replicas(), Some(2));
        assert!(read.own_constraints().is_empty() && read.stopped_since.is_none());
    }
}
