//! `meshctl status`: the cluster on one screen. This module fetches the data, and `report`
//! interprets it.

mod report;

use std::collections::BTreeMap;

use anyhow::Result;
use clap::Args;
use mesh_api::{
    CanaryStatus, FloatingAddress, Info, Network, Node, Service, Status, StatusManager, Task,
    Warning,
};
use mesh_types::{egress::EGRESS_LABEL, floating::ADDRESS_LABEL};

use crate::{
    client::{Client, Refused},
    network,
    output::{ObjectFormat, object, on_stdout, verbatim},
    service::view::fetch_canary,
};

#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    /// Print `json` or a Go template instead of text
    #[arg(short, long, value_name = "FORMAT")]
    format: Option<ObjectFormat>,
    /// List every node, service and network, even in a large cluster
    #[arg(short, long)]
    all: bool,
}

pub(crate) async fn run(client: &Client, args: StatusArgs) -> Result<()> {
    let mut overview = read(client).await?;
    if !overview.nodes.is_empty() {
        overview.networks = network::overlays(client).await?;
        overview.tasks = client.get("/tasks").await?;
    }
    let has_address = |service: &Service| {
        [ADDRESS_LABEL, EGRESS_LABEL].iter().any(|key| service.spec["Labels"][*key].is_string())
    };
    if overview.services.iter().any(has_address) {
        overview.addresses = client.get("/mesh/addresses?outgoing=1").await?;
    }
    for service in &overview.services {
        if let Some(canary) = fetch_canary(client, service).await? {
            overview.canaries.insert(service.id.clone(), canary);
        }
    }
    // Fetch the warnings last. The requests above make a manager's store catch up with the leader,
    // so the warnings are then based on current data.
    let overview = Overview { warnings: crate::warnings::read(client, None).await?, ..overview };
    let report = report::report(&overview);
    match &args.format {
        Some(format) => object(&report, format),
        None => verbatim(report.text(args.all, on_stdout())),
    }
}

/// Returns the nodes and services, and the warnings that `status` would print. It lists no tasks,
/// so it is cheap enough to repeat in a large cluster.
pub(crate) async fn overview(client: &Client) -> Result<(Overview, Vec<String>)> {
    let mut overview = read(client).await?;
    overview.warnings = crate::warnings::read(client, None).await?;
    let warnings = report::report(&overview).warnings;
    Ok((overview, warnings))
}

/// The data fetched from the daemon. A worker knows only about itself.
#[derive(Debug, Default)]
pub(crate) struct Overview {
    pub(crate) info: Info,
    /// What the node last knew about the managers. It is filled only if the cluster has no quorum,
    /// because nodes and services cannot be listed then.
    managers: Vec<StatusManager>,
    pub(crate) nodes: Vec<Node>,
    pub(crate) services: Vec<Service>,
    networks: Vec<Network>,
    addresses: Vec<FloatingAddress>,
    tasks: Vec<Task>,
    /// The canaries that run, by the id of their service.
    canaries: BTreeMap<String, CanaryStatus>,
    pub(crate) warnings: Vec<Warning>,
}

async fn read(client: &Client) -> Result<Overview> {
    let info: Info = client.get("/info").await?;
    if !info.swarm.control_available {
        return Ok(Overview { info, ..Overview::default() });
    }
    let nodes: Vec<Node> = match client.get("/nodes").await {
        Err(err) if err.is::<Refused>() => {
            let status: Status = client.get("/mesh/status").await?;
            if status.managers.is_empty() {
                return Err(err);
            }
            return Ok(Overview { info, managers: status.managers, ..Overview::default() });
        }
        nodes => nodes?,
    };
    let services = client.get("/services?status=true").await?;
    Ok(Overview { info, nodes, services, ..Overview::default() })
}
