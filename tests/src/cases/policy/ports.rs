//! Network policy rules for published ports and host ports. They must hold with both the eBPF and
//! the IPVS balancer.

use anyhow::Result;
use mesh_lab::topology::CLIENT6;

use super::steps::{IDLE, become_allowed, become_denied, update};
use crate::{
    cases::{
        group,
        ipv6::{answered, from_task, start},
    },
    cluster::{Cluster, WHOAMI},
    dialer::Dialer,
};

group!("policy": a_published_port_admits_only_its_peers);

fn a_published_port_admits_only_its_peers(c: &Cluster) -> Result<()> {
    start(c, ("gate", "w1"), "-p 8007:7 -p mode=host,published=8008,target=7", WHOAMI)?;
    // A task has an IPv6 route only if one of its networks has IPv6.
    c.network_via("meshctl", "--ipv6 app")?;
    let guest = start(c, ("guest", "m1"), "--network app", IDLE)?;
    let [mut outside4, mut outside6, mut own_host, mut own_task] = [const { Vec::new() }; 4];
    for (node, port) in [("m1", 8007), ("w1", 8007), ("w1", 8008)] {
        for address in c.lab.addresses(&c.lab.node(node)?) {
            let outside = if address.is_ipv4() { &mut outside4 } else { &mut outside6 };
            outside.push(Dialer::outside(c, address, port));
            own_host.push(Dialer::on(c, node, address, port));
            if node == guest.node {
                own_task.push(from_task(c, &guest, address, port)?);
            }
        }
    }
    let clients = [
        ("198.51.100.0/24:7".to_owned(), &outside4),
        (format!("[{CLIENT6}]:7"), &outside6),
        ("own-node:7".to_owned(), &own_host),
        ("guest:7".to_owned(), &own_task),
    ];
    clients.iter().try_for_each(|(_, dialers)| become_allowed(dialers))?;

    // Open connections from the external IPv4 client before there is any rule. The loop's first
    // rule allows that client, so the connections must survive. Its second rule denies the client,
    // so they must then be reset.
    let mut held = outside4.iter().map(answered).collect::<Result<Vec<_>>>()?;
    for (index, (rule, allowed)) in clients.iter().enumerate() {
        update(c, "gate", &format!("--label-add mesh.allow-from={rule}"))?;
        let others = clients.iter().filter(|(other, _)| other != rule);
        become_denied(&Vec::from_iter(others.flat_map(|(_, dialers)| dialers.iter().cloned())))?;
        become_allowed(allowed)?;
        match index {
            0 => held.iter().try_for_each(|connection| connection.echo())?,
            _ => held.drain(..).try_for_each(|connection| connection.gets_reset())?,
        }
    }

    // `guest` must not be able to bypass its own outbound rules by calling a published port on its
    // own node.
    update(c, "guest", "--allow-to none")?;
    become_denied(&own_task)?;
    update(c, "guest", "--allow-to gate:7")?;
    become_allowed(&own_task)?;

    let held = own_task.iter().map(answered).collect::<Result<Vec<_>>>()?;
    update(c, "gate", "--label-rm mesh.allow-from")?;
    clients.iter().try_for_each(|(_, dialers)| become_allowed(dialers))?;
    held.iter().try_for_each(|connection| connection.echo())
}
