//! `/services`.

use axum::{
    Json,
    extract::{Path, State},
    http::{HeaderMap, StatusCode},
};
use mesh_api as api;
use mesh_control::{
    access::volumes,
    command::{Command, Outcome},
    model::Service,
    policy::enforced_directions,
    warnings::{discovery, overlaps, policy},
};
use mesh_image::{Credentials, Reference};
use mesh_types::{
    NetworkId, Revision, ServiceId,
    container::RegistryAuth,
    host_access::HostAccess,
    spec::{Runtime, ServiceSpec},
};

use super::{
    ApiError, Shared,
    access::{Access, images::share_repository, redact},
    balancing::advice,
    convert::{self, places, spec::service_spec},
    distribution::credentials,
    find, held_ports, keys, names, read,
    request::{Body, Filters, Params, typed},
};

/// `GET /services`.
pub(super) async fn list(
    State(node_api): State<Shared>,
    access: Access,
    params: Params,
) -> Result<Json<Vec<api::Service>>, ApiError> {
    let filters = params.filters(&["id", "name", "label", "mode", "runtime"])?;
    filters.only("mode", &["replicated", "global", "replicated-job", "global-job"])?;
    let (defaults, status) = (params.flag("insertDefaults"), params.flag("status"));
    let services = read(&node_api, |store| {
        store
            .services
            .values()
            .filter(|service| matches(&filters, service))
            .map(|service| redact::service(&access, store, service, defaults, status))
            .collect()
    })?;
    Ok(Json(services))
}

fn matches(filters: &Filters, service: &Service) -> bool {
    let mode = service.spec.mode.name();
    filters.any("id", |id| service.id.to_string().starts_with(id))
        && filters.any("name", |name| service.spec.name.starts_with(name))
        && filters.any("mode", |wanted| wanted == mode)
        && filters.any("runtime", |runtime| runtime == "container")
        && filters.labels("label", &service.spec.labels)
}

/// `GET /services/{id}`.
pub(super) async fn inspect(
    State(node_api): State<Shared>,
    access: Access,
    Path(id): Path<String>,
    params: Params,
) -> Result<Json<api::Service>, ApiError> {
    let defaults = params.flag("insertDefaults");
    read(&node_api, |store| {
        let service = find::service(store, &id)?;
        Ok(Json(redact::service(&access, store, service, defaults, false)))
    })?
}

/// The current warnings about a service's spec, or none if the store cannot be read. Warnings about
/// the networks that the service had `joined` before are left out.
fn standing_warnings(node_api: &Shared, id: ServiceId, joined: &[NetworkId]) -> Vec<String> {
    let found = read(node_api, |store| {
        let service = store.services.get(&id)?;
        let ineffective = convert::spec::without_effect(&service.spec);
        let overlaps = overlaps::of_service(store, service, joined);
        let policy = policy::of_service(store, service);
        let discovery = discovery::of(&service.spec).collect();
        Some([advice::of(store, service), overlaps, ineffective, policy, discovery].concat())
    });
    found.ok().flatten().unwrap_or_default()
}

fn warnings(outcome: Outcome, held: Vec<String>) -> Option<Vec<String>> {
    let said = if let Outcome::Warnings(said) = outcome { said } else { Vec::new() };
    let all: Vec<String> = said.into_iter().chain(held).collect();
    (!all.is_empty()).then_some(all)
}

/// Stores the registry credentials that the client sent (`--with-registry-auth`), for nodes to pull
/// with. If the client sent none, the previous credentials are kept.
fn authorize(
    spec: &mut ServiceSpec,
    headers: &HeaderMap,
    before: Option<&ServiceSpec>,
) -> Result<(), ApiError> {
    if spec.task.runtime == Runtime::Process {
        return Ok(());
    }
    spec.task.container.registry_auth = match headers.get("x-registry-auth") {
        // Anonymous credentials clear the stored ones: the user has logged out.
        Some(sent) if !sent.is_empty() => {
            let known = credentials(headers)? != Credentials::Anonymous;
            sent.to_str().ok().filter(|_| known).map(|sent| RegistryAuth(sent.to_owned()))
        }
        // Credentials are kept only for the registry that they were given for.
        _ => before
            .filter(|before| registry(before) == registry(spec))
            .and_then(|before| before.task.container.registry_auth.clone()),
    };
    Ok(())
}

/// Refuses a change of the name or the mode, with Docker's status and message.
fn refuse_name_or_mode_change(spec: &ServiceSpec, before: &ServiceSpec) -> Result<(), ApiError> {
    let kind = |spec: &ServiceSpec| std::mem::discriminant(&spec.mode);
    let why = if spec.name != before.name {
        "renaming services is not supported"
    } else if kind(spec) != kind(before) {
        "service mode change is not allowed"
    } else {
        return Ok(());
    };
    let message = format!("rpc error: code = Unimplemented desc = {why}");
    Err(ApiError::new(StatusCode::NOT_IMPLEMENTED, message))
}

