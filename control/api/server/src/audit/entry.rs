//! Collects the audit data of one request, and writes the audit record when the request ends.

use std::{mem, sync::Arc};

use axum::{
    RequestExt as _,
    extract::{RawPathParams, Request},
    http::{StatusCode, Uri},
    response::Response,
};
use mesh_api::LOGIN_NAME_PREFIX;
use mesh_control::model::UserRole;
use mesh_types::audit::{AuditRecord, AuditResult};

use super::describe;
use crate::{
    access::Caller,
    containers::{Execs, lookup},
    error::ApiError,
    node_api::trail::Class,
    request::CapturedBody,
    rule::Rule,
    shared::Shared,
};

/// The audit entry of a request in progress. It is written on drop, so a client cannot hide a write
/// by disconnecting.
pub(crate) struct Entry {
    node_api: Shared,
    rule: Rule,
    caller: Option<Caller>,
    /// The caller's role. `None` until it is looked up, and for callers that are not users.
    role: Option<UserRole>,
    uri: Uri,
    /// The object's name or id as the request's URL path gives it.
    needle: String,
    body: CapturedBody,
    execs: Option<Arc<Execs>>,
    /// Set once the request has passed its route's checks and is handed to the handler. It stays
    /// false on routes for which only refusals are audited.
    is_admitted: bool,
    status: Option<StatusCode>,
    record: AuditRecord,
}

impl Entry {
    pub(crate) async fn begin(node_api: &Shared, rule: Rule, request: &mut Request) -> Self {
        let params = request.extract_parts::<RawPathParams>().await.ok();
        let needle = params.and_then(|all| all.iter().next().map(|(_, value)| value.to_owned()));
        let body = CapturedBody::default();
        request.extensions_mut().insert(body.clone());
        Self {
            node_api: Arc::clone(node_api),
            rule,
            caller: request.extensions().get().copied(),
            role: None,
            uri: request.uri().clone(),
            needle: needle.unwrap_or_default(),
            body,
            execs: request.extensions().get().cloned(),
            is_admitted: false,
            status: None,
            record: AuditRecord::default(),
        }
    }

    /// Notes that the request has passed its checks and its handler runs next. The names of the
    /// user and the object are looked up now, because the handler may remove either.
    pub(crate) async fn admit(&mut self) {
        if !describe::is_recorded(&self.rule) {
            return;
        }
        self.look_up_names();
        if let Some(name) = self.container_name().await {
            self.record.object = name;
        }
        self.is_admitted = true;
    }

    pub(crate) fn finish(mut self, response: &Response) {
        self.status = Some(response.status());
        // Record the error message only if access was refused. Other errors may quote a
        // confidential value from the request.
        if let Some(error) = response.extensions().get::<ApiError>().filter(|_| self.is_refused()) {
            self.record.reason.clone_from(&error.message);
        }
    }

    fn is_refused(&self) -> bool {
        AuditResult::of(self.status.map(u16::from)) == AuditResult::Refused
    }

    fn look_up_names(&mut self) {
        let Self { node_api, rule, caller, role, needle, record, .. } = self;
        let (mut user, mut object) = (None, None);
        // `recall` fails on a node without a store, such as a worker. The audit record then uses
        // the names from the request.
        let _ = node_api.recall(&mut |store| {
            if let Some(Caller::User(id)) = *caller {
                let found = store.acting_user(id);
                (user, *role) = found.map(|it| (it.name.clone(), it.rights.role)).unzip();

                if let Some(login) = store.logins.current.get(&id) {
                    record.details.insert("subject".to_owned(), login.subject.clone());
                    record.details.insert("as".to_owned(), user.take().unwrap_or_default());
                    user = Some(format!("{LOGIN_NAME_PREFIX}{}", login.name));
                }
            }
            object = describe::stored_name(store, rule, needle);
        });
        record.object = object.unwrap_or_else(|| describe::name_in_path(rule, needle).to_owned());
        record.user = user.unwrap_or_else(|| match *caller {
            Some(Caller::Local { uid: Some(uid) }) => format!("uid:{uid}"),
            Some(Caller::User(id)) => format!("user:{id}"),
            Some(Caller::Task(id)) => format!("task:{id}"),
            Some(Caller::Local { uid: None }) | None => "uid:unknown".to_owned(),
        });
    }

    async fn container_name(&self) -> Option<String> {
        match describe::kind(&self.rule) {
            "container" if !self.needle.is_empty() => {
                let (_, found) = lookup::find(&self.node_api, &self.needle).await.ok()?;
                Some(found.assignment.name)
            }
            "exec" => self.execs.as_ref()?.container_name(&self.needle),
            _ => None,
        }
    }

    /// Chooses the class under which the record is stored. A server error or a disconnect does not
    /// count as `Rejected`, because the write may still have been applied.
    fn class(&self) -> Class {
        if !self.is_admitted || self.status.is_some_and(|status| status.is_client_error()) {
            Class::Rejected
        } else if self.rule.path == "/mesh/service/{id}/forward" {
            Class::Forwards
        } else if matches!(self.caller, Some(Caller::Local { .. })) {
            Class::Local
        } else if self.rule.role == UserRole::Viewer {
            Class::Logins
        } else if self.role == Some(UserRole::Admin) {
            Class::Admins
        } else {
            Class::Deployers
        }
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        if !describe::is_recorded(&self.rule) && !self.is_refused() {
            return;
        }
        let Some(trail) = self.node_api.audit().cloned() else { return };
        if !self.is_admitted {
            self.look_up_names();
        }
        let mut record = mem::take(&mut self.record);
        record.action = describe::action(&self.rule, &self.needle);
        record.status = self.status.map(u16::from);
        describe::add_details(&mut record, &self.rule, &self.uri, self.body.0.get());
        trail.record(self.class(), record);
    }
}
