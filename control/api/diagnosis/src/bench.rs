//! Turns the measurements of `meshctl network bench` into figures, and names what limits a path.

use mesh_api::{BenchLimit, BenchPath};
use mesh_types::measure::{CpuTime, FLOWS, Measurement};

use crate::frames::{End, Path};

/// The share of a link's speed, in percent, that TCP's payload reaches when the link is full.
const LINK_FULL: u64 = 80;
/// The load, in percent, from which CPUs count as busy.
const BUSY: u64 = 85;
/// The load, in percent, from which other programs distort a measurement.
const LOADED: u64 = 50;
/// The share of a CPU's time, in percent, from which receiving packets counts as its main work.
const RECEIVING: u64 = 60;
/// Below this share of each CPU's time in interrupts, in percent, a test has hardly cost any.
const CHEAP: u64 = 5;
/// The most that IP and TCP headers take from a packet, in bytes.
const TCP_HEADERS: u32 = 72;
/// The most that a tunnel takes from a packet: ESP over IPv6, through a relay.
const TUNNEL_HEADERS: u32 = 150;

/// What was measured on one path.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Measured {
    pub round_trip: Measurement,
    pub one_flow: Measurement,
    pub many_flows: Measurement,
    pub datagrams: Measurement,
    /// For the sender and the receiver, the CPU times before and after `many_flows`.
    pub cpus: [[Vec<CpuTime>; 2]; 2],
    /// The same for a moment without test traffic.
    pub cpus_at_rest: [[Vec<CpuTime>; 2]; 2],
}

/// The load of one node's CPUs during a test, in percent.
struct Usage {
    /// Each CPU's load, the highest first.
    busy: Vec<u64>,
    /// Each CPU's time in interrupts, the highest first.
    interrupts: Vec<u64>,
}

impl Usage {
    fn between([before, after]: &[Vec<CpuTime>; 2]) -> Self {
        let percents = |part: fn(&CpuTime) -> u64| {
            let each = before.iter().zip(after).filter_map(|(before, after)| {
                let spent = part(after).saturating_sub(part(before));
                spent.saturating_mul(100).checked_div(after.total.saturating_sub(before.total))
            });
            let mut each: Vec<u64> = each.map(|percent| percent.min(100)).collect();
            each.sort_unstable_by(|a, b| b.cmp(a));
            each
        };
        Self { busy: percents(|it| it.busy), interrupts: percents(|it| it.interrupts) }
    }

    fn mean(&self) -> u64 {
        self.busy.iter().sum::<u64>().checked_div(self.busy.len() as u64).unwrap_or(0)
    }

    /// The limit that these CPUs set, if any.
    fn limit(&self, end: End<'_>) -> Option<BenchLimit> {
        let (node, link, cpus) = (end.node, &end.nic.name, self.busy.len());
        if self.mean() >= BUSY {
            let detail = format!(
                "the CPUs of {node} are {}% busy: give it more or faster ones",
                self.mean()
            );
            return Some(BenchLimit::new("cpu", detail));
        }
        if let [first, second, ..] = self.interrupts[..]
            && first >= RECEIVING
            && second * 2 < first
        {
            let (used, possible) = end.nic.queues;
            let wanted = possible.min(u32::try_from(cpus).unwrap_or(u32::MAX));
            let fix = if used < wanted {
                format!("add queues with `ethtool -L {link} combined {wanted}`")
            } else if used > 1 {
                format!("hash by ports with `ethtool -N {link} rx-flow-hash udp4 sdfn`")
            } else {
                format!("spread them by `rps_cpus` in /sys/class/net/{link}/queues")
            };
            let detail = format!(
                "one of the {cpus} CPUs of {node} handles most packets of {FLOWS} flows, for \
                 {first}% of its time: {fix}"
            );
            return Some(BenchLimit::new("queue", detail));
        }
        let top = self.busy.first().filter(|top| **top >= BUSY)?;
        let detail = format!(
            "one of the {cpus} CPUs of {node} is {top}% busy: `top -H` there shows the thread"
        );
        Some(BenchLimit::new("cpu", detail))
    }
}

fn per_second(it: &Measurement) -> u64 {
    (it.count as f64 / it.elapsed.as_secs_f64().max(1e-6)) as u64
}

/// The offloads that this path uses, and that are off although the NIC has them.
fn offloads(path: Path, from: End<'_>, to: End<'_>) -> Vec<BenchLimit> {
    let sending = ["tx-checksum-ip-generic", "tx-checksum-ipv4", "tx-scatter-gather"];
    let sending = [&sending[..], &[path.segmentation()]].concat();
    let ends = [(from, &sending[..]), (to, &["rx-checksum", "rx-gro"][..])];
    let limits = ends.into_iter().filter_map(|(end, used)| {
        let off = used.iter().filter(|name| end.nic.offloads.get(**name) == Some(&false));
        let change = Vec::from_iter(off.map(|name| format!("{name} on"))).join(" ");
        let fix = (!change.is_empty()).then(|| end.ethtool(&change))?;
        let detail = format!("an offload is off: unless it is broken in that NIC, run {fix}");
        Some(BenchLimit::new("offload", detail))
    });
    limits.collect()
}

