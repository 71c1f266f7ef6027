//! Uses Docker's engine as a test oracle: the same API calls go to the engine and to mesh, and the
//! answers are compared field by field. `mesh-bench record` saves the engine's answers in
//! `tests/oracle/engine.json`, so that the tests need no engine.

pub mod standalone;
mod updates;
pub mod view;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
    path::Path,
    process::Command,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context, Result, ensure};
use mesh_lab::http;
use serde_json::{Map, Value, json};

use crate::cluster::{SOON, eventually, list, run};

/// The name, method, path and body of each call. `{container}` stands for the id of service `web`'s
/// container, and `{node}` for the node's id.
const CALLS: &[(&str, &str, &str, &str)] = &[
    ("info", "GET", "/info", ""),
    ("version", "GET", "/version", ""),
    ("swarm", "GET", "/swarm", ""),
    ("nodes", "GET", "/nodes?filters={\"role\":[\"manager\"]}", ""),
    ("node", "GET", "/nodes/{node}", ""),
    ("no node", "GET", "/nodes/nosuch", ""),
    ("networks", "GET", "/networks?filters={\"name\":[\"front\"]}", ""),
    ("ingress", "GET", "/networks?filters={\"name\":[\"ingress\"]}", ""),
    ("network", "GET", "/networks/front?verbose=true", ""),
    ("no network", "GET", "/networks/nosuch", ""),
    ("disk", "GET", "/system/df", ""),
    ("service", "GET", "/services/web?insertDefaults=true", ""),
    ("services", "GET", "/services?status=true&filters={\"name\":[\"web\"]}", ""),
    ("tasks", "GET", "/tasks?filters={\"service\":[\"web\"]}", ""),
    ("no service", "GET", "/services/nosuch", ""),
    ("containers", "GET", "/containers/json?filters={\"name\":[\"web\"]}", ""),
    ("container", "GET", "/containers/{container}/json", ""),
    ("no container", "GET", "/containers/nosuch/json", ""),
    ("container filter", "GET", "/containers/json?filters={\"bogus\":[\"x\"]}", ""),
    ("processes", "GET", "/containers/{container}/top", ""),
    ("stats", "GET", "/containers/{container}/stats?stream=false", ""),
    ("logs of nothing", "GET", "/containers/{container}/logs", ""),
    ("start again", "POST", "/containers/{container}/start", ""),
    ("exec of nothing", "POST", "/containers/{container}/exec", "{\"Cmd\":[]}"),
    ("exec", "POST", "/containers/{container}/exec", "{\"Cmd\":[\"true\"]}"),
    ("no exec", "GET", "/exec/nosuch/json", ""),
    ("remove while it runs", "DELETE", "/containers/{container}", ""),
    ("resize without size", "POST", "/containers/{container}/resize", ""),
    ("wait for what", "POST", "/containers/{container}/wait?condition=bogus", ""),
    ("images", "GET", "/images/json?filters={\"reference\":[\"busybox\"]}", ""),
    ("image", "GET", "/images/busybox/json", ""),
    ("history", "GET", "/images/busybox/history", ""),
    ("no image", "GET", "/images/nosuch/json", ""),
    ("remove no image", "DELETE", "/images/nosuch", ""),
    ("tag", "POST", "/images/busybox/tag?repo=other&tag=1", ""),
    ("untag", "DELETE", "/images/other:1", ""),
    ("volume made", "POST", "/volumes/create", "{\"Name\":\"data\",\"Labels\":{\"a\":\"b\"}}"),
    ("volume", "GET", "/volumes/data", ""),
    ("volumes", "GET", "/volumes?filters={\"name\":[\"data\"]}", ""),
    ("volume's name", "POST", "/volumes/create", "{\"Name\":\"a/b\"}"),
    ("volume removed", "DELETE", "/volumes/data", ""),
    ("no volume", "GET", "/volumes/data", ""),
    ("volume filter", "GET", "/volumes?filters={\"bogus\":[\"x\"]}", ""),
];

/// The name and filters of each query for events. The queries run after service `web` is removed.
const EVENTS: &[(&str, &str)] = &[
    ("events", "\"type\":[\"service\"],\"service\":[\"web\"]"),
    (
        "container events",
        "\"service\":[\"web\"],\"event\":[\"create\",\"start\",\"die\",\"destroy\"]",
    ),
    ("network events", "\"network\":[\"front\"]"),
];

