//! The data of a node that is drained or removed: moves its volumes, or names what stays behind.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Result, bail, ensure};
use mesh_api::{VolumeCopies, VolumeCopy, VolumeMove};
use mesh_types::error_chain;
use tokio::time::timeout;

use super::{
    operation::{OperationArgs, describe, is_host_path},
    relocate::send_move,
};
use crate::client::{Client, escape};

/// The longest that a warning may delay a drain or a removal.
const LIST_TIMEOUT: Duration = Duration::from_secs(2);
const MANUAL: &str = "See /usr/share/doc/mesh/docs/volumes.md#draining-a-node";

/// How a node loses its tasks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Drain,
    Removal,
}

/// What stays on a node that is drained or removed.
#[derive(Default)]
pub(crate) struct LeftBehind {
    pub(crate) warnings: Vec<String>,
    /// The copies with which a drain leaves tasks running.
    holding: Vec<VolumeCopy>,
}

impl LeftBehind {
    /// Fails if the drain of `node` leaves tasks there.
    pub(crate) fn check_drained(&self, node: &str) -> Result<()> {
        if self.holding.is_empty() {
            return Ok(());
        }

        let mut held = Vec::new();
        for copy in &self.holding {
            held.push(format!("{} ({})", copy.active_services.join(", "), describe(&copy.name)));
        }

        let mut remedy =
            format!("Run `meshctl node update --availability drain --move-volumes {node}`");
        if self.holding.iter().any(|copy| is_host_path(&copy.name)) {
            remedy += ". That moves no host path: copy it, and run `meshctl volume use PATH NODE`";
        }
        if self.holding.iter().any(|copy| copy.services.is_empty()) {
            remedy += &format!(
                ". If a volume is only read, and another node has its files, first run `meshctl \
                 volume use --from {node} VOLUME NODE`"
            );
        }
        bail!(
            "node {node} is drained, but the tasks of these services stay there with their data: \
             {}. {remedy}. {MANUAL}",
            held.join("; ")
        )
    }
}

/// Fetch this before a drain or a removal, because either changes the records.
pub(crate) async fn left_behind(client: &Client, node: &str, kind: Kind) -> LeftBehind {
    let reason = match timeout(LIST_TIMEOUT, needed_copies(client, node)).await {
        Ok(Ok(copies)) => return sort_out(copies, kind),
        Ok(Err(error)) => error_chain(&error),
        Err(_) => "the list did not arrive in time".to_owned(),
    };

    let warning = format!("any volumes of node {node} stay there, and cannot be named: {reason}");
    LeftBehind { warnings: vec![warning], holding: Vec::new() }
}

fn sort_out(copies: Vec<VolumeCopy>, kind: Kind) -> LeftBehind {
    let mut left = LeftBehind::default();
    for copy in copies.into_iter().filter(|copy| !copy.blank) {
        if kind == Kind::Drain && !copy.active_services.is_empty() {
            left.holding.push(copy);
        } else {
            left.warnings.push(warning_for(&copy, kind));
        }
    }
    left
}

fn warning_for(copy: &VolumeCopy, kind: Kind) -> String {
    let (services, outcome) = match kind {
        _ if copy.held_services.is_empty() => (&copy.services, "will start without that data"),
        Kind::Drain => (&copy.held_services, "will start there again"),
        Kind::Removal => (
            &copy.held_services,
            "will wait for that data, until `meshctl volume use --empty` gives it up",
        ),
    };
    let detail = match services.as_slice() {
        [] if copy.undecided => "it may have data that the other copies lack".to_owned(),
        [] => "no service uses it now".to_owned(),
        [service] => format!("service {service} {outcome}"),
        services => format!("services {} {outcome}", services.join(", ")),
    };

    let can_move = copy.home && !is_host_path(&copy.name);
    let hint = if can_move { " Only a drain with --move-volumes takes volumes along." } else { "" };
    format!("{} stays behind on node {}: {detail}.{hint} {MANUAL}", describe(&copy.name), copy.node)
}

/// The copies that tasks start with, or that may still be chosen.
async fn needed_copies(client: &Client, node: &str) -> Result<Vec<VolumeCopy>> {
    // The node may be dead, so only the managers are asked.
    let path = format!("/mesh/volumes?node={}&recorded=true", escape(node));
    let VolumeCopies { mut copies, .. } = client.get(&path).await?;

    copies.retain(|copy| copy.home || copy.undecided);
    Ok(copies)
}

/// Moves every volume whose home is this node. No task stops before all moves have been checked.
pub(crate) async fn move_all(client: &Client, node: &str, overwrite: bool) -> Result<()> {
    // A daemon of 0.5 can be held at level 4, where the node would seem to have nothing to move.
    let level: u8 = client.get("/mesh/swarm/level").await?;
    ensure!(
        level >= 5,
        "--move-volumes needs level 5: release the hold with `meshctl swarm update \
         --hold-level=false`. See /usr/share/doc/mesh/docs/upgrading.md#from-04-or-earlier"
    );

    let volumes = home_volumes(client, node).await?;

    let mut request = VolumeMove::default();
    node.clone_into(&mut request.from);
    request.overwrite = overwrite;
    request.dry_run = true;
    move_each(client, &volumes, &request).await?;

    request.dry_run = false;
    move_each(client, &volumes, &request).await?;

    // The node has accepted new tasks all the while.
    let remaining = home_volumes(client, node).await?;
    ensure!(
        remaining.is_empty(),
        "node {node} was not drained, since it is still the home of {}: repeat the command",
        remaining.join(", ")
    );
    Ok(())
}

async fn home_volumes(client: &Client, node: &str) -> Result<Vec<String>> {
    let copies = needed_copies(client, node).await?;
    let volumes = copies.into_iter().filter(|copy| copy.home && !is_host_path(&copy.name));

    Ok(volumes.map(|copy| copy.name).collect())
}

async fn move_each(client: &Client, volumes: &[String], request: &VolumeMove) -> Result<()> {
    let node = &request.from;
    let mut operation = OperationArgs::default();
    operation.reserve_stdout();

    let mut moved = BTreeSet::<String>::new();
    for volume in volumes {
        if moved.contains(volume) {
            continue;
        }

        match send_move(client, volume, request, &operation).await {
            Ok(together) => moved.extend(together),
            Err(error) if request.dry_run => bail!(
                "node {node} was not drained and nothing was moved, since `meshctl volume move \
                 {volume}` would fail: {}",
                error_chain(&error)
            ),
            Err(error) => bail!(
                "node {node} was not drained, and the same command resumes at volume {volume}: {}",
                error_chain(&error)
            ),
        }
    }
    Ok(())
}
