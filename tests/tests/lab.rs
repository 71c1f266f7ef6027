//! Labs and what must hold in them. `cargo test --workspace --test lab -- NAME` runs the cases
//! whose name contains NAME. Plans run side by side, in this order: what takes longest comes first.
//! Cases that fail are tried once more at the end, alone; with `MESH_TESTS_KEEP=1` the lab is left
//! up for a look instead.

use std::process::ExitCode;

use mesh_lab::{Family, Topology};
use mesh_tests::{
    cases,
    runner::{Group, Plan, run},
};

/// What depends on how packets travel.
const DATA_PLANE: &[Group] = &[
    cases::network::GROUP,
    cases::vip::GROUP,
    cases::mesh::GROUP,
    cases::dns::GROUP,
    cases::security::GROUP,
    cases::gateway::GROUP,
    cases::heal::GROUP,
];

const FIVE: Topology = Topology::FIVE;

/// What needs a kernel with IPVS: `cargo xtask test vm` runs it.
const IN_VMS: &[Plan] = &[];

fn main() -> ExitCode {
    let run = |plans| run(IN_VMS, plans);
    run(&[
        Plan {
            name: "images",
            topology: Topology { managers: 1, workers: 2, ..FIVE },
            cluster: true,
            meshd_args: &[],
            clear: false,
            alone: false,
            registry: true,
            groups: &[
                cases::containers::GROUP,
                cases::container_spec::GROUP,
                cases::images::GROUP,
                cases::node_containers::GROUP,
                cases::mounts::GROUP,
                cases::host::GROUP,
                cases::common_stacks::GROUP,
                cases::secrets::GROUP,
                cases::health::GROUP,
                cases::oracle::GROUP,
                cases::killed::GROUP,
            ],
        },
        Plan {
            name: "direct",
            topology: FIVE,
            cluster: true,
            meshd_args: &["--metrics-addr", "0.0.0.0:9323"],
            clear: false,
            alone: false,
            registry: false,
            groups: &[
                cases::cluster::GROUP,
                cases::service::GROUP,
                cases::logs::GROUP,
                cases::cli::GROUP,
                cases::node::GROUP,
                cases::metrics::GROUP,
                cases::network::GROUP,
                cases::vip::GROUP,
                cases::mesh::GROUP,
                cases::ports::GROUP,
                cases::no_ipvs::GROUP,
                cases::sealed::GROUP,
                cases::narrow::GROUP,
                cases::dns::GROUP,
                cases::gateway::GROUP,
                cases::heal::GROUP,
            ],
        },
        Plan {
            name: "fallback",
            topology: FIVE,
            cluster: true,
            meshd_args: &["--vxlan-via-device"],
            clear: true,
            alone: false,
            registry: false,
            groups: DATA_PLANE,
        },
        Plan {
            name: "roles",
            topology: FIVE,
            cluster: true,
            meshd_args: &["--log-format", "json"],
            clear: false,
            alone: false,
            registry: false,
            groups: &[
                cases::roles::GROUP,
                cases::life::GROUP,
                cases::keys::GROUP,
                cases::rotation::GROUP,
                cases::swarm::GROUP,
                cases::resources::GROUP,
                cases::events::GROUP,
                cases::logging::GROUP,
                cases::external_ca::GROUP,
                // Last: it leaves fewer nodes.
                cases::managers::GROUP,
            ],
        },
        Plan {
            name: "clear",
            topology: FIVE,
            cluster: true,
            meshd_args: &[],
            clear: true,
            alone: false,
            registry: false,
            groups: &[
                cases::network::GROUP,
                cases::vip::GROUP,
                cases::mesh::GROUP,
                cases::security::GROUP,
                cases::gateway::GROUP,
            ],
        },
        Plan {
            name: "load",
            topology: Topology { managers: 1, workers: 1, ..FIVE },
            cluster: true,
            meshd_args: &[],
            clear: false,
            alone: false,
            registry: false,
            groups: &[
                cases::frames::GROUP,
                cases::full_load::GROUP,
                cases::jobs::GROUP,
                cases::updates::GROUP,
                cases::cni::GROUP,
                cases::hooks::GROUP,
            ],
        },
        Plan {
            name: "guides",
            topology: Topology { managers: 2, workers: 1, ..FIVE },
            cluster: false,
            meshd_args: &[],
            clear: false,
            alone: false,
            registry: true,
            groups: &[cases::guides::GROUP],
        },
        Plan {
            name: "hand",
            topology: Topology { managers: 1, workers: 1, ..FIVE },
            cluster: false,
            meshd_args: &["--esp-port", "4600"],
            clear: false,
            alone: false,
            registry: false,
            groups: &[cases::lab::GROUP, cases::join::GROUP, cases::engine::GROUP],
        },
        Plan {
            name: "six",
            topology: Topology { workers: 0, underlay: Family::Ipv6, ..FIVE },
            cluster: true,
            meshd_args: &[],
            clear: false,
            alone: false,
            registry: false,
            groups: &[cases::six::GROUP, cases::nat::GROUP, cases::narrow::GROUP],
        },
        Plan {
            name: "jumbo",
            topology: Topology { managers: 1, workers: 1, mtu: 9000, ..FIVE },
            cluster: true,
            meshd_args: &[],
            clear: false,
            alone: false,
            registry: false,
            groups: &[cases::jumbo::GROUP],
        },
        Plan {
            name: "five",
            topology: Topology { managers: 5, workers: 0, ..FIVE },
            cluster: true,
            meshd_args: &[],
            clear: false,
            alone: true,
            registry: false,
            groups: &[cases::raft::GROUP],
        },
        Plan {
            name: "upgrade",
            topology: Topology { workers: 1, ..FIVE },
            cluster: false,
            meshd_args: &[],
            clear: false,
            alone: true,
            registry: false,
            groups: &[cases::upgrade::GROUP],
        },
        Plan {
            name: "few",
            topology: FIVE,
            cluster: true,
            meshd_args: &["--fault-watchers", "2"],
            clear: false,
            alone: true,
            registry: false,
            groups: &[cases::gossip::GROUP, cases::paths::GROUP],
        },
        Plan {
            name: "trust",
            topology: FIVE,
            cluster: true,
            meshd_args: &[],
            clear: false,
            alone: true,
            registry: false,
            groups: &[
                cases::trust::GROUP,
                cases::paths::GROUP,
                cases::one_way::GROUP,
                cases::restart::GROUP,
                cases::churn::GROUP,
            ],
        },
    ])
}
