//! Samples the kernel's [counters](mesh_net_types::counters) of a task or a node. A counter that
//! cannot be read is left out.

use std::{collections::BTreeMap, fs, path::Path};

use mesh_net_types::{
    Protocol,
    bandwidth::{INBOUND_QUEUE, OUTBOUND_QUEUE},
    counters::{Counter, Sample},
};
use netlink_packet_route::tc::TcStats;
use procfs::{
    Current as _, CurrentSI as _, FromRead as _, KernelStats, Meminfo,
    net::{InterfaceDeviceStatus, RouteEntries, RouteEntry},
    process::{LimitValue, Process},
};

use crate::{
    monotonic_ns,
    netlink::Socket,
    netns::Netns,
    rtnl,
    sockets::{counted_connections, local_ports},
};

/// How many of a task's processes are examined.
const PROCESSES_MAX: usize = 64;
const NET: &str = "/proc/thread-self/net";

fn read(path: impl AsRef<Path>) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

/// Samples a task. `netns` is `None` if it has the host's network. To list its connections, the
/// kernel walks those of all namespaces, so that happens only `with_connections`.
#[must_use]
pub fn of_task(
    cgroup: &Path,
    pids: impl Iterator<Item = u32>,
    netns: Option<&Path>,
    with_connections: bool,
) -> Sample {
    let mut sample = Sample::at(monotonic_ns() / 1000);
    pressure(&mut sample, |resource| read(cgroup.join(format!("{resource}.pressure"))));
    let processes = pids.take(PROCESSES_MAX).filter_map(|pid| Process::new(pid.cast_signed()).ok());
    let processes = Vec::from_iter(processes);
    let is_frozen = read(cgroup.join("cgroup.events")).contains("frozen 1");
    let is_stopped = |it: &&Process| is_frozen || it.stat().is_ok_and(|it| it.state == 'T');
    let stopped = processes.iter().filter(is_stopped).count();
    sample.set(Counter::Stopped, stopped as u64, processes.len() as u64);
    let descriptors = processes.iter().filter_map(|process| {
        let LimitValue::Value(limit) = process.limits().ok()?.max_open_files.soft_limit else {
            return None;
        };
        Some((process.fd_count().ok()? as u64, limit))
    });
    if let Some((open, limit)) = descriptors.max_by_key(|(open, max)| (open << 20) / max.max(&1)) {
        sample.set(Counter::Descriptors, open, limit);
    }
    if let Some(netns) = netns.and_then(|path| Netns::open(path).ok()) {
        let _ = netns.run(|| {
            protocols(&mut sample, &Mib::read());
            additions(&mut sample);
            if with_connections {
                connections(&mut sample);
            }
            Ok(ports(&mut sample))
        });
    }
    sample
}

/// Samples the machine, and its uplink in the calling thread's namespace.
#[must_use]
pub fn of_node(uplink: &str, ifindex: u32) -> Sample {
    let mut sample = Sample::at(monotonic_ns() / 1000);
    pressure(&mut sample, |resource| read(format!("/proc/pressure/{resource}")));
    if let Ok(KernelStats { total: cpu, .. }) = KernelStats::current() {
        let interrupts = cpu.irq.unwrap_or(0) + cpu.softirq.unwrap_or(0);
        let busy = cpu.user + cpu.nice + cpu.system + interrupts + cpu.steal.unwrap_or(0);
        sample.set(Counter::Cpu, busy, busy + cpu.idle + cpu.iowait.unwrap_or(0));
    }
    if let Ok(Meminfo { mem_total, mem_available: Some(free), .. }) = Meminfo::current() {
        sample.set(Counter::Memory, mem_total.saturating_sub(free), mem_total);
    }
    let routes = RouteEntries::from_file(format!("{NET}/route"));
    if routes.is_ok_and(|routes| !routes.0.iter().any(|route| route.mask.is_unspecified())) {
        sample.set(Counter::NoRoute, Mib::read().sum("IpExtInNoRoutes"), 0);
    }
    let links = InterfaceDeviceStatus::from_file(format!("{NET}/dev"));
    let Some(link) = links.ok().and_then(|mut links| links.0.remove(uplink)) else { return sample };
    sample.set(Counter::SentBytes, link.sent_bytes, 0);
    // Received drops are left out, because they include every frame of an unknown protocol.
    let mut drops = link.recv_errs + link.recv_fifo + link.sent_errs + link.sent_drop;
    if let Some((_, qdisc)) = qdiscs().into_iter().find(|(link, _)| *link == ifindex) {
        drops += u64::from(qdisc.drops);
        sample.set(Counter::Backlog, qdisc.backlog.into(), 0);
        sample.set(Counter::Shaped, qdisc.overlimits.into(), link.sent_packets);
    }
    sample.set(Counter::UplinkDrops, drops, drops + link.sent_packets + link.recv_packets);
    sample
}

