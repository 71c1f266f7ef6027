//! Says whose ports did not fit into this node's maps, why, and what to do.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use mesh_net_types::{ServiceId, TaskId, record::RecordSet};

use super::{
    PortKey,
    entries::{Lack, PortMap},
    vacated::KEPT_FOR,
};

/// Who asks for a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Publisher {
    /// A service, on every node.
    Service(ServiceId),
    /// A task or a container, on its own node.
    Task(TaskId),
}

/// A port that did not get all its entries.
#[derive(Debug)]
pub(super) struct Refused {
    pub(super) port: PortKey,
    pub(super) publishers: BTreeSet<Publisher>,
    pub(super) lack: Lack,
    /// Whether the port answers at no address, for any publisher.
    pub(super) is_closed: bool,
}

/// One publisher's ports that did not fit. Its text names neither the publisher nor the node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Shortage {
    /// Whose ports they are.
    pub publisher: Publisher,
    /// The publisher's name.
    pub name: String,
    /// The lowest of the ports.
    pub first: PortKey,
    /// Whether none of the publisher's ports answers on this node.
    pub is_total: bool,
    /// Whether the ports only lack some of their addresses.
    pub is_partial: bool,
    ports: usize,
    lack: Lack,
}

impl Shortage {
    pub(super) fn all(refused: &[Refused], records: &RecordSet) -> Vec<Self> {
        let mut by_publisher: BTreeMap<Publisher, BTreeMap<PortKey, &Refused>> = BTreeMap::new();
        for one in refused {
            for publisher in &one.publishers {
                by_publisher.entry(*publisher).or_default().entry(one.port).or_insert(one);
            }
        }

        let all = by_publisher.iter();
        all.filter_map(|(publisher, ports)| Self::of(*publisher, ports, records)).collect()
    }

    fn of(
        publisher: Publisher,
        ports: &BTreeMap<PortKey, &Refused>,
        records: &RecordSet,
    ) -> Option<Self> {
        let (name, published) = match publisher {
            Publisher::Service(id) => {
                let service = records.services.get(&(records.ingress()?.id, id))?;
                (&service.name, &service.ports)
            }
            Publisher::Task(id) => {
                let mut own = records.endpoints.values().filter(|endpoint| endpoint.task == id);
                let endpoint = own.find(|endpoint| !endpoint.host_ports.is_empty())?;
                (&endpoint.task_name, &endpoint.host_ports)
            }
        };
        let is_closed = |port: PortKey| ports.get(&port).is_some_and(|one| one.is_closed);
        let first = ports.values().next()?;

        Some(Self {
            publisher,
            name: name.clone(),
            first: first.port,
            is_total: published.iter().all(|port| is_closed(port.key())),
            is_partial: ports.values().all(|one| !one.is_closed && one.lack.map == PortMap::Pairs),
            ports: ports.len(),
            lack: first.lack,
        })
    }
}

impl fmt::Display for Shortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Lack { map, needed, free, capacity, kept } = self.lack;
        let (protocol, port) = self.first;

        match self.ports {
            1 => write!(f, "port {port}/{protocol} does not answer")?,
            count => write!(f, "{count} ports from {port}/{protocol} on do not answer")?,
        }
        if self.is_partial {
            f.write_str(" at some addresses")?;
        } else if map != PortMap::Pairs && matches!(self.publisher, Publisher::Service(_)) {
            f.write_str(", and tasks there cannot serve other nodes' clients either")?;
        }

        let (entries, remedy) = match map {
            PortMap::Ports => ("ports", "publish fewer ports"),
            PortMap::Pairs => {
                ("pairs of port and address", "publish fewer ports, or on fewer addresses")
            }
            PortMap::Shared => {
                ("pairs of a shared port and an address", "publish ports that nobody else has")
            }
        };
        write!(
            f,
            ": the node has no room for {needed} more {entries}, as {free} of {capacity} are free; "
        )?;

        if needed <= free + kept {
            let seconds = KEPT_FOR.as_secs();
            write!(f, "wait {seconds} s for {kept} that are kept for a task's restart, or ")?;
        }
        f.write_str(remedy)?;

        if self.lack.is_of_small_map() {
            f.write_str(", or set `full_size_maps` in the node's meshd.toml and reboot it")?;
        }
        Ok(())
    }
}
