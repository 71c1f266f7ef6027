//! A node reconciles its kernel state: it undoes manual changes to mesh's objects, and leaves other
//! objects alone.
//!
//! [`WAVES`] lists the faults, which damage, remove and duplicate every kind of kernel object that
//! mesh owns. The faults of one wave are injected together, so they target different objects. The
//! node must count each repair, and its state, as [`STATE`] prints it, must be restored within
//! [`REPAIR_TIMEOUT`].

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use mesh_lab::topology::{CLIENT, CLIENT6};

use super::group;
use crate::cluster::{Cluster, SOON, Task, eventually};

group!("heal": a_restart_changes_nothing, corrupt_flow_state_blocks_no_new_flow,
    foreign_objects_stay; long: every_object_heals);

/// The time within which the daemon must repair any fault. The test extends it by the time that the
/// daemon's threads waited for a CPU, so that a busy machine causes no failure.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(2);

/// Creates the service `each`, waits until traffic passes, and returns its tasks on `w1` and `w2`.
fn set_up(c: &Cluster) -> Result<(Task, Task)> {
    c.network("app")?;
    let ports = "--publish 8080:80 --publish 40000:80 --publish 127.0.0.1:8081:80";
    c.service(&format!("--name each --mode global --network app {ports}"), crate::cluster::WHOAMI)?;
    let tasks = c.wait_running("each", 5)?;
    let on =
        |node: &str| tasks.iter().find(|t| t.node == node).cloned().context("no task on that node");
    let pair = (on("w1")?, on("w2")?);
    wait_traffic(c, &pair)?;
    Ok(pair)
}

/// Waits until overlay, VIP, routing mesh and outbound traffic all pass. Each depends on kernel
/// state on `w1`.
fn wait_traffic(c: &Cluster, (from, to): &(Task, Task)) -> Result<()> {
    let address = to.addresses.get("app").context("a task without an address")?;
    let address6 = to.addresses6.get("app").context("a task without an IPv6 address")?;
    let pings = format!(
        "for to in {address} {address6} {CLIENT} {CLIENT6}; do ping -c1 -W1 $to || exit 1; done"
    );
    eventually("overlay, VIP, routing mesh and outbound traffic", SOON, || {
        c.task_sh(&from.id, &pings)?;
        c.fetch_in_task(&from.id, "http://each/")?;
        c.fetch_in_task_over("-6", &from.id, "http://each/")?;
        c.fetch("client", "http://192.0.2.21:8080/")?;
        c.fetch("client", "http://[2001:db8:1::21]:8080/")
    })?;
    Ok(())
}

fn sh(c: &Cluster, script: &str) -> Result<String> {
    c.on("w1", &["sh", "-c", script])?.ok()
}

/// Faults that are injected together.
struct Wave {
    /// Whether the repair gives interfaces or services new indexes. Some BPF maps store those
    /// indexes, so the test can then compare only how many entries these maps have, and how many of
    /// them are clobbered.
    recreates: bool,
    /// One shell command per fault. The commands may use the shell variables and functions from
    /// [`FaultInjector::prelude`].
    faults: &'static [&'static str],
}

const fn in_place(faults: &'static [&'static str]) -> Wave {
    Wave { recreates: false, faults }
}

const fn recreates(faults: &'static [&'static str]) -> Wave {
    Wave { recreates: true, faults }
}

