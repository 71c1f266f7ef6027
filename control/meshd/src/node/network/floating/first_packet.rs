//! Holds a task back until the holders of its outgoing addresses are ready for its first packet.

use std::{net::IpAddr, time::Duration};

use anyhow::{Context, Result};
use futures::future::join_all;
use mesh_driver::dataplane::Handle;
use mesh_types::{NodeNumber, record::RecordSet, task::TaskAssignment};
use tokio::time::{sleep, timeout};

use super::take_over::TakeOver;
use crate::{
    rpc::{RpcClient, messages::OutgoingTask},
    tls::Expect,
};

/// After this time the task starts all the same, since it may still serve its clients.
const TIMEOUT: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(50);

/// The side of the task's node.
pub(crate) async fn wait(
    client: &RpcClient,
    dataplane: &Handle,
    records: &RecordSet,
    task: &TaskAssignment,
) {
    let Some(ingress) = records.ingress() else { return };
    let Some(egress) = ingress.egress.get(&task.service) else { return };
    let Some(gateway) = task.leases.iter().find(|lease| lease.kind.network() == Some(ingress.id))
    else {
        return;
    };

    let mut calls = Vec::new();
    for &address in &egress.addresses {
        let request = OutgoingTask { address, endpoint: gateway.endpoint };
        calls.push(async move {
            let number = applied_holder(dataplane, address, None).await.ok()?;
            let holder = records.nodes.get(&number).filter(|node| node.id != task.node)?;

            let expected = Expect::Node(holder.id);
            client.ask(holder.gossip_address(), expected, &request, TIMEOUT).await.ok()
        });
    }
    let _ = timeout(TIMEOUT, join_all(calls)).await;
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
        let read =
            dataplane.with_engine(move |engine| engine.egress_holders().get(&address).copied());
        if let Some(holder) = read.await?
            && wanted.is_none_or(|wanted| wanted == holder)
        {
            return Ok(holder);
        }
        sleep(POLL).await;
    }
}
