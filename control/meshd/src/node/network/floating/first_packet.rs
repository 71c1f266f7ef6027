//! Holds a task back until the holders of its outgoing addresses are ready for its first packet.

use std::{net::IpAddr, time::Duration};

use anyhow::{Context, Result};
use mesh_driver::dataplane::Handle;
use mesh_types::{NodeNumber, record::RecordSet, task::TaskAssignment};
use tokio::time::{sleep, timeout};

use super::take_over::TakeOver;
use crate::{
    rpc::{RpcClient, messages::OutgoingTask},
    tls::Expect,
};

/// After this time the task shows why it waits, and the agent asks again.
const TIMEOUT: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(50);
const MANUAL: &str = "See /usr/share/doc/mesh/docs/outgoing.md#when-connections-fail";

/// The side of the task's node. Returns why the task must wait, unless all holders confirm it.
pub(crate) async fn obstacle(
    client: &RpcClient,
    dataplane: &Handle,
    records: &RecordSet,
    task: &TaskAssignment,
) -> Option<String> {
    let ingress = records.ingress()?;
    let egress = ingress.egress.get(&task.service)?;
    let gateway = task.leases.iter().find(|lease| lease.kind.network() == Some(ingress.id))?;

    for &address in &egress.addresses {
        let waits = |why: &str| format!("waiting for outgoing address {address}: {why}. {MANUAL}");

        let applied = timeout(TIMEOUT, applied_holder(dataplane, address, None)).await;
        let number = applied.ok().and_then(Result::ok);
        let Some(holder) = number.and_then(|number| records.nodes.get(&number)) else {
            return Some(waits("this node reaches no holder"));
        };
        if holder.id == task.node {
            continue;
        }

        let request = OutgoingTask { address, endpoint: gateway.endpoint };
        let call = client.ask(holder.gossip_address(), Expect::Node(holder.id), &request, TIMEOUT);
        if let Err(error) = call.await {
            tracing::debug!(task = %task.id, %address, %error, "the holder did not confirm");
            return Some(waits(&format!(
                "its holder {} has not confirmed this task; meshd must run there, and reach the \
                 managers",
                holder.name
            )));
        }
    }
    None
}

/// The holder's side.
pub(crate) async fn answer(node: &TakeOver, dataplane: &Handle, task: OutgoingTask) -> Result<()> {
    let mut records = node.records.clone();
    let mut applied = dataplane.applied();
    let ingress = records.borrow().ingress().context("there is no ingress network")?.id;
    let key = (ingress, task.endpoint);

    let ready = async {
        let revision = records.wait_for(|set| set.endpoints.contains_key(&key)).await?.revision;
        applied.wait_for(|applied| *applied >= revision).await.map(drop)?;

        let sender = task.endpoint;
        while !dataplane.with_engine(move |engine| engine.is_sender_swept(sender)).await? {
            sleep(POLL).await;
        }

        applied_holder(dataplane, task.address, Some(node.own)).await.map(drop)
    };
    timeout(TIMEOUT, ready).await.context("this node is not ready for the task")?
}

/// Waits until the data plane has a holder for the address, and the `wanted` one if that is given.
async fn applied_holder(
    dataplane: &Handle,
    address: IpAddr,
    wanted: Option<NodeNumber>,
) -> Result<NodeNumber> {
    loop {
        let read = dataplane.with_engine(move |engine| engine.egress_holder(address));
        if let Some(holder) = read.await?
            && wanted.is_none_or(|wanted| wanted == holder)
        {
            return Ok(holder);
        }
        sleep(POLL).await;
    }
}
