//! The plans of the lab tests. A plan is a lab's configuration and the cases that run in it.
//!
//! `cargo test --workspace --test lab -- NAME` runs the cases whose name contains NAME. Plans run
//! in parallel and start in the order listed, the slowest first. Failed cases are retried once at
//! the end, alone. With `MESH_TESTS_KEEP=1` they are not retried, and the lab is left up for
//! inspection.

use std::{process::ExitCode, time::Duration};

use mesh_lab::{Families, Family, Topology};
use mesh_tests::{
    cases,
    runner::{Plan, run},
};

const FIVE: Topology = Topology::FIVE;
const IPV6_ONLY: Topology =
    Topology { managers: 1, underlay: Family::Ipv6, families: Families::Ipv6, ..FIVE };

/// The default settings of a plan.
const DEFAULT: Plan = Plan {
    name: "",
    topology: FIVE,
    cluster: true,
    meshd_args: &[],
    clear: false,
    ipv6: false,
    alone: false,
    registry: false,
    shapes: "flat",
    wire: false,
    step_timeout: Duration::from_secs(6 * 60),
    groups: &[],
};

/// The plans that need a kernel with IPVS or ESP. `cargo xtask test vm` runs them in a virtual
/// machine, where a lab takes two minutes to come up, so there are few.
const IN_VMS: &[Plan] = &[
    Plan {
        name: "ipvs",
        topology: Topology { managers: 1, workers: 2, ..FIVE },
        meshd_args: &["--balancer=ipvs"],
        alone: true,
        // `mixed_balancers` is last, because it leaves one node on the eBPF balancer.
        groups: &[
            cases::ipvs::GROUP,
            cases::balance::GROUP,
            cases::balance::LONG,
            cases::affinity::GROUP,
            cases::datagrams::GROUP,
            cases::policy::ports::GROUP,
            cases::mixed_balancers::GROUP,
        ],
        ..DEFAULT
    },
    Plan {
        name: "kernel-esp",
        topology: Topology { managers: 1, workers: 1, ..FIVE },
        meshd_args: &["--encryption-backend=kernel"],
        alone: true,
        groups: &[cases::floating::translation::TUNNEL],
        ..DEFAULT
    },
];

fn bgp() -> Plan {
    Plan {
        name: "long-bgp",
        topology: Topology { managers: 1, workers: 2, ..FIVE },
        alone: true,
        groups: &[cases::floating::routed::GROUP],
        ..DEFAULT
    }
}

fn outgoing() -> Plan {
    Plan {
        name: "long-egress",
        topology: Topology { managers: 1, workers: 3, ..FIVE },
        shapes: "w3=routed",
        alone: true,
        groups: &[cases::floating::outgoing::GROUP],
        ..DEFAULT
    }
}

