//! `meshctl version` and `meshctl info`.

use anyhow::Result;
use clap::Args;
use mesh_api::{EncryptionInfo, Status, VersionInfo};
use serde_json::{Value, json};

use crate::{
    client::Client,
    output::{ObjectFormat, object, print_lines},
};

/// The `--format` flag of commands that show a single object.
#[derive(Debug, Args)]
pub(crate) struct FormatArgs {
    /// Print `json` or a Go template instead of text
    #[arg(short, long, value_name = "FORMAT")]
    format: Option<ObjectFormat>,
}

pub(crate) async fn version(client: &Client, args: FormatArgs, client_version: &str) -> Result<()> {
    let (major, minor) = mesh_api::API_VERSION;
    let server: Result<VersionInfo> = client.get("/version").await;
    if let Some(format) = &args.format {
        let server_json = server.as_ref().ok().map(serde_json::to_value).transpose()?;
        let client = json!({"Version": client_version, "ApiVersion": format!("{major}.{minor}")});
        object(&json!({"Client": client, "Server": server_json}), format)?;
        return server.map(drop);
    }
    print_lines([
        "Client:",
        &format!(" Version:       {client_version}"),
        &format!(" API version:   {major}.{minor}"),
        "",
    ])?;
    let VersionInfo { version, api_version, min_api_version, os, arch, kernel_version, .. } =
        server?;
    print_lines([
        "Server:",
        &format!(" Version:       {version}"),
        &format!(" API version:   {api_version} (minimum version {min_api_version})"),
        &format!(" OS/Arch:       {os}/{arch}"),
        &format!(" Kernel:        {kernel_version}"),
    ])
}

pub(crate) async fn info(client: &Client, args: FormatArgs) -> Result<()> {
    let full: Value = client.get("/info").await?;
    if let Some(format) = &args.format {
        return object(&full, format);
    }
    let info: mesh_api::Info = serde_json::from_value(full)?;
    let mut lines = vec![
        format!("Name: {}", info.name),
        format!("Server Version: {}", info.server_version),
        format!("Kernel Version: {}", info.kernel_version),
        format!("Operating System: {}", info.operating_system),
        format!("Architecture: {}", info.architecture),
        format!("CPUs: {}", info.ncpu),
        format!("Total Memory: {:.2} GiB", info.mem_total as f64 / f64::from(1 << 30)),
        format!("State Directory: {}", info.docker_root_dir),
        format!("Tasks Running: {}", info.containers_running),
    ];
    let proxies =
        [("HTTP", &info.http_proxy), ("HTTPS", &info.https_proxy), ("No", &info.no_proxy)];
    let proxies = proxies.into_iter().filter(|(_, value)| !value.is_empty());
    lines.extend(proxies.map(|(scheme, value)| format!("{scheme} Proxy: {value}")));
    lines.push(format!("Swarm: {}", info.swarm.local_node_state));
    if let Some(encryption) = &info.encryption {
        let EncryptionInfo { backend, cipher, epoch, mtu } = encryption;
        lines.push(format!(" Encryption: {cipher}"));
        lines.push(format!("  Backend: {backend}"));
        lines.extend(epoch.map(|epoch| format!("  Key Generation: {epoch}")));
        lines.push(format!("  MTU: {mtu}"));
    }
    if !info.swarm.error.is_empty() {
        lines.push(format!(" Error: {}", info.swarm.error));
    }
    if !info.swarm.node_id.is_empty() {
        lines.push(format!(" NodeID: {}", info.swarm.node_id));
        lines.push(format!(" Is Manager: {}", info.swarm.control_available));
        lines.push(format!(" Node Address: {}", info.swarm.node_addr));
        let private =
            |nat: &mesh_api::NatInfo| format!(" NAT: {}, at {}", nat.kind(), nat.private_addr);
        lines.extend(info.swarm.nat.as_ref().map(private));
    }
    if let (Some(managers), Some(nodes)) = (info.swarm.managers, info.swarm.nodes) {
        let status: Status = client.get("/mesh/status").await?;
        lines.push(format!(" ClusterID: {}", status.cluster_id));
        lines.push(format!(" Managers: {managers}"));
        lines.push(format!(" Nodes: {nodes}"));
        lines.push(format!(" Leader: {}", status.leader_id));
        lines.push(format!(" Revision: {}", status.revision));
    }
    let range = info.swarm.cluster.map(|it| it.gateway_range).filter(|it| !it.is_empty());
    lines.extend(range.map(|range| format!(" Gateway Range: {range}")));
    lines.push(" Manager Addresses:".to_owned());
    let managers = info.swarm.remote_managers.unwrap_or_default();
    if managers.is_empty() {
        lines.pop();
    }
    lines.extend(managers.iter().map(|manager| format!("  {}", manager.addr)));
    print_lines(lines)
}
