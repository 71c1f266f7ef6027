//! Chooses the fields of a request's audit record. Routes that write are audited automatically. A
//! query parameter or a body field is recorded only if this file names it.

use std::collections::BTreeMap;

use axum::{extract::Query, http::Uri};
use mesh_api as api;
use mesh_control::store::Store;
use mesh_types::{UserId, audit::AuditRecord, secret::SecretKind};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::Value;

use crate::{find, request::Body, rule::Rule};

/// The read-only routes that are audited anyway, because they hand out keys or files.
const RECORDED_READS: &[&str] = &[
    "/swarm/unlockkey",
    "/mesh/swarm/backup",
    "/mesh/volume/{name}/archive",
    "/containers/{id}/archive",
    "/containers/{id}/export",
];
/// The POST routes that change no object, and so are audited only when refused.
const UNRECORDED_POSTS: &[&str] = &[
    "/containers/{id}/wait",
    "/containers/{id}/resize",
    "/exec/{id}/resize",
    "/mesh/attachments/check",
    "/mesh/networks/check",
    "/mesh/services/check",
];

type Details = BTreeMap<String, String>;

/// Whether all requests to this route are audited. On other routes, only refused requests are.
pub(super) fn is_recorded(rule: &Rule) -> bool {
    match rule.method {
        "GET" => RECORDED_READS.contains(&rule.path),
        _ => !UNRECORDED_POSTS.contains(&rule.path),
    }
}

fn path_segments(path: &str) -> impl Iterator<Item = &str> {
    path.split('/').filter(|segment| !matches!(*segment, "" | "mesh") && !segment.starts_with('{'))
}

/// Returns the kind of object that a route acts on, such as `service` for `/services/{id}`.
pub(super) fn kind(rule: &Rule) -> &'static str {
    match path_segments(rule.path).next().unwrap_or_default() {
        "status" => "status",
        segment => segment.strip_suffix('s').unwrap_or(segment),
    }
}

/// Names a request as the CLIs would: `POST /services/{id}/update` is `service update`.
pub(super) fn action(rule: &Rule, needle: &str) -> String {
    let verb = match (rule.method, rule.path) {
        ("POST", "/auth") => return "registry login".to_owned(),
        ("POST", "/build") => return "image build".to_owned(),
        ("POST", "/commit") => return "container commit".to_owned(),
        ("POST", "/mesh/rebalance") => return "service rebalance".to_owned(),
        ("DELETE", "/mesh/logins/{id}") => return "user logout".to_owned(),
        ("POST", "/mesh/provider") => "set",
        ("POST", "/mesh/users/{id}/confinement") => "confine",
        ("POST", "/images/create") => "pull",
        ("POST", "/images/{*image}") if needle.ends_with("/push") => "push",
        ("POST", "/images/{*image}") => "tag",
        ("GET", "/containers/{id}/archive") => "copy-from",
        ("PUT", "/containers/{id}/archive") => "copy-to",
        ("GET", "/mesh/volume/{name}/archive") => "backup",
        ("PUT", "/mesh/volume/{name}/archive") => "restore",
        (method, path) => match (method, path_segments(path).nth(1)) {
            ("GET", None | Some("json")) => "read",
            (_, Some(verb)) => verb,
            ("DELETE", None) => "remove",
            ("PUT", None) => "update",
            (_, None) => "create",
        },
    };
    format!("{} {verb}", kind(rule))
}

/// Looks up the name of the object that a request acts on. The URL path (`needle`) usually gives
/// only its id.
pub(super) fn stored_name(store: &Store, rule: &Rule, needle: &str) -> Option<String> {
    let find_secret = |kind| find::secret(store, kind, needle).ok();
    Some(match kind(rule) {
        _ if needle.is_empty() => return None,
        "service" => find::service(store, needle).ok()?.spec.name.clone(),
        // Match only a full id. A name or an id prefix may refer to a node-local network, which is
        // not in this store.
        "network" => store.networks.get(&needle.parse().ok()?)?.spec.name.clone(),
        "node" => find::node(store, needle).ok()?.name().to_owned(),
        "task" => find::task(store, needle).ok()?.name(),
        "secret" => find_secret(SecretKind::Secret)?.spec.name.clone(),
        "config" => find_secret(SecretKind::Config)?.spec.name.clone(),
        "user" => store.users.get(&needle.parse::<UserId>().ok()?)?.name.clone(),
        "join-token" => find::join_token(store, needle).ok()?.to_string(),
        _ => return None,
    })
}

