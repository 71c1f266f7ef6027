//! The table of all API routes, with each route's role, requirements and body limit. The router is
//! built from this table.

use std::sync::Arc;

use axum::{
    Router,
    extract::{Request, State},
    handler::Handler,
    middleware::{self, Next},
    response::{IntoResponse as _, Response},
    routing::{MethodFilter, MethodRouter, on},
};
use mesh_api::BODY_BYTES_MAX;
use mesh_control::model::UserRole;

pub use super::rule::{Needs, Rule};
use super::{
    access::Access,
    attachments, audit, autolock, backup,
    balancing::outcomes,
    bench, containers, counters, distribution, doctor, dry_run,
    error::ApiError,
    events, images, join_tokens, key_rotation, login, logs, metrics, networks, nodes, paths,
    readers::{Class, Readers},
    rebalance,
    request::BodyLimit,
    secrets, services,
    shared::{Shared, read},
    shared_images, status, swarm, system, task_exec, task_sockets, task_stats, tasks, trace,
    unsupported, usage, users, volume_copies, volumes, warnings,
};

struct Row {
    rule: Rule,
    handler: MethodRouter<Shared>,
}

/// The limit for JSON bodies. Routes without a JSON body have the limit 0.
const JSON: usize = BODY_BYTES_MAX;

fn row<T: 'static>(
    (method, filter): (&'static str, MethodFilter),
    path: &'static str,
    role: UserRole,
    (needs, body): (Needs, usize),
    handler: impl Handler<T, Shared>,
) -> Row {
    let rule = Rule { method, path, role, needs, body };
    Row { rule, handler: on(filter, handler) }
}