/// Keys whose values depend on the time or the machine, so only their types are compared.
const VOLATILE_KEYS: &[&str] = &[
    "BuildTime",
    "CertIssuerPublicKey",
    "CertIssuerSubject",
    "CgroupVersion",
    "CpuCfsPeriod",
    "CpuCfsQuota",
    "Created",
    "DockerRootDir",
    "DriverStatus",
    "EndpointID",
    "FinishedAt",
    "Gateway",
    "GitCommit",
    "GoVersion",
    "GraphDriver",
    "HostnamePath",
    "HostsPath",
    "IPAddress",
    "Index",
    "KernelVersion",
    "Layers",
    "LayersSize",
    "LogPath",
    "MacAddress",
    "MemTotal",
    "MemoryBytes",
    "MemoryLimit",
    "Mountpoint",
    "NCPU",
    "NEventsListener",
    "NFd",
    "NGoroutines",
    "NanoCPUs",
    "OSVersion",
    "OperatingSystem",
    "PID",
    "Pid",
    "PidsLimit",
    "Processes",
    "RepoDigests",
    "ResolvConfPath",
    "Runtimes",
    "SandboxKey",
    "Size",
    "SizeRootFs",
    "SharedSize",
    "SwapLimit",
    "TrustRoot",
    "VirtualSize",
    "blkio_stats",
    "com.docker.network.driver.overlay.vxlanid_list",
    "cpu_stats",
    "execDuration",
    "memory_stats",
    "networks",
    "pids_stats",
    "precpu_stats",
    "preread",
    "read",
    "time",
    "timeNano",
];

/// Keys that are dropped, because even their presence depends on the machine.
const MACHINE_KEYS: &[&str] = &["SecurityOptions", "Warnings"];

/// Collects the API answers that are compared between Docker and mesh. Values that vary between
/// runs are masked.
///
/// It creates the service `web` on the network `front` with Docker's CLI, sends `CALLS`, removes
/// the service, and then runs the update cases. The node must have no other containers.
///
/// # Errors
/// Fails if the service does not start or a call gets no answer.
pub fn ask(socket: &Path) -> Result<Value> {
    let docker = |line: &str| docker(socket, line.split_whitespace());
    let info = send(socket, "GET", "/info", "")?.json()?;
    let node = info["Swarm"]["NodeID"].as_str().context("the node is in no cluster")?;
    let host = info["Name"].as_str().context("the node has no name")?;
    let begin = now()?;
    docker("network create --driver overlay front")?;
    docker(&format!(
        "service create --detach --no-resolve-image --name web --label a=b --env A=1 --hostname \
         box --network front --stop-grace-period 1s --constraint node.id=={node} busybox sleep 1d"
    ))?;
    let container = eventually("the service's container", SOON, || {
        let get = |path: &str| send(socket, "GET", path, "")?.json();
        let containers = get("/containers/json?filters={\"name\":[\"web\"]}")?;
        let id = containers[0]["Id"].as_str().map(str::to_owned);
        let tasks = get("/tasks?filters={\"service\":[\"web\"]}")?;
        ensure!(list(&tasks).iter().any(|task| task["Status"]["State"] == "running"), "{tasks}");
        id.context("there is no container")
    })?;
    let mut answers = Map::new();
    let mut record = |name: &str, status: u16, body: &Value| {
        // The node is named after the machine, so its name is masked.
        let body = body.to_string().replace(&format!("\"{host}\""), "\"(node)\"");
        let response = json!({ "status": status, "body": masked(&serde_json::from_str(&body)?) });
        answers.insert(name.to_owned(), response);
        Ok::<_, anyhow::Error>(())
    };
    for (name, method, path, body) in CALLS {
        let path = path.replace("{container}", &container).replace("{node}", node);
        let answer = send(socket, method, &path, body).with_context(|| (*name).to_owned())?;
        let body = answer.json().unwrap_or_else(|_| Value::String("no JSON".to_owned()));
        record(name, answer.status, &body)?;
    }
    docker("service update --detach --label-add c=d web")?;
    docker("service rm web")?;
    let events = |filters: &str| {
        let path = format!("/events?since={begin}&until={}&filters={{{filters}}}", now()?);
        send(socket, "GET", &path, "")
    };
    eventually("the container's removal", SOON, || {
        ensure!(!events("\"event\":[\"destroy\"],\"service\":[\"web\"]")?.body.is_empty());
        Ok(())
    })?;
    for (name, filters) in EVENTS {
        let answer = events(filters).with_context(|| (*name).to_owned())?;
        // The body is a sequence of JSON objects, in the order of the events.
        let lines = serde_json::Deserializer::from_slice(&answer.body).into_iter();
        let mut lines = lines.collect::<Result<Vec<Value>, _>>().context("events")?;

        // Docker has no warnings, and mesh raises one when a busy machine pulls slowly.
        lines.retain(|event| event["Type"] != "warning");
        record(name, answer.status, &Value::Array(lines))?;
    }
    for (name, ended) in updates::ask(socket, node)? {
        answers.insert(name, masked(&ended));
    }
    Ok(Value::Object(answers))
}