/// Returns the object's name or id as the request's URL path gives it.
pub(super) fn name_in_path<'a>(rule: &Rule, needle: &'a str) -> &'a str {
    match (rule.method, kind(rule)) {
        // Leave the object's name empty, because the caller may have put the secret token in the
        // URL instead of its id.
        (_, "join-token") => "",
        ("POST", "image") => needle.rsplit_once('/').map_or(needle, |(name, _verb)| name),
        _ => needle,
    }
}

/// Copies the allow-listed query parameters and body fields into the audit record. If the request
/// creates an object, they also supply the object's name.
pub(super) fn add_details(record: &mut AuditRecord, rule: &Rule, uri: &Uri, body: Option<&Body>) {
    let mut details = Query::<Details>::try_from_uri(uri).map(|it| it.0).unwrap_or_default();
    let chosen = parameters(&record.action);
    details.retain(|key, value| chosen.contains(&key.as_str()) && !value.is_empty());
    // A rollback ignores the spec in the request's body, so the spec is not recorded.
    if let Some(body) = body.filter(|_| details.get("rollback").is_none_or(|to| to != "previous")) {
        details.extend(fields(&record.action, body).unwrap_or_default());
    }
    if !rule.path.contains('{') {
        let name = details.remove("name").or_else(|| details.remove("fromImage"));
        record.object = name.unwrap_or_default();
    }
    // Record no details of an invalid request: it may have a confidential value in the wrong field.
    if record.status != Some(400) {
        record.details.extend(details);
    }
}

/// The query parameters that are recorded for an action. Only those that the handler reads are
/// listed, so a client cannot put misleading ones into the audit trail.
fn parameters(action: &str) -> &'static [&'static str] {
    match action {
        "service update" => &["rollback"],
        "service promote" => &["at-once"],
        "service rebalance" => &["dry-run"],
        "network bench" => &["from", "to", "duration", "port"],
        "swarm update" => &["rotateWorkerToken", "rotateManagerToken", "rotateManagerUnlockKey"],
        "swarm leave" | "node remove" => &["force"],
        "volume backup" | "volume restore" => &["node"],
        "user issue" => &["revoke"],
        "container create" | "container rename" => &["name"],
        "container kill" => &["signal"],
        "container copy-from" | "container copy-to" => &["path"],
        "image pull" => &["fromImage", "repo", "tag"],
        "image build" => &["t"],
        "container commit" => &["container", "repo", "tag"],
        "image share" => &["name", "node", "image"],
        "image unshare" => &["name"],
        "image push" => &["tag"],
        "image tag" => &["repo", "tag"],
        _ => &[],
    }
}

/// The `Name` field of a request body that creates an object.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Named {
    name: String,
}