fn table() -> Vec<Row> {
    use Needs::{Manager, Nothing, Store};
    use UserRole::{Admin, Deployer, Viewer};
    const GET: (&str, MethodFilter) = ("GET", MethodFilter::GET);
    const POST: (&str, MethodFilter) = ("POST", MethodFilter::POST);
    const PUT: (&str, MethodFilter) = ("PUT", MethodFilter::PUT);
    const DELETE: (&str, MethodFilter) = ("DELETE", MethodFilter::DELETE);
    vec![
        row(GET, "/_ping", Viewer, (Nothing, 0), system::ping),
        row(GET, "/version", Viewer, (Nothing, 0), system::version),
        row(GET, "/info", Viewer, (Nothing, 0), system::info),
        // Events come from this manager's own history, which needs no quorum.
        row(GET, "/events", Viewer, (Nothing, 0), events::stream),
        row(GET, "/system/df", Admin, (Nothing, 0), usage::disk),
        row(GET, "/distribution/{*image}", Deployer, (Nothing, 0), distribution::inspect),
        row(POST, "/auth", Admin, (Nothing, JSON), images::login),
        row(GET, "/images/json", Admin, (Nothing, 0), images::list),
        row(POST, "/images/create", Admin, (Nothing, 0), images::create),
        row(POST, "/images/prune", Admin, (Nothing, 0), images::prune),
        row(GET, "/images/get", Admin, (Nothing, 0), images::get),
        row(GET, "/images/search", Admin, (Nothing, 0), unsupported::refuse),
        // The body limit does not apply: the handler streams an archive of any size.
        row(POST, "/images/load", Admin, (Nothing, 0), images::load),
        row(GET, "/images/{*image}", Admin, (Nothing, 0), images::read),
        row(POST, "/images/{*image}", Admin, (Nothing, 0), images::change),
        row(DELETE, "/images/{*image}", Admin, (Nothing, 0), images::remove),
        row(POST, "/build/prune", Admin, (Nothing, 0), images::build::prune),
        row(POST, "/build", Admin, (Nothing, 0), images::build::build),
        row(POST, "/build/cancel", Admin, (Nothing, 0), unsupported::refuse),
        row(POST, "/session", Admin, (Nothing, 0), images::session::open),
        row(POST, "/grpc", Admin, (Nothing, 0), images::buildkit::open),
        row(POST, "/swarm/init", Admin, (Nothing, JSON), swarm::init),
        row(POST, "/swarm/join", Admin, (Nothing, JSON), swarm::join),
        row(POST, "/swarm/leave", Admin, (Nothing, 0), swarm::leave),
        row(GET, "/swarm", Viewer, (Manager, 0), swarm::inspect),
        row(POST, "/swarm/update", Admin, (Manager, JSON), swarm::update),
        row(GET, "/swarm/unlockkey", Admin, (Manager, 0), autolock::key),
        row(POST, "/swarm/unlock", Admin, (Nothing, JSON), autolock::unlock),
        row(GET, "/nodes", Viewer, (Manager, 0), nodes::list),
        row(GET, "/nodes/{id}", Viewer, (Manager, 0), nodes::inspect),
        row(DELETE, "/nodes/{id}", Admin, (Manager, 0), nodes::remove),
        row(POST, "/nodes/{id}/update", Admin, (Manager, JSON), nodes::update),
        // These routes do not require a manager, because every node has local networks. A request
        // for a local network needs no quorum.
        row(GET, "/networks", Viewer, (Store, 0), networks::list),
        row(POST, "/networks/create", Deployer, (Nothing, JSON), networks::create),
        row(POST, "/networks/prune", Admin, (Store, 0), networks::prune),
        row(GET, "/networks/{id}", Viewer, (Nothing, 0), networks::inspect),
        row(POST, "/networks/{id}/connect", Admin, (Nothing, JSON), networks::connect),
        row(POST, "/networks/{id}/disconnect", Admin, (Nothing, JSON), networks::disconnect),
        row(DELETE, "/networks/{id}", Deployer, (Nothing, 0), networks::remove),
        row(GET, "/services", Viewer, (Manager, 0), services::list),
        row(POST, "/services/create", Deployer, (Manager, JSON), services::create),
        row(GET, "/services/{id}", Viewer, (Manager, 0), services::inspect),
        row(DELETE, "/services/{id}", Deployer, (Manager, 0), services::remove),
        row(POST, "/services/{id}/update", Deployer, (Manager, JSON), services::update),
        row(GET, "/services/{id}/logs", Deployer, (Manager, 0), logs::service),
        row(GET, "/secrets", Deployer, (Manager, 0), secrets::list),
        row(POST, "/secrets/create", Deployer, (Manager, JSON), secrets::create),
        row(GET, "/secrets/{id}", Deployer, (Manager, 0), secrets::inspect),
        row(DELETE, "/secrets/{id}", Deployer, (Manager, 0), secrets::remove),
        row(POST, "/secrets/{id}/update", Deployer, (Manager, JSON), secrets::update),
        row(GET, "/configs", Deployer, (Manager, 0), secrets::list),
        row(POST, "/configs/create", Deployer, (Manager, JSON), secrets::create),
        row(GET, "/configs/{id}", Deployer, (Manager, 0), secrets::inspect),
        row(DELETE, "/configs/{id}", Deployer, (Manager, 0), secrets::remove),
        row(POST, "/configs/{id}/update", Deployer, (Manager, JSON), secrets::update),
        row(GET, "/tasks", Viewer, (Manager, 0), tasks::list),
        row(GET, "/tasks/{id}", Viewer, (Manager, 0), tasks::inspect),
        row(GET, "/tasks/{id}/logs", Deployer, (Manager, 0), logs::task),
        // Each node lists its own containers, so this route needs no manager.
        row(GET, "/containers/json", Admin, (Nothing, 0), containers::list),
        row(POST, "/containers/create", Admin, (Nothing, JSON), containers::create),
        row(GET, "/containers/{id}/json", Admin, (Nothing, 0), containers::inspect),
        row(GET, "/containers/{id}/logs", Admin, (Nothing, 0), containers::logs),
        row(POST, "/containers/{id}/exec", Admin, (Nothing, JSON), containers::create_exec),
        row(POST, "/containers/prune", Admin, (Nothing, 0), containers::prune),
        row(DELETE, "/containers/{id}", Admin, (Nothing, 0), containers::remove),
        row(POST, "/containers/{id}/attach", Admin, (Nothing, 0), containers::attach),
        row(POST, "/containers/{id}/resize", Admin, (Nothing, 0), containers::resize),
        row(POST, "/containers/{id}/wait", Admin, (Nothing, 0), containers::wait),
        row(POST, "/containers/{id}/start", Admin, (Nothing, 0), containers::start),
        row(POST, "/containers/{id}/stop", Admin, (Nothing, 0), containers::stop),
        row(POST, "/containers/{id}/restart", Admin, (Nothing, 0), containers::restart),
        row(POST, "/containers/{id}/kill", Admin, (Nothing, 0), containers::kill),
        row(GET, "/containers/{id}/top", Admin, (Nothing, 0), containers::top),
        row(GET, "/containers/{id}/stats", Admin, (Nothing, 0), containers::stats),
        row(POST, "/containers/{id}/rename", Admin, (Nothing, 0), containers::rename),
        row(POST, "/containers/{id}/pause", Admin, (Nothing, 0), containers::set_paused::<true>),
        row(POST, "/containers/{id}/unpause", Admin, (Nothing, 0), containers::set_paused::<false>),
        row(POST, "/containers/{id}/update", Admin, (Nothing, JSON), containers::update),
        row(GET, "/containers/{id}/archive", Admin, (Nothing, 0), containers::files::read),
        row(PUT, "/containers/{id}/archive", Admin, (Nothing, 0), containers::files::write),
        row(GET, "/containers/{id}/changes", Admin, (Nothing, 0), containers::files::changes),
        row(GET, "/containers/{id}/export", Admin, (Nothing, 0), containers::files::export),
        row(
            GET,
            "/containers/{id}/attach/ws",
            Admin,
            (Nothing, 0),
            unsupported::refuse_for_container,
        ),
        row(GET, "/containers/{id}/checkpoints", Admin, (Nothing, 0), unsupported::refuse),
        row(POST, "/containers/{id}/checkpoints", Admin, (Nothing, 0), unsupported::refuse),
        row(
            DELETE,
            "/containers/{id}/checkpoints/{name}",
            Admin,
            (Nothing, 0),
            unsupported::refuse,
        ),
        row(POST, "/commit", Admin, (Nothing, JSON), containers::commit),
        row(GET, "/exec/{id}/json", Admin, (Nothing, 0), containers::inspect_exec),
        row(POST, "/exec/{id}/start", Admin, (Nothing, JSON), containers::start_exec),
        row(POST, "/exec/{id}/resize", Admin, (Nothing, 0), containers::resize_exec),
        row(GET, "/volumes", Admin, (Nothing, 0), volumes::list),
        row(POST, "/volumes/create", Admin, (Nothing, JSON), volumes::create),
        row(POST, "/volumes/prune", Admin, (Nothing, 0), volumes::prune),
        row(GET, "/volumes/{name}", Admin, (Nothing, 0), volumes::inspect),
        row(DELETE, "/volumes/{name}", Admin, (Nothing, 0), volumes::remove),
        row(PUT, "/volumes/{name}", Admin, (Nothing, JSON), volumes::update),
        row(GET, "/plugins", Admin, (Nothing, 0), unsupported::list_plugins),
        row(GET, "/plugins/{*name}", Admin, (Nothing, 0), unsupported::inspect_plugin),
        row(POST, "/plugins/{*name}", Admin, (Nothing, 0), unsupported::refuse),
        row(DELETE, "/plugins/{*name}", Admin, (Nothing, 0), unsupported::refuse),
        row(GET, "/metrics", Viewer, (Nothing, 0), metrics::scrape),
        row(GET, "/mesh/status", Viewer, (Nothing, 0), status::status),
        row(GET, "/mesh/addresses", Viewer, (Manager, 0), status::addresses),
        row(GET, "/mesh/swarm/level", Viewer, (Manager, 0), swarm::level),
        row(GET, "/mesh/warnings", Viewer, (Nothing, 0), warnings::list),
        row(GET, "/mesh/service/{id}/why", Viewer, (Manager, 0), warnings::why),
        row(POST, "/mesh/service/{id}/rebalance", Deployer, (Manager, 0), rebalance::start_one),
        row(GET, "/mesh/rebalance", Viewer, (Manager, 0), rebalance::list),
        row(POST, "/mesh/rebalance", Deployer, (Manager, 0), rebalance::start_all),
        row(GET, "/mesh/join-tokens", Admin, (Manager, 0), join_tokens::list),
        row(POST, "/mesh/join-tokens", Admin, (Manager, JSON), join_tokens::create),
        row(DELETE, "/mesh/join-tokens/{id}", Admin, (Manager, 0), join_tokens::revoke),
        row(GET, "/mesh/images/shared", Admin, (Manager, 0), shared_images::list),
        row(POST, "/mesh/images/share", Admin, (Manager, 0), shared_images::share),
        row(POST, "/mesh/images/unshare", Admin, (Manager, 0), shared_images::unshare),
        row(POST, "/mesh/networks/check", Admin, (Manager, JSON), dry_run::network),
        row(POST, "/mesh/services/check", Admin, (Manager, JSON), dry_run::service),
        row(GET, "/mesh/node/stats", Viewer, (Nothing, 0), status::stats),
        row(POST, "/mesh/node/{id}/confirm-off", Admin, (Manager, 0), nodes::confirm_off),
        row(GET, "/mesh/service/{id}/lb", Viewer, (Manager, 0), super::balancing::show),
        row(GET, "/mesh/service/{id}/outcomes", Viewer, (Manager, 0), outcomes::show),
        row(POST, "/mesh/service/{id}/promote", Deployer, (Manager, 0), services::promote),
        row(GET, "/mesh/counters", Viewer, (Manager, 0), counters::list),
        row(GET, "/mesh/flows", Viewer, (Manager, 0), super::flows::list),
        row(GET, "/mesh/flows/follow", Viewer, (Manager, 0), super::flows::follow::stream),
        row(GET, "/mesh/policy", Viewer, (Manager, 0), super::policy::list),
        row(GET, "/mesh/policy/check", Viewer, (Manager, 0), super::policy::check),
        row(GET, "/mesh/policy/suggest", Viewer, (Manager, 0), super::policy::suggest),
        row(GET, "/mesh/volume/{name}/nodes", Deployer, (Manager, 0), volumes::nodes),
        row(GET, "/mesh/volumes", Admin, (Manager, 0), volume_copies::list),
        row(POST, "/mesh/volume/{name}/use", Admin, (Manager, JSON), volume_copies::choose),
        row(POST, "/mesh/volume/{name}/move", Admin, (Manager, JSON), volume_copies::relocate),
        // Any node can back up and restore its own volumes. The archive may have any size.
        row(GET, "/mesh/volume/{name}/archive", Admin, (Nothing, 0), volume_copies::backup),
        row(PUT, "/mesh/volume/{name}/archive", Admin, (Nothing, 0), volume_copies::restore),
        row(POST, "/mesh/service/{id}/homes", Admin, (Manager, JSON), volume_copies::set_homes),
        row(GET, "/mesh/task/stats", Viewer, (Manager, 0), task_stats::list),
        row(POST, "/mesh/task/{id}/exec", Deployer, (Manager, JSON), task_exec::exec),
        row(GET, "/mesh/service/{id}/forward", Deployer, (Manager, 0), task_sockets::check_forward),
        row(POST, "/mesh/service/{id}/forward", Deployer, (Manager, JSON), task_sockets::forward),
        row(POST, "/mesh/service/{id}/capture", Deployer, (Manager, JSON), task_sockets::capture),
        row(POST, "/mesh/gossip-key/rotate", Admin, (Manager, 0), key_rotation::rotate_gossip_key),
        row(GET, "/mesh/attachments", Admin, (Nothing, 0), attachments::list),
        row(POST, "/mesh/attachments", Admin, (Nothing, JSON), attachments::attach),
        row(POST, "/mesh/attachments/detach", Admin, (Nothing, JSON), attachments::detach),
        row(POST, "/mesh/attachments/check", Admin, (Nothing, JSON), attachments::check),
        row(GET, "/mesh/attachments/ready", Admin, (Nothing, 0), attachments::ready),
        // These diagnostics must work without a quorum, because they help to find out why there is
        // none.
        row(GET, "/mesh/network-paths", Viewer, (Nothing, 0), paths::list),
        row(GET, "/mesh/audit", Admin, (Nothing, 0), audit::list),
        row(GET, "/mesh/doctor", Admin, (Nothing, 0), doctor::diagnose),
        row(GET, "/mesh/trace", Admin, (Nothing, 0), trace::run),
        row(POST, "/mesh/networks/bench", Admin, (Manager, 0), bench::run),
        row(POST, "/mesh/network-keys/rotate", Admin, (Manager, 0), key_rotation::rotate_keys),
        row(GET, "/mesh/users", Admin, (Manager, 0), users::list),
        row(POST, "/mesh/users", Admin, (Manager, JSON), users::create),
        row(GET, "/mesh/users/{id}", Admin, (Manager, 0), users::inspect),
        row(DELETE, "/mesh/users/{id}", Admin, (Manager, 0), users::remove),
        row(POST, "/mesh/users/{id}/update", Admin, (Manager, JSON), users::update),
        row(POST, "/mesh/users/{id}/issue", Admin, (Manager, JSON), users::issue),
        row(GET, "/mesh/users/{id}/confinement", Admin, (Manager, 0), users::confinement),
        row(POST, "/mesh/users/{id}/confinement", Admin, (Manager, JSON), users::confine),
        row(GET, "/mesh/groups", Admin, (Manager, 0), login::admin::list_groups),
        row(POST, "/mesh/groups", Admin, (Manager, JSON), login::admin::map_group),
        row(GET, "/mesh/provider", Admin, (Manager, 0), login::admin::inspect_provider),
        row(POST, "/mesh/provider", Admin, (Manager, JSON), login::admin::set_provider),
        row(DELETE, "/mesh/provider", Admin, (Manager, 0), login::admin::remove_provider),
        row(GET, "/mesh/logins", Admin, (Manager, 0), login::admin::list_logins),
        row(DELETE, "/mesh/logins/{id}", Admin, (Manager, 0), login::admin::log_out),
        row(GET, "/mesh/self", Viewer, (Manager, 0), users::inspect_self),
        row(GET, "/mesh/self/confinement", Deployer, (Manager, 0), users::own_confinement),
        row(POST, "/mesh/self/renew", Viewer, (Manager, JSON), users::renew),
        // Backup requires `Nothing` rather than `Manager`, so that it also works without a quorum.
        // The body limit of 0 does not apply to restore, whose handler reads the body itself.
        row(GET, "/mesh/swarm/backup", Admin, (Nothing, 0), backup::create),
        row(POST, "/mesh/swarm/restore", Admin, (Nothing, 0), backup::restore),
    ]
}

