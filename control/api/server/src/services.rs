//! `/services`.

use axum::{
    Json,
    extract::{Path, State},
    http::{HeaderMap, StatusCode},
    response::Response,
};
use mesh_api as api;
use mesh_control::{
    access::volumes,
    command::{Command, Outcome},
    leader::{departure_warning, stop_first_warning},
    model::{CanaryDecision, Promotion, Service},
    policy::enforced_directions,
    store::Store,
    warnings::{discovery, hostnames, ignored_labels, overlaps, policy},
};
use mesh_image::Reference;
use mesh_types::{NetworkId, Revision, ServiceId, host_access::HostAccess, spec::ServiceSpec};
use serde_json::{Value, json};

use super::{
    access::{Access, images::share_repository, redact},
    balancing::advice,
    convert::{self, bindings, spec::service_spec},
    error::ApiError,
    find, held_ports, json_case, long_list, pinned, random_names,
    request::{Body, Filters, Params, is_from_meshctl, typed},
    service_login::{authorize, login_source},
    shared::{Shared, read},
    shared_images,
};

/// `GET /services`.
pub(super) async fn list(
    State(node_api): State<Shared>,
    access: Access,
    params: Params,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let filters = params.filters(&["id", "name", "label", "mode", "runtime"])?;
    filters.only("mode", &["replicated", "global", "replicated-job", "global-job"])?;
    let (defaults, status) = (params.flag("insertDefaults"), params.flag("status"));

    let select = |store: &Store| -> Result<Vec<_>, ApiError> {
        let services = store.services.values().filter(|service| matches(&filters, service));
        Ok(services.map(|service| (service.id, service.meta.version)).collect())
    };

    long_list::respond(&node_api, select, |store, id| {
        let service = redact::service(&access, store, store.services.get(&id)?, defaults, status);
        Some(for_client(service, &headers))
    })
}

/// Fills in the restart condition, except for `meshctl`, which compares specs with its stack files.
fn for_client(mut service: api::Service, headers: &HeaderMap) -> api::Service {
    if !is_from_meshctl(headers) {
        convert::service::fill_in_condition(&mut service.spec);
    }
    service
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
    headers: HeaderMap,
) -> Result<Json<api::InspectedService>, ApiError> {
    let defaults = params.flag("insertDefaults");
    read(&node_api, |store| {
        let service = find::service(store, &id)?;

        // The reason may quote a task's error.
        let is_shown = access.sees_all_of(store, service.id);
        let reason =
            service.update_failure().map(|why| if is_shown { why } else { redact::HIDDEN });

        let mut inspected = api::InspectedService::default();
        inspected.service =
            for_client(redact::service(&access, store, service, defaults, false), &headers);
        inspected.failed_update = reason.map(str::to_owned);
        Ok(Json(inspected))
    })?
}

/// The current warnings about a service's spec. The list is empty if the store cannot be read.
///
/// `joined` lists the networks that the service was on before this request. Overlapping subnets are
/// not reported again for those networks.
fn standing_warnings(node_api: &Shared, id: ServiceId, joined: &[NetworkId]) -> Vec<String> {
    let found = read(node_api, |store| {
        let service = store.services.get(&id)?;
        let ineffective = convert::spec::without_effect(&service.spec);
        let overlaps = overlaps::of_service(store, service, joined);
        let ignored = ignored_labels::of_service(store, service);
        let ignored = ignored.map(|text| format!("service {}: {text}", service.spec.name));
        let ignored = Vec::from_iter(ignored);
        let policy = policy::of_service(store, service);
        let discovery = discovery::of(&service.spec).collect();
        let hostname = Vec::from_iter(hostnames::of_service(service));
        let balancing = advice::warnings(store, service);

        Some([balancing, overlaps, ineffective, ignored, policy, discovery, hostname].concat())
    });
    found.ok().flatten().unwrap_or_default()
}

/// Says so if the service's next tasks start without their data.
fn data_warning(node_api: &Shared, id: ServiceId) -> Option<String> {
    read(node_api, |store| departure_warning(store, store.services.get(&id)?)).ok().flatten()
}

fn warnings(outcome: Outcome, extra: Vec<String>) -> Option<Vec<String>> {
    let from_store =
        if let Outcome::Warnings(from_store) = outcome { from_store } else { Vec::new() };
    let all: Vec<String> = from_store.into_iter().chain(extra).collect();
    (!all.is_empty()).then_some(all)
}

