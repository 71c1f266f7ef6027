//! Compares the Swarm's nodes, secrets, configs and services with what mesh has. Nothing here does
//! IO.

use serde_json::Value;

use self::Verdict::{Differs, Missing, Moves};
use super::{
    groups::Object,
    inventory::{Inventory, is_active, is_ready, list, name_of, text},
    spec::{self, Service},
};

/// What to say about a service with [`Service::has_strayed`].
pub(super) const STRAYED: &str = "was started in the Swarm away from its data: scale it to 0 \
                                  there, or remove its label mesh.import to do without that data";

/// What a row of the plan means.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Verdict {
    Moves,
    Differs,
    /// The object, and each group that uses it, waits until the user has acted.
    Missing,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Finding {
    pub(super) verdict: Verdict,
    pub(super) object: Object,
    pub(super) text: String,
}

impl Verdict {
    pub(super) fn on(self, kind: &'static str, name: &str, text: impl Into<String>) -> Finding {
        Finding { verdict: self, object: (kind, name.to_owned()), text: text.into() }
    }
}

/// Whether a step can run on a machine, and reach Docker there.
pub(super) fn is_usable(name: &str, swarm: &Inventory, mesh: &Inventory) -> bool {
    swarm.nodes.get(name).is_some_and(is_ready) && mesh.nodes.get(name).is_some_and(is_active)
}

/// The labels of a node in the Swarm that its node in mesh lacks.
pub(super) fn new_labels<'a>(there: &'a Value, here: &Value) -> Vec<(&'a String, &'a Value)> {
    let labels = there["Spec"]["Labels"].as_object().into_iter().flatten();
    labels.filter(|(key, _)| here["Spec"]["Labels"].get(key).is_none()).collect()
}

pub(super) fn of_node(name: &str, swarm: &Inventory, mesh: &Inventory) -> Vec<Finding> {
    let mut found = Vec::new();
    if !is_usable(name, swarm, mesh) {
        let text =
            "its volumes stay behind: it must be ready in both, and active here, by this name";
        found.push(Differs.on("node", name, text));
    }
    let Some((there, here)) = swarm.nodes.get(name).zip(mesh.nodes.get(name)) else { return found };
    for (key, value) in there["Spec"]["Labels"].as_object().into_iter().flatten() {
        match here["Spec"]["Labels"].get(key) {
            None => found.push(Moves.on("node", name, format!("label {key}={}", text(value)))),
            Some(own) if own == value => {}
            Some(own) => found.push(Differs.on("node", name, format!("label {key} stays {own}"))),
        }
    }
    for field in ["Role", "Availability"] {
        let [there, here] = [there, here].map(|node| text(&node["Spec"][field]));
        if there != here {
            let text =
                format!("{there} there, and {here} here: `meshctl node update` changes that");
            found.push(Differs.on("node", name, text));
        }
    }
    found
}

pub(super) fn of_secret(
    name: &str,
    secret: &Value,
    swarm: &Inventory,
    mesh: &Inventory,
) -> Finding {
    let own = name_of(&swarm.nodes, text(&swarm.info["Swarm"]["NodeID"]));
    let obstacle = match mesh.secrets.get(name) {
        Some(_) => return Moves.on("secret", name, "exists here, and is not read"),
        None if secret["Spec"].get("Templating").is_some() => "it is a template",
        None if secret["Spec"].get("Driver").is_some() => "a driver has it",
        None if !own.and_then(|it| swarm.nodes.get(it)).is_some_and(is_active) => {
            "this manager of the Swarm is not active"
        }
        None => return Moves.on("secret", name, "is read after you confirm"),
    };
    let text = format!("not read, since {obstacle}: create it with `meshctl secret create`");
    Missing.on("secret", name, text)
}

pub(super) fn of_config(name: &str, config: &Value, mesh: &Inventory) -> Finding {
    match mesh.configs.get(name) {
        Some(here) if here["Spec"]["Data"] != config["Spec"]["Data"] => {
            Missing.on("config", name, "exists here with other content: remove that one")
        }
        Some(_) => Moves.on("config", name, "exists here"),
        None => Moves.on("config", name, ""),
    }
}