/// Records the time in which all runnable processes were stalled.
fn pressure(sample: &mut Sample, file_of: impl Fn(&str) -> String) {
    for (counter, resource) in [
        (Counter::CpuPressure, "cpu"),
        (Counter::MemoryPressure, "memory"),
        (Counter::DiskPressure, "io"),
    ] {
        let file = file_of(resource);
        let full = file.lines().find(|line| line.starts_with("full"));
        if let Some(us) = full.and_then(|line| line.rsplit_once("total=")?.1.parse().ok()) {
            sample.set(counter, us, sample.at_us);
        }
    }
}

/// A namespace's protocol counters, by the names that `nstat` shows.
struct Mib(BTreeMap<String, u64>);

impl Mib {
    fn read() -> Self {
        let tables = read(format!("{NET}/snmp")) + &read(format!("{NET}/netstat"));
        Self::parse(&tables, &read(format!("{NET}/snmp6")))
    }

    /// `tables` has a line of names and a line of values for each group. `list` has a name and a
    /// value on each line.
    fn parse(tables: &str, list: &str) -> Self {
        let mut all = BTreeMap::new();
        let mut lines = tables.lines().filter_map(|line| line.split_once(": "));
        while let (Some((group, names)), Some((_, values))) = (lines.next(), lines.next()) {
            let pairs = names.split(' ').zip(values.split(' ')).filter(|(_, value)| *value != "0");
            all.extend(
                pairs.filter_map(|(name, it)| Some(([group, name].concat(), it.parse().ok()?))),
            );
        }
        let pairs = list.lines().filter_map(|line| line.split_once('\t'));
        all.extend(pairs.filter_map(|(name, it)| Some((name.trim().to_owned(), it.parse().ok()?))));
        Self(all)
    }

    /// The sum of the counters with these names, which spaces separate.
    fn sum(&self, names: &str) -> u64 {
        names.split(' ').filter_map(|name| self.0.get(name)).sum()
    }
}

/// Keeps the difference of two totals positive. Only its growth is read, so this changes no result.
const OFFSET: u64 = 1 << 62;

