//! What the nodes hold before the first fault, and must not outgrow.

use std::{collections::BTreeMap, fs};

use anyhow::{Context as _, Result, ensure};

use super::{
    fault::daemon,
    health::{RECOVERY_TIMEOUT, STEADY, has_no_warnings},
};
use crate::cluster::{Cluster, eventually, list};

/// The maps whose entries follow from the workload.
const MAPS: [&str; 6] = ["ADDRESSES", "ENDPOINTS", "NODES", "PORTS", "POLICIES", "SERVICES"];
/// How many more entries a map may have, because the tasks are spread differently. A leak of one
/// entry in each round soon exceeds it.
const ENTRIES_MARGIN: usize = 4;
/// How many more descriptors a daemon may have, because it leads or has got others' tasks.
const DESCRIPTORS_MARGIN: u64 = 60;
/// The same for memory, in KiB. The histories of events and the raft log fill up to their limits.
const MEMORY_MARGIN: u64 = 48 * 1024;

#[derive(Debug)]
pub(super) struct Baseline {
    /// The entries of each of the [`MAPS`] on all nodes together.
    entries: BTreeMap<&'static str, usize>,
    /// Each daemon's descriptors, and its own memory in KiB.
    daemons: BTreeMap<String, (u64, u64)>,
}

impl Baseline {
    pub(super) fn take(c: &Cluster) -> Result<Self> {
        eventually("a cluster without warnings", RECOVERY_TIMEOUT, || has_no_warnings(c))?;
        Self::measure(c)
    }

    fn measure(c: &Cluster) -> Result<Self> {
        let mut all = Self { entries: BTreeMap::new(), daemons: BTreeMap::new() };
        for node in c.lab.nodes() {
            let pins = c.lab.places().pins_of(&node.name);
            for map in MAPS {
                let dump = format!("bpftool -j map dump pinned {}/v*/maps/{map}", pins.display());
                let entries = serde_json::from_str(&c.on(&node.name, &["sh", "-c", &dump])?.ok()?)?;
                *all.entries.entry(map).or_default() += list(&entries).len();
            }
            let pid = daemon(c, &node.name)?;
            let descriptors = fs::read_dir(format!("/proc/{pid}/fd"))?.count() as u64;
            let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
            let memory = status.split_whitespace().skip_while(|it| *it != "RssAnon:").nth(1);
            all.daemons.insert(node.name, (descriptors, memory.context("no RssAnon")?.parse()?));
        }
        Ok(all)
    }

    pub(super) fn is_kept(&self, c: &Cluster) -> Result<()> {
        let (descriptors, memory) = eventually("the baseline", RECOVERY_TIMEOUT, || {
            let now = Self::measure(c)?;
            let has_leaked = |(before, now): (&(u64, u64), &(u64, u64))| {
                now.0 > before.0 + DESCRIPTORS_MARGIN || now.1 > before.1 + MEMORY_MARGIN
            };
            ensure!(
                now.entries
                    .values()
                    .zip(self.entries.values())
                    .all(|(now, before)| *now <= before + ENTRIES_MARGIN)
                    && !self.daemons.values().zip(now.daemons.values()).any(has_leaked),
                "{self:?} became {now:?}"
            );
            Ok(now.daemons[STEADY])
        })?;
        println!("      {STEADY} has {descriptors} descriptors and {} MiB", memory / 1024);
        Ok(())
    }
}
