//! `mesh-cni`: the plugin by which container runtimes attach to the cluster's networks (CNI 1.1).
//!
//! The plugin configures nothing itself and holds no leases: it turns a runtime's call into
//! requests to the node's `meshd`. [`call`] parses the call, and [`result`] builds the result.

#![forbid(unsafe_code)]

mod bandwidth;
mod call;
mod daemon;
mod failure;
mod result;
#[cfg(test)]
mod tests;

use std::{
    env,
    io::{self, Read, Write},
    process::ExitCode,
};

use mesh_api::{Attached, AttachmentKey};
use serde_json::{Value, json};

use self::{
    call::{Call, Env, VERSIONS, Verb},
    daemon::Daemon,
    failure::{Code, Failure},
};

/// The longest configuration that is read.
const INPUT_MAX: u64 = 4 << 20;

fn main() -> ExitCode {
    let env = |name: &str| env::var(name).ok().filter(|value| !value.is_empty());
    if env::var_os("CNI_COMMAND").is_none() {
        eprintln!(
            "mesh-cni {}: a plugin for CNI {}. Container runtimes call it, with CNI_COMMAND set; \
             `meshctl cni install NETWORK` sets that up",
            option_env!("MESH_BUILD_VERSION").unwrap_or(env!("CARGO_PKG_VERSION")),
            VERSIONS.join(", ")
        );
        return ExitCode::FAILURE;
    }
    let (output, status) = match handle_call(&env, io::stdin()) {
        Ok(output) => (output, ExitCode::SUCCESS),
        Err(error) => (Some(error), ExitCode::FAILURE),
    };
    match output.map(|output| writeln!(io::stdout(), "{output}")) {
        Some(Err(_)) => ExitCode::FAILURE,
        _ => status,
    }
}

/// Handles one call, and returns the JSON to print: a result, nothing, or an error.
fn handle_call(env: Env<'_>, input: impl Read) -> Result<Option<Value>, Value> {
    let newest = VERSIONS[VERSIONS.len() - 1];
    let config = read(input);
    let version = config.as_ref().ok().and_then(|config| config["cniVersion"].as_str());
    let version = version.unwrap_or(newest).to_owned();
    if env("CNI_COMMAND").as_deref() == Some("VERSION") {
        return Ok(Some(json!({"cniVersion": version, "supportedVersions": VERSIONS})));
    }
    config.and_then(|config| execute(Call::read(env, &config)?)).map_err(|f| f.to_json(&version))
}

fn read(input: impl Read) -> Result<Value, Failure> {
    let mut bytes = Vec::new();
    let read = input.take(INPUT_MAX + 1).read_to_end(&mut bytes);
    read.map_err(|error| Code::Io.error(format!("cannot read the configuration: {error}")))?;
    if bytes.len() as u64 > INPUT_MAX {
        return Err(
            Code::Config.error(format!("the configuration is larger than {INPUT_MAX} bytes"))
        );
    }
    let config = serde_json::from_slice(&bytes).map(Value::Object);
    config.map_err(|error| {
        Code::Decode.error(format!("the configuration is not a JSON object: {error}"))
    })
}

fn execute(call: Call) -> Result<Option<Value>, Failure> {
    let daemon = Daemon(call.socket);
    match call.verb {
        Verb::Add { request, limit, dns, prev_result } => {
            let attached = daemon.attach(&request, limit)?;
            return Ok(Some(result::for_add(&call.version, prev_result, &attached, &dns)));
        }
        Verb::Del(Some(key)) => daemon.detach(&key)?,
        Verb::Del(None) => {}
        Verb::Check { key, prev_result } => result::check(&prev_result, &daemon.check(&key)?)?,
        Verb::Status { network, service } => {
            let ready = daemon.ready(&network, &service.unwrap_or_default());
            ready.map_err(|failure| Failure { code: Code::Unavailable, ..failure })?;
        }
        Verb::Gc { network, valid } => {
            let is_stale = |key: &AttachmentKey| key.network == network && !valid.contains(key);
            let stale = daemon.list()?.into_iter().map(|Attached { key, .. }| key).filter(is_stale);
            // Try every detach, even if an earlier detach fails.
            let results: Vec<_> = stale.map(|key| daemon.detach(&key)).collect();
            results.into_iter().collect::<Result<(), _>>()?;
        }
    }
    Ok(None)
}