const WAVES: &[Wave] = &[
    // Links: change attributes of both veth ends and of the tunnel device.
    in_place(&["ip link set $E down", "n ip link set gw0 down", "ip link set mesh-vxlan down"]),
    in_place(&["ip link set $E mtu 1000", "n ip link set gw0 mtu 1000", "n ip link set lo down"]),
    in_place(&["n ip link set eth0 mtu 1000", "ip link set $G mtu 1000"]),
    in_place(&[
        "ip link set $E address 02:11:22:33:44:55",
        "n ip link set gw0 address 02:11:22:33:44:56",
        "ip link set mesh-vxlan mtu 1000",
    ]),
    in_place(&["ip link set $E alias ''", "n ip link set gw0 arp off", "n ip link set eth0 down"]),
    in_place(&["n ip link set eth0 address 02:11:22:33:44:57", "ip link set $G arp off"]),
    in_place(&[
        "ip link set mesh-vxlan alias ''",
        "ip link add bridge0 type bridge; ip link set $E master bridge0",
    ]),
    in_place(&["ip link del bridge0; ip link set $E address 02:11:22:33:44:55 alias ''"]),
    // Links: delete, rename, move to another namespace, and replace.
    recreates(&["ip link del $E", "ip link del mesh-vxlan"]),
    recreates(&["n ip link del eth0", "n ip link del gw0"]),
    recreates(&[
        "ip link set $E down; ip link set $E name lost0",
        "ip link set mesh-vxlan down; ip link set mesh-vxlan name lost1",
    ]),
    recreates(&[
        "n ip link set eth0 down; n ip link set eth0 name lost0",
        "n ip link set gw0 netns $HOST",
        // Try twice, because `ip link add` fails if the daemon has already recreated the deleted
        // link.
        "swap() { ip link del mesh-vxlan; ip link add mesh-vxlan type vxlan id 9 dstport 4789; }; \
         swap || swap",
    ]),
    // Links: add duplicates that look like mesh's own.
    in_place(&[
        "ip link add mv00000000ff type veth peer dup1; ip link set mv00000000ff alias mesh",
        "ip link add dup2 type veth peer dup3; \
         ip link set dup2 alias mesh address 02:00:00:00:00:00",
        "ip link add dup4 type vxlan external dstport 4790; ip link set dup4 alias mesh",
    ]),
    // Addresses: remove them, add stray ones, and delete the routes that the kernel created for
    // them.
    in_place(&["n ip addr flush dev eth0", "n ip addr flush dev gw0", "n ip addr flush dev lo"]),
    in_place(&["ip addr add 10.9.9.9/24 dev $E", "ip addr add 10.9.8.9/24 dev mesh-vxlan"]),
    in_place(&["n ip route del $NET dev eth0", "n ip route del local $GW table local"]),
    in_place(&[
        "n ip route del local $ETH table local",
        "n ip route del local 127.0.0.0/8 table local",
    ]),
    // Routes.
    in_place(&["n ip route del default", "n ip -6 route del default", "ip route del $GW"]),
    in_place(&["n ip route replace default dev eth0", "ip route replace $GW dev lo"]),
    in_place(&["n ip route replace blackhole default", "ip route replace blackhole $GW"]),
    in_place(&[
        "n ip route add default dev eth0 metric 5 proto 109",
        "ip route add $GW dev $G metric 7 proto 109",
        "ip route add 10.77.0.0/24 dev $G proto 109",
        "ip route add 10.78.0.1/32 dev $E proto 109",
    ]),
    // Neighbours.
    in_place(&[
        "ip neigh del $GW dev $G",
        "ip neigh add 10.9.9.1 lladdr 02:1:1:1:1:1 dev $G nud permanent",
    ]),
    in_place(&["ip neigh replace $GW lladdr 02:11:22:33:44:55 dev $G nud permanent"]),
    in_place(&["ip neigh replace $GW lladdr 02:11:22:33:44:55 dev $G nud stale"]),
    // Sysctls.
    in_place(&[
        "echo > $NET4/ip_local_reserved_ports",
        "echo 0 > $NET4/conf/eth0/forwarding",
        "echo 0 > $NET4/conf/$G/forwarding",
        "echo 1 > $NET4/conf/$G/rp_filter",
        "echo 0 > $NET6/conf/$E/disable_ipv6",
        "echo 0 > $NET6/conf/lo/forwarding",
        "n sh -c \"echo 1 > $NET4/conf/all/rp_filter\"",
        "n sh -c \"echo 1 > $NET4/conf/gw0/rp_filter\"",
        "n sh -c \"echo 2 > $NET6/conf/eth0/accept_ra\"",
        "n sh -c \"echo 1 > $NET6/conf/eth0/disable_ipv6\"",
    ]),
    // The nft tables.
    in_place(&["nft flush ruleset"]),
    in_place(&["nft delete table ip mesh"]),
    in_place(&["nft delete table ip6 mesh"]),
    in_place(&["nft flush chain ip mesh forward; nft delete chain ip mesh forward"]),
    in_place(&["nft insert rule ip mesh postrouting accept"]),
    in_place(&["nft add rule ip mesh forward iifname '\"mv*\"' oifname '\"mv*\"' drop"]),
    in_place(&["nft add chain ip mesh more"]),
    // Maps: delete, corrupt and add entries.
    in_place(&["invent IPVS", "invent FIXED_MACS", "invent SHARED_PORTS", "erase POLICY_NETNS"]),
    in_place(&["clobber POLICY_NETNS", "invent POLICY_NETNS"]),
    in_place(&["bpftool map update pinned $ANY/maps/MAGLEV key $(slot) value 9 9 0 0 0 0 0 0"]),
    // These two maps need waves of their own. The next waves can make the node withdraw its peers'
    // backends, which overwrites the entries of both maps and does not count as a repair.
    recreates(&["erase ENDPOINTS", "erase SERVICES"]),
    recreates(&["clobber ENDPOINTS", "clobber SERVICES"]),
    recreates(&[
        "erase ADDRESSES",
        "erase PORTS",
        "erase NODES",
        "erase VTEPS",
        "erase PUBLISHED",
        "erase BINDINGS",
        "erase LOCAL_RANGES",
        "erase LOCAL_ADDRS",
    ]),
    recreates(&[
        "clobber ADDRESSES",
        "clobber PORTS",
        "clobber NODES",
        "clobber VTEPS",
        "clobber PUBLISHED",
        "clobber BINDINGS",
        "clobber CONFIG",
        "clobber LOCAL_RANGES",
        "clobber LOCAL_ADDRS",
    ]),
    in_place(&[
        "invent ADDRESSES",
        "invent ENDPOINTS",
        "invent PORTS",
        "invent NODES",
        "invent VTEPS",
        "invent SERVICES",
        "invent PUBLISHED",
        "invent BINDINGS",
        "invent LOCAL_ADDRS",
    ]),
    // Programs: unpin, detach, replace, and attach twice.
    in_place(&[
        "tc qdisc del dev $E clsact",
        "tc filter del dev $G ingress",
        "rm $PINS/links/uplink",
        "rm $PINS/links/to-uplink",
        "rm $PINS/links/from-[0-9]*",
        "rm $PINS/links/to-[0-9]*",
        "rm $ANY/links/to-tap-[0-9]*",
        "rm $PINS/links/vxlan",
        "rm $PINS/links/lo",
        "rm $PINS/links/bind4",
        "rm $PINS/links/bind6",
        "[ ! -e $PINS/links/sealed ] || rm $PINS/links/sealed",
    ]),
    in_place(&[
        "tc filter del dev $E ingress",
        "bpftool link detach pinned $PINS/links/uplink",
        "bpftool link detach pinned $PINS/links/to-uplink",
        "bpftool link detach pinned $PINS/links/from-[0-9]*",
        "bpftool link detach pinned $PINS/links/to-[0-9]*",
        "bpftool link detach pinned $ANY/links/to-tap-[0-9]*",
        "bpftool link detach pinned $PINS/links/vxlan",
        "bpftool link detach pinned $PINS/links/lo",
        "bpftool link detach pinned $PINS/links/bind4",
        "bpftool link detach pinned $PINS/links/bind6",
        "[ ! -e $PINS/links/sealed ] || bpftool link detach pinned $PINS/links/sealed",
        "n tc qdisc del dev lo clsact",
    ]),
    in_place(&[
        "rm $PINS/links/uplink; bpftool link pin id $(link_id vxlan) $PINS/links/uplink",
        "bpftool link pin id $(link_id vxlan) $PINS/links/mv00000000ff",
        "n tc filter del dev lo egress",
    ]),
    in_place(&["bpftool prog pin id $(program_of vxlan) $PINS/other; \
         n tc filter replace dev lo egress pref 28005 protocol all handle 1 \
         bpf da pinned $PINS/other; \
         rm $PINS/other"]),
    in_place(&[
        "bpftool prog pin id $(n tc filter show dev lo egress | grep -oE 'id [0-9]+' | cut -c4-) \
         $PINS/same; n tc filter add dev lo egress pref 7 protocol all bpf da pinned $PINS/same; \
         rm $PINS/same",
    ]),
    // BPF pins: remove them one by one, replace one with a pin of the wrong map, and finally remove
    // them all at once.
    in_place(&[
        "rm $ANY/maps/ADDRESSES",
        "rm $ANY/maps/ENDPOINTS",
        "rm $ANY/maps/PORTS",
        // Try twice, because pinning fails if the daemon has restored the right pin between the two
        // commands.
        "swap() { rm $PINS/maps/NODES; bpftool map pin id $1 $PINS/maps/NODES; }; \
         other=$(map_id VTEPS); swap $other || swap $other",
        "rm $ANY/maps/SERVICES",
        "rm $PINS/maps/PUBLISHED",
        "rm $ANY/maps/BINDINGS",
        "rm $ANY/maps/SHARED_PORTS",
        "rm $ANY/maps/AFFINITY",
        "rm $PINS/maps/LOCAL_ADDRS",
        "rm $PINS/maps/LOCAL_RANGES",
        "rm $PINS/maps/CONFIG",
        "rm $ANY/maps/MAGLEV",
        "rm $ANY/maps/COUNTERS",
        "rm $ANY/maps/FLOWS",
        "rm $ANY/maps/FLOWS_NEW",
        "rm $PINS/maps/VIP_CLIENTS",
        "rm $PINS/maps/TURNS",
        "rm $ANY/maps/LOADS",
        "rm $ANY/maps/EXPIRED",
        "rm $ANY/maps/OUTCOMES",
        "rm $ANY/maps/OWN_BACKENDS",
        "rm $ANY/maps/SENT_TO",
        "rm $ANY/maps/SHARES",
        "rm $ANY/maps/SURPLUS",
        "rm $PINS/maps/IPVS",
        "rm $PINS/maps/FIXED_MACS",
        "rm $ANY/maps/ESP_PEERS",
        "rm $ANY/maps/ESP_INBOUND",
        "rm $ANY/maps/TRAFFIC",
        "rm $ANY/maps/TRAFFIC_QUOTAS",
        "rm $ANY/maps/TRAFFIC_RECENT",
        "rm $ANY/maps/TRAFFIC_STATE",
        "rm $ANY/maps/TRAFFIC_EVENTS",
        "rm $ANY/maps/TRAFFIC_DENIED",
        "rm $ANY/maps/POLICIES",
        "rm $ANY/maps/POLICY_RULES",
        "rm $ANY/maps/POLICY_NETNS",
        "rm $ANY/maps/POLICY_RESOLVED",
        "rm $ANY/maps/POLICY_STREAMS",
        "rm $ANY/maps/POLICY_DGRAMS",
        "rm $ANY/maps/ROUTES",
    ]),
    in_place(&["rm $PINS/maps/VTEPS"]),
    in_place(&["rm -r $ANY/links", "rm -r $ANY/maps"]),
];

