//! The table of all API routes, with each route's requirements and body limit. The router is built
//! from this table.

use axum::{
    Router,
    extract::{Request, State},
    handler::Handler,
    middleware::{self, Next},
    response::Response,
    routing::{MethodFilter, MethodRouter, on},
};
use mesh_api::BODY_BYTES_MAX;

use super::{
    ApiError, Shared, attachments, autolock, backup, containers, distribution, doctor, events,
    images, logs, metrics, networks, nodes, own, paths, read, refused, request::BodyLimit, secrets,
    services, swarm, system, task_stats, tasks, trace, usage, volumes, warnings,
};

/// What a route requires of the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Needs {
    /// Nothing: the handler runs in any state of the node, without waiting for the store.
    Nothing,
    /// On a manager, a store with every acknowledged write. The handler runs on other nodes too.
    Store,
    /// A manager with a quorum and a current store.
    Manager,
}

/// A route without its handler.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rule {
    /// The method. `GET` comes with `HEAD`.
    pub method: &'static str,
    /// The path, as a pattern.
    pub path: &'static str,
    /// What the route requires of the node.
    pub needs: Needs,
    /// The maximum size of the body, in bytes.
    pub body: usize,
}

struct Row {
    rule: Rule,
    handler: MethodRouter<Shared>,
}

/// The limit for JSON bodies. Routes without a JSON body have the limit 0.
const JSON: usize = BODY_BYTES_MAX;

fn row<T: 'static>(
    (method, filter): (&'static str, MethodFilter),
    path: &'static str,
    (needs, body): (Needs, usize),
    handler: impl Handler<T, Shared>,
) -> Row {
    let rule = Rule { method, path, needs, body };
    Row { rule, handler: on(filter, handler) }
}

