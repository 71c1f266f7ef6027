//! An image registry on the lab's `client` machine. The nodes use it as their mirror for docker.io,
//! so they can pull images by their usual names without internet access.

use std::{
    fs::{self, File},
    net::{SocketAddr, TcpStream},
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, ensure};

use crate::{
    host::{Places, wait_for},
    lab::Lab,
    topology::{CLIENT, Role},
};

/// The name of the registry program, and of its Debian package.
const PROGRAM: &str = "docker-registry";
const PORT: u16 = 5000;
const START_TIMEOUT: Duration = Duration::from_secs(10);

/// The address at which the nodes and the client reach the registry.
#[must_use]
pub fn address() -> SocketAddr {
    (CLIENT, PORT).into()
}

/// The daemon arguments that make this registry the mirror of docker.io, without TLS.
#[must_use]
pub fn meshd_args() -> [String; 4] {
    let mirror = format!("http://{}", address());
    let insecure = address().ip().to_string();
    ["--registry-mirrors".to_owned(), mirror, "--insecure-registries".to_owned(), insecure]
}

/// Fails if `docker-registry` is not on the `PATH`. The error says how to install it.
pub(crate) fn check() -> Result<()> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let found = std::env::split_paths(&path).any(|dir| dir.join(PROGRAM).is_file());
    ensure!(found, "{PROGRAM} is not installed: apt-get install {PROGRAM}. Nothing was changed");
    Ok(())
}

/// Starts the registry on the `client` machine, unless it is already running. It is killed when
/// that machine stops.
///
/// # Errors
/// When the program is missing, or does not answer in time.
pub fn start(lab: &Lab) -> Result<()> {
    let answers = || {
        let open = || Ok(TcpStream::connect_timeout(&address(), START_TIMEOUT).is_ok());
        lab.inside(Role::Client.as_str(), open)
    };
    if answers()? {
        return Ok(());
    }
    check()?;
    let places = lab.places();
    let (config, log) = (places.state.join("registry.yml"), places.log("registry"));
    fs::write(&config, configuration(places))
        .with_context(|| format!("write {}", config.display()))?;
    let log = File::create(&log).with_context(|| format!("create {}", log.display()))?;
    let mut serve: Command = lab.exec(Role::Client.as_str(), &[PROGRAM, "serve"]);
    serve.arg(&config).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
    serve.spawn().with_context(|| format!("start {PROGRAM}"))?;
    wait_for("the registry to answer", START_TIMEOUT, answers)
}

fn configuration(places: &Places) -> String {
    // Write the YAML configuration as JSON, which is valid YAML. The JSON encoder escapes any
    // special characters in the paths.
    serde_json::json!({
        "version": "0.1",
        "log": {"level": "warn"},
        "storage": {
            "filesystem": {"rootdirectory": places.state.join("registry")},
            "delete": {"enabled": true},
        },
        "http": {"addr": format!("0.0.0.0:{PORT}")},
    })
    .to_string()
}