/// The limit that small packets set, if they are smaller than Ethernet or either link allows.
fn mtu(path: Path, from: End<'_>, to: End<'_>, mss: u32) -> Option<BenchLimit> {
    let headers = TCP_HEADERS + if path == Path::Host { 0 } else { TUNNEL_HEADERS };
    let widest = from.nic.mtu.max(to.nic.mtu).max(1500);
    let detail = format!(
        "TCP segments carry only {mss} bytes, and the MTU is {} on {} and {} on {}: raise the \
         lowest MTU on the way, which `meshctl doctor` finds",
        from.nic.mtu, from.node, to.nic.mtu, to.node
    );
    (mss.saturating_add(headers) < widest).then(|| BenchLimit::new("mtu", detail))
}

/// Computes a path's figures, and lists its limits with the most likely one first.
pub fn evaluate(path: Path, from: End<'_>, to: End<'_>, measured: &Measured) -> BenchPath {
    let (bulk, usage) = (&measured.many_flows, measured.cpus.each_ref().map(Usage::between));
    let mut row = BenchPath::new(path.name(), from.node, to.node);
    row.round_trip_micros = measured.round_trip.round_trip.as_micros() as u64;
    row.one_flow_bits = per_second(&measured.one_flow).saturating_mul(8);
    row.many_flows_bits = per_second(bulk).saturating_mul(8);
    row.packets = per_second(&measured.datagrams);
    row.mss = bulk.mss;
    row.cpu_percent = usage.each_ref().map(Usage::mean);
    // A virtual NIC reports a speed that is made up. So that speed counts only if it is not
    // exceeded, and comes last if all CPUs of a node are busy.
    let is_full = |end: &End<'_>| {
        let speed = u64::from(end.nic.speed) * 1_000_000;
        speed > 0 && (speed * LINK_FULL / 100..=speed).contains(&row.many_flows_bits)
    };
    let mut link = [from, to].into_iter().find(is_full).map(|End { node, nic }| {
        let detail =
            format!("{} of {node} is close to its speed of {} Mbit/s", nic.name, nic.speed);
        BenchLimit::new("link", detail)
    });
    if link.is_some() && row.cpu_percent.iter().all(|percent| *percent < BUSY) {
        row.limits.extend(link);
        return row;
    }
    let mut cpus = Vec::new();
    for (index, end) in [(1, to), (0, from)] {
        let load = Usage::between(&measured.cpus_at_rest[index]).mean();
        // Other programs do not hold back a test that leaves time on every CPU.
        let Some(limit) = usage[index].limit(end) else { continue };
        if load < LOADED {
            cpus.push(limit);
            continue;
        }
        let detail = format!(
            "other programs keep the CPUs of {} busy, which lowers the figures and may hide the \
             limit: measure again when it is idle",
            end.node
        );
        row.limits.push(BenchLimit::new("load", detail));
    }
    // Offloads and large packets save CPU time. So they come before a busy CPU, which they
    // explain, and after the network if the CPUs have time to spare.
    let is_cheap = usage.iter().flat_map(|it| &it.interrupts).all(|percent| *percent < CHEAP);
    if cpus.is_empty() && (row.limits.is_empty() || is_cheap && link.is_none()) {
        let spare = match row.limits[..] {
            [] => "no CPU of either node is busy",
            _ => "the packets take hardly any CPU time",
        };
        let lost = bulk.retransmitted as f64 * 100.0 / bulk.segments.max(1) as f64;
        let detail = format!(
            "{spare}, and TCP retransmits {lost:.1}% of its segments: look for a slower link, a \
             rate limit or a long round trip between them"
        );
        row.limits.insert(0, BenchLimit::new("network", detail));
    }
    // A full link is the likelier limit if only other programs keep the CPUs busy.
    row.limits.splice(..0, link.take_if(|_| cpus.is_empty()));
    row.limits.extend(offloads(path, from, to));
    row.limits.extend(mtu(path, from, to, bulk.mss));
    row.limits.extend(cpus.into_iter().chain(link));
    row
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mesh_types::measure::Nic;

    use super::*;

    const IDLE: [(u64, u64); 4] = [(20, 5); 4];

    fn nic() -> Nic {
        Nic { name: "eth0".into(), mtu: 1500, speed: 10_000, queues: (1, 8), ..Nic::default() }
    }

    /// Evaluates a clear path. `receiver` has the percents that each CPU is busy and in interrupts.
    fn limits(nic: &Nic, mbits: u64, mss: u32, receiver: [(u64, u64); 4]) -> Vec<String> {
        let times = |each: [(u64, u64); 4]| {
            let after = each.map(|(busy, interrupts)| CpuTime { total: 100, busy, interrupts });
            [vec![CpuTime::default(); 4], after.into()]
        };
        let (elapsed, count) = (Duration::from_secs(2), mbits * 250_000);
        let measured = Measured {
            many_flows: Measurement { elapsed, count, mss, ..Measurement::default() },
            cpus: [times(IDLE), times(receiver)],
            ..Measured::default()
        };
        let [from, to] = ["m1", "w1"].map(|node| End { node, nic });
        let row = evaluate(Path::Clear, from, to, &measured);
        assert_eq!(row.many_flows_bits, mbits * 1_000_000);
        row.limits.iter().map(|it| format!("{}: {}", it.kind, it.detail)).collect()
    }

    #[test]
    fn a_full_link_is_the_only_limit_unless_all_cpus_are_busy() {
        let full = "link: eth0 of m1 is close to its speed of 10000 Mbit/s";
        assert_eq!(limits(&nic(), 9100, 1398, IDLE), [full]);
        let busy = limits(&nic(), 9100, 1398, [(99, 30); 4]);
        assert!(busy[0].starts_with("cpu: the CPUs of w1 are 99%") && busy[1] == full, "{busy:?}");
        assert!(limits(&nic(), 14_000, 1398, IDLE)[0].starts_with("network"));
    }

    #[test]
    fn one_busy_queue_differs_from_one_busy_thread() {
        let mut cpus = IDLE;
        cpus[2] = (100, 95);
        let queue = limits(&nic(), 2000, 1398, cpus).remove(0);
        assert!(queue.starts_with("queue") && queue.contains("-L eth0 combined 4`"), "{queue}");
        let spread = Nic { queues: (4, 8), ..nic() };
        assert!(limits(&spread, 2000, 1398, cpus)[0].contains("rx-flow-hash"));
        cpus[2] = (100, 10);
        assert!(limits(&nic(), 2000, 1398, cpus)[0].starts_with("cpu: one of the 4 CPUs of w1"));
    }

    #[test]
    fn offloads_and_the_mtu_come_first_only_if_a_cpu_is_busy() {
        let off = ["tx-udp_tnl-segmentation", "tx-udp-segmentation"];
        let nic = Nic { offloads: off.map(|name| (name.to_owned(), false)).into(), ..nic() };
        let kinds = |all: &[String]| {
            Vec::from_iter(all.iter().filter_map(|it| it.split(':').next())).join(" ")
        };
        let busy = limits(&nic, 2000, 1100, [(99, 30); 4]);
        assert_eq!(kinds(&busy), "offload mtu cpu");
        assert!(busy[0].ends_with("`ethtool -K eth0 tx-udp_tnl-segmentation on` on m1"));
        assert_eq!(kinds(&limits(&nic, 90, 1398, IDLE)), "network offload");
    }

    #[test]
    fn cpus_that_were_busy_before_the_test_are_not_its_limit() {
        let full = CpuTime { total: 100, busy: 100, interrupts: 30 };
        let cpus = [Default::default(), [vec![CpuTime::default()], vec![full]]];
        let many_flows = Measurement { mss: 1448, ..Measurement::default() };
        let measured =
            Measured { cpus_at_rest: cpus.clone(), cpus, many_flows, ..Measured::default() };
        let end = End { node: "m1", nic: &nic() };
        let limits = evaluate(Path::Host, end, end, &measured).limits;
        assert_eq!(Vec::from_iter(limits.iter().map(|it| &it.kind)), ["load"]);
        // With time to spare during the test, the load does not hide a slow link.
        let busy = CpuTime { busy: 60, ..full };
        let cpus = [Default::default(), [vec![CpuTime::default()], vec![busy]]];
        let measured = Measured { cpus_at_rest: cpus.clone(), cpus, ..measured };
        let limits = evaluate(Path::Host, end, end, &measured).limits;
        assert_eq!(Vec::from_iter(limits.iter().map(|it| &it.kind)), ["network"]);
        // Nor does it if the packets cost next to nothing.
        let cheap = CpuTime { interrupts: 1, ..full };
        let cpus = [Default::default(), [vec![CpuTime::default()], vec![cheap]]];
        let limits = evaluate(Path::Host, end, end, &Measured { cpus, ..measured }).limits;
        assert_eq!(Vec::from_iter(limits.iter().map(|it| &it.kind)), ["network", "load"]);
    }

    #[test]
    fn empty_measurements_give_no_figures() {
        let end = End { node: "m1", nic: &Nic::default() };
        let row = evaluate(Path::Host, end, end, &Measured::default());
        assert_eq!((row.many_flows_bits, row.cpu_percent), (0, [0, 0]));
    }
}
