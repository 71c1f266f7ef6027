//! Lets tasks and attachments take over services' VIPs when the ingress network is full.
//!
//! A service with published ports has a VIP on that network, but only so that API clients can
//! display it. No packet is sent to this VIP, so the service can give it up.

use std::net::IpAddr;

use mesh_types::NetworkId;

use super::{Family, Store};
use crate::{
    level::Level,
    model::{Holder, Network},
};

impl Store {
    /// Whether a service can do without its VIP on this network. Only the VIP on the ingress
    /// network is optional, and only from feature level 3. Older managers require it, and all
    /// managers must apply the log in the same way.
    pub(crate) fn is_vip_optional(&self, network: &Network) -> bool {
        network.spec.ingress && self.level >= Level::from(3)
    }

    /// Chooses a free address for an interface. If the ingress network is full, chooses a service's
    /// VIP there instead, because such a VIP carries no traffic.
    pub(super) fn endpoint_address(&self, network: &Network, family: Family) -> Option<IpAddr> {
        let free = network.free_address(family);
        if free.is_some() || !self.is_vip_optional(network) {
            return free;
        }
        let mut leases = network.leases.iter();
        leases.find(|(_, holder)| matches!(holder, Holder::Vip(_))).map(|(address, _)| *address)
    }

    /// If [`Self::endpoint_address`] chose a service's VIP, takes that address away from the
    /// service. The service keeps its version, because neither its spec nor its records change.
    pub(super) fn reclaim_vip(&mut self, network: NetworkId, address: IpAddr) {
        let holder = self.networks.get(&network).and_then(|on| on.leases.get(&address));
        let Some(Holder::Vip(service)) = holder.copied() else { return };
        if let Some(service) = self.services.get_mut(&service) {
            service.vips.retain(|vip| *vip != (network, address));
        }
        if let Some(network) = self.networks.get_mut(&network) {
            network.leases.remove(&address);
        }
    }
}

#[cfg(test)]
mod tests {
    use mesh_types::{spec::ServiceMode, task::TaskState};

    use crate::{
        command::{Command, InitCluster},
        fixtures::{Bench, init, port, service, service_id},
        model::{ClusterSpec, NodeState},
    };

    /// Builds a cluster at feature level `level` whose ingress network has five addresses.
    fn small_ingress(level: u8) -> Bench {
        let mut bench = Bench::default();
        // The pool leaves the network no room to grow.
        let address_pools = vec!["10.0.0.0/29".parse().unwrap()];
        let spec = ClusterSpec { address_pools, subnet_len: 29, ..ClusterSpec::default() };
        bench.apply(Command::RaiseLevel(level.into())).unwrap();
        bench.apply(Command::Init(Box::new(InitCluster { spec, ..init() }))).unwrap();
        bench.node_state(1, NodeState::Ready);
        bench
    }

    fn publish(number: u16) -> Command {
        let mut spec = Box::new(service(&format!("s{number}"), 0, &[]));
        spec.ports = vec![port(8000 + number)];
        Command::CreateService { id: service_id(number.into()), spec }
    }

    #[test]
    fn ingress_vips_block_neither_services_nor_tasks() {
        let mut bench = small_ingress(5);
        for number in 1..=8 {
            bench.apply(publish(number)).unwrap();
        }
        let vips = |bench: &Bench| {
            bench.store.services.values().map(|service| service.vips.len()).sum::<usize>()
        };
        assert_eq!(vips(&bench), 5);
        let last = service_id(8);
        let scale = |bench: &mut Bench, replicas| {
            let mode = ServiceMode::Replicated { replicas };
            bench.update_service(last, |spec| spec.mode = mode).unwrap();
            bench.run();
        };
        scale(&mut bench, 3);
        assert_eq!((bench.running(last), vips(&bench)), (3, 2));
        scale(&mut bench, 6);
        assert_eq!((bench.running(last), vips(&bench)), (5, 0));
        let waiting = bench.live(last).into_iter().find(|it| it.status.state == TaskState::New);
        assert!(waiting.unwrap().status.err.starts_with("no free address on network ingress"));
        // The ingress network is full, so a task has taken over the VIP of service 1. Removing that
        // service must not free the address.
        bench.apply(Command::RemoveService { id: service_id(1) }).unwrap();
        assert_eq!(bench.store.ingress().unwrap().usage(), (5, 5));
        scale(&mut bench, 1);
        scale(&mut bench, 1);
        assert_eq!(bench.store.services[&last].vips.len(), 1, "an update finds room again");
    }

    #[test]
    fn level_2_refuses_as_its_managers_do() {
        let mut bench = small_ingress(2);
        let created = (1..=6).map(|number| bench.apply(publish(number)).is_ok());
        assert_eq!(created.collect::<Vec<_>>(), [true, true, true, true, true, false]);
    }
}
