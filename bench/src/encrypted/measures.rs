//! What `mesh-bench encrypted` measures: the loads, the setups that each load runs on, and the
//! targets.

use clap::ValueEnum;

use super::load::Load;
use crate::{
    subject::{
        AS_BEFORE,
        Subject::{
            self, Baseline, BaselineClear, Clear, Kernel, KernelWireguard, Mesh, Nebula, Nftables,
            NftablesWireguard, Process, Relay, Wireguard,
        },
    },
    table::{Figure, Row, Verdict, median},
};

/// The name by which `--only` selects a measurement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Name {
    /// Request and response on one connection
    Rr,
    /// HTTP through a published port, with keep-alive
    Http,
    /// HTTP through a published port, with a new connection for each request
    HttpClose,
    /// redis GET through a VIP
    Redis,
    /// 1 GB through a published port
    Download,
    /// UDP datagrams of 64 bytes
    Udp,
    /// The CPU use of an idle tunnel
    Idle,
    /// One TCP stream
    Tcp1,
    /// Four TCP streams
    Tcp4,
    /// One TCP stream that is segmented in software, as on most NICs
    Segmented,
    /// One TCP stream with MTU 9000
    Jumbo,
    /// Responses of 64 bytes to 64 kB, on 1 and on 32 connections
    Responses,
    /// An upload beside a download, through a published port
    Upload,
    /// One TCP stream behind a shaper of 500 Mbit/s
    Shaped,
    /// pgbench through a VIP
    Pgbench,
    /// New connections to a published port
    Connections,
}

pub(crate) const RESPONSES_STEM: &str = "encrypted-responses";
pub(crate) const TRAFFIC_STEM: &str = "encrypted-traffic";

impl Name {
    /// The name of the files that have this measurement's results.
    pub(super) fn stem(self) -> &'static str {
        match self {
            Self::Responses => RESPONSES_STEM,
            Self::Upload | Self::Shaped | Self::Pgbench | Self::Connections => TRAFFIC_STEM,
            _ => "encrypted",
        }
    }
}

/// One measurement: the traffic to generate, the setups to run it on, and the figures to report.
pub(super) struct Measure {
    pub(super) name: Name,
    pub(super) load: Load,
    /// The MTU of the underlay.
    pub(super) mtu: u32,
    pub(super) subjects: &'static [Subject],
    pub(super) figures: &'static [Metric],
}

/// One figure that a load generator reports, such as the median latency. It becomes a row of the
/// result table.
pub(super) struct Metric {
    pub(super) measure: &'static str,
    unit: &'static str,
    /// The figure's key in the load's JSON output.
    pub(super) key: &'static str,
    pub(super) scale: f64,
    less_is_better: bool,
    targets: &'static [Target],
}

/// A bound on a figure: a maximum if less is better, and otherwise a minimum.
enum Target {
    /// A bound on the ratio of two setups' figures, the first divided by the second.
    Ratio(Subject, Subject, f64),
    /// A bound on the ratio of mesh to the best competing tunnel.
    BestPeer(f64),
    /// An absolute maximum for mesh's figure.
    Absolute(f64),
}

const fn more(
    measure: &'static str,
    (unit, key, scale): (&'static str, &'static str, f64),
    targets: &'static [Target],
) -> Metric {
    Metric { measure, unit, key, scale, less_is_better: false, targets }
}

const fn less(
    measure: &'static str,
    (unit, key): (&'static str, &'static str),
    targets: &'static [Target],
) -> Metric {
    Metric { measure, unit, key, scale: 1.0, less_is_better: true, targets }
}

const GBIT: (&str, &str, f64) = ("Gbit/s", "gbit_s", 1.0);
const REQUESTS: (&str, &str, f64) = ("k/s", "per_s", 1e-3);
/// The setups that include a load balancer. In the measurements that compare them, mesh must reach
/// twice the request rate of nftables over WireGuard (`TWICE`).
const BALANCED: &[Subject] = &[Mesh, Process, Baseline, NftablesWireguard];
const TWICE: &[Target] = &[Target::Ratio(Mesh, NftablesWireguard, 2.0)];
/// The target for responses of the web's ordinary sizes, against release 0.4.
const CHEAPER: &[Target] = &[Target::Ratio(Mesh, Baseline, 0.7)];

macro_rules! responses {
    ($size:literal, $bytes:literal, $connections:literal, $targets:expr) => {
        Measure {
            name: Name::Responses,
            load: Load::Responses { bytes: $bytes, connections: $connections },
            mtu: 1500,
            subjects: &[Mesh, Kernel, Baseline, Clear, KernelWireguard, Wireguard, Nebula],
            figures: &[
                less(concat!($size, " x", $connections, ", CPU"), ("µs", "cpu_us"), $targets),
                more(concat!($size, " x", $connections), REQUESTS, &[]),
            ],
        }
    };
}