/// The maps with flow state, statistics or history. The daemon does not restore their entries.
/// New flows must pass even if those entries are corrupt.
const FLOW_STATE: [&str; 21] = [
    "SHARES",
    "SURPLUS",
    "SENT_TO",
    "AFFINITY",
    "TURNS",
    "LOADS",
    "EXPIRED",
    "OUTCOMES",
    "OWN_BACKENDS",
    "FLOWS",
    "FLOWS_NEW",
    "VIP_CLIENTS",
    "COUNTERS",
    "TRAFFIC",
    "TRAFFIC_QUOTAS",
    "TRAFFIC_RECENT",
    "TRAFFIC_STATE",
    "TRAFFIC_EVENTS",
    "TRAFFIC_DENIED",
    "POLICY_STREAMS",
    "POLICY_DGRAMS",
];

/// A script that prints mesh's kernel state on `w1` and in its task. It omits values that vary over
/// time: interface indexes and the VXLAN device's own MAC.
const STATE: &str = r#"
links() { sed -E 's/^[0-9]+: //; s/@[a-z0-9]+//; s/link-netns[a-z]* [^ ]+//
    s/ group .*qlen [0-9]+//
    s/(mesh-vxlan.*ether) [0-9a-f:]+/\1/' | grep -E "$1" | sort; }
dump() { bpftool -j map dump pinned $ANY/maps/$1 | sed 's/},{"key"/}\n{"key"/g' |
    tr -d '[]' | sort; }
count() { awk '/5a","0x5a","0x5a/ { clobbered++ } END { print NR, clobbered }'; }
ip -o link show | links '^(mv|mesh-|dup|lost)'; n ip -o link show | links .
ip -o -4 addr show | grep -oE '(mv|mesh-|dup|lost).*' || true
n ip -o -4 addr show | grep -oE '[a-z]+[0-9]* +inet [^ ]+'
ip -4 route show table all | grep -E '^(blackhole )?10\.|proto 109|dev (mv|mesh-)' || true
n ip -4 route show table all | sort; ip neigh show nud permanent | grep -E 'dev (mv|mesh-)'
grep . $NET4/ip_local_reserved_ports $NET4/conf/eth0/forwarding $NET4/conf/mv*/forwarding
grep . $NET4/conf/mv*/rp_filter $NET6/conf/mv*/disable_ipv6 $NET6/conf/lo/forwarding
n sh -c "grep . $NET4/conf/all/rp_filter $NET4/conf/[eg]*/rp_filter $NET6/conf/[eg]*/accept_ra \
    $NET6/conf/[eg]*/disable_ipv6"
n ip -o -6 addr show scope global | grep -oE '[a-z]+[0-9]* +inet6 [^ ]+'
ip -6 route show proto 109; n ip -6 route show | grep -v ^fe80
# Ignore the rule that mesh adds for each bridge of the host.
{ nft -s list table ip mesh; nft -s list table ip6 mesh; } | grep -v bridge0
for m in NODES VTEPS LOCAL_ADDRS LOCAL_RANGES IPVS FIXED_MACS SHARED_PORTS; do
    echo $m; dump $m
done
for m in PORTS ENDPOINTS CONFIG ADDRESSES SERVICES PUBLISHED BINDINGS POLICY_NETNS; do
    if [ "$REMADE" ]; then echo $m $(dump $m | count); else echo $m; dump $m; fi
done
[ "$REMADE" ] || bpftool -j map lookup pinned $ANY/maps/MAGLEV key $(slot)
for m in $ANY/maps/*; do echo $m $(bpftool -j map show pinned $m | grep -oE '"id":[0-9]+'); done
for l in $ANY/links/*; do
    echo $l $(bpftool -j link show pinned $l | grep -oE '"prog_id":[0-9]+')
done
tc filter show dev $E ingress; tc filter show dev $G ingress; n tc filter show dev lo egress
"#;

/// Injects faults into `w1` and reads its kernel state.
struct FaultInjector {
    prelude: String,
}

impl FaultInjector {
    fn new(c: &Cluster, task: &Task) -> Result<Self> {
        let node = c.lab.places().state_dir("w1");
        let pid = std::fs::read_to_string(node.join(format!("tasks/{}/shim.pid", task.id)))
            .context("read the process id of the task's shim")?;
        let pins = c.lab.places().pins_of("w1");
        let netns = c.lab.name().netns("w1");
        let functions = format!(
            "n() {{ nsenter -t {pid} -n \"$@\"; }}
            NET4=/proc/sys/net/ipv4 NET6=/proc/sys/net/ipv6 HOST={netns} PINS={pins}/v2
            ANY={pins}/v*
            link() {{ n ip -o link show $1 | grep -oE 'if[0-9]+' | cut -c3- | \
                xargs -I% sh -c 'ip -o link | grep \"^%: \"' | grep -oE 'mv[0-9a-f]+'; }}
            hex() {{ tr -d ',[]\"' | sed 's/0x/ 0x/g'; }}
            keys() {{ bpftool -j map dump pinned $ANY/maps/$1 | grep -oE '\"key\":[^]]*' | \
                cut -c7- | hex; }}
            key() {{ keys $1 | head -1; }}
            slot() {{ bpftool -j map dump pinned $ANY/maps/SERVICES | \
                grep -oE '\"value\":(.\"0x..\"){{4}}' | head -1 | cut -c9- | hex; }}
            erase() {{ bpftool map delete pinned $ANY/maps/$1 key $(key $1); }}
            put() {{ bpftool map update pinned $ANY/maps/$1 key $2 value $3; }}
            bytes() {{ bpftool -j map show pinned $ANY/maps/$1 | \
                grep -oE '\"bytes_'$2'\":[0-9]+' | \
                grep -oE '[0-9]+$'; }}
            filled() {{ for i in $(seq $1); do echo 0x5a; done; }}
            clobber() {{ put $1 \"$(key $1)\" \"$(filled $(bytes $1 value))\"; }}
            invent() {{ put $1 \"$(filled $(bytes $1 key))\" \"$(filled $(bytes $1 value))\"; }}
            map_id() {{ bpftool -j map show pinned $ANY/maps/$1 | grep -oE '\"id\":[0-9]+' | \
                cut -c6-; }}
            link_id() {{ bpftool -j link show pinned $PINS/links/$1 | grep -oE '\"id\":[0-9]+' | \
                cut -c6-; }}
            program_of() {{ bpftool -j link show pinned $PINS/links/$1 | \
                grep -oE '\"prog_id\":[0-9]+' | cut -c11-; }}
            address() {{ n ip -o -4 addr show $1 | grep -oE 'inet [^ ]+' | cut -c6-; }}\n",
            pid = pid.trim(),
            pins = pins.display(),
        );
        let mut prelude = functions;
        let found = sh(
            c,
            &format!(
                "{prelude} echo E=$(link eth0) G=$(link gw0) ETH=$(address eth0 | cut -d/ -f1) \
                 GW=$(address gw0 | cut -d/ -f1) \
                 NET=$(n ip -4 route show dev eth0 proto kernel | cut -d' ' -f1)"
            ),
        )?;
        ensure!(
            !found.contains("= ") && !found.ends_with('='),
            "a link or address is missing: {found}"
        );
        prelude += &found;
        prelude += "\n";
        Ok(Self { prelude })
    }

    fn state(&self, c: &Cluster, recreated: bool) -> Result<String> {
        let recreated = if recreated { "REMADE=1" } else { "" };
        let output = sh(c, &format!("{} {recreated}\n{STATE} exit 0", self.prelude))?;
        // Sort the lines, because recreated links are listed in a different order.
        let mut lines: Vec<_> = output.lines().collect();
        lines.sort_unstable();
        Ok(lines.join("\n"))
    }

    /// Injects a wave's faults, and returns how long the repair took.
    fn inject(&self, c: &Cluster, before: &mut [String; 2], wave: &Wave) -> Result<Duration> {
        let [all, masked] = before;
        let before = if wave.recreates { masked } else { &*all };
        let healed = c.counter("w1", "healed")?;
        let waited = waited(c)?;
        let script = format!("{} set -e\n{}", self.prelude, wave.faults.join("\n"));
        sh(c, &script)?;
        let done = Instant::now();
        let took = loop {
            let elapsed = done.elapsed();
            // The script may fail during the repair, while some objects are missing.
            let now = self.state(c, wave.recreates).unwrap_or_default();
            // A round that began during the wave repairs and counts only some of its faults.
            let counted = c.counter("w1", "healed")?.saturating_sub(healed);
            if now == *before && counted >= wave.faults.len() as u64 {
                break elapsed;
            }
            let waited = self::waited(c)?.saturating_sub(waited);
            ensure!(
                elapsed < REPAIR_TIMEOUT + waited,
                "not healed in {elapsed:?}, of which it waited {waited:?} for a processor; \
                 {counted} repairs were counted:\n{}",
                difference(before, &now)
            );
        };
        if wave.recreates {
            *all = self.state(c, false)?;
        }
        Ok(took)
    }
}

/// Returns the total time that the threads of `w1`'s daemon have waited for a processor. This is
/// the second field of `schedstat`, in nanoseconds, or 0 if the kernel does not record it.
fn waited(c: &Cluster) -> Result<Duration> {
    let row = c.lab.ps().into_iter().find(|row| row.name == "w1").context("no w1")?;
    let pid = row.pid.context("w1 has no daemon")?;
    let mut waited = 0;
    for thread in std::fs::read_dir(format!("/proc/{pid}/task"))? {
        // A thread that has exited in the meantime counts as zero.
        let counted = std::fs::read_to_string(thread?.path().join("schedstat")).unwrap_or_default();
        let second = counted.split_whitespace().nth(1).and_then(|ns| ns.parse::<u64>().ok());
        waited += second.unwrap_or(0);
    }
    Ok(Duration::from_nanos(waited))
}

/// Returns the lines that only one of the two texts has, as a diff.
fn difference(before: &str, now: &str) -> String {
    let lines = |text: &str| text.lines().map(str::to_owned).collect::<BTreeSet<_>>();
    let (before, now) = (lines(before), lines(now));
    let removed = before.difference(&now).map(|line| format!("- {line:.200}"));
    let new = now.difference(&before).map(|line| format!("+ {line:.200}"));
    removed.chain(new).collect::<Vec<_>>().join("\n")
}

/// Damages every kind of kernel object that mesh owns, in every way that [`WAVES`] lists.
fn every_object_heals(c: &Cluster) -> Result<()> {
    let pair = set_up(c)?;
    let w1 = FaultInjector::new(c, &pair.0)?;
    let mut before = [w1.state(c, false)?, w1.state(c, true)?];
    let mut longest = Duration::ZERO;
    for wave in WAVES {
        let faults = wave.faults.join("; ");
        longest = longest.max(w1.inject(c, &mut before, wave).with_context(|| faults)?);
    }
    let faults: usize = WAVES.iter().map(|wave| wave.faults.len()).sum();
    println!("    {faults} faults, the slowest repair took {longest:?}");
    wait_traffic(c, &pair)?;
    // Check that `WAVES` covers every pinned map and link.
    let all: Vec<_> = WAVES.iter().flat_map(|wave| wave.faults).copied().collect();
    for map in sh(c, &format!("{} basename -a $ANY/maps/*", w1.prelude))?.lines() {
        let is_covered =
            |what: &str| all.iter().any(|fault| fault.contains(&format!("{what}{map}")));
        ensure!(is_covered("/maps/"), "no fault removes the pin of {map}");
        let contents =
            ["erase ", "clobber ", "invent "].iter().filter(|verb| is_covered(verb)).count();
        // A map's entries can be deleted (`erase`), corrupted (`clobber`) or added (`invent`).
        // `least` is how many of these three faults `WAVES` must apply to this map. `CONFIG` and
        // `MAGLEV` are exempt: they are arrays, whose entries cannot be deleted or added.
        let least = match map {
            "CONFIG" | "MAGLEV" => 0,
            // These maps hold encryption keys with their counters. The daemon cannot restore an
            // entry, because an old counter would repeat nonces.
            "ESP_PEERS" | "ESP_INBOUND" => 0,
            // Require only the fault that adds a bogus entry. These maps are empty on this node, so
            // there is no entry to delete or corrupt.
            "IPVS" | "FIXED_MACS" | "SHARED_PORTS" => 1,
            // These maps are unused here, because no service has network policy rules. The tests of
            // `mesh_dataplane::policy` cover damaged rule sets.
            "POLICIES" | "POLICY_RULES" | "POLICY_RESOLVED" => 0,
            // Require one fault fewer, because `invent`, which adds a bogus entry, does not work on
            // this map. The kernel refuses the made-up key, whose prefix length exceeds the address
            // length.
            "LOCAL_RANGES" => 2,
            // This map is empty here, and `invent` fails on it as on `LOCAL_RANGES`.
            "ROUTES" => 0,
            _ => 3,
        };
        ensure!(FLOW_STATE.contains(&map) || contents >= least, "too few faults cover {map}");
    }
    for link in sh(c, &format!("{} basename -a $ANY/links/*", w1.prelude))?.lines() {
        let name = match link.trim_end_matches(|c: char| c.is_ascii_digit()) {
            "from-" => "from-[0-9]*",
            "to-" => "to-[0-9]*",
            "to-tap-" => "to-tap-[0-9]*",
            _ if link.starts_with("mv") => "$E",
            _ => link,
        };
        let is_covered = |command: &str| {
            let pins =
                ["$PINS", "$ANY"].map(|directory| format!("{command}{directory}/links/{name}"));
            all.iter().any(|fault| pins.iter().any(|pin| fault.contains(pin)))
        };
        ensure!(
            is_covered("rm ") && is_covered("detach pinned "),
            "too few faults cover program {link}"
        );
    }
    Ok(())
}

/// Flow state belongs to the eBPF programs. New flows pass even if it is lost or corrupted.
fn corrupt_flow_state_blocks_no_new_flow(c: &Cluster) -> Result<()> {
    let pair = set_up(c)?;
    let w1 = FaultInjector::new(c, &pair.0)?;
    // An earlier case's flood may have left too many entries for a process each. A batch fails at
    // an entry that has expired meanwhile, and is then repeated with the rest.
    let faults = "
        deletions() { keys $1 | sed \"s|^|map delete pinned $(echo $ANY/maps/$1) key |\"; }
        for m in FLOWS FLOWS_NEW; do
            until deletions $m | bpftool batch file -; do :; done
            invent $m
        done
        invent TRAFFIC; invent TRAFFIC_QUOTAS
        put VIP_CLIENTS '0 0 0 0' '9 9 9 9 9 9 9 9'";
    sh(c, &format!("{}{faults}", w1.prelude))?;
    wait_traffic(c, &pair)?;
    // Now corrupt an existing entry in each flow table.
    sh(
        c,
        &format!(
            "{} for m in FLOWS FLOWS_NEW; do [ -z \"$(key $m)\" ] || clobber $m; done",
            w1.prelude
        ),
    )?;
    wait_traffic(c, &pair)
}

fn foreign_objects_stay(c: &Cluster) -> Result<()> {
    let foreign = "ip link add foreign0 type veth peer foreign1 && \
        ip link set foreign1 up && ip addr add 10.250.0.1/24 dev foreign0 && \
        ip link set foreign0 up && ip route add 10.251.0.0/24 via 10.250.0.2 && \
        nft add table ip foreign && nft add chain ip foreign c";
    sh(c, foreign)?;
    let seen = || {
        sh(c, "ip -br addr show foreign0; ip route show 10.251.0.0/24; nft list table ip foreign")
    };
    let before = seen()?;
    let pair = set_up(c)?;
    c.lab.end_daemon("w1", mesh_lab::DaemonSignal::Kill)?;
    c.lab.start("w1")?;
    wait_traffic(c, &pair)?;
    c.empty()?;
    let after = seen()?;
    sh(c, "ip link del foreign0; nft delete table ip foreign")?;
    ensure!(before == after, "before:\n{before}\nnow:\n{after}");
    Ok(())
}

/// A restarted daemon finds the kernel state correct, and replaces no link and no program.
fn a_restart_changes_nothing(c: &Cluster) -> Result<()> {
    let pair = set_up(c)?;
    let state = || sh(c, "ip -br link | sort; bpftool net show dev eth0");
    let before = state()?;
    c.lab.end_daemon("w1", mesh_lab::DaemonSignal::Kill)?;
    c.lab.start("w1")?;
    wait_traffic(c, &pair)?;
    let after = state()?;
    ensure!(before == after, "before:\n{before}\nnow:\n{after}");
    Ok(())
}
