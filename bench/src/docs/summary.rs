//! Generates the README's summary table of how mesh compares with its competitors.

use std::path::Path;

use anyhow::{Context, Result};

use super::{
    markdown,
    results::{self, Better},
};
use crate::{
    containers::standalone,
    encrypted::{RESPONSES_STEM, TRAFFIC_STEM},
    table::{Row, median, number},
};

/// One row of the table.
struct Comparison {
    title: &'static str,
    /// The stem of a result file, and a measure in it.
    source: (&'static str, &'static str),
    /// mesh's setup in that measure.
    mesh: &'static str,
    /// The competitors' setups. The row shows the best of them.
    peers: &'static [&'static str],
}

/// The results of all rows must come from one type of machine.
const ROWS: [Comparison; 8] = [
    Comparison {
        title: "CPU time of a response of 4 kB",
        source: (RESPONSES_STEM, "4 kB x1, CPU"),
        mesh: "mesh",
        peers: &["wireguard-go", "nebula"],
    },
    Comparison {
        title: "an upload through a published port",
        source: (TRAFFIC_STEM, "upload, published port"),
        mesh: "mesh",
        peers: &["nftables + wireguard-go"],
    },
    Comparison {
        title: "PostgreSQL queries through a VIP",
        source: (TRAFFIC_STEM, "pgbench, VIP"),
        mesh: "mesh",
        peers: &["nftables + wireguard-go"],
    },
    Comparison {
        title: "new connections to a published port",
        source: (TRAFFIC_STEM, "new connections, published port"),
        mesh: "mesh",
        peers: &["nftables"],
    },
    Comparison {
        title: "DNS queries per CPU second",
        source: ("dns", "queries per CPU second"),
        mesh: "mesh",
        peers: &["unbound", "nsd", "dnsmasq"],
    },
    Comparison {
        title: "`docker run --rm busybox true`",
        source: (standalone::STEM, "`docker run --rm busybox true`"),
        mesh: "mesh",
        peers: &["Docker"],
    },
    Comparison {
        title: "until 20 replicas on two nodes answer",
        source: ("containers", "20 tasks on two nodes, until each answers"),
        mesh: "mesh",
        peers: &["Docker"],
    },
    Comparison {
        title: "raft writes of one client",
        source: ("control", "writes, 1 client"),
        mesh: "mesh, through a follower",
        peers: &["etcd"],
    },
];

/// Builds the README's table from the result files in `dir`.
pub(super) fn table(dir: &Path) -> Result<String> {
    let mut lines = Vec::new();
    for comparison in &ROWS {
        let (stem, measure) = comparison.source;
        let rows = results::load(dir, stem)?.rows;
        let row = rows.iter().find(|row| row.measure == measure);
        let row =
            row.with_context(|| format!("{stem}.json lacks {measure:?}: measure it again"))?;

        lines.push(comparison.cells(row)?);
    }
    Ok(markdown(&["measure", "better is", "mesh", "compared with", "ratio"], &lines))
}

impl Comparison {
    fn cells(&self, row: &Row) -> Result<Vec<String>> {
        let (stem, measure) = self.source;
        let missing = || format!("{stem}.json lacks a figure of {measure:?}: measure it again");
        let own = median(&row.figures, self.mesh).with_context(missing)?;

        let better = Better::of(&row.unit)?;
        let peers = row.figures.iter().filter(|figure| self.peers.contains(&figure.path.as_str()));
        let best = match better {
            Better::More => peers.max_by(|a, b| a.median.total_cmp(&b.median)),
            Better::Less => peers.min_by(|a, b| a.median.total_cmp(&b.median)),
        };
        let peer = best.with_context(missing)?;

        Ok(vec![
            format!("{} ({})", self.title, row.unit),
            better.word(),
            number(own),
            format!("{}: {}", peer.path, number(peer.median)),
            format!("{:.2}", own / peer.median),
        ])
    }
}