fn protocols(sample: &mut Sample, mib: &Mib) {
    const UDP_DROPS: &str = "UdpRcvbufErrors UdpSndbufErrors Udp6RcvbufErrors Udp6SndbufErrors";
    for (counter, part, whole) in [
        (
            Counter::AcceptOverflows,
            "TcpExtListenOverflows",
            "TcpExtListenOverflows TcpPassiveOpens",
        ),
        (Counter::Unsent, "IpOutDiscards Ip6OutDiscards", "IpOutRequests Ip6OutRequests"),
        (Counter::UdpDrops, UDP_DROPS, &format!("{UDP_DROPS} UdpInDatagrams Udp6InDatagrams")),
    ] {
        sample.set(counter, mib.sum(part), mib.sum(whole));
    }

    // TCP also repeats its last segment if a busy peer takes a few milliseconds to close. The peer
    // then reports a duplicate (RFC 2883), which proves that the segment was not lost.
    let duplicates = mib.sum("TcpExtTCPDSACKRecvSegs");
    let lost = (OFFSET + mib.sum("TcpRetransSegs")).saturating_sub(duplicates);
    sample.set(Counter::Retransmissions, lost, mib.sum("TcpRetransSegs TcpOutSegs"));

    // Failed attempts include handshakes that a client resets, as a balancer's TCP check does.
    let failed = mib.sum("TcpAttemptFails").saturating_sub(mib.sum("TcpExtEmbryonicRsts"));
    sample.set(Counter::FailedConnects, failed, mib.sum("TcpActiveOpens"));

    // The kernel's aborts include those of closed connections that get late data.
    let aborts =
        mib.sum("TcpExtTCPAbortOnData TcpExtTCPAbortOnClose").min(mib.sum("TcpEstabResets"));
    // They also include those of outgoing connections, each of which a proxy may end with a reset.
    let resets = (OFFSET + aborts).saturating_sub(mib.sum("TcpActiveOpens"));
    sample.set(Counter::Resets, resets, mib.sum("TcpPassiveOpens"));
    // The fragments of a datagram are received one by one, and delivered as one packet.
    let received = mib.sum("IpInReceives Ip6InReceives IpReasmOKs Ip6ReasmOKs");
    let passed = mib.sum(
        "IpInDelivers Ip6InDelivers IpForwDatagrams Ip6OutForwDatagrams IpReasmReqds Ip6ReasmReqds",
    );
    // IPv6 counts the groups that only other tasks have joined as received, and as multicast.
    let passed = passed + mib.sum("Ip6InMcastPkts");
    sample.set(Counter::SentBytes, mib.sum("IpExtOutOctets Ip6OutOctets"), 0);
    sample.set(Counter::Received, received, 0);
    sample.set(Counter::Undelivered, received.saturating_sub(passed), received);
}

fn qdiscs() -> Vec<(u32, TcStats)> {
    Socket::route().ok().and_then(|mut it| rtnl::root_qdiscs(&mut it).ok()).unwrap_or_default()
}

/// Records the queues of a task's bandwidth limit, and removes them from `qdiscs`: that they delay
/// packets is no symptom.
fn take_bandwidth_queues(sample: &mut Sample, qdiscs: &mut Vec<(u32, TcStats)>) {
    // The links of a task without a limit have no queue that counts.
    if qdiscs.iter().all(|(_, qdisc)| qdisc.bytes == 0) {
        return;
    }

    let Ok(mut socket) = Socket::route() else { return };
    let mut queued = 0;

    for (name, counter) in
        [(INBOUND_QUEUE, Counter::BandwidthIn), (OUTBOUND_QUEUE, Counter::BandwidthOut)]
    {
        let Ok(Some(link)) = rtnl::link_named(&mut socket, name) else { continue };

        for (_, qdisc) in qdiscs.extract_if(.., |(index, _)| *index == link.index) {
            let drops = u64::from(qdisc.drops);
            sample.set(counter, drops, drops + u64::from(qdisc.packets));

            queued += u64::from(qdisc.backlog);
            sample.set(Counter::BandwidthQueue, queued, 0);
        }
    }
}

/// Records the effects of qdiscs and routes that have been added to a task.
fn additions(sample: &mut Sample) {
    let mut qdiscs = qdiscs();
    take_bandwidth_queues(sample, &mut qdiscs);

    if let Some((_, qdisc)) = qdiscs.into_iter().max_by_key(|(_, it)| it.overlimits) {
        sample.set(Counter::Shaped, qdisc.overlimits.into(), qdisc.packets.into());
    }
    let Ok(RouteEntries(routes)) = RouteEntries::from_file(format!("{NET}/route")) else { return };
    let (ours, others): (Vec<_>, Vec<_>) =
        routes.iter().partition(|it| it.iface.starts_with("eth") || it.iface == "gw0");
    let hides = |other: &RouteEntry, own: &RouteEntry| {
        let is_subnet = own.gateway.is_unspecified() && !own.mask.is_unspecified();
        is_subnet && other.mask > own.mask && other.destination & own.mask == own.destination
    };
    let hiding = others.iter().filter(|other| ours.iter().any(|own| hides(other, own)));
    sample.set(Counter::HidingRoutes, hiding.count() as u64, 0);

    // On an overlay with multicast, a task also gets the groups of its node's other tasks. The
    // kernel does not count those of IPv4 apart from the packets that a firewall drops.
    if ours.iter().any(|route| route.destination.is_multicast()) {
        sample.set(Counter::Undelivered, 0, 0);
    }
}

