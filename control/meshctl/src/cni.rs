//! `meshctl cni`: installs the plugin and its configuration where container runtimes look for them.

mod podman;

use std::{
    env, fs,
    os::unix::fs::PermissionsExt,
    path::{self, Path, PathBuf},
    process::Stdio,
};

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, Subcommand};
use mesh_api::{AttachmentKey, DEFAULT_SOCKET};
use mesh_files::Replacement;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt as _;

use crate::{
    client::Client,
    output::{Format, Table, print_line},
    usage::Usage,
};

/// The plugin's file name, which is also its `type` in configurations.
const PLUGIN: &str = "mesh-cni";
const CHAINED_BANDWIDTH: &str = "the plugin `bandwidth` fails for each container with a limit: \
    remove it, and give mesh-cni the capability or the key `bandwidth`. \
    See /usr/share/doc/mesh/docs/bandwidth.md#cni";

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Install the plugin on this machine, and a configuration for each network
    ///
    /// Without a network, only the plugin is installed. Run it that way after each upgrade.
    Install(InstallArgs),
    /// Check that this machine's runtimes can attach containers; exit with 1 if they cannot
    Check(CheckArgs),
}

#[derive(Debug, Args)]
pub(crate) struct Dirs {
    /// The directory in which runtimes look for plugins
    #[arg(long, value_name = "DIR", default_value = "/opt/cni/bin")]
    bin_dir: PathBuf,
    /// The directory in which runtimes look for network configurations
    #[arg(long, value_name = "DIR", default_value = "/etc/cni/net.d")]
    conf_dir: PathBuf,
}

#[derive(Debug, Args)]
pub(crate) struct CheckArgs {
    #[command(flatten)]
    places: Dirs,
    /// Output format: `table`, `json`, or a Go template
    #[arg(long, default_value = "table")]
    format: Format,
}

#[derive(Debug, Args)]
pub(crate) struct InstallArgs {
    #[command(flatten)]
    places: Dirs,
    /// Make every attached container a backend of this service's VIP
    #[arg(long, value_name = "NAME", requires = "networks")]
    service: Option<String>,
    /// Overwrite existing configurations that differ
    #[arg(short, long)]
    force: bool,
    /// Networks that were created with --attachable
    #[arg(value_name = "NETWORK")]
    networks: Vec<String>,
}

pub(crate) async fn run(client: &Client, command: Command) -> Result<()> {
    match command {
        Command::Install(args) => install(client, &args),
        Command::Check(args) => check(&args).await,
    }
}

fn install(client: &Client, args: &InstallArgs) -> Result<()> {
    let Dirs { bin_dir, conf_dir } = &args.places;
    let socket = path::absolute(client.socket()?).context("cannot find the daemon's socket")?;
    let mut files = vec![(bin_dir.join(PLUGIN), bundled_plugin()?, 0o755)];
    for network in &args.networks {
        if !AttachmentKey::is_name(network) {
            bail!(Usage(format!("`{network}` is not a valid network name")));
        }
        let capabilities = json!({"portMappings": true, "ips": true, "mac": true, "aliases": true,
            "dns": true});
        let mut plugin = json!({"type": PLUGIN, "capabilities": capabilities});
        if socket != Path::new(DEFAULT_SOCKET) {
            plugin["socket"] = socket.to_string_lossy().into();
        }
        if let Some(service) = &args.service {
            plugin["service"] = service.as_str().into();
        }
        // podman 4 refuses 1.1.0 in `cniVersion`. Runtimes that support 1.1.0 read `cniVersions`.
        let mut list = json!({"cniVersion": "1.0.0", "cniVersions": ["1.0.0", "1.1.0"],
            "name": network, "plugins": [plugin]});

        // An installed file that lacks only the capability `bandwidth` is replaced without
        // `--force`.
        let former = format!("{list:#}\n");
        list["plugins"][0]["capabilities"]["bandwidth"] = true.into();

        let (file, text) =
            (conf_dir.join(format!("mesh-{network}.conflist")), format!("{list:#}\n"));
        let is_ours = |old: Vec<u8>| old == text.as_bytes() || old == former.as_bytes();
        ensure!(
            args.force || fs::read(&file).ok().is_none_or(is_ours),
            "{} exists and differs: use --force to replace it",
            file.display()
        );
        files.push((file, text.into_bytes(), 0o644));
    }
    for (file, bytes, mode) in files {
        replace(&file, &bytes, mode).with_context(|| format!("cannot write {}", file.display()))?;
        print_line(file.to_string_lossy())?;
    }
    Ok(())
}

/// Reads the plugin binary of this release, which is installed next to `meshctl`.
fn bundled_plugin() -> Result<Vec<u8>> {
    let path = env::current_exe().context("cannot find meshctl itself")?.with_file_name(PLUGIN);
    fs::read(&path)
        .with_context(|| format!("cannot read {}, which is installed with meshctl", path.display()))
}