fn table() -> Vec<Row> {
    use Needs::{Manager, Nothing, Store};
    const GET: (&str, MethodFilter) = ("GET", MethodFilter::GET);
    const POST: (&str, MethodFilter) = ("POST", MethodFilter::POST);
    const PUT: (&str, MethodFilter) = ("PUT", MethodFilter::PUT);
    const DELETE: (&str, MethodFilter) = ("DELETE", MethodFilter::DELETE);
    vec![
        row(GET, "/_ping", (Nothing, 0), system::ping),
        row(GET, "/version", (Nothing, 0), system::version),
        row(GET, "/info", (Nothing, 0), system::info),
        // Events come from this manager's own history, which needs no quorum.
        row(GET, "/events", (Nothing, 0), events::stream),
        row(GET, "/system/df", (Nothing, 0), usage::disk),
        row(GET, "/distribution/{*image}", (Nothing, 0), distribution::inspect),
        row(POST, "/auth", (Nothing, JSON), images::login),
        row(GET, "/images/json", (Nothing, 0), images::list),
        row(POST, "/images/create", (Nothing, 0), images::create),
        row(POST, "/images/prune", (Nothing, 0), images::prune),
        row(GET, "/images/get", (Nothing, 0), images::get),
        row(GET, "/images/search", (Nothing, 0), refused::always),
        // The handler streams an archive of any size.
        row(POST, "/images/load", (Nothing, 0), images::load),
        row(GET, "/images/{*image}", (Nothing, 0), images::one),
        row(POST, "/images/{*image}", (Nothing, 0), images::change),
        row(DELETE, "/images/{*image}", (Nothing, 0), images::remove),
        row(POST, "/build/prune", (Nothing, 0), usage::prune_builds),
        row(POST, "/build", (Nothing, 0), refused::always),
        row(POST, "/build/cancel", (Nothing, 0), refused::always),
        // BuildKit uses these two routes.
        row(POST, "/session", (Nothing, 0), refused::always),
        row(POST, "/grpc", (Nothing, 0), refused::always),
        row(POST, "/swarm/init", (Nothing, JSON), swarm::init),
        row(POST, "/swarm/join", (Nothing, JSON), swarm::join),
        row(POST, "/swarm/leave", (Nothing, 0), swarm::leave),
        row(GET, "/swarm", (Manager, 0), swarm::inspect),
        row(POST, "/swarm/update", (Manager, JSON), swarm::update),
        row(GET, "/swarm/unlockkey", (Manager, 0), autolock::key),
        row(POST, "/swarm/unlock", (Nothing, JSON), autolock::unlock),
        row(GET, "/nodes", (Manager, 0), nodes::list),
        row(GET, "/nodes/{id}", (Manager, 0), nodes::inspect),
        row(DELETE, "/nodes/{id}", (Manager, 0), nodes::remove),
        row(POST, "/nodes/{id}/update", (Manager, JSON), nodes::update),
        // Every node has local networks. A request for one of them needs no quorum.
        row(GET, "/networks", (Store, 0), networks::list),
        row(POST, "/networks/create", (Nothing, JSON), networks::create),
        row(POST, "/networks/prune", (Store, 0), networks::prune),
        row(GET, "/networks/{id}", (Nothing, 0), networks::inspect),
        row(POST, "/networks/{id}/connect", (Nothing, JSON), networks::connect),
        row(POST, "/networks/{id}/disconnect", (Nothing, JSON), networks::disconnect),
        row(DELETE, "/networks/{id}", (Nothing, 0), networks::remove),
        row(GET, "/services", (Manager, 0), services::list),
        row(POST, "/services/create", (Manager, JSON), services::create),
        row(GET, "/services/{id}", (Manager, 0), services::inspect),
        row(DELETE, "/services/{id}", (Manager, 0), services::remove),
        row(POST, "/services/{id}/update", (Manager, JSON), services::update),
        row(GET, "/services/{id}/logs", (Manager, 0), logs::of_service),
        row(GET, "/secrets", (Manager, 0), secrets::list),
        row(POST, "/secrets/create", (Manager, JSON), secrets::create),
        row(GET, "/secrets/{id}", (Manager, 0), secrets::inspect),
        row(DELETE, "/secrets/{id}", (Manager, 0), secrets::remove),
        row(POST, "/secrets/{id}/update", (Manager, JSON), secrets::update),
        row(GET, "/configs", (Manager, 0), secrets::list),
        row(POST, "/configs/create", (Manager, JSON), secrets::create),
        row(GET, "/configs/{id}", (Manager, 0), secrets::inspect),
        row(DELETE, "/configs/{id}", (Manager, 0), secrets::remove),
        row(POST, "/configs/{id}/update", (Manager, JSON), secrets::update),
        row(GET, "/tasks", (Manager, 0), tasks::list),
        row(GET, "/tasks/{id}", (Manager, 0), tasks::inspect),
        row(GET, "/tasks/{id}/logs", (Manager, 0), logs::of_task),
        // A node shows its own containers without a manager.
        row(GET, "/containers/json", (Nothing, 0), containers::list),
        row(POST, "/containers/create", (Nothing, JSON), containers::create),
        row(GET, "/containers/{id}/json", (Nothing, 0), containers::inspect),
        row(GET, "/containers/{id}/logs", (Nothing, 0), containers::logs),
        row(POST, "/containers/{id}/exec", (Nothing, JSON), containers::create_exec),
        row(POST, "/containers/prune", (Nothing, 0), containers::prune),
        row(DELETE, "/containers/{id}", (Nothing, 0), containers::remove),
        row(POST, "/containers/{id}/attach", (Nothing, 0), containers::attach),
        row(POST, "/containers/{id}/resize", (Nothing, 0), containers::resize),
        row(POST, "/containers/{id}/wait", (Nothing, 0), containers::wait),
        row(POST, "/containers/{id}/start", (Nothing, 0), containers::start),
        row(POST, "/containers/{id}/stop", (Nothing, 0), containers::stop),
        row(POST, "/containers/{id}/restart", (Nothing, 0), containers::restart),
        row(POST, "/containers/{id}/kill", (Nothing, 0), containers::kill),
        row(GET, "/containers/{id}/top", (Nothing, 0), containers::top),
        row(GET, "/containers/{id}/stats", (Nothing, 0), containers::stats),
        row(POST, "/containers/{id}/rename", (Nothing, 0), containers::rename),
        row(POST, "/containers/{id}/pause", (Nothing, 0), containers::set_paused::<true>),
        row(POST, "/containers/{id}/unpause", (Nothing, 0), containers::set_paused::<false>),
        row(POST, "/containers/{id}/update", (Nothing, JSON), containers::update),
        row(GET, "/containers/{id}/archive", (Nothing, 0), containers::files::read),
        row(PUT, "/containers/{id}/archive", (Nothing, 0), containers::files::write),
        row(GET, "/containers/{id}/changes", (Nothing, 0), containers::files::changes),
        row(GET, "/containers/{id}/export", (Nothing, 0), containers::files::export),
        row(GET, "/containers/{id}/attach/ws", (Nothing, 0), refused::of_container),
        row(GET, "/containers/{id}/checkpoints", (Nothing, 0), refused::always),
        row(POST, "/containers/{id}/checkpoints", (Nothing, 0), refused::always),
        row(DELETE, "/containers/{id}/checkpoints/{name}", (Nothing, 0), refused::always),
        row(POST, "/commit", (Nothing, 0), refused::always),
        row(GET, "/exec/{id}/json", (Nothing, 0), containers::inspect_exec),
        row(POST, "/exec/{id}/start", (Nothing, JSON), containers::start_exec),
        row(POST, "/exec/{id}/resize", (Nothing, 0), containers::resize_exec),
        row(GET, "/volumes", (Nothing, 0), volumes::list),
        row(POST, "/volumes/create", (Nothing, JSON), volumes::create),
        row(POST, "/volumes/prune", (Nothing, 0), volumes::prune),
        row(GET, "/volumes/{name}", (Nothing, 0), volumes::inspect),
        row(DELETE, "/volumes/{name}", (Nothing, 0), volumes::remove),
        row(PUT, "/volumes/{name}", (Nothing, JSON), volumes::update),
        row(GET, "/plugins", (Nothing, 0), refused::no_plugins),
        row(GET, "/plugins/{*name}", (Nothing, 0), refused::plugin),
        row(POST, "/plugins/{*name}", (Nothing, 0), refused::always),
        row(DELETE, "/plugins/{*name}", (Nothing, 0), refused::always),
        row(GET, "/metrics", (Nothing, 0), metrics::answer),
        row(GET, "/mesh/status", (Nothing, 0), own::status),
        row(GET, "/mesh/warnings", (Nothing, 0), warnings::list),
        row(GET, "/mesh/service/{id}/why", (Manager, 0), warnings::why),
        row(GET, "/mesh/node/stats", (Nothing, 0), own::stats),
        row(GET, "/mesh/service/{id}/lb", (Manager, 0), super::balancing::show),
        row(GET, "/mesh/flows", (Manager, 0), super::flows::list),
        row(GET, "/mesh/flows/follow", (Manager, 0), super::flows::follow::stream),
        row(GET, "/mesh/policy", (Manager, 0), super::policy::list),
        row(GET, "/mesh/policy/check", (Manager, 0), super::policy::check),
        row(GET, "/mesh/policy/suggest", (Manager, 0), super::policy::suggest),
        row(GET, "/mesh/volume/{name}/nodes", (Manager, 0), volumes::nodes),
        row(GET, "/mesh/task/stats", (Manager, 0), task_stats::all),
        row(POST, "/mesh/task/{id}/exec", (Manager, JSON), own::exec),
        row(POST, "/mesh/gossip-key/rotate", (Manager, 0), own::rotate_gossip_key),
        row(GET, "/mesh/attachments", (Nothing, 0), attachments::list),
        row(POST, "/mesh/attachments", (Nothing, JSON), attachments::attach),
        row(POST, "/mesh/attachments/detach", (Nothing, JSON), attachments::detach),
        row(POST, "/mesh/attachments/check", (Nothing, JSON), attachments::check),
        row(GET, "/mesh/attachments/ready", (Nothing, 0), attachments::ready),
        // These diagnostics help to find out why there is no quorum.
        row(GET, "/mesh/network-paths", (Nothing, 0), paths::all),
        row(GET, "/mesh/doctor", (Nothing, 0), doctor::all),
        row(GET, "/mesh/trace", (Nothing, 0), trace::run),
        row(POST, "/mesh/network-keys/rotate", (Manager, 0), own::rotate_keys),
        // A manager without a quorum can be backed up too. The restore handler reads its own body.
        row(GET, "/mesh/swarm/backup", (Nothing, 0), backup::make),
        row(POST, "/mesh/swarm/restore", (Nothing, 0), backup::restore),
    ]
}