fn fields(action: &str, body: &Body) -> Option<Details> {
    const NAME: (&str, &str) = ("name", "/Name");
    const ROLE: (&str, &str) = ("role", "/Role");
    const IMAGE: (&str, &str) = ("image", "/TaskTemplate/ContainerSpec/Image");
    const REPLICAS: (&str, &str) = ("replicas", "/Mode/Replicated/Replicas");
    match action {
        "service create" => pick::<api::ServiceSpec>(body, &[NAME, IMAGE, REPLICAS]),
        "service update" => pick::<api::ServiceSpec>(body, &[IMAGE, REPLICAS]),
        "network create" | "volume create" | "secret create" | "config create" => {
            pick::<Named>(body, &[NAME])
        }
        "volume use" => pick::<api::VolumeUse>(
            body,
            &[("node", "/Node"), ("from", "/From"), ("empty", "/Empty")],
        ),
        "volume move" => pick::<api::VolumeMove>(
            body,
            &[
                ("node", "/Node"),
                ("from", "/From"),
                ("overwrite", "/Overwrite"),
                ("leave-behind", "/LeaveBehind"),
                ("dry-run", "/DryRun"),
            ],
        ),
        "node update" => pick::<api::NodeSpec>(body, &[ROLE, ("availability", "/Availability")]),
        "user create" => pick::<api::UserCreate>(
            body,
            &[NAME, ("role", "/Spec/Role"), ("stacks", "/Spec/Stacks"), ("grants", "/Spec/Grants")],
        ),
        "group create" => pick::<api::GroupUser>(
            body,
            &[
                NAME,
                ("group", "/Group"),
                ("role", "/Spec/Role"),
                ("stacks", "/Spec/Stacks"),
                ("grants", "/Spec/Grants"),
            ],
        ),
        "provider set" => pick::<api::LoginProvider>(
            body,
            &[("issuer", "/Issuer"), ("client-id", "/ClientID"), ("groups-claim", "/GroupsClaim")],
        ),
        "user update" => {
            pick::<api::UserSpec>(body, &[ROLE, ("stacks", "/Stacks"), ("grants", "/Grants")])
        }
        "user confine" => pick::<api::Confinement>(
            body,
            &[
                ("tasks", "/Tasks"),
                ("nano-cpus", "/NanoCPUs"),
                ("memory-bytes", "/MemoryBytes"),
                ("constraints", "/Constraints"),
                ("allow-from", "/AllowFrom"),
                ("allow-to", "/AllowTo"),
            ],
        ),
        "join-token create" => pick::<api::JoinTokenCreate>(body, &[ROLE, ("uses", "/Uses")]),
        "attachment create" => Some(attachment(body.parse::<api::Attach>().ok()?.key)),
        "attachment detach" => body.parse().ok().map(attachment),
        "service forward" => pick::<api::ForwardRequest>(body, &[("port", "/Port")]),
        "service capture" => pick::<api::CaptureRequest>(
            body,
            &[("port", "/Port"), ("host", "/Host"), ("seconds", "/Seconds")],
        ),
        "task exec" => program(&body.parse::<api::ExecRequest>().ok()?.cmd),
        "container exec" => program(&body.parse::<api::ExecCreate>().ok()?.cmd),
        _ => None,
    }
}

/// Copies fields of a request's body, given as JSON pointers. The body is first parsed as the
/// handler's type `T`, so the audit records the value that the handler used, whatever the letter
/// case of the keys.
fn pick<T: Serialize + DeserializeOwned>(body: &Body, fields: &[(&str, &str)]) -> Option<Details> {
    let json = serde_json::to_value(body.parse::<T>().ok()?).ok()?;
    let found = fields.iter().filter_map(|&(key, pointer)| {
        let text = match json.pointer(pointer)? {
            Value::String(text) => text.clone(),
            Value::Number(number) => number.to_string(),
            Value::Bool(true) => "true".to_owned(),
            Value::Array(all) => all.iter().filter_map(Value::as_str).collect::<Vec<_>>().join(","),
            _ => return None,
        };
        (!text.is_empty()).then(|| (key.to_owned(), text))
    });
    Some(found.collect())
}

fn attachment(key: api::AttachmentKey) -> Details {
    [("name".to_owned(), key.container), ("network".to_owned(), key.network)].into()
}

/// Records only a command's first word. Arguments often hold passwords, and a client may pass a
/// whole shell command as the program by mistake.
fn program(command: &[String]) -> Option<Details> {
    let program = command.first()?.split(|c: char| c.is_whitespace() || c == '=').next()?;
    Some([("program".to_owned(), program.to_owned())].into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::routes::rules;

    #[test]
    fn the_exceptions_name_routes() {
        for (method, paths) in [("GET", RECORDED_READS), ("POST", UNRECORDED_POSTS)] {
            for path in paths {
                assert!(rules().any(|rule| (rule.method, rule.path) == (method, *path)), "{path}");
            }
        }
    }

    #[test]
    fn an_image_name_is_split_from_its_verb() {
        let rule = rules().find(|it| (it.method, it.path) == ("POST", "/images/{*image}")).unwrap();
        assert_eq!(action(&rule, "team/web/push"), "image push");
        assert_eq!(name_in_path(&rule, "team/web/push"), "team/web");
    }
}