/// Replaces a file atomically, because a runtime may run or read it at any moment.
fn replace(file: &Path, bytes: &[u8], mode: u32) -> std::io::Result<()> {
    file.parent().map_or(Ok(()), fs::create_dir_all)?;
    Replacement::of(file).mode(mode).write(bytes)
}

async fn check(CheckArgs { places, format }: &CheckArgs) -> Result<()> {
    let plugin = places.bin_dir.join(PLUGIN);
    let mut results = vec![(plugin.clone(), check_plugin(&plugin))];
    let files = fs::read_dir(&places.conf_dir).into_iter().flatten().flatten();
    let is_config = |file: &PathBuf| {
        file.extension().is_some_and(|it| it == "conflist" || it == "conf" || it == "json")
    };
    let mut files: Vec<PathBuf> = files.map(|file| file.path()).filter(is_config).collect();
    files.sort();
    let mut chained = Vec::new();
    for file in files {
        let text = fs::read_to_string(&file).unwrap_or_default();
        if text.contains(&format!("\"{PLUGIN}\"")) {
            if chains_bandwidth(&text) {
                chained.push(file.display().to_string());
            }
            results.push((file, check_configuration(&text).await));
        }
    }
    if results.len() == 1 {
        let why =
            anyhow::anyhow!("no configuration uses {PLUGIN}: run `meshctl cni install NETWORK`");
        results.push((places.conf_dir.clone(), Err(why)));
    }
    let mut table = Table::new(&[("FILE", "File"), ("STATE", "State"), ("MESSAGE", "Message")]);
    for (path, result) in &results {
        let (state, message) = match result {
            Ok(()) => ("ok", String::new()),
            Err(why) => ("failed", format!("{why:#}")),
        };
        table.row(vec![path.display().to_string(), state.into(), message]);
    }
    // Containers without a limit still attach.
    for file in chained {
        table.row(vec![file, "warning".into(), CHAINED_BANDWIDTH.into()]);
    }
    // Missing podman settings do not fail the check. The operator may use another runtime, and one
    // of the settings matters only to containers that publish ports.
    for advice in podman::advice() {
        table.row(vec![podman::SETTINGS.into(), "warning".into(), advice.into()]);
    }
    table.print(format)?;
    let failed = results.iter().filter(|(_, result)| result.is_err()).count();
    ensure!(failed == 0, "{failed} of {} checks failed", results.len());
    Ok(())
}

/// Whether a configuration has the reference plugin `bandwidth` after ours.
fn chains_bandwidth(text: &str) -> bool {
    let list: Value = serde_json::from_str(text).unwrap_or_default();
    let plugins = list["plugins"].as_array().into_iter().flatten();

    plugins
        .skip_while(|plugin| plugin["type"] != PLUGIN)
        .any(|plugin| plugin["type"] == "bandwidth")
}

fn check_plugin(plugin: &Path) -> Result<()> {
    const REMEDY: &str = "run `meshctl cni install`";
    let (Ok(meta), Ok(bytes)) = (fs::metadata(plugin), fs::read(plugin)) else {
        bail!("it is missing: {REMEDY}")
    };
    ensure!(meta.permissions().mode() & 0o100 != 0, "it is not executable: {REMEDY}");
    ensure!(bytes == bundled_plugin()?, "its version differs from meshctl's: {REMEDY}");
    Ok(())
}

/// Validates a configuration by calling the plugin's VERSION and STATUS, as a runtime would.
async fn check_configuration(text: &str) -> Result<()> {
    let list: Value = serde_json::from_str(text).context("invalid JSON")?;
    let plugins = list["plugins"].as_array().map_or(std::slice::from_ref(&list), Vec::as_slice);
    let plugin = env::current_exe()?.with_file_name(PLUGIN);
    let call = async |verb: &str, input: &Value| -> Result<Value> {
        let mut command = tokio::process::Command::new(&plugin);
        command.env("CNI_COMMAND", verb).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child =
            command.spawn().with_context(|| format!("cannot run {}", plugin.display()))?;
        child.stdin.take().context("no stdin")?.write_all(input.to_string().as_bytes()).await?;
        let output = child.wait_with_output().await?;
        let reply: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        ensure!(
            output.status.success(),
            "{}",
            reply["msg"].as_str().unwrap_or("the plugin failed")
        );
        Ok(reply)
    };
    let supported = call("VERSION", &list).await?["supportedVersions"].take();
    let version = &list["cniVersion"];
    let is_supported = supported.as_array().is_some_and(|all| all.contains(version));
    ensure!(is_supported, "cniVersion {version} is not supported: use one of {supported}");
    for mut config in plugins.iter().filter(|it| it["type"] == PLUGIN).cloned() {
        config["name"] = list["name"].clone();
        config["cniVersion"] = "1.1.0".into();
        call("STATUS", &config).await?;
    }
    Ok(())
}
