//! `meshctl user login`: runs the device flow through a manager, and stores the certificate that it
//! yields as a context.

use std::{
    path::PathBuf,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use http::StatusCode;
use mesh_api::{DeviceCode, DevicePoll, LOGIN_PATH, LOGIN_PORT, LoggedIn, LoginRequest, LoginStep};
use mesh_types::error_chain;
use rcgen::KeyPair;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::{sleep, timeout};

use super::{certificate, provider::read_secret, to_the_second};
use crate::{
    client::{Client, Refused},
    host::{
        self, Host,
        context::{self, Context},
        tls::Credentials,
    },
    output::{note, print_line, warning},
    usage::Usage,
};

/// The fields of a context's metadata that keep the flags for the next login.
const ADDR_FIELD: &str = "MeshLoginAddr";
const AS_FIELD: &str = "MeshLoginAs";
const INVITATION_FIELD: &str = "MeshLoginInvitation";
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// What RFC 8628 adds to the interval when the provider answers `slow_down`.
const SLOW_DOWN: Duration = Duration::from_secs(5);
const RETRIES_MAX: u32 = 4;

#[derive(Debug, Args)]
pub(crate) struct LoginArgs {
    /// A manager's `login_addr` [default: that of the context's last login]
    #[arg(long, value_name = "HOST[:PORT]")]
    addr: Option<String>,
    /// The cluster's root certificate, from `meshctl swarm ca` [default: the context's]
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// The cluster's invitation, from `meshctl user provider inspect` [default: the context's]
    #[arg(long, value_name = "TEXT")]
    invitation: Option<String>,
    /// The user to act as, if several of your groups have one [default: your last choice, or else
    /// the one with the highest role]
    #[arg(long = "as", value_name = "USER")]
    act_as: Option<String>,
    /// Use the ID token in this file instead of a browser, or `-` for standard input
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// The context to create, or to log in to again
    context: String,
}

impl LoginArgs {
    pub(super) fn run(self) -> Result<()> {
        let context = Context::named(&self.context)?;
        let last = self.last_login(&context)?;
        let remembered = |field: &str| last[field].as_str().map(str::to_owned);
        let act_as = self.act_as.clone().or_else(|| remembered(AS_FIELD));
        let invitation =
            self.invitation.clone().or_else(|| remembered(INVITATION_FIELD)).unwrap_or_default();

        let first = || Usage("the first login to a context needs --addr and --ca".to_owned());
        let addr = self.addr.clone().or_else(|| remembered(ADDR_FIELD)).ok_or_else(first)?;
        let Some((name, port)) = host::split(addr.trim_start_matches("tcp://")) else {
            bail!(Usage("invalid --addr: use HOST[:PORT], with IPv6 in brackets".to_owned()));
        };
        let ca = match &self.ca {
            Some(file) => certificate::read_pem(file)?,
            None if context.exists() => context.credentials()?.ca,
            None => bail!(first()),
        };

        let client = Client::from(Host::for_login(name.clone(), port.unwrap_or(LOGIN_PORT), ca));
        let key = certificate::generate_key()?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let LoggedIn { login, issued, .. } =
            runtime.block_on(self.log_in(&client, &invitation, &key, act_as.clone()))?;

        let api_port = host::split(&issued.addr).and_then(|(_, port)| port);
        let api_port = api_port.context("the manager did not name the port of its API")?;
        let mut meta = context::describe(&login.user, &host::tcp_url(&name, api_port));
        meta["Metadata"][ADDR_FIELD] = addr.into();
        meta["Metadata"][AS_FIELD] = act_as.into();
        meta["Metadata"][INVITATION_FIELD] = invitation.into();

        let key = key.serialize_pem();
        context
            .save(meta, &Credentials { ca: issued.trust_root, cert: issued.certificate, key })?;

        let expiry = to_the_second(&login.expires_at);
        note(format!("{} is logged in as {} until {expiry}.", login.name, login.user));
        print_line(&self.context)
    }

    /// Returns the context's metadata. One that came from a bundle may hold the only copy of a key,
    /// so it is never replaced.
    fn last_login(&self, context: &Context) -> Result<Value> {
        if !context.exists() {
            return Ok(Value::Null);
        }

        let metadata = context.meta()?["Metadata"].clone();
        ensure!(
            metadata[ADDR_FIELD].is_string(),
            "context {} exists, and did not come from a login: choose another name",
            self.context
        );
        Ok(metadata)
    }

    async fn log_in(
        &self,
        client: &Client,
        invitation: &str,
        key: &KeyPair,
        user: Option<String>,
    ) -> Result<LoggedIn> {
        let csr = certificate::signing_request(key)?;
        let finish = |token| LoginRequest::new(invitation, LoginStep::Finish { token, csr, user });
        if let Some(file) = &self.token_file {
            let token = read_secret(file)?;
            return send(client, &finish(token)).await;
        }

        let token = device_flow(client, invitation).await?;
        send_with_retries(client, &finish(token), SLOW_DOWN).await
    }
}

/// Sends the person to the provider, and returns the ID token.
async fn device_flow(client: &Client, invitation: &str) -> Result<String> {
    let code: DeviceCode = send(client, &LoginRequest::new(invitation, LoginStep::Start)).await?;
    note(format!("Open {} and confirm the code {}", code.url, code.user_code));

    let started = Instant::now();
    let mut interval = Duration::from_secs(code.interval_secs.clamp(1, 600));
    let step = LoginRequest::new(invitation, LoginStep::Poll { device_code: code.device_code });
    while started.elapsed().as_secs() < code.lifetime_secs {
        sleep(interval).await;

        let poll: DevicePoll = send_with_retries(client, &step, interval).await?;
        if let Some(token) = poll.token {
            return Ok(token);
        }
        if poll.slow_down {
            interval += SLOW_DOWN;
        }
    }
    bail!("the code was not confirmed in time: log in again")
}

/// An election or a brief outage of the provider must not send the person to the browser again.
async fn send_with_retries<T: DeserializeOwned>(
    client: &Client,
    step: &LoginRequest,
    interval: Duration,
) -> Result<T> {
    for attempt in 1..=RETRIES_MAX {
        match send(client, step).await {
            Err(error) if is_transient(&error) => {
                warning(format!("trying again: {}", error_chain(&error)));
            }
            result => return result,
        }
        sleep(interval * attempt).await;
    }
    send(client, step).await
}

fn is_transient(error: &anyhow::Error) -> bool {
    error.downcast_ref::<Refused>().is_none_or(|Refused { status, .. }| {
        status.is_server_error() || *status == StatusCode::TOO_MANY_REQUESTS
    })
}

async fn send<T: DeserializeOwned>(client: &Client, step: &LoginRequest) -> Result<T> {
    let answer = timeout(STEP_TIMEOUT, client.post(LOGIN_PATH, Some(step))).await.ok();
    answer.with_context(|| format!("{} does not answer: try another manager", client.host()))?
}