/// Tells `meshctl` what its request writes, so that it can wait for exactly that. Any read after
/// the write may already show another update. Other clients get only Docker's fields.
fn receipt(
    headers: &HeaderMap,
    id: ServiceId,
    replaced: Option<&ServiceSpec>,
    written: Option<&ServiceSpec>,
) -> Value {
    if !is_from_meshctl(headers) {
        return json!({});
    }

    json!({
        "ID": id.to_string(),
        "PreviousSpec": replaced.map(convert::service::raw_spec),
        "Spec": written.map(convert::service::raw_spec),
    })
}

/// Refuses a change of the name or the mode, with Docker's status and message.
fn refuse_name_or_mode_change(spec: &ServiceSpec, before: &ServiceSpec) -> Result<(), ApiError> {
    let kind = |spec: &ServiceSpec| std::mem::discriminant(&spec.mode);
    let reason = if spec.name != before.name {
        "renaming services is not supported"
    } else if kind(spec) != kind(before) {
        "service mode change is not allowed"
    } else {
        return Ok(());
    };
    let message = format!("rpc error: code = Unimplemented desc = {reason}");
    Err(ApiError::new(StatusCode::NOT_IMPLEMENTED, message))
}

/// Keeps the stored task spec if the client sent an unchanged `TaskTemplate`.
///
/// The stored task spec may differ from what the same template converts to now. Without this
/// function, merely scaling such a service would replace its running tasks.
fn preserve_task_spec(spec: &mut ServiceSpec, before: &ServiceSpec) {
    // Keep the stored image name if the new one differs only in spelling. The Docker CLI adds
    // `:latest` to the name that it sends back, and drops `docker.io/library/`.
    let image = |spec: &ServiceSpec| spec.task.image.parse::<Reference>().ok();
    if spec.task.image.strip_suffix(":latest") == Some(&before.task.image)
        || image(before).is_some_and(|old| image(spec) == Some(old))
    {
        spec.task.image.clone_from(&before.task.image);
    }
    let template = |spec| {
        let mut raw = convert::service::raw_spec(spec);
        convert::service::fill_in_condition(&mut raw);
        Some(typed::<api::ServiceSpec>(raw).ok()?.task_template)
    };
    if template(before).is_some_and(|old| template(spec) == Some(old)) {
        let input = std::mem::replace(&mut spec.task, before.task.clone());
        // The old task spec was just restored because `TaskTemplate` is unchanged. But the fields
        // below derive from other parts of the service spec, such as its ports and labels, so take
        // their new values.
        (spec.task.host_ports, spec.task.host_network) = (input.host_ports, input.host_network);
        spec.task.container.shared_image = input.container.shared_image;
        spec.task.container.reads_api = input.container.reads_api;
        if HostAccess::from_labels(&spec.labels) != HostAccess::from_labels(&before.labels) {
            spec.task.container.host_access = input.container.host_access;
        }
    }
}

/// `POST /services/create`.
pub(super) async fn create(
    State(node_api): State<Shared>,
    access: Access,
    headers: HeaderMap,
    body: Body,
) -> Result<(StatusCode, Json<Value>), ApiError> {
    let mut input = body.value()?;
    let imported = shared_images::use_imported(&node_api, &headers, &mut input).await;
    let random = node_api.fresh_id();
    let spec = read(&node_api, |store| {
        json_case::normalize_case::<api::ServiceSpec>(&mut input);
        if input.get("Name").is_none_or(|name| name.is_null() || name == "") {
            input["Name"] =
                random_names::generate(random, |name| store.services.named(name).is_some()).into();
        }
        let mut spec = service_spec(store, input)?;
        authorize(&mut spec, &headers, None)?;
        Ok::<_, ApiError>(spec)
    })??;
    let id = ServiceId::from_bits(node_api.fresh_id());
    let mut response = receipt(&headers, id, None, Some(&spec));
    let outcome =
        access.propose(&node_api, Command::CreateService { id, spec: Box::new(spec) }).await?;
    // This comes before any wait, because the home changes once a task runs elsewhere.
    let mut extra = Vec::from_iter(data_warning(&node_api, id));
    extra.extend(held_ports::query_warnings(&node_api, id).await);
    extra.extend(standing_warnings(&node_api, id, &[]));
    extra.extend(imported);
    extra.extend(shared_images::unshared_build(&node_api, id));

    response["ID"] = json!(id.to_string());
    response["Warnings"] = json!(warnings(outcome, extra));
    Ok((StatusCode::CREATED, Json(response)))
}

