//! `/mesh/provider`, `/mesh/groups` and `/mesh/logins`, where admins decide who may log in.

use std::{collections::BTreeSet, ops::RangeInclusive};

use axum::{
    Json,
    extract::{Path, State},
    http::StatusCode,
};
use mesh_api as api;
use mesh_control::{
    command::{Command, LoginChange, UserChange},
    model::{Login, LoginProvider, User},
    store::Store,
};
use mesh_types::{UserId, template::quoted};
use x509_parser::pem::Pem;

use super::provider::Provider;
use crate::{
    convert,
    error::ApiError,
    request::{Body, Params},
    shared::{Shared, read},
    users,
};

const NANOS_PER_SEC: u64 = 1_000_000_000;
const DEFAULT_LIFETIME_SECS: u64 = 8 * 3600;
const LIFETIME_SECS: RangeInclusive<u64> = 1..=24 * 3600;
const INVITATION_LENGTH: RangeInclusive<usize> = 16..=128;
/// The most bytes of all the provider's settings together.
const SETTINGS_MAX: usize = 64 << 10;

/// `GET /mesh/provider`.
pub(crate) async fn inspect_provider(
    State(node_api): State<Shared>,
) -> Result<Json<api::LoginProvider>, ApiError> {
    let settings = read(&node_api, stored_settings)??;

    let mut shown = api::LoginProvider::default();
    shown.issuer = settings.issuer;
    shown.client_id = settings.client_id;
    shown.ca = settings.ca_pem;
    shown.scopes = settings.scopes;
    shown.groups_claim = Some(settings.groups_claim);
    shown.expiry = Some(settings.lifetime_secs * NANOS_PER_SEC);
    shown.invitation = Some(settings.invitation);
    Ok(Json(shown))
}

/// `POST /mesh/provider` replaces all settings.
pub(crate) async fn set_provider(
    State(node_api): State<Shared>,
    body: Body,
) -> Result<(), ApiError> {
    let mut given: api::LoginProvider = body.parse()?;
    if given.invitation.is_none() {
        given.invitation = Some(default_invitation(&node_api)?);
    }

    let settings = checked_settings(given)?;
    let provider = Provider::discover(settings, node_api.proxies()).await?;
    provider.keys().await?;
    let tried =
        provider.try_client().await.map_err(|error| ApiError::bad_request(error.message))?;

    change(&node_api, LoginChange::SetProvider(Some(Box::new(tried)))).await
}

/// People's contexts have the current invitation, so new settings keep it.
fn default_invitation(node_api: &Shared) -> Result<String, ApiError> {
    Ok(match read(node_api, stored_settings)? {
        Ok(current) if !current.invitation.is_empty() => current.invitation,
        _ => format!("{:032x}", node_api.fresh_id()),
    })
}