fn docker<'a>(socket: &Path, args: impl IntoIterator<Item = &'a str>) -> Result<String> {
    let mut command = Command::new("docker");
    command.env("DOCKER_HOST", format!("unix://{}", socket.display())).args(args);
    run(command, b"")?.ok()
}

/// Returns the current time in seconds since the Unix epoch.
fn now() -> Result<String> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH)?;
    Ok(format!("{}.{:09}", now.as_secs(), now.subsec_nanos()))
}

fn send(socket: &Path, method: &str, path: &str, body: &str) -> Result<http::Answer> {
    let escaped = path.replace('{', "%7B").replace('}', "%7D").replace('"', "%22");
    http::send(
        socket,
        method,
        &format!("/v1.51{escaped}"),
        body.as_bytes(),
        Duration::from_secs(30),
    )
}

/// Masks the values of an answer that vary between runs.
fn masked(value: &Value) -> Value {
    match value {
        Value::Object(fields) => {
            let field = |(key, value): (&String, &Value)| {
                let any = VOLATILE_KEYS.contains(&key.as_str())
                    && !value.is_null()
                    && *value != json!("");
                (mask_word(key), if any { type_placeholder(value) } else { masked(value) })
            };
            let fields = fields.iter().filter(|(key, _)| !MACHINE_KEYS.contains(&key.as_str()));
            Value::Object(fields.map(field).collect())
        }
        Value::Array(items) => Value::Array(items.iter().map(masked).collect()),
        Value::String(text) if text.starts_with("Up ") => json!("(up)"),
        Value::String(text) => {
            Value::String(text.split(' ').map(mask_word).collect::<Vec<_>>().join(" "))
        }
        other => other.clone(),
    }
}

fn type_placeholder(value: &Value) -> Value {
    let word = match value {
        Value::Array(_) => "(a list)",
        Value::Object(_) => "(an object)",
        Value::String(_) => "(a text)",
        Value::Number(_) => "(a number)",
        Value::Bool(_) | Value::Null => "(a switch)",
    };
    Value::String(word.to_owned())
}

/// Replaces the ids, times, digests and addresses in a word with placeholders for their kinds.
fn mask_word(word: &str) -> String {
    if word.starts_with("20") && word.as_bytes().get(10) == Some(&b'T') {
        return "(time)".to_owned();
    }
    let address = word.find([':', '/']).unwrap_or(word.len());
    if word[..address].parse::<Ipv4Addr>().is_ok() {
        return format!("(address){}", &word[address..]);
    }
    let named = |c: char| c.is_ascii_alphanumeric() || c == ':';
    let mut out = String::new();
    for part in word.split_inclusive(|c| !named(c)) {
        let name = part.trim_end_matches(|c| !named(c));
        let hex = name.bytes().all(|b| b.is_ascii_hexdigit());
        let id = name.bytes().all(|b| b.is_ascii_digit() || b.is_ascii_lowercase());
        out.push_str(match name.len() {
            64 if hex => "(container)",
            12 if hex && name.bytes().any(|b| b.is_ascii_digit()) => "(container)",
            25 if id => "(id)",
            50 if id => "(secret)",
            71 if name.starts_with("sha256:") => "(digest)",
            _ => name,
        });
        out.push_str(&part[name.len()..]);
    }
    out
}