/// `POST /services/{id}/update`.
pub(super) async fn update(
    State(node_api): State<Shared>,
    access: Access,
    Path(id): Path<String>,
    params: Params,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<Value>, ApiError> {
    let version = params.version("service")?;
    let version = Revision::new(version).map_err(|err| ApiError::bad_request(err.to_string()))?;
    let rollback = match params.text("rollback") {
        "" | "none" => false,
        "previous" => true,
        other => {
            return Err(ApiError::bad_request(format!("unrecognized rollback option {other}")));
        }
    };
    let login_of: fn(&Service) -> Option<&ServiceSpec> = match params.text("registryAuthFrom") {
        "" | "spec" => |service| Some(&service.spec),
        "previous-spec" => |service| service.previous_spec.as_deref(),
        "none" => |_| None,
        _ => return Err(ApiError::bad_request("unsupported registryAuthFrom value")),
    };
    // With `rollback` the body is ignored.
    let mut input = if rollback { None } else { Some(body.value()?) };
    if let Some(input) = &mut input {
        shared_images::keep_unless_released(&node_api, &access, &id, &headers, input).await?;
    }
    let mut still_pinned = None;
    let mut dropped_canary = None;
    let mut kept_login = None;
    let (id, before, enforced, joined, command) = read(&node_api, |store| {
        let service = find::service(store, &id)?;
        access.check_service(service)?;
        let id = service.id;
        let command = match input {
            None => Command::RollBackService { id, version },
            Some(mut input) => {
                still_pinned = pinned::carry_over(&mut input, &service.spec);
                let mut spec = service_spec(store, input)?;
                refuse_name_or_mode_change(&spec, &service.spec)?;
                let before = login_of(service).map(|before| login_source(service, before, &spec));
                // When a non-admin changes the image's repository, drop the stored registry
                // credentials. They may belong to an admin, and give access to repositories that
                // the caller must not pull from.
                let before = before.filter(|it| access.is_admin() || share_repository(it, &spec));
                preserve_task_spec(&mut spec, &service.spec);
                volumes::inherit(&mut spec, &service.spec);
                kept_login = authorize(&mut spec, &headers, before)?;
                dropped_canary = service.dropped_canary_warning(&spec);
                Command::UpdateService { id, version, spec: Box::new(spec) }
            }
        };
        let joined = Vec::from_iter(service.spec.networks.iter().map(|it| it.network));
        let enforced = enforced_directions(store, service);
        Ok::<_, ApiError>((id, service.clone(), enforced, joined, command))
    })??;

    let written = match &command {
        Command::UpdateService { spec, .. } => Some(&**spec),
        _ => before.previous_spec.as_deref(),
    };
    let mut response = receipt(&headers, id, Some(&before.spec), written);

    let known = standing_warnings(&node_api, id, &joined);
    let outcome = access.propose(&node_api, command).await?;
    // The update is committed, so the request must succeed. If the store cannot be read, only the
    // warnings are omitted.
    let updated = read(&node_api, |store| {
        let current = store.services.get(&id)?;
        let opened = policy::of_change(store, &before, current, &enforced);
        let has_other_ports =
            current.ports != before.ports || current.bindings() != before.bindings();
        Some((has_other_ports, bindings::widened(&before, current), opened))
    });
    let (has_other_ports, widened, opened) = updated.ok().flatten().unwrap_or_default();
    let mut extra = Vec::from_iter(widened.into_iter().chain(opened).chain(still_pinned));
    extra.extend(dropped_canary);
    extra.extend(kept_login);
    extra.extend(data_warning(&node_api, id));
    if has_other_ports {
        extra.extend(held_ports::query_warnings(&node_api, id).await);
    }
    // Docker's CLI would wait for the promotion without a word.
    let has_canary = read(&node_api, |store| store.services.get(&id)?.canary).ok().flatten();
    extra.extend(has_canary.filter(|_| !is_from_meshctl(&headers)).map(|_| {
        format!(
            "the update runs as a canary (label mesh.canary): see `meshctl service canary {}`",
            before.spec.name
        )
    }));
    let order = read(&node_api, |store| stop_first_warning(store, store.services.get(&id)?));
    extra.extend(order.ok().flatten());
    // meshctl says this when it resolves the tag, since it sends no update that changes nothing.
    if !is_from_meshctl(&headers) {
        let hidden = read(&node_api, |store| {
            shared_images::hidden_releases(store, store.services.get(&id)?)
        });
        if let Ok(Some(hidden)) = hidden {
            extra.push(shared_images::unshared_build(&node_api, id).unwrap_or(hidden));
        }
    }
    let current = standing_warnings(&node_api, id, &joined);
    extra.extend(current.into_iter().filter(|warning| !known.contains(warning)));

    response["Warnings"] = json!(warnings(outcome, extra));
    Ok(Json(response))
}

/// `POST /mesh/service/{id}/promote[?at-once=true][&version=N]`.
pub(super) async fn promote(
    State(node_api): State<Shared>,
    access: Access,
    Path(id): Path<String>,
    params: Params,
) -> Result<(), ApiError> {
    let (id, mut version) =
        read(&node_api, |store| find::service(store, &id).map(|it| (it.id, it.meta.version)))??;
    if !params.text("version").is_empty() {
        let index = params.version("service")?;
        version = Revision::new(index).map_err(|err| ApiError::bad_request(err.to_string()))?;
    }

    let promotion = if params.flag("at-once") { Promotion::AtOnce } else { Promotion::Rolling };
    let decision = CanaryDecision::Promote(promotion);
    access.propose(&node_api, Command::DecideCanary { id, version, decision }).await.map(drop)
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
    use super::*;

    #[test]
    fn a_stored_service_is_scaled_without_new_tasks() {
        let spec_with = |replicas: u64, variable: &str| {
            let container = json!({
                "Image": "host", "Args": ["true"], "Env": [variable], "Mounts": null,
                "Labels": {"mesh.runtime": "process"},
            });
            let input = json!({
                "Name": "web", "TaskTemplate": {"ContainerSpec": container},
                "Mode": {"Replicated": {"Replicas": replicas}},
            });
            service_spec(&Store::default(), input).unwrap()
        };
        let mut before = spec_with(1, "A={{.Task.Slot}}");
        before.task.container.templates = false;
        let updated = |mut spec: ServiceSpec| {
            preserve_task_spec(&mut spec, &before);
            spec.task
        };
        assert_eq!(updated(spec_with(3, "A={{.Task.Slot}}")), before.task);
        assert!(updated(spec_with(3, "B={{.Task.Slot}}")).container.templates);

        // The warning about plain templates advises `service update --force`.
        let mut forced = convert::service::raw_spec(&before);
        forced["TaskTemplate"]["ForceUpdate"] = json!(1);
        assert!(updated(service_spec(&Store::default(), forced).unwrap()).container.templates);
    }

    #[test]
    fn removing_only_the_label_ends_a_privilege() {
        let spec_with = |labels: Value| {
            let input = json!({
                "Name": "web", "Labels": labels, "Mode": {"Replicated": {}},
                "TaskTemplate": {"ContainerSpec": {"Image": "nginx"}},
            });
            service_spec(&Store::default(), input).unwrap()
        };
        let mut spec = spec_with(json!({}));
        preserve_task_spec(&mut spec, &spec_with(json!({"mesh.privileged": "true"})));
        assert!(spec.task.container.host_access.is_default());
    }

    #[test]
    fn the_label_alone_gives_and_takes_the_read_only_socket() {
        let spec_with = |labels: Value| {
            let input = json!({
                "Name": "web", "Labels": labels, "Mode": {"Replicated": {}},
                "TaskTemplate": {"ContainerSpec": {"Image": "nginx"}},
            });
            service_spec(&Store::default(), input)
        };
        let with = spec_with(json!({"mesh.api": "read"})).unwrap();
        let without = spec_with(json!({})).unwrap();
        for (input, before, reads) in [(&with, &without, true), (&without, &with, false)] {
            let mut spec = input.clone();
            preserve_task_spec(&mut spec, before);
            assert_eq!(spec.task.container.reads_api, reads);
        }
        assert!(
            spec_with(json!({"mesh.api": "write"})).unwrap_err().message.contains("use `read`")
        );
    }

    #[test]
    fn another_spelling_of_the_image_keeps_the_tasks() {
        let spec_with = |image: &str| {
            let input = json!({
                "Name": "web", "TaskTemplate": {"ContainerSpec": {"Image": image}},
                "Mode": {"Replicated": {}},
            });
            service_spec(&Store::default(), input).unwrap()
        };
        let before = spec_with("docker.io/library/busybox");
        for (image, is_preserved) in
            [("busybox:latest", true), ("busybox:1", false), ("a/busybox", false)]
        {
            let mut spec = spec_with(image);
            preserve_task_spec(&mut spec, &before);
            assert_eq!(spec.task == before.task, is_preserved, "{image}");
        }
    }
}
