//! Plain routing, with the hops that a cluster's packets take: two hosts on the cluster's switch,
//! and a namespace behind each. Nothing filters, translates or encapsulates.

use std::net::{Ipv4Addr, SocketAddrV4};

use mesh_linux::netns;

use super::load::{Ends, PORT};
use crate::{
    cluster::{Cluster, ROUTER},
    host::sh,
};

/// The address of the namespace behind the second host.
const SERVER: Ipv4Addr = Ipv4Addr::new(10, 9, 2, 2);

pub(super) struct Plain {
    hosts: [String; 2],
    tasks: [String; 2],
    outside: String,
}

impl Plain {
    pub(super) fn beside(cluster: &Cluster) -> Self {
        let names = |kind| [1, 2].map(|number| cluster.netns(&format!("plain-{kind}{number}")));
        let plain =
            Self { hosts: names("n"), tasks: names("task"), outside: cluster.netns("client") };
        let router = cluster.netns("router");
        for ((own, other), (host, task)) in
            [(1, 2), (2, 1)].into_iter().zip(plain.hosts.iter().zip(&plain.tasks))
        {
            for name in [host, task] {
                netns::create(name).expect("a namespace");
            }
            sh(&format!(
                "set -e
                ip -n {host} link add up0 up type veth peer name plain{own} netns {router}
                ip -n {router} link set plain{own} master switch up
                ip -n {host} addr add 192.0.2.10{own}/24 dev up0
                ip -n {host} route add default via {ROUTER}
                ip -n {host} route add 10.9.{other}.0/24 via 192.0.2.10{other}
                ip netns exec {host} sysctl -qw net.ipv4.ip_forward=1
                ip -n {host} link add task up type veth peer name eth0 netns {task}
                ip -n {host} addr add 10.9.{own}.1/24 dev task
                ip -n {task} link set eth0 up
                ip -n {task} addr add 10.9.{own}.2/24 dev eth0
                ip -n {task} route add default via 10.9.{own}.1"
            ));
        }
        // A published port's packets pass the node that the client called, in both directions.
        let [first, second] = &plain.hosts;
        sh(&format!(
            "set -e
            ip -n {router} route add {SERVER} via 192.0.2.101
            ip -n {second} route replace default via 192.0.2.101
            ip netns exec {first} sysctl -qw net.ipv4.conf.all.send_redirects=0
            ip netns exec {first} sysctl -qw net.ipv4.conf.up0.send_redirects=0"
        ));
        plain
    }

    pub(super) fn between_tasks(&self) -> Ends {
        self.called_by(&self.tasks[0])
    }

    pub(super) fn outside(&self) -> Ends {
        self.called_by(&self.outside)
    }

    fn called_by(&self, client: &str) -> Ends {
        let to = SocketAddrV4::new(SERVER, PORT);
        Ends { client: client.to_owned(), server: self.tasks[1].clone(), to }
    }
}

impl Drop for Plain {
    fn drop(&mut self) {
        for name in self.hosts.iter().chain(&self.tasks) {
            let _ = netns::remove(name);
        }
    }
}