fn connections(sample: &mut Sample) {
    let all = counted_connections();
    let peers = |counter| Vec::from_iter(all.iter().filter(|it| it.0 == counter).map(|it| it.1));
    for counter in [Counter::SilentPeers, Counter::StuckPeers, Counter::SlowPeers, Counter::Clients]
    {
        sample.set_peers(counter, &peers(counter));
    }
    sample.set(Counter::SlowAnswers, peers(Counter::SlowAnswers).len() as u64, 0);
}

fn ports(sample: &mut Sample) -> Option<()> {
    let range = read("/proc/sys/net/ipv4/ip_local_port_range");
    let (low, high) = range.trim().split_once('\t')?;
    let range = low.parse::<u16>().ok()?..=high.parse().ok()?;
    let totals = read(format!("{NET}/sockstat")) + &read(format!("{NET}/sockstat6"));
    let words = Vec::from_iter(totals.split_whitespace());
    let counts = words.windows(2).filter(|pair| matches!(pair[0], "inuse" | "tw" | "used"));
    let mut used: usize = counts.filter_map(|pair| pair[1].parse::<usize>().ok()).max()?;
    // The number of sockets is an estimate. Listing them is slow, so do that only if it matters.
    if used * 4 >= range.len() {
        let count = |protocol| local_ports(protocol).range(range.clone()).count();
        used = count(Protocol::Tcp).max(count(Protocol::Udp));
    }
    sample.set(Counter::LocalPorts, used as u64, range.len() as u64);
    Some(())
}

#[cfg(test)]
mod tests {
    use std::{
        io::Write as _,
        net::{Shutdown, TcpListener, TcpStream, UdpSocket},
        os::linux::net::TcpStreamExt as _,
        time::Instant,
    };

    use super::*;

    #[test]
    fn a_proxy_may_reset_its_own_connections() {
        let sample = |opened: u64, accepted: u64| {
            let tables = format!(
                "Tcp: ActiveOpens PassiveOpens EstabResets\nTcp: {opened} {accepted} {accepted}\n\
                 TcpExt: TCPAbortOnData\nTcpExt: {accepted}"
            );
            let mut sample = Sample::default();
            protocols(&mut sample, &Mib::parse(&tables, ""));
            sample
        };
        let is_blamed = |now: Sample| now.since(&sample(900, 0)).iter().any(|it| it.is_symptom());
        assert!(is_blamed(sample(900, 50)) && !is_blamed(sample(950, 50)));
    }

    #[test]
    fn only_lost_segments_count_as_retransmissions() {
        let sample = |retransmitted: u64, duplicates: u64| {
            let tables = format!(
                "Tcp: OutSegs RetransSegs\nTcp: {} {retransmitted}\n\
                 TcpExt: TCPDSACKRecvSegs\nTcpExt: {duplicates}",
                9 * retransmitted
            );
            let mut sample = Sample::default();
            protocols(&mut sample, &Mib::parse(&tables, ""));
            sample
        };
        let is_blamed = |now: Sample| now.since(&sample(0, 0)).iter().any(|it| it.is_symptom());

        assert!(is_blamed(sample(40, 5)));
        assert!(!is_blamed(sample(40, 40)));

        // A path that once duplicated packets must not hide later loss.
        assert!(sample(40, 500).since(&sample(0, 500)).iter().any(|it| it.is_symptom()));
    }

