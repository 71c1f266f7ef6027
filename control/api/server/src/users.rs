//! `/mesh/users`, for admins, and `/mesh/self`, where users inspect their own account and renew
//! their certificate.

use std::time::Duration;

use axum::{
    Json,
    extract::{Path, State},
    http::StatusCode,
};
use mesh_api as api;
use mesh_control::{
    access::confinement::obstacle,
    command::{Command, UserChange},
    model::{Cluster, Rights, User, UserCertificate},
};
use mesh_types::{Revision, UserId, template::quoted};

use super::{
    access::Access,
    convert,
    error::ApiError,
    node_api::users::Issuer,
    request::{Body, Params},
    shared::{Shared, read},
};

/// The default and maximum lifetime of a user's certificate.
const LIFETIME_MAX: Duration = Duration::from_secs(90 * 24 * 3600);
/// The minimum lifetime of a user's certificate. It cannot be less, because a certificate's dates
/// are in whole seconds.
const LIFETIME_MIN: Duration = Duration::from_secs(1);

/// `GET /mesh/users`.
pub(super) async fn list(
    State(node_api): State<Shared>,
    params: Params,
) -> Result<Json<Vec<api::User>>, ApiError> {
    let filters = params.filters(&["name", "role"])?;
    let wanted = |user: &&User| {
        filters.any("name", |name| user.name.starts_with(name))
            && filters.any("role", |role| user.rights.role.name() == role)
    };
    read(&node_api, |store| Json(store.users.values().filter(wanted).map(to_api).collect()))
}

/// `GET /mesh/users/{id}`.
pub(super) async fn inspect(
    State(node_api): State<Shared>,
    Path(id): Path<String>,
) -> Result<Json<api::User>, ApiError> {
    Ok(Json(to_api(&find(&node_api, &id)?)))
}

/// `POST /mesh/users`.
pub(super) async fn create(
    State(node_api): State<Shared>,
    body: Body,
) -> Result<(StatusCode, Json<api::IssuedCertificate>), ApiError> {
    let api::UserCreate { name, spec, certificate: request } = body.parse()?;
    let (rights, lifetime) = (rights(&spec)?, lifetime(&request)?);
    let (issuer, cluster) = issuer(&node_api)?;
    let certificate = issuer.issue(&cluster, &name, &request.csr, lifetime)?;
    let answer = issued(issuer, &cluster, &certificate);
    let id = UserId::from_bits(node_api.fresh_id());
    change(&node_api, id, UserChange::Create { name, rights, certificate }).await?;
    Ok((StatusCode::CREATED, answer))
}

/// `POST /mesh/users/{id}/update`.
pub(super) async fn update(
    State(node_api): State<Shared>,
    Path(id): Path<String>,
    params: Params,
    body: Body,
) -> Result<(), ApiError> {
    let version = Revision::new(params.version("user")?).unwrap_or(Revision::MAX);
    let (rights, user) = (rights(&body.parse()?)?, find(&node_api, &id)?);
    change(&node_api, user.id, UserChange::SetRights { version, rights }).await
}

/// `POST /mesh/users/{id}/issue`. With `revoke`, the user's other certificates stop working.
pub(super) async fn issue(
    State(node_api): State<Shared>,
    Path(id): Path<String>,
    params: Params,
    body: Body,
) -> Result<Json<api::IssuedCertificate>, ApiError> {
    let request: api::CertificateRequest = body.parse()?;
    let user = find(&node_api, &id)?;
    let (issuer, cluster) = issuer(&node_api)?;
    let certificate = issuer.issue(&cluster, &user.name, &request.csr, lifetime(&request)?)?;
    let answer = issued(issuer, &cluster, &certificate);
    let revoke_others = params.flag("revoke");
    change(&node_api, user.id, UserChange::AddCertificate { certificate, revoke_others }).await?;
    Ok(answer)
}

/// `GET /mesh/users/{id}/confinement`.
pub(super) async fn confinement(
    State(node_api): State<Shared>,
    Path(id): Path<String>,
) -> Result<Json<api::Confinement>, ApiError> {
    let user = find(&node_api, &id)?;
    read(&node_api, |store| Json(convert::confinement::to_api(store, &user)))
}

/// `GET /mesh/self/confinement`.
pub(super) async fn own_confinement(
    State(node_api): State<Shared>,
    access: Access,
) -> Result<Json<api::Confinement>, ApiError> {
    let user = caller(&access)?;
    read(&node_api, |store| Json(convert::confinement::to_api(store, user)))
}

/// `POST /mesh/users/{id}/confinement` replaces it.
pub(super) async fn confine(
    State(node_api): State<Shared>,
    Path(id): Path<String>,
    body: Body,
) -> Result<(), ApiError> {
    let confinement = Box::new(convert::confinement::from_api(&body.parse()?)?);
    let user = find(&node_api, &id)?;
    if let Some(why) = read(&node_api, |store| obstacle(store, &user, &confinement))? {
        return Err(ApiError::conflict(why));
    }
    change(&node_api, user.id, UserChange::Confine(confinement)).await
}