/// What keeps a service's replicas from finding their own data.
fn of_slots(service: &Service, swarm: &Inventory) -> Option<Finding> {
    let tasks = swarm.tasks_of(swarm.services.get(&service.name)?);
    let delayed = tasks.filter(|task| task["DesiredState"] == "ready");
    let mut delayed = delayed.filter_map(|task| task["Slot"].as_u64());
    let has_unknown_slot = delayed.any(|slot| !service.slots.contains_key(&slot));

    let (verdict, details) = if service.has_strayed {
        (Missing, STRAYED)
    } else if has_unknown_slot && service.needs_pin() {
        (Missing, "a replica restarts, and the Swarm does not say where it ran: wait until it runs")
    } else if service.has_untied_slots() && service.may_mix_slots() {
        (Missing, "read-only mounts keep no slot's number or node here: make one writable")
    } else if service.has_untied_slots() && !service.has_data() {
        (Differs, "slots may change nodes: put the files of all read-only mounts on each node")
    } else if !service.may_mix_slots() {
        return None;
    } else if service.slots.is_empty() {
        (Missing, "it was stopped without a note of its slots' nodes: use --undo first")
    } else if !service.has_data() {
        (Missing, "its slots have gaps, and would get other volumes here: scale it up to fill them")
    } else if service.can_steer_back() {
        (Moves, "each slot keeps its number and its node")
    } else {
        (Differs, "each slot keeps its number and its node here, but would not after an --undo")
    };
    Some(verdict.on("service", &service.name, details))
}

/// What matters about a service that does not run here yet.
pub(super) fn of_service(service: &Service, swarm: &Inventory, mesh: &Inventory) -> Vec<Finding> {
    let mut found = Vec::from_iter(of_slots(service, swarm));
    let mut add =
        |verdict: Verdict, text: String| found.push(verdict.on("service", &service.name, text));
    let nodes = Vec::from_iter(service.nodes.iter().map(String::as_str)).join(", ");
    // Only a node itself knows its anonymous volumes, which Swarm deletes with the tasks.
    let matters = |node: &&String| {
        service.has_data() || service.running > 0 && swarm.nodes.get(*node).is_some_and(is_ready)
    };
    for node in service.nodes.iter().filter(matters).filter(|it| !is_usable(it, swarm, mesh)) {
        add(
            Missing,
            format!("it may have data on {node}: make that node ready in both, and active here"),
        );
    }
    if let Some(node) = swarm.silent_node_of(&service.name).filter(|_| service.writes()) {
        add(Missing, format!("it may still write on {node}: bring that node back, or remove it"));
    }
    if service.needs_pin() && !nodes.is_empty() {
        add(Differs, format!("gets a constraint on node.hostname, for its data on {nodes}"));
    }
    if (service.running as u64) < service.replicas().unwrap_or(1) {
        add(
            Differs,
            format!("only {} tasks run there, and no more are awaited here", service.running),
        );
    }
    for mount in list(&service.container()["Mounts"]) {
        let source = text(&mount["Source"]).replace(' ', "");
        if source.contains("ID}}") || source.contains(".Task.Name") {
            let kind = text(&mount["Type"]);
            add(Missing, format!("{kind} {source} has another name here: use no id in it"));
        }
    }
    for constraint in spec::constraints(&service.spec) {
        let Some((key, "==", value)) = spec::split(constraint) else { continue };
        if key == "node.id" {
            add(
                Differs,
                format!("{constraint} becomes one on node.hostname: change your file too"),
            );
        }
        let meets = |(name, here): (&String, &Value)| {
            let there = swarm.nodes.get(name).unwrap_or(here);
            let actual = match (key, key.split_once(".labels.")) {
                ("node.id", _) => &there["ID"],
                ("node.hostname", _) => &here["Description"]["Hostname"],
                ("node.role", _) => &here["Spec"]["Role"],
                (_, Some(("engine", label))) => &here["Description"]["Engine"]["Labels"][label],
                (_, Some((_, label))) => {
                    here["Spec"]["Labels"].get(label).unwrap_or(&there["Spec"]["Labels"][label])
                }
                _ => return true,
            };
            is_active(here) && text(actual).eq_ignore_ascii_case(value)
        };
        let mut homes = mesh.nodes.iter().filter(|(name, _)| service.nodes.contains(*name));
        let is_met =
            if service.has_data() { homes.all(meets) } else { mesh.nodes.iter().any(meets) };
        if !is_met && !nodes.is_empty() {
            add(
                Missing,
                format!("{constraint} holds on {nodes} there, but not here: make it hold"),
            );
        }
    }
    let has_generic = |of: &Value| !list(&of["GenericResources"]).is_empty();
    if has_generic(&service.spec["TaskTemplate"]["Resources"]["Reservations"])
        && !mesh.nodes.values().any(|node| has_generic(&node["Description"]["Resources"]))
    {
        add(Missing, "no node here has generic resources: set `generic_resources`".to_owned());
    }
    for source in list(&service.container()["Mounts"]).iter().map(|it| text(&it["Source"])) {
        if source.ends_with("/docker.sock") {
            add(Differs, format!("{source} is mesh's API, which shows only what has moved"));
        }
    }
    let driver = text(&swarm.info["LoggingDriver"]);
    if service.spec["TaskTemplate"].get("LogDriver").is_none()
        && mesh.info["LoggingDriver"] != driver
    {
        add(Differs, format!("the default log driver here is not {driver}: set `log_driver`"));
    }
    found
}
