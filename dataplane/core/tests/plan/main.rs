//! Tests desired states and plans against a model of the kernel.
//!
//! Golden tests show the operations for typical changes. Property tests apply plans to the model
//! one operation at a time. They check the final state (it equals the desired state, and a new plan
//! is empty) and every step (no packet could follow a dangling reference).

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod backends;
mod changes;
mod golden;
mod ipv6;
mod links;
mod lists;
mod model;
mod peers;
mod policy;
mod properties;
mod publishing;
mod room;
mod routes;
mod table_alloc;
mod world;

use std::collections::{BTreeMap, BTreeSet};

use mesh_dataplane::{
    AddressUse, Attachment, Desired, EncryptedLink, EncryptedLinkKind, Family, Hook, HostIpv6,
    Input, Key, LinkRef, MapId, NetnsId, Ns, Observed, Op, Options, Plan, Ports, Program, Programs,
    Service, Slot, SlotKey, Stray, Tables, Underlay, Value, desired,
};
use mesh_net_types::{
    balance::{Algorithm, Balancing},
    binding::Bindings,
    ids::{EndpointId, NetworkId, NodeId, NodeNumber, ServiceId, TaskId, Vni},
    mac::Mac,
    net::{Mtu, Protocol},
    record::{
        EndpointRecord, EndpointState, NetworkRecord, NodeRecord, Record, RecordSet, ServiceRecord,
        Subnet,
    },
    spec::{EndpointMode, PortSpec},
    task::InterfaceSpec,
};
use proptest::prelude::*;

use self::{
    model::Model,
    world::{World, small, tap, worlds},
};

const OVERLAY: NetworkId = NetworkId::from_bits(1);
const INGRESS: NetworkId = NetworkId::from_bits(2);

fn endpoint(id: u64) -> EndpointId {
    EndpointId::new(id).unwrap()
}

fn number(id: u64) -> NodeNumber {
    NodeNumber::new(id).unwrap()
}

fn netns(ino: u64) -> NetnsId {
    NetnsId { dev: 4, ino }
}

fn plan(want: &Desired, observed: &Observed) -> Plan {
    mesh_dataplane::plan(want, &mut Tables::new(65_536), observed)
}

fn table(service: &Service) -> Vec<u64> {
    let tables = Tables::new(65_536).of(std::slice::from_ref(service));
    tables[0].iter().map(|slot| slot.bits()).collect()
}

fn active(service: &Service) -> Vec<EndpointId> {
    service.active().map(|backend| backend.endpoint).collect()
}
