//! `meshctl node promote` and `node demote`.

use anyhow::{Result, bail};
use clap::ValueEnum;
use serde_json::{Value, json};

use crate::{
    client::{Client, escape},
    output::{for_each, print_line},
};

/// A node's role.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Role {
    /// Runs tasks and holds the cluster's state
    Manager,
    /// Runs tasks
    Worker,
}

impl Role {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Manager => "manager",
            Self::Worker => "worker",
        }
    }
}

/// Sets the role of each node that does not have that role yet.
pub(crate) async fn change(client: &Client, nodes: &[String], role: Role) -> Result<()> {
    for_each(nodes, async |node| {
        let path = format!("/nodes/{}", escape(&node));
        let current: Value = client.get(&path).await?;
        if current["Spec"]["Role"] == role.as_str() {
            return print_line(format!("Node {node} is already a {}.", role.as_str()));
        }
        client.modify("/nodes", &path, "", |spec| set(spec, role)).await?;
        print_line(match role {
            Role::Manager => format!("Node {node} promoted to a manager in the swarm."),
            Role::Worker => format!("Manager {node} demoted in the swarm."),
        })
    })
    .await
}

fn set(spec: &mut Value, role: Role) -> Result<()> {
    let Some(fields) = spec.as_object_mut() else { bail!("the node has no spec") };
    fields.insert("Role".into(), json!(role.as_str()));
    Ok(())
}
