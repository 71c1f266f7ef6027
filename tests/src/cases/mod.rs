//! The lab cases, grouped by subject. A case need not remove its services and networks, because
//! they are cleared after it.

pub mod affinity;
pub mod availability;
pub mod balance;
pub mod bandwidth;
pub mod bench;
pub mod bindings;
pub mod bpf_path;
pub mod capacity;
pub mod churn;
pub mod cli;
pub mod clocks;
pub mod cluster;
pub mod cni;
pub mod cni_runtimes;
pub mod common_stacks;
pub mod container_spec;
pub mod containers;
pub mod daemon_crash;
pub mod data;
pub mod datagrams;
pub mod degradation;
pub mod diagnoses;
pub mod distance;
pub mod dns;
pub mod docker_coexistence;
pub mod doctor;
pub mod encryption;
pub mod events;
pub mod external_ca;
pub mod faults;
pub mod floating;
pub mod flow_flood;
pub mod flows;
pub mod foreign_programs;
pub mod full_load;
pub mod gateway;
pub mod gossip;
pub mod guides;
pub mod hangs;
pub mod heal;
pub mod health;
pub mod hooks;
pub mod host;
pub mod idle;
pub mod idle_home;
pub mod images;
pub mod import;
pub mod invalid_frames;
pub mod ipv6;
pub mod ipv6_underlay;
pub mod ipvs;
pub mod jobs;
pub mod join;
pub mod jumbo;
pub mod keys;
pub mod lab;
pub mod layer2;
pub mod lb;
pub mod logging;
pub mod logs;
pub mod managers;
pub mod manual;
pub mod mesh;
pub mod metrics;
pub mod mixed_balancers;
pub mod mounts;
pub mod nat;
pub mod network;
pub mod no_ipvs;
pub mod node;
pub mod node_containers;
pub mod node_recovery;
pub mod offload;
pub mod one_way;
pub mod oracle;
mod out_of_memory;
pub mod packet_order;
pub mod path_mtu;
pub mod paths;
pub mod pipeline;
pub mod policy;
pub mod ports;
pub mod raft;
pub mod random_faults;
pub mod readdress;
pub mod readers;
pub mod releases;
pub mod resources;
pub mod restart;
pub mod roles;
pub mod rotation;
pub mod secrets;
pub mod security;
pub mod service;
pub mod sessions;
pub mod shapes;
pub mod shares;
pub mod shutdown;
pub mod sockets;
pub mod source_ports;
pub mod stale_flows;
pub mod stalls;
pub mod standalone;
pub mod swarm;
pub mod team;
pub mod trace;
pub mod trace_cleanup;
pub mod updates;
pub mod upgrade;
pub mod vip;
pub mod wireguard;
pub mod withdrawal;
pub mod zone;

/// Declares a group of cases from a module's functions. Each case is named after its function.
///
/// A test plan runs a list of groups in one kind of lab. The cases after `tunnel:` depend on how
/// packets travel between nodes, so they are run again in labs with other kinds of tunnel. The
/// cases after `long:` are slow, so only the `long` plans run them.
macro_rules! group {
    ($name:literal: $($case:ident),*; long: $($slow:ident),* $(,)?) => {
        crate::cases::group!($name: $($case),*);

        /// The slow cases of this module, which only the `long` test plans run.
        pub const LONG: crate::runner::Group = crate::runner::Group {
            name: $name,
            cases: &[$(crate::runner::Case { name: stringify!($slow), run: $slow }),*],
        };
    };
    ($name:literal: $($case:ident),*; tunnel: $($crossing:ident),* $(,)?) => {
        crate::cases::group!($name: $($crossing,)* $($case),*);

        /// The cases of this module whose packets cross the tunnel between nodes. They are run
        /// again for other kinds of tunnel.
        pub const TUNNEL: crate::runner::Group = crate::runner::Group {
            name: $name,
            cases: &[$(crate::runner::Case { name: stringify!($crossing), run: $crossing }),*],
        };
    };
    ($name:literal: $($case:ident),* $(,)?) => {
        /// The cases of this module.
        pub const GROUP: crate::runner::Group = crate::runner::Group {
            name: $name,
            cases: &[$(crate::runner::Case { name: stringify!($case), run: $case }),*],
        };
    };
}
pub(crate) use group;