/// All measurements, in the order of the result table.
pub(super) const MEASURES: &[Measure] = &[
    Measure {
        name: Name::Rr,
        load: Load::Work("rr"),
        mtu: 1500,
        subjects: &[
            Mesh,
            Process,
            Kernel,
            Baseline,
            Clear,
            BaselineClear,
            KernelWireguard,
            Wireguard,
            Nebula,
        ],
        figures: &[
            less(
                "request/response p50",
                ("µs", "p50_us"),
                &[Target::Ratio(Mesh, Clear, 1.3), Target::BestPeer(0.5)],
            ),
            less("request/response p99", ("µs", "p99_us"), &[Target::BestPeer(1.0)]),
        ],
    },
    Measure {
        name: Name::Http,
        load: Load::Http { keep_alive: true },
        mtu: 1500,
        subjects: BALANCED,
        figures: &[more("HTTP, published port, keep-alive", REQUESTS, TWICE)],
    },
    Measure {
        name: Name::HttpClose,
        load: Load::Http { keep_alive: false },
        mtu: 1500,
        subjects: BALANCED,
        figures: &[more("HTTP, published port, no keep-alive", REQUESTS, TWICE)],
    },
    Measure {
        name: Name::Redis,
        load: Load::Redis,
        mtu: 1500,
        subjects: BALANCED,
        figures: &[more("redis GET, VIP", REQUESTS, TWICE)],
    },
    Measure {
        name: Name::Download,
        load: Load::Download,
        mtu: 1500,
        subjects: &[Mesh, Baseline, NftablesWireguard],
        figures: &[less("1 GB, published port", ("s", "secs"), &[])],
    },
    Measure {
        name: Name::Udp,
        load: Load::Work("udp"),
        mtu: 1500,
        subjects: &[Mesh, Process, Kernel, Baseline, KernelWireguard, Wireguard, Nebula],
        figures: &[more(
            "UDP, 64 bytes",
            ("kpps received", "received_pps", 1e-3),
            &[Target::BestPeer(2.33)],
        )],
    },
    Measure {
        name: Name::Idle,
        load: Load::Idle,
        mtu: 1500,
        subjects: &[Mesh],
        figures: &[less("idle, CPU of one end", ("%", "percent"), &[Target::Absolute(0.3)])],
    },
    Measure {
        name: Name::Tcp1,
        load: Load::Work("bulk"),
        mtu: 1500,
        subjects: &[Mesh, Process, Kernel, Baseline, Relay, KernelWireguard, Wireguard, Nebula],
        figures: &[
            more(
                "TCP x1",
                GBIT,
                &[Target::Ratio(Mesh, Wireguard, 2.9), Target::Ratio(Relay, Mesh, 0.5)],
            ),
            less("CPU, both ends, TCP x1", ("s/GB", "cpu_s_per_gb"), &[Target::BestPeer(0.5)]),
        ],
    },
    Measure {
        name: Name::Tcp4,
        load: Load::Work("bulk --streams 4"),
        mtu: 1500,
        subjects: &[Mesh, Process, Kernel, Baseline, KernelWireguard, Wireguard],
        figures: &[more("TCP x4", GBIT, &[Target::Ratio(Mesh, Wireguard, 3.0)])],
    },
    Measure {
        name: Name::Segmented,
        load: Load::Work("bulk"),
        mtu: 1500,
        subjects: &[Mesh, Kernel, Baseline, KernelWireguard, Wireguard],
        figures: &[
            more("TCP x1, segmented in software", GBIT, &[]),
            less("CPU, both ends, segmented in software", ("s/GB", "cpu_s_per_gb"), &[]),
        ],
    },
    Measure {
        name: Name::Jumbo,
        load: Load::Work("bulk"),
        mtu: 9000,
        subjects: &[Mesh, Process, Kernel, Baseline, KernelWireguard, Wireguard],
        figures: &[more("TCP x1, MTU 9000", GBIT, &[Target::Ratio(Mesh, Wireguard, 1.9)])],
    },
    responses!("64 B", 64, 1, &[]),
    responses!("1.3 kB", 1300, 1, &[]),
    responses!("1.4 kB", 1400, 1, CHEAPER),
    responses!("4 kB", 4000, 1, CHEAPER),
    responses!("16 kB", 16_000, 1, CHEAPER),
    responses!("64 kB", 64_000, 1, &[]),
    responses!("64 B", 64, 32, &[]),
    responses!("1.3 kB", 1300, 32, &[]),
    responses!("1.4 kB", 1400, 32, CHEAPER),
    responses!("4 kB", 4000, 32, CHEAPER),
    responses!("16 kB", 16_000, 32, CHEAPER),
    responses!("64 kB", 64_000, 32, &[]),
    Measure {
        name: Name::Upload,
        load: Load::Transfers,
        mtu: 1500,
        subjects: &[Mesh, Baseline, NftablesWireguard],
        figures: &[
            more("download, published port", ("Gbit/s", "download", 1.0), &[]),
            more("upload, published port", ("Gbit/s", "upload", 1.0), &[]),
            less("download, CPU", ("s/GB", "download_cpu"), &[]),
            less("upload, CPU", ("s/GB", "upload_cpu"), &[]),
            less("upload against download, CPU", ("times", "ratio"), &[Target::Absolute(1.15)]),
        ],
    },
    Measure {
        name: Name::Shaped,
        load: Load::Shaped,
        mtu: 1500,
        subjects: &[Mesh, Baseline, Clear, NftablesWireguard],
        figures: &[
            more("shaped stream", ("Mbit/s", "gbit_s", 1e3), &[Target::Ratio(Mesh, Clear, 0.93)]),
            less(
                "shaped stream, CPU",
                ("s/GB", "cpu_s_per_gb"),
                &[Target::Ratio(Mesh, Baseline, 0.6)],
            ),
        ],
    },
    Measure {
        name: Name::Pgbench,
        load: Load::Postgres,
        mtu: 1500,
        subjects: &[Mesh, Baseline, NftablesWireguard],
        figures: &[
            more("pgbench, VIP", REQUESTS, &[]),
            less("pgbench, CPU", ("µs", "cpu_us"), &[]),
        ],
    },
    Measure {
        name: Name::Connections,
        load: Load::Connections,
        mtu: 1500,
        subjects: &[Mesh, Baseline, NftablesWireguard, Nftables],
        figures: &[more("new connections, published port", REQUESTS, &[])],
    },
];

