//! Measures how long a crashed node stays in the other nodes' load balancing.
//!
//! A request would end the idleness that is to be measured, so this reads the nodes' BPF maps.

use std::{
    collections::BTreeSet,
    mem::offset_of,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use aya::maps::{HashMap, Map, MapData, MapError};
use mesh_ebpf_abi::{EP_DRAINING, EP_WITHDRAWN, Endpoint, map::ENDPOINTS};
use mesh_harness::cluster::eventually;

use super::{
    figure::Figure,
    testbed::{NOTICED, REPLICAS, SERVICE, Testbed, and_back, last_misrouted, pause},
};

const OUT: &str = "out of every node's balancing";
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const TIMEOUT: Duration = Duration::from_secs(90);

pub(super) fn in_use(testbed: &Testbed) -> Result<Vec<Figure>> {
    const NODE: &str = "w1";
    testbed.settle_spread()?;
    let victim = Victim::find(testbed, NODE)?;
    let load = testbed.load_past(NODE)?;

    victim.and_back(|| {
        let at = load.elapsed();
        let out = victim.crash()?;
        pause();
        let report = load.stop()?;

        Ok(vec![
            Figure::time(OUT, out).median_at_most(0.6),
            Figure::time("no request goes there", last_misrouted(&report, at, NOTICED))
                .at_most(1.0),
        ])
    })
}

pub(super) fn idle(testbed: &Testbed) -> Result<Vec<Figure>> {
    testbed.fall_idle()?;
    let victim = Victim::find(testbed, "w2")?;
    let out = victim.and_back(|| victim.crash())?;
    Ok(vec![Figure::time(OUT, out).median_at_most(1.0)])
}

/// The node that crashes.
struct Victim<'a> {
    testbed: &'a Testbed,
    name: &'static str,
    task: String,
    endpoints: Vec<u64>,
    others: Vec<Endpoints>,
}

impl<'a> Victim<'a> {
    /// Waits until every other node balances to this one.
    fn find(testbed: &'a Testbed, name: &'static str) -> Result<Self> {
        let others = testbed.all_but(name).into_iter().map(|node| Endpoints::open(testbed, &node));
        let victim = Self {
            testbed,
            name,
            task: testbed.spot(name)?.id,
            endpoints: Endpoints::open(testbed, name)?.local()?,
            others: others.collect::<Result<_>>()?,
        };

        eventually("every node to balance to it", TIMEOUT, || {
            let count = victim.balancers()?;
            ensure!(count == victim.others.len(), "{count} nodes balance to {name}");
            Ok(())
        })?;
        Ok(victim)
    }

    /// Counts the other nodes that would send it a new connection.
    fn balancers(&self) -> Result<usize> {
        self.others.iter().map(|map| map.has_usable(&self.endpoints).map(usize::from)).sum()
    }

    /// Crashes its machine, and returns the time until no node balances to it.
    fn crash(&self) -> Result<Duration> {
        self.testbed.step(&format!("crashing {}", self.name));
        let lab = self.testbed.lab();
        let name = self.name;

        // The link goes first, and removing the rest may take longer than the nodes need.
        thread::scope(|scope| {
            let began = Instant::now();
            let crash = scope.spawn(move || lab.crash(name));
            while self.balancers()? > 0 {
                ensure!(began.elapsed() < NOTICED, "{name} is in balancing after {NOTICED:?}");
                thread::sleep(POLL_INTERVAL);
            }
            let out = began.elapsed();

            crash.join().ok().context("crashing the machine has panicked")??;
            Ok(out)
        })
    }

    /// Runs `work`, boots the machine again, and waits until its task has a successor.
    fn and_back<T>(&self, work: impl FnOnce() -> Result<T>) -> Result<T> {
        self.testbed.disturb();
        let done = and_back(self.testbed.lab(), self.name, work)?;

        let old = BTreeSet::from([self.task.clone()]);
        self.testbed.cluster.wait_replaced(SERVICE, REPLICAS, &old, TIMEOUT)?;
        Ok(done)
    }
}

type Entry = [u8; size_of::<Endpoint>()];

/// The endpoints as one node's programs see them.
struct Endpoints(HashMap<MapData, u64, Entry>);

impl Endpoints {
    fn open(testbed: &Testbed, node: &str) -> Result<Self> {
        let pins = testbed.lab().places().pins_of(node).display().to_string();
        let path = testbed.cluster.on(node, &["find", &pins, "-name", ENDPOINTS])?.ok()?;
        let data = MapData::from_pin(&path).with_context(|| format!("opening {path}"))?;
        Ok(Self(Map::HashMap(data).try_into()?))
    }

    /// The ids of the node's own endpoints.
    fn local(&self) -> Result<Vec<u64>> {
        let mut ids = Vec::new();
        for entry in self.0.iter() {
            let (id, entry) = entry?;
            if field(&entry, offset_of!(Endpoint, ifindex)) != 0 {
                ids.push(id);
            }
        }
        Ok(ids)
    }

    fn has_usable(&self, ids: &[u64]) -> Result<bool> {
        for id in ids {
            let entry = match self.0.get(id, 0) {
                Err(MapError::KeyNotFound) => continue,
                entry => entry?,
            };
            if field(&entry, offset_of!(Endpoint, flags)) & (EP_WITHDRAWN | EP_DRAINING) == 0 {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

fn field(entry: &Entry, offset: usize) -> u32 {
    u32::from_ne_bytes(std::array::from_fn(|index| entry[offset + index]))
}