/// All routes.
pub fn rules() -> impl Iterator<Item = Rule> {
    table().into_iter().map(|row| row.rule)
}

pub(super) fn router(node_api: &Shared) -> Router<Shared> {
    table().into_iter().fold(Router::new(), |router, Row { rule, handler }| {
        let state = (node_api.clone(), rule);
        router.route(rule.path, handler.route_layer(middleware::from_fn_with_state(state, guard)))
    })
}

/// Escapes the slashes in a name, as in `/containers/a/b/json`. No route matches such a path, but
/// the client should get the usual error for an unknown name.
pub(super) fn escape_slashes_in_name(mut request: Request) -> Request {
    let (method, uri) = (request.method().as_str(), request.uri());
    let whole = |rule: Rule| {
        let (start, rest) = rule.path.split_once('{').filter(|_| rule.method == method)?;
        let (_, end) = rest.split_once('}').filter(|(_, end)| !end.contains('{'))?;
        let name = uri.path().strip_prefix(start)?.strip_suffix(end)?;
        Some((end.len(), format!("{start}{}{end}", name.replace('/', "%2F"))))
    };
    // Prefer the route with the longest suffix, or else the verb would become part of the name.
    let whole = rules().filter_map(whole).max_by_key(|(length, _)| *length);
    let query = uri.query().map_or(String::new(), |query| format!("?{query}"));
    if let Some(uri) = whole.and_then(|(_, path)| format!("{path}{query}").parse().ok()) {
        *request.uri_mut() = uri;
    }
    request
}

/// Checks a request against its rule, before the handler runs.
async fn guard(
    State((node_api, rule)): State<(Shared, Rule)>,
    mut request: Request,
    next: Next,
) -> Result<Response, ApiError> {
    request.extensions_mut().insert(BodyLimit(rule.body));
    admit(&node_api, rule.needs).await?;
    Ok(next.run(request).await)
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