/// Each size of a response in bytes, with the row that has its CPU time on this many connections.
pub(crate) fn response_costs(count: u32) -> impl Iterator<Item = (u32, &'static str)> {
    MEASURES.iter().filter_map(move |measure| match measure.load {
        Load::Responses { bytes, connections } if connections == count => {
            Some((bytes, measure.figures[0].measure))
        }
        _ => None,
    })
}

impl Metric {
    /// Builds the table row, with a verdict on each target. A target is skipped if a setup that it
    /// compares was not measured.
    pub(super) fn row(&self, figures: Vec<Figure>) -> Row {
        let sign = if self.less_is_better { -1.0 } else { 1.0 };
        let ratio = |path: Subject, against: Subject, target: f64| {
            Verdict::of(&figures, path.name(), against.name(), sign * target)
        };
        let best_peer = [Wireguard, Nebula]
            .into_iter()
            .filter_map(|peer| Some((sign * median(&figures, peer.name())?, peer)))
            .max_by(|a, b| a.0.total_cmp(&b.0));
        // Every row also checks for regressions: mesh may be worse than the release given with
        // `--baseline` by at most the fraction `AS_BEFORE`.
        let as_before = [(Mesh, Baseline), (Clear, BaselineClear)]
            .map(|(now, before)| Target::Ratio(now, before, 1.0 - sign * AS_BEFORE));
        let verdicts = self.targets.iter().chain(&as_before).filter_map(|target| match *target {
            Target::Ratio(path, against, target) => ratio(path, against, target),
            Target::BestPeer(target) => ratio(Mesh, best_peer?.1, target),
            Target::Absolute(most) => Verdict::below(&figures, Mesh.name(), most, self.unit),
        });
        let verdicts = verdicts.collect();
        Row { measure: self.measure.into(), unit: self.unit.into(), figures, verdicts }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_best_peer_and_the_bounds_depend_on_what_is_better() {
        const TARGETS: &[Target] = &[Target::BestPeer(0.5)];
        let medians = [(Mesh, 40.0), (Baseline, 50.0), (Wireguard, 200.0), (Nebula, 100.0)];
        let verdicts = |metric: Metric| {
            let figures = medians.map(|(it, value)| Figure::new(it.name(), vec![value], 0, 0));
            let verdicts = metric.row(figures.into()).verdicts.into_iter();
            Vec::from_iter(verdicts.map(|it| format!("{} {} {}", it.against, it.target, it.met)))
        };
        let (time, rate) = (less("time", ("s", ""), TARGETS), more("rate", GBIT, TARGETS));
        assert_eq!(verdicts(time), ["nebula 0.5 true", "earlier release 1.1 true"]);
        assert_eq!(verdicts(rate), ["wireguard-go 0.5 false", "earlier release 0.9 false"]);
    }
}