/// All routes.
pub fn rules() -> impl Iterator<Item = Rule> {
    table().into_iter().map(|row| row.rule)
}

pub(super) fn router(node_api: &Shared) -> Router<Shared> {
    let unread = Arc::default();
    table().into_iter().fold(Router::new(), |router, Row { rule, handler }| {
        let state = (node_api.clone(), rule, Readers::of(rule, &unread).map(Arc::new));
        router.route(rule.path, handler.route_layer(middleware::from_fn_with_state(state, guard)))
    })
}

/// Rewrites a request that matched no route, for a second attempt.
pub(super) fn rewrite_unmatched(mut request: Request) -> Request {
    // This is the only list that Docker also serves with a final slash.
    if request.uri().path() != "/networks/" {
        return escape_slashes_in_name(request);
    }

    let query = request.uri().query().unwrap_or_default();
    if let Ok(uri) = format!("/networks?{query}").parse() {
        *request.uri_mut() = uri;
    }
    request
}

/// Escapes the slashes in an object's name, such as `a/b` in `/containers/a/b/json`. Otherwise no
/// route would match, and the client would not get the usual error for an unknown object.
fn escape_slashes_in_name(mut request: Request) -> Request {
    let (method, uri) = (request.method().as_str(), request.uri());
    let escaped = |rule: Rule| {
        let (start, rest) = rule.path.split_once('{').filter(|_| rule.method == method)?;
        let (_, end) = rest.split_once('}').filter(|(_, end)| !end.contains('{'))?;
        let name = uri.path().strip_prefix(start)?.strip_suffix(end)?;
        Some((end.len(), format!("{start}{}{end}", name.replace('/', "%2F"))))
    };
    // Several routes may match. Prefer the one with the longest fixed text after the object's name.
    // Otherwise the `/json` in `/containers/a/b/json` could be taken as part of the name.
    let escaped = rules().filter_map(escaped).max_by_key(|(length, _)| *length);
    let query = uri.query().map_or(String::new(), |query| format!("?{query}"));
    if let Some(uri) = escaped.and_then(|(_, path)| format!("{path}{query}").parse().ok()) {
        *request.uri_mut() = uri;
    }
    request
}