/// `DELETE /mesh/users/{id}`.
pub(super) async fn remove(
    State(node_api): State<Shared>,
    Path(id): Path<String>,
) -> Result<StatusCode, ApiError> {
    change(&node_api, find(&node_api, &id)?.id, UserChange::Remove).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// `GET /mesh/self`.
pub(super) async fn inspect_self(access: Access) -> Result<Json<api::User>, ApiError> {
    Ok(Json(to_api(caller(&access)?)))
}

/// `POST /mesh/self/renew`. This is the only write that every role may make, because a renewal
/// changes neither the user's key nor the user's rights.
pub(super) async fn renew(
    State(node_api): State<Shared>,
    access: Access,
    body: Body,
) -> Result<Json<api::IssuedCertificate>, ApiError> {
    let request: api::CertificateRenewal = body.parse()?;
    let user = caller(&access)?;
    if user.group.is_some() {
        let why = "a login's certificate is never renewed: run `meshctl user login` again";
        return Err(ApiError::new(StatusCode::FORBIDDEN, why));
    }

    let (issuer, cluster) = issuer(&node_api)?;
    let (replaces, certificate) = issuer.renew(&cluster, user, &request.certificate)?;
    let answer = issued(issuer, &cluster, &certificate);
    if !user.certificates.contains(&certificate) {
        change(&node_api, user.id, UserChange::Renew { replaces, certificate }).await?;
    }
    Ok(answer)
}

fn caller(access: &Access) -> Result<&User, ApiError> {
    access.user().ok_or_else(|| {
        ApiError::bad_request("a node's socket has no user: connect with a user's context")
    })
}

fn find(node_api: &Shared, id_or_name: &str) -> Result<User, ApiError> {
    let found = read(node_api, |store| {
        let by_id = id_or_name.parse::<UserId>().ok().and_then(|id| store.users.get(&id));
        by_id.or_else(|| store.user_named(id_or_name)).cloned()
    })?;
    found.ok_or_else(|| ApiError::not_found(format!("user {} not found", quoted(id_or_name))))
}

pub(super) async fn change(
    node_api: &Shared,
    id: UserId,
    change: UserChange,
) -> Result<(), ApiError> {
    let proposed = node_api.propose(Command::ChangeUser { id, change }).await;
    proposed.map(drop).map_err(ApiError::without_grpc)
}

pub(super) fn issuer(node_api: &Shared) -> Result<(&dyn Issuer, Cluster), ApiError> {
    let issuer = node_api.issuer().ok_or_else(|| ApiError::not_implemented("the remote API"))?;
    let cluster = read(node_api, |store| store.cluster.clone())?;
    Ok((issuer, cluster.ok_or_else(ApiError::not_in_swarm)?))
}

pub(super) fn rights(spec: &api::UserSpec) -> Result<Box<Rights>, ApiError> {
    let invalid = |rejection| ApiError::from(rejection).without_grpc();
    let grants = spec.grants.iter().map(|grant| grant.parse().map_err(invalid));
    Ok(Box::new(Rights {
        role: spec.role.parse().map_err(invalid)?,
        stacks: spec.stacks.clone(),
        grants: grants.collect::<Result<_, _>>()?,
    }))
}

fn lifetime(request: &api::CertificateRequest) -> Result<Duration, ApiError> {
    let lifetime = request.expiry.map_or(LIFETIME_MAX, Duration::from_nanos);
    if !(LIFETIME_MIN..=LIFETIME_MAX).contains(&lifetime) {
        return Err(ApiError::bad_request(
            "invalid --cert-expiry: must be from 1s to 2160h (90 days)",
        ));
    }
    Ok(lifetime)
}

pub(super) fn issued(
    issuer: &dyn Issuer,
    cluster: &Cluster,
    certificate: &UserCertificate,
) -> Json<api::IssuedCertificate> {
    let (addr, listening) = issuer.endpoint();
    Json(api::IssuedCertificate {
        certificate: certificate.pem.clone(),
        expires_at: convert::time(certificate.expires_ms),
        trust_root: cluster.roots().concat(),
        addr,
        listening,
    })
}

pub(super) fn to_api(user: &User) -> api::User {
    let Rights { role, stacks, grants } = &user.rights;
    let certificate = |certificate: &UserCertificate| api::UserCertificate {
        fingerprint: certificate.digest.map(|byte| format!("{byte:02x}")).concat(),
        expires_at: convert::time(certificate.expires_ms),
    };
    api::User {
        id: user.id.to_string(),
        version: convert::version(&user.meta),
        created_at: convert::time(user.meta.created_ms),
        updated_at: convert::time(user.meta.updated_ms),
        name: user.name.clone(),
        spec: api::UserSpec {
            role: role.to_string(),
            stacks: stacks.clone(),
            grants: grants.iter().map(ToString::to_string).collect(),
        },
        owned_stacks: user.owns.keys().cloned().collect(),
        certificates: user.certificates.iter().map(certificate).collect(),
    }
}