/// `DELETE /mesh/provider`.
pub(crate) async fn remove_provider(
    State(node_api): State<Shared>,
) -> Result<StatusCode, ApiError> {
    read(&node_api, stored_settings)??;
    change(&node_api, LoginChange::SetProvider(None)).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// `GET /mesh/groups`.
pub(crate) async fn list_groups(
    State(node_api): State<Shared>,
) -> Result<Json<Vec<api::GroupUser>>, ApiError> {
    let to_api = |user: &User| {
        let mut shown = api::GroupUser::default();
        shown.group = user.group.clone()?;
        shown.name = user.name.clone();
        shown.spec = users::to_api(user).spec;
        Some(shown)
    };
    read(&node_api, |store| Json(store.users.values().filter_map(to_api).collect()))
}

/// `POST /mesh/groups`. The routes of `/mesh/users` change and remove the new user.
pub(crate) async fn map_group(
    State(node_api): State<Shared>,
    body: Body,
) -> Result<StatusCode, ApiError> {
    let api::GroupUser { name, group, spec, .. } = body.parse()?;
    let rights = users::rights(&spec)?;

    let (_, cluster) = users::issuer(&node_api)?;
    if !cluster.spec.external_cas.is_empty() {
        return Err(ApiError::bad_request(
            "a cluster with an external CA cannot have users. \
             See /usr/share/doc/mesh/docs/access.md#certificates",
        ));
    }

    let id = UserId::from_bits(node_api.fresh_id());
    users::change(&node_api, id, UserChange::CreateForGroup { name, rights, group }).await?;
    Ok(StatusCode::CREATED)
}

/// `GET /mesh/logins`.
pub(crate) async fn list_logins(
    State(node_api): State<Shared>,
    params: Params,
) -> Result<Json<Vec<api::UserLogin>>, ApiError> {
    let filters = params.filters(&["user"])?;
    let is_wanted = |login: &api::UserLogin| filters.any("user", |user| login.user == user);

    read(&node_api, |store| {
        let to_api = |login: &Login| Some(login_to_api(login, store.users.get(&login.user)?));
        Json(store.logins.current.values().filter_map(to_api).filter(is_wanted).collect())
    })
}

/// `DELETE /mesh/logins/{id}` ends the logins of the person with that subject, or else that name.
pub(crate) async fn log_out(
    State(node_api): State<Shared>,
    Path(person): Path<String>,
) -> Result<StatusCode, ApiError> {
    let subject = read(&node_api, |store| find_subject(store, &person))??;
    change(&node_api, LoginChange::End { subject }).await?;
    Ok(StatusCode::NO_CONTENT)
}

fn find_subject(store: &Store, person: &str) -> Result<String, ApiError> {
    let logins = &store.logins.current;
    if logins.values().any(|login| login.subject == person) {
        return Ok(person.to_owned());
    }

    let named = logins.values().filter(|login| login.name == person);
    let mut subjects = BTreeSet::from_iter(named.map(|login| login.subject.clone()));
    let person = quoted(person);
    if subjects.len() > 1 {
        return Err(ApiError::conflict(format!(
            "several people are named {person}: give a subject from `meshctl user logins`"
        )));
    }
    subjects.pop_first().ok_or_else(|| {
        ApiError::not_found(format!(
            "no login has the name or subject {person}: find the person in `meshctl user logins`"
        ))
    })
}

pub(super) fn stored_settings(store: &Store) -> Result<LoginProvider, ApiError> {
    store.logins.provider.as_deref().cloned().ok_or_else(|| {
        ApiError::not_found(
            "this cluster has no login provider. See /usr/share/doc/mesh/docs/login.md#turn-it-on",
        )
    })
}

pub(super) async fn change(node_api: &Shared, change: LoginChange) -> Result<(), ApiError> {
    let proposed = node_api.propose(Command::ChangeLogins(change)).await;
    proposed.map(drop).map_err(ApiError::without_grpc)
}

pub(super) fn login_to_api(login: &Login, user: &User) -> api::UserLogin {
    let mut shown = api::UserLogin::default();
    shown.subject = login.subject.clone();
    shown.name = login.name.clone();
    shown.user = user.name.clone();
    shown.expires_at = convert::time(login.expires_ms);
    shown
}

fn checked_settings(given: api::LoginProvider) -> Result<LoginProvider, ApiError> {
    let mut settings = LoginProvider {
        issuer: given.issuer,
        client_id: given.client_id,
        client_secret: given.client_secret,
        secret_in_form: false,
        ca_pem: given.ca,
        scopes: given.scopes,
        groups_claim: given.groups_claim.unwrap_or_else(|| "groups".to_owned()),
        invitation: given.invitation.unwrap_or_default(),
        lifetime_secs: given.expiry.map_or(DEFAULT_LIFETIME_SECS, |nanos| nanos / NANOS_PER_SEC),
    };
    if settings.scopes.is_empty() {
        settings.scopes.insert("profile".to_owned());
    }
    settings.scopes.insert("openid".to_owned());

    let LoginProvider { issuer, client_id, ca_pem, groups_claim, .. } = &settings;
    let why = if !serde_json::to_vec(&settings).is_ok_and(|json| json.len() <= SETTINGS_MAX) {
        "the provider's settings exceed 64 KiB: give --ca only the provider's own CA"
    } else if !issuer.starts_with("https://") || issuer.contains(['?', '#', '@']) {
        "invalid --issuer: use https://HOST[:PORT][/PATH]"
    } else if client_id.is_empty() || groups_claim.is_empty() {
        "--client-id and --groups-claim must not be empty"
    } else if !LIFETIME_SECS.contains(&settings.lifetime_secs) {
        "invalid --cert-expiry: must be from 1s to 24h"
    } else if !INVITATION_LENGTH.contains(&settings.invitation.len()) {
        "invalid --invitation: must have 16 to 128 bytes"
    } else if !ca_pem.is_empty() && !has_only_certificates(ca_pem) {
        "invalid --ca: give certificates in PEM, and no key"
    } else {
        return Ok(settings);
    };
    Err(ApiError::bad_request(why))
}

fn has_only_certificates(pem: &str) -> bool {
    let mut blocks = Pem::iter_from_buffer(pem.as_bytes()).peekable();
    blocks.peek().is_some() && blocks.all(|block| block.is_ok_and(|it| it.parse_x509().is_ok()))
}