/// Runs the handler if the request meets its route's requirements. Both accepted and refused
/// requests are passed to the audit trail.
async fn guard(
    State((node_api, rule, readers)): State<(Shared, Rule, Option<Arc<Readers>>)>,
    mut request: Request,
    next: Next,
) -> Response {
    let mut entry = audit::Entry::begin(&node_api, rule, &mut request).await;
    let response = match check(&node_api, rule, &mut request).await {
        Ok(()) => {
            entry.admit().await;
            match readers {
                Some(readers) => {
                    let class = Class::of(&request);
                    readers.serve(class, next.run(request)).await.into_response()
                }
                None => next.run(request).await,
            }
        }
        Err(error) => {
            if rule.path.ends_with("/archive") {
                super::tar_body::discard(request.into_body().into_data_stream());
            }
            error.into_response()
        }
    };
    entry.finish(&response);
    response
}

/// Checks the node's state and the caller's role against the route's rule. Adds the body limit and
/// the caller's rights to the request's extensions.
async fn check(node_api: &Shared, rule: Rule, request: &mut Request) -> Result<(), ApiError> {
    request.extensions_mut().insert(BodyLimit(rule.body));
    admit(node_api, rule.needs).await?;
    // Look up the caller's rights after `admit` has brought the store up to date, so that a write
    // never passes with revoked rights.
    let access = Access::for_caller(node_api, request.extensions().get().copied())?;
    access.check_route(&rule)?;
    request.extensions_mut().insert(access);
    Ok(())
}

/// Fails unless the node meets a route's requirements.
async fn admit(node_api: &Shared, needs: Needs) -> Result<(), ApiError> {
    if needs != Needs::Nothing {
        node_api.catch_up().await?;
    }
    if needs == Needs::Manager {
        read(node_api, |_| ())?;
    }
    Ok(())
}
