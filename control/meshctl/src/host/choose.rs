//! Chooses the daemon that a command talks to: by flags, environment variables or Docker's context.

use std::env;

use anyhow::Result;
use mesh_api::DEFAULT_SOCKET;

use super::{
    Host,
    context::{self, Context},
};
use crate::login;

/// The environment variables that name the daemon. The first one that is set wins.
const HOST_VARIABLES: [&str; 2] = ["MESH_HOST", "DOCKER_HOST"];

fn variable(name: &str) -> Option<String> {
    env::var(name).ok().filter(|value| !value.is_empty())
}

impl Host {
    /// Chooses the daemon from the flags `--host` and `--context`, or else from the environment.
    pub(crate) fn choose(host: Option<&str>, context: Option<&str>) -> Result<Self> {
        let dir =
            || variable("DOCKER_CERT_PATH").map_or_else(login::config_dir, |it| Ok(it.into()));
        let explicit = host.map(|url| (url.to_owned(), "--host"));
        let explicit =
            explicit.or(HOST_VARIABLES.into_iter().find_map(|it| Some((variable(it)?, it))));
        let named = context.map(str::to_owned);
        let named = named.or_else(|| variable("DOCKER_CONTEXT").filter(|_| explicit.is_none()));
        match (named.as_deref(), explicit) {
            (Some(name), _) if name != context::DEFAULT => Context::named(name)?.host(),
            (_, Some((url, source))) => Self::parse(&url, source, dir),
            (None, None) if let Some(current) = Context::current() => current.host(),
            _ => Self::parse(&format!("unix://{DEFAULT_SOCKET}"), "the default", dir),
        }
    }
}