fn main() -> ExitCode {
    let run = |plans| run(IN_VMS, plans);
    run(&[
        Plan {
            name: "images",
            topology: Topology { managers: 1, workers: 2, ..FIVE },
            registry: true,
            groups: &[
                cases::containers::GROUP,
                cases::container_spec::GROUP,
                cases::images::GROUP,
                cases::node_containers::GROUP,
                cases::mounts::GROUP,
                cases::host::GROUP,
                cases::secrets::GROUP,
                cases::health::GROUP,
                cases::oracle::GROUP,
                cases::data::GROUP,
            ],
            ..DEFAULT
        },
        Plan {
            name: "direct",
            wire: true,
            meshd_args: &[
                "--metrics-addr=0.0.0.0:9323",
                "--flow-metrics-pairs=100",
                "--dns-zone=apps.test",
                "--dns-zone-addr=192.0.2.53",
            ],
            ipv6: true,
            groups: &[
                cases::cluster::GROUP,
                cases::service::GROUP,
                cases::logs::GROUP,
                cases::cli::GROUP,
                cases::lb::GROUP,
                cases::node::GROUP,
                cases::metrics::GROUP,
                cases::network::GROUP,
                cases::vip::GROUP,
                cases::mesh::GROUP,
                cases::ipv6::GROUP,
                cases::datagrams::GROUP,
                cases::ports::GROUP,
                cases::bindings::GROUP,
                cases::floating::GROUP,
                cases::layer2::GROUP,
                cases::affinity::GROUP,
                cases::no_ipvs::GROUP,
                cases::encryption::GROUP,
                cases::source_ports::GROUP,
                cases::foreign_programs::GROUP,
                cases::path_mtu::GROUP,
                cases::doctor::GROUP,
                cases::dns::GROUP,
                cases::shares::GROUP,
                cases::flow_flood::GROUP,
                cases::zone::GROUP,
                cases::gateway::GROUP,
                cases::flows::GROUP,
                cases::trace::GROUP,
                cases::heal::GROUP,
                cases::policy::ports::GROUP,
                cases::policy::GROUP,
            ],
            ..DEFAULT
        },
        Plan {
            name: "long-fallback",
            meshd_args: &["--vxlan-via-device"],
            clear: true,
            ipv6: true,
            groups: &[
                cases::network::TUNNEL,
                cases::vip::TUNNEL,
                cases::mesh::TUNNEL,
                cases::ipv6::TUNNEL,
                cases::datagrams::GROUP,
                cases::security::TUNNEL,
                cases::gateway::TUNNEL,
                cases::trace::GROUP,
                cases::heal::GROUP,
                cases::heal::LONG,
                cases::floating::GROUP,
                cases::layer2::GROUP,
                cases::policy::ports::GROUP,
                cases::policy::TUNNEL,
            ],
            ..DEFAULT
        },
        Plan {
            name: "roles",
            meshd_args: &["--log-format", "json"],
            groups: &[
                cases::roles::GROUP,
                cases::keys::GROUP,
                cases::rotation::GROUP,
                cases::swarm::GROUP,
                cases::resources::GROUP,
                cases::events::GROUP,
                cases::logging::GROUP,
                // This group is last because it leaves the cluster with fewer nodes.
                cases::managers::GROUP,
            ],
            ..DEFAULT
        },
        Plan {
            name: "team",
            meshd_args: &["--api-addr", "0.0.0.0:2376"],
            topology: Topology { managers: 3, workers: 1, ..FIVE },
            registry: true,
            groups: &[
                // These groups can share a lab, because each of their cases leaves the cluster as
                // it found it.
                cases::releases::GROUP,
                cases::team::rebalance::GROUP,
                cases::team::autoscale::GROUP,
                cases::team::remote::GROUP,
                cases::team::roles::GROUP,
                cases::team::neighbours::GROUP,
                cases::team::socket::GROUP,
                cases::team::audit::GROUP,
                cases::team::tokens::GROUP,
            ],
            ..DEFAULT
        },
        Plan {
            name: "clear",
            wire: true,
            clear: true,
            ipv6: true,
            groups: &[
                cases::network::TUNNEL,
                cases::vip::TUNNEL,
                cases::mesh::TUNNEL,
                cases::ipv6::TUNNEL,
                cases::datagrams::GROUP,
                cases::path_mtu::GROUP,
                cases::security::GROUP,
                cases::gateway::TUNNEL,
                cases::offload::GROUP,
                cases::bench::GROUP,
            ],
            ..DEFAULT
        },
        Plan {
            name: "load",
            topology: Topology { managers: 1, workers: 1, ..FIVE },
            groups: &[
                cases::bpf_path::GROUP,
                cases::invalid_frames::GROUP,
                cases::jobs::GROUP,
                cases::updates::GROUP,
                cases::shutdown::GROUP,
                cases::cni::GROUP,
                cases::cni_runtimes::GROUP,
                cases::hooks::GROUP,
                cases::hangs::GROUP,
            ],
            ..DEFAULT
        },
        Plan {
            name: "standalone",
            topology: Topology { managers: 1, workers: 1, ..FIVE },
            cluster: false,
            registry: true,
            groups: &[
                cases::standalone::lifecycle::GROUP,
                cases::standalone::options::GROUP,
                cases::standalone::files::GROUP,
                cases::standalone::build::GROUP,
                cases::standalone::networks::GROUP,
                cases::standalone::layer2::GROUP,
                cases::standalone::clients::GROUP,
                cases::standalone::cluster::GROUP,
                cases::standalone::faults::GROUP,
            ],
            ..DEFAULT
        },
        Plan {
            name: "long-images",
            topology: Topology { managers: 1, workers: 2, ..FIVE },
            registry: true,
            groups: &[
                cases::common_stacks::GROUP,
                cases::daemon_crash::GROUP,
                cases::data::LONG,
                cases::diagnoses::GROUP,
            ],
            ..DEFAULT
        },
        Plan {
            name: "long-direct",
            wire: true,
            ipv6: true,
            groups: &[cases::heal::LONG],
            ..DEFAULT
        },
        Plan {
            name: "long-roles",
            meshd_args: &["--log-format", "json"],
            groups: &[cases::node_recovery::GROUP, cases::external_ca::GROUP],
            ..DEFAULT
        },
        Plan {
            name: "long-clear",
            wire: true,
            clear: true,
            ipv6: true,
            groups: &[cases::layer2::GROUP, cases::trace_cleanup::GROUP],
            ..DEFAULT
        },
        Plan {
            name: "long-load",
            topology: Topology { managers: 1, workers: 1, ..FIVE },
            groups: &[cases::full_load::GROUP],
            ..DEFAULT
        },
        Plan {
            name: "long-clients",
            topology: Topology { managers: 1, workers: 1, ..FIVE },
            cluster: false,
            registry: true,
            groups: &[
                cases::standalone::clients::long::GROUP,
                cases::standalone::corners::GROUP,
                cases::standalone::firewalls::GROUP,
                cases::standalone::layer2::programs::GROUP,
                cases::standalone::dockerfiles::GROUP,
                cases::standalone::newest::GROUP,
            ],
            step_timeout: Duration::from_mins(15),
            ..DEFAULT
        },
        Plan { name: "long-stalls", groups: &[cases::stalls::GROUP], ..DEFAULT },
        Plan {
            name: "long-stale",
            topology: Topology { managers: 1, workers: 1, ..FIVE },
            registry: true,
            ipv6: true,
            groups: &[cases::stale_flows::GROUP],
            ..DEFAULT
        },
        Plan {
            name: "long-import",
            topology: Topology { managers: 1, workers: 1, ..FIVE },
            cluster: false,
            registry: true,
            groups: &[cases::import::GROUP],
            ..DEFAULT
        },
        Plan {
            name: "long-manual",
            meshd_args: &["--generic-resources", "gpu=UUID1", "--api-addr", "0.0.0.0:2376"],
            registry: true,
            groups: &[cases::manual::GROUP],
            // One case runs every page.
            step_timeout: Duration::from_mins(15),
            ..DEFAULT
        },
        Plan {
            name: "upgrade",
            topology: Topology { workers: 1, ..FIVE },
            cluster: false,
            groups: &[cases::upgrade::GROUP],
            ..DEFAULT
        },
        Plan {
            name: "long-upgrade",
            topology: Topology { workers: 1, ..FIVE },
            cluster: false,
            groups: &[cases::upgrade::LONG],
            ..DEFAULT
        },
        Plan {
            name: "long-old-upgrade",
            topology: Topology { managers: 1, workers: 1, ..FIVE },
            cluster: false,
            groups: &[cases::upgrade::old_releases::GROUP],
            ..DEFAULT
        },
        Plan {
            name: "long-tutorial",
            topology: Topology { workers: 0, ..FIVE },
            cluster: false,
            registry: true,
            groups: &[cases::manual::tutorial::GROUP],
            ..DEFAULT
        },
        Plan {
            name: "long-guides",
            topology: Topology { managers: 2, workers: 1, ..FIVE },
            cluster: false,
            registry: true,
            groups: &[cases::guides::GROUP],
            ..DEFAULT
        },
        Plan {
            name: "hand",
            topology: Topology { managers: 1, workers: 1, ..FIVE },
            cluster: false,
            meshd_args: &["--esp-port", "4600"],
            groups: &[
                cases::lab::GROUP,
                cases::join::GROUP,
                cases::clocks::GROUP,
                cases::capacity::GROUP,
                cases::docker_coexistence::GROUP,
            ],
            ..DEFAULT
        },
        Plan {
            name: "long-readdress",
            topology: Topology { managers: 1, workers: 1, ..FIVE },
            cluster: false,
            groups: &[cases::readdress::GROUP],
            ..DEFAULT
        },
        Plan {
            name: "six",
            topology: Topology { workers: 0, underlay: Family::Ipv6, ..FIVE },
            groups: &[cases::ipv6_underlay::GROUP, cases::nat::GROUP, cases::path_mtu::GROUP],
            ..DEFAULT
        },
        Plan {
            name: "long-ipv6-only",
            topology: IPV6_ONLY,
            groups: &[cases::ipv6::GROUP, cases::datagrams::GROUP],
            ..DEFAULT
        },
        Plan {
            name: "long-ipv6-only-clear",
            topology: IPV6_ONLY,
            clear: true,
            groups: &[cases::ipv6::TUNNEL, cases::datagrams::GROUP],
            ..DEFAULT
        },
        Plan {
            name: "long-ipv4-only",
            topology: Topology { managers: 1, families: Families::Ipv4, ..FIVE },
            groups: &[cases::ipv6::GROUP, cases::datagrams::GROUP],
            ..DEFAULT
        },
        Plan {
            name: "long-slow",
            topology: Topology { managers: 1, workers: 1, ..FIVE },
            groups: &[cases::degradation::GROUP],
            ..DEFAULT
        },
        Plan {
            name: "long-pipeline",
            topology: Topology { managers: 1, workers: 1, ..FIVE },
            alone: true,
            step_timeout: Duration::from_secs(20 * 60),
            groups: &[cases::pipeline::GROUP],
            ..DEFAULT
        },
        Plan {
            name: "long-releases",
            topology: Topology { managers: 3, workers: 0, ..FIVE },
            alone: true,
            groups: &[cases::releases::LONG],
            ..DEFAULT
        },
        Plan {
            name: "long-wireguard",
            topology: Topology { managers: 1, workers: 1, ..FIVE },
            groups: &[cases::wireguard::GROUP],
            ..DEFAULT
        },
        Plan {
            name: "long-routed",
            shapes: "routed",
            topology: Topology { managers: 1, workers: 1, ..FIVE },
            groups: &[cases::shapes::uniform::GROUP],
            ..DEFAULT
        },
        Plan {
            name: "long-vpn",
            shapes: "vpn",
            topology: Topology { managers: 1, workers: 1, ..FIVE },
            groups: &[
                cases::datagrams::GROUP,
                cases::datagrams::LONG,
                cases::shapes::uniform::GROUP,
            ],
            ..DEFAULT
        },
        Plan {
            name: "long-nat",
            shapes: "m1=nat:a,m2=nat:b,w1=nat:a",
            topology: Topology { managers: 2, workers: 1, ..FIVE },
            groups: &[cases::shapes::uniform::GROUP],
            ..DEFAULT
        },
        Plan {
            name: "long-underlay",
            shapes: "m2=routed,m3=nat,w1=vpn,w2=home:a,w3=home:a",
            topology: Topology { managers: 3, workers: 3, ..FIVE },
            cluster: false,
            groups: &[cases::shapes::underlay::GROUP],
            ..DEFAULT
        },
        Plan { name: "long-idle", groups: &[cases::idle::GROUP], ..DEFAULT },
        Plan {
            name: "long-metered",
            shapes: "w2=home",
            topology: Topology { managers: 1, workers: 4, ..FIVE },
            groups: &[cases::idle_home::GROUP],
            ..DEFAULT
        },
        Plan {
            name: "jumbo",
            topology: Topology { managers: 1, workers: 1, mtu: 9000, ..FIVE },
            groups: &[cases::jumbo::GROUP],
            ..DEFAULT
        },
        Plan {
            name: "shapes",
            shapes: "m1=nat,w1=vpn,w2=home,w3=home",
            topology: Topology { managers: 1, workers: 3, ..FIVE },
            alone: true,
            groups: &[cases::shapes::mixed::GROUP],
            ..DEFAULT
        },
        Plan {
            name: "long-homes",
            shapes: "m1=nat,w2=home:a,w3=home:a,w4=home",
            topology: Topology { managers: 1, workers: 4, ..FIVE },
            alone: true,
            groups: &[cases::shapes::homes::GROUP],
            ..DEFAULT
        },
        Plan {
            name: "five",
            topology: Topology { managers: 5, workers: 0, ..FIVE },
            alone: true,
            groups: &[cases::readers::GROUP, cases::raft::GROUP],
            ..DEFAULT
        },
        Plan {
            name: "faults",
            alone: true,
            registry: true,
            groups: &[cases::faults::GROUP],
            ..DEFAULT
        },
        Plan {
            name: "ebpf",
            topology: Topology { managers: 1, workers: 2, ..FIVE },
            alone: true,
            groups: &[
                cases::balance::GROUP,
                cases::floating::faults::GROUP,
                cases::floating::half_faults::GROUP,
            ],
            ..DEFAULT
        },
        Plan {
            name: "long-team",
            meshd_args: &["--api-addr", "0.0.0.0:2376"],
            topology: Topology { managers: 3, workers: 1, ..FIVE },
            registry: true,
            groups: &[
                cases::sessions::GROUP,
                cases::team::rebalance::LONG,
                cases::team::autoscale::LONG,
                cases::team::socket::LONG,
                cases::team::remote::LONG,
            ],
            ..DEFAULT
        },
        Plan {
            name: "long-sockets",
            meshd_args: &["--api-addr=0.0.0.0:2376"],
            shapes: "w1=home",
            topology: Topology { managers: 1, workers: 2, ..FIVE },
            registry: true,
            groups: &[cases::sockets::capture::GROUP, cases::sockets::forward::GROUP],
            ..DEFAULT
        },
        Plan {
            name: "long-login",
            meshd_args: &["--api-addr=0.0.0.0:2376", "--login-addr=0.0.0.0:2374", "--no-proxy=*"],
            topology: Topology { managers: 3, workers: 0, ..FIVE },
            registry: true,
            groups: &[cases::team::login::GROUP],
            ..DEFAULT
        },
        Plan {
            name: "long-five",
            topology: Topology { managers: 5, workers: 0, ..FIVE },
            alone: true,
            groups: &[cases::raft::LONG],
            ..DEFAULT
        },
        bgp(),
        Plan { name: "long-bgp-clear", clear: true, ..bgp() },
        outgoing(),
        Plan { name: "long-egress-clear", clear: true, ..outgoing() },
        Plan {
            name: "long-egress-nat",
            topology: Topology { managers: 1, workers: 1, ..FIVE },
            shapes: "nat",
            groups: &[cases::floating::translation::GROUP],
            ..DEFAULT
        },
        Plan {
            name: "long-egress-six",
            topology: Topology { managers: 1, workers: 1, underlay: Family::Ipv6, ..FIVE },
            groups: &[cases::floating::translation::GROUP],
            ..DEFAULT
        },
        Plan {
            name: "long-bgp-alone",
            topology: Topology { managers: 1, workers: 0, ..FIVE },
            clear: true,
            groups: &[cases::floating::routed_alone::GROUP],
            ..DEFAULT
        },
        Plan {
            name: "long-ebpf",
            topology: Topology { managers: 1, workers: 2, ..FIVE },
            alone: true,
            groups: &[cases::balance::LONG],
            ..DEFAULT
        },
        Plan {
            name: "long-trust",
            alone: true,
            groups: &[
                cases::faults::LONG,
                cases::availability::LONG,
                cases::restart::LONG,
                cases::churn::LONG,
            ],
            ..DEFAULT
        },
        Plan {
            name: "long-faults",
            registry: true,
            groups: &[cases::random_faults::GROUP],
            ..random_faults()
        },
        Plan { name: "long-traffic", groups: &[cases::random_faults::LONG], ..random_faults() },
        Plan {
            name: "long-few",
            meshd_args: &["--fault-watchers", "2"],
            alone: true,
            groups: &[
                cases::gossip::GROUP,
                cases::gossip::LONG,
                cases::paths::GROUP,
                cases::paths::LONG,
            ],
            ..DEFAULT
        },
        Plan {
            name: "long-room",
            topology: Topology { managers: 1, ..FIVE },
            alone: true,
            step_timeout: Duration::from_secs(20 * 60),
            groups: &[cases::capacity::LONG],
            ..DEFAULT
        },
        Plan {
            name: "long-bandwidth",
            topology: Topology { managers: 1, workers: 1, ..FIVE },
            registry: true,
            alone: true,
            groups: &[cases::bandwidth::GROUP],
            ..DEFAULT
        },
        Plan {
            name: "long-order",
            topology: Topology { managers: 1, workers: 1, ..FIVE },
            alone: true,
            groups: &[cases::packet_order::GROUP],
            ..DEFAULT
        },
        Plan {
            name: "long-distance",
            cluster: false,
            alone: true,
            groups: &[cases::distance::GROUP],
            ..DEFAULT
        },
        Plan {
            name: "trust",
            alone: true,
            groups: &[
                cases::gossip::GROUP,
                cases::availability::GROUP,
                cases::paths::GROUP,
                cases::one_way::GROUP,
                cases::withdrawal::GROUP,
                cases::restart::GROUP,
                cases::churn::GROUP,
            ],
            ..DEFAULT
        },
    ])
}

/// What the plans with random faults share.
fn random_faults() -> Plan {
    Plan {
        meshd_args: &[
            "--metrics-addr=0.0.0.0:9323",
            "--flow-metrics-pairs=100",
            "--api-addr=0.0.0.0:2376",
            "--dns-zone=apps.test",
            "--dns-zone-addr=192.0.2.12,192.0.2.21",
        ],
        ipv6: true,
        alone: true,
        wire: std::env::var_os("MESH_TESTS_WIRE").is_some(),
        step_timeout: cases::random_faults::duration() + Duration::from_mins(20),
        ..DEFAULT
    }
}