    #[test]
    fn a_server_that_closes_late_is_no_loss() {
        let run = || {
            Netns::current()?.set_loopback_up()?;
            let server = TcpListener::bind("127.0.0.1:0")?;
            let began = Instant::now();
            let mut still_open = Vec::new();

            // Each client says goodbye and closes, as `psql` does.
            for _ in 0..100 {
                let mut client = TcpStream::connect(server.local_addr()?)?;
                let accepted = server.accept()?.0;
                accepted.set_quickack(false)?;

                client.write_all(b"X")?;
                client.shutdown(Shutdown::Write)?;
                still_open.push((client, accepted));
            }

            loop {
                let mib = Mib::read();
                let mut sample = Sample::default();
                protocols(&mut sample, &mib);

                let sent = mib.sum("TcpRetransSegs");
                let lost = sample.part(Counter::Retransmissions);
                if sent >= 10 && lost == Some(OFFSET) {
                    return Ok(());
                }
                assert!(began.elapsed().as_secs() < 30, "{sent} retransmitted, {lost:?} lost");
            }
        };

        crate::netns::scratch(run).unwrap();
    }

    #[test]
    fn ipv6_multicast_is_no_symptom() {
        let sample = |received: u64, multicast: u64| {
            let list = format!("Ip6InReceives\t{received}\nIp6InMcastPkts\t{multicast}");
            let mut sample = Sample::default();
            protocols(&mut sample, &Mib::parse("", &list));
            sample
        };
        let is_blamed = |now: Sample| now.since(&sample(0, 0)).iter().any(|row| row.is_symptom());

        assert!(is_blamed(sample(100, 0)));
        assert!(!is_blamed(sample(100, 100)));
    }

    #[test]
    fn the_groups_of_other_tasks_are_no_symptom() {
        let sample = |received: u64| {
            let mut sample = Sample::default();
            protocols(&mut sample, &Mib::parse(&format!("Ip: InReceives\nIp: {received}"), ""));
            additions(&mut sample);
            sample
        };
        let is_blamed = || sample(100).since(&sample(0)).iter().any(|it| it.is_symptom());

        let run = || {
            assert!(is_blamed());

            let script = "ip link add eth0 up type veth peer name far && ip link set far up && \
                          ip route add 224.0.0.0/4 dev eth0";
            assert!(std::process::Command::new("sh").args(["-c", script]).status()?.success());
            assert!(!is_blamed());
            Ok(())
        };
        crate::netns::scratch(run).unwrap();
    }

    #[test]
    fn the_faults_of_real_sockets_become_symptoms() {
        let sample = || {
            let mut sample = Sample::default();
            protocols(&mut sample, &Mib::read());
            ports(&mut sample);
            additions(&mut sample);
            connections(&mut sample);
            sample
        };
        let run = |is_first_request: bool| {
            Netns::current()?.set_loopback_up()?;
            fs::write("/proc/sys/net/ipv4/ip_local_port_range", "40000 40001")?;
            let script = "ip link add eth0 up type veth peer name far && ip link set far up && \
                          ip address add 10.0.0.1/24 dev eth0 && ip route add blackhole 10.0.0.9";
            assert!(std::process::Command::new("sh").args(["-c", script]).status()?.success());
            let (before, began) = (sample(), Instant::now());
            let (server, unread) =
                (TcpListener::bind("127.0.0.1:0")?, UdpSocket::bind("127.0.0.1:7")?);
            let mut client = TcpStream::connect(server.local_addr()?)?;

            let mut accepted = None;
            if !is_first_request {
                accepted.insert(server.accept()?.0).write_all(b"hello")?;
                // The kernel's clock has to tick between the two exchanges.
                std::thread::sleep(std::time::Duration::from_millis(100));
            }
            client.write_all(b"?")?;

            let expected =
                ["local_ports", "hiding_routes", "udp_drops", "slow_peers", "slow_answers"];
            loop {
                (0..20).try_for_each(|_| unread.send_to(&[0; 60_000], "127.0.0.1:7").map(drop))?;
                let found = Vec::from_iter(
                    sample().since(&before).into_iter().filter(|it| it.is_symptom()),
                );
                if found.iter().map(|it| it.row.name).eq(expected) {
                    assert_eq!(found[3].peer, server.local_addr().ok());
                    return Ok(());
                }
                assert!(began.elapsed().as_secs() < 30, "first: {is_first_request}, {found:?}");
            }
        };

        for is_first_request in [true, false] {
            crate::netns::scratch(move || run(is_first_request)).unwrap();
        }
    }
}