/// Whether a value is its type's zero value. Clients cannot tell such a value from an absent field.
fn is_zero(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(value) => !value,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.values().all(is_zero),
    }
}

/// Lists the fields in which mesh's API answers differ from Docker's. Each key is `CALL:
/// .path.to.field`, and its value shows both answers.
///
/// Two cases do not count as differences: a field that only mesh has, and a field that mesh omits
/// and Docker leaves empty.
#[must_use]
pub fn differences(engine: &Value, ours: &Value) -> BTreeMap<String, String> {
    let mut found = BTreeMap::new();
    for (call, response) in engine.as_object().into_iter().flatten() {
        compare(&format!("{call}: "), response, &ours[call], &mut found);
    }
    found
}

fn compare(path: &str, engine: &Value, ours: &Value, found: &mut BTreeMap<String, String>) {
    match (engine, ours) {
        (Value::Object(engine), Value::Object(ours)) => {
            for (key, value) in engine {
                compare(
                    &format!("{path}.{key}"),
                    value,
                    &ours.get(key).cloned().unwrap_or_default(),
                    found,
                );
            }
        }
        (Value::Array(engine), Value::Array(ours)) if engine.len() == ours.len() => {
            for (index, (engine, ours)) in engine.iter().zip(ours).enumerate() {
                compare(&format!("{path}[{index}]"), engine, ours, found);
            }
        }
        _ if engine == ours || (is_zero(ours) && is_zero(engine)) => {}
        _ => {
            found.insert(path.to_owned(), format!("{ours} in mesh, {engine} in Docker"));
        }
    }
}

/// Checks that the differences from Docker are exactly the intended ones.
///
/// `intended` has lines of `PLACE  REASON`, separated by two spaces. `PLACE` is a key of
/// `differences`, and also covers all fields nested below that key.
///
/// # Errors
/// Fails if a difference is not listed, or if a listed one no longer exists.
pub fn validate(differences: &BTreeMap<String, String>, intended: &str) -> Result<()> {
    let lines = intended.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let places: BTreeSet<&str> =
        lines.map(|line| line.split_once("  ").map_or(line, |(place, _)| place)).collect();
    let covers = |place: &str, found: &str| {
        found
            .strip_prefix(place)
            .is_some_and(|rest| rest.is_empty() || rest.starts_with(['.', '[']))
    };
    let new: Vec<_> = differences
        .iter()
        .filter(|(found, _)| !places.iter().any(|place| covers(place, found)))
        .map(|(found, values)| format!("{found}: {values}"))
        .collect();
    ensure!(new.is_empty(), "{} answers differ:\n{}", new.len(), new.join("\n"));
    let stale: Vec<_> = places
        .iter()
        .filter(|place| !differences.keys().any(|found| covers(place, found)))
        .collect();
    ensure!(stale.is_empty(), "these no longer differ; remove their lines: {stale:?}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volatile_values_are_replaced_by_placeholders() {
        let id = "a1".repeat(32);
        let response = json!({ "Id": id, "Name": "/web.1.0123456789abcdefghijklmno", "Size": 7,
            "At": "2026-12-22T17:32:00.439Z", "message": format!("No such container: {id}") });
        let masked = masked(&response);
        assert_eq!(masked["Id"], "(container)");
        assert_eq!(masked["Name"], "/web.1.(id)");
        assert_eq!(masked["Size"], "(a number)");
        assert_eq!(masked["At"], "(time)");
        assert_eq!(masked["message"], "No such container: (container)");
    }

    #[test]
    fn differences_are_found_and_may_be_listed_as_intended() {
        let engine = json!({ "one": { "status": 200, "body": { "A": 1, "B": [], "C": "x" } } });
        let ours = json!({ "one": { "status": 200, "body": { "A": 2, "D": 1 } } });
        let found = differences(&engine, &ours);
        let places: Vec<_> = found.keys().map(String::as_str).collect();
        assert_eq!(places, ["one: .body.A", "one: .body.C"]);
        assert!(validate(&found, "").is_err());
        assert!(validate(&found, "one: .body  all of it").is_ok());
        assert!(validate(&found, "one: .body  all\none: .status  a code").is_err());
    }
}