/// Keeps the stored task spec if the client's template is unchanged, even if an older release
/// interpreted that template differently. So scaling a service does not replace its running tasks.
fn keep_tasks(spec: &mut ServiceSpec, before: &ServiceSpec) {
    // The stock CLI adds the default tag to whatever it sends back, and drops `docker.io/library/`.
    let image = |spec: &ServiceSpec| spec.task.image.parse::<Reference>().ok();
    if spec.task.image.strip_suffix(":latest") == Some(&before.task.image)
        || image(before).is_some_and(|old| image(spec) == Some(old))
    {
        spec.task.image.clone_from(&before.task.image);
    }
    let template = |spec| {
        let spec = typed::<api::ServiceSpec>(convert::service::raw_spec(spec)).ok()?;
        Some(spec.task_template)
    };
    if template(before).is_some_and(|old| template(spec) == Some(old)) {
        let sent = std::mem::replace(&mut spec.task, before.task.clone());
        // Clients send these outside of the template.
        (spec.task.host_ports, spec.task.host_network) = (sent.host_ports, sent.host_network);
        spec.task.container.reads_api = sent.container.reads_api;
        if HostAccess::from_labels(&spec.labels) != HostAccess::from_labels(&before.labels) {
            spec.task.container.host_access = sent.container.host_access;
        }
    }
}

/// The registry of a service's image.
fn registry(spec: &ServiceSpec) -> Option<String> {
    let image = spec.task.image.parse::<Reference>().ok();
    image.map(|image| image.registry().to_owned())
}

/// `POST /services/create`.
pub(super) async fn create(
    State(node_api): State<Shared>,
    access: Access,
    headers: HeaderMap,
    body: Body,
) -> Result<(StatusCode, Json<api::ServiceCreated>), ApiError> {
    let sent = body.value()?;
    let random = node_api.fresh_id();
    let spec = read(&node_api, |store| {
        let mut sent = sent;
        keys::normalize_case::<api::ServiceSpec>(&mut sent);
        if sent.get("Name").is_none_or(|name| name.is_null() || name == "") {
            sent["Name"] =
                names::generate(random, |name| store.services.named(name).is_some()).into();
        }
        let mut spec = service_spec(store, sent)?;
        authorize(&mut spec, &headers, None)?;
        Ok::<_, ApiError>(spec)
    })??;
    let id = ServiceId::from_bits(node_api.fresh_id());
    let outcome =
        access.propose(&node_api, Command::CreateService { id, spec: Box::new(spec) }).await?;
    let mut held = held_ports::ask(&node_api, id).await;
    held.extend(standing_warnings(&node_api, id, &[]));
    let created = api::ServiceCreated { id: id.to_string(), warnings: warnings(outcome, held) };
    Ok((StatusCode::CREATED, Json(created)))
}

/// `POST /services/{id}/update`.
pub(super) async fn update(
    State(node_api): State<Shared>,
    access: Access,
    Path(id): Path<String>,
    params: Params,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<serde_json::Value>, ApiError> {
    let version = params.version("service")?;
    let version = Revision::new(version).map_err(|err| ApiError::bad_request(err.to_string()))?;
    let rollback = match params.text("rollback") {
        "" | "none" => false,
        "previous" => true,
        other => {
            return Err(ApiError::bad_request(format!("unrecognized rollback option {other}")));
        }
    };
    let from_previous = match params.text("registryAuthFrom") {
        "" | "spec" => false,
        "previous-spec" => true,
        _ => return Err(ApiError::bad_request("unsupported registryAuthFrom value")),
    };
    // With `rollback` the body is ignored.
    let sent = if rollback { None } else { Some(body.value()?) };
    let (id, before, restricted, enforced, joined, command) = read(&node_api, |store| {
        let service = find::service(store, &id)?;
        access.check_service(service)?;
        let id = service.id;
        let command = match sent {
            None => Command::RollBackService { id, version },
            Some(sent) => {
                let mut spec = service_spec(store, sent)?;
                refuse_name_or_mode_change(&spec, &service.spec)?;
                let before = match &service.previous_spec {
                    previous if from_previous => previous.as_deref(),
                    _ => Some(&service.spec),
                };
                // The stored credentials may be an admin's, with access to other repositories too.
                let before = before.filter(|it| access.is_admin() || share_repository(it, &spec));
                keep_tasks(&mut spec, &service.spec);
                volumes::inherit(&mut spec, &service.spec);
                authorize(&mut spec, &headers, before)?;
                Command::UpdateService { id, version, spec: Box::new(spec) }
            }
        };
        let joined = Vec::from_iter(service.spec.networks.iter().map(|it| it.network));
        let (restricted, enforced) =
            (places::restricted(service), enforced_directions(store, service));
        Ok::<_, ApiError>((id, service.ports.clone(), restricted, enforced, joined, command))
    })??;
    let known = standing_warnings(&node_api, id, &joined);
    let outcome = access.propose(&node_api, command).await?;
    // The update is committed, so a store that cannot be read only means no warnings.
    let updated = read(&node_api, |store| {
        let now = store.services.get(&id)?;
        let opened = policy::of_update(store, now, &enforced);
        Some((now.ports != before, places::widened(&restricted, now), opened))
    });
    let (has_other_ports, widened, opened) = updated.ok().flatten().unwrap_or_default();
    let mut held = Vec::from_iter(widened.into_iter().chain(opened));
    if has_other_ports {
        held.extend(held_ports::ask(&node_api, id).await);
    }
    let now = standing_warnings(&node_api, id, &joined);
    held.extend(now.into_iter().filter(|said| !known.contains(said)));
    Ok(Json(serde_json::json!({ "Warnings": warnings(outcome, held) })))
}

/// `DELETE /services/{id}`.
pub(super) async fn remove(
    State(node_api): State<Shared>,
    access: Access,
    Path(id): Path<String>,
) -> Result<(), ApiError> {
    let id = read(&node_api, |store| find::service(store, &id).map(|service| service.id))??;
    access.propose(&node_api, Command::RemoveService { id }).await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use mesh_control::store::Store;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_service_of_an_older_release_is_scaled_without_new_tasks() {
        let made = |replicas: u64, variable: &str| {
            let container = json!({
                "Image": "host", "Args": ["true"], "Env": [variable], "Mounts": null,
                "Labels": {"mesh.runtime": "process"},
            });
            let sent = json!({
                "Name": "web", "TaskTemplate": {"ContainerSpec": container},
                "Mode": {"Replicated": {"Replicas": replicas}},
            });
            service_spec(&Store::default(), sent).unwrap()
        };
        let mut before = made(1, "A={{.Task.Slot}}");
        before.task.container.templates = false;
        let updated = |mut spec: ServiceSpec| {
            keep_tasks(&mut spec, &before);
            spec.task
        };
        assert_eq!(updated(made(3, "A={{.Task.Slot}}")), before.task);
        assert!(updated(made(3, "B={{.Task.Slot}}")).container.templates);
    }

    #[test]
    fn removing_only_the_label_ends_a_privilege() {
        let made = |labels: serde_json::Value| {
            let sent = json!({
                "Name": "web", "Labels": labels, "Mode": {"Replicated": {}},
                "TaskTemplate": {"ContainerSpec": {"Image": "nginx"}},
            });
            service_spec(&Store::default(), sent).unwrap()
        };
        let mut spec = made(json!({}));
        keep_tasks(&mut spec, &made(json!({"mesh.privileged": "true"})));
        assert!(spec.task.container.host_access.is_default());
    }

    #[test]
    fn the_label_alone_gives_and_takes_the_read_only_socket() {
        let made = |labels: serde_json::Value| {
            let sent = json!({
                "Name": "web", "Labels": labels, "Mode": {"Replicated": {}},
                "TaskTemplate": {"ContainerSpec": {"Image": "nginx"}},
            });
            service_spec(&Store::default(), sent)
        };
        let with = made(json!({"mesh.api": "read"})).unwrap();
        let without = made(json!({})).unwrap();
        for (sent, before, reads) in [(&with, &without, true), (&without, &with, false)] {
            let mut spec = sent.clone();
            keep_tasks(&mut spec, before);
            assert_eq!(spec.task.container.reads_api, reads);
        }
        assert!(made(json!({"mesh.api": "write"})).unwrap_err().message.contains("use `read`"));
    }

    #[test]
    fn another_spelling_of_the_image_keeps_the_tasks() {
        let made = |image: &str| {
            let sent = json!({
                "Name": "web", "TaskTemplate": {"ContainerSpec": {"Image": image}},
                "Mode": {"Replicated": {}},
            });
            service_spec(&Store::default(), sent).unwrap()
        };
        let before = made("docker.io/library/busybox");
        for (image, kept) in [("busybox:latest", true), ("busybox:1", false), ("a/busybox", false)]
        {
            let mut spec = made(image);
            keep_tasks(&mut spec, &before);
            assert_eq!(spec.task == before.task, kept, "{image}");
        }
    }
}
