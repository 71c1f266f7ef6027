//! Routes through tasks, and multicast on overlays.

use std::{
    fs,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    path::{Path, PathBuf},
    process::{Child, Command},
    thread,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use mesh_lab::{DaemonSignal, Lab};

use super::{
    doctor::{check_rows, doctor},
    group,
    restart::netns,
    trace::Watch,
};
use crate::{
    cluster::{Cluster, SOON, Task, any_socket, eventually, run},
    dialer::{DATAGRAM_TIMEOUT, Dialer},
    wire::MARKER,
};

group!("layer2": a_service_is_the_gateway_to_a_site, multicast_reaches_the_listeners,
    a_stream_outlives_other_tasks, a_new_listener_needs_no_daemon);

pub(super) const ROUTES: &str = "192.168.50.0/24,fd00:50::/64";
const SITE: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(192, 168, 50, 2)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0x50, 0, 0, 0, 0, 0, 2)),
];

/// A server behind a gateway task, in a network namespace that ends with this value.
pub(super) struct Site(Child);

impl Site {
    pub(super) fn behind(c: &Cluster, gateway: &Task) -> Result<Self> {
        let mut server = Command::new("unshare");
        server.arg("--net").arg(c.lab.meshctl()).args(["whoami", "--tcp", "7"]);
        let site = Self(server.spawn().context("start the site's server")?);
        eventually("the site's namespace", SOON, || {
            ensure!(fs::read_link(site.netns())? != fs::read_link("/proc/self/ns/net")?);
            Ok(())
        })?;
        let configure = |host| {
            format!(
                "ip address add 192.168.50.{host}/24 dev site
                ip address add fd00:50::{host}/64 dev site nodad; ip link set site up"
            )
        };
        let near = format!(
            "ip link add site type veth peer name site netns {}; {}
            sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1",
            site.0.id(),
            configure(1)
        );
        sh(&netns(c, gateway)?, &near)?;
        let routes = "ip route add default via 192.168.50.1; ip route add default via fd00:50::1";
        sh(&site.netns(), &format!("{}; {routes}", configure(2)))?;
        Ok(site)
    }

    pub(super) fn netns(&self) -> PathBuf {
        format!("/proc/{}/ns/net", self.0.id()).into()
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

fn sh(netns: &Path, script: &str) -> Result<String> {
    let mut shell = Command::new("nsenter");
    shell.arg(format!("--net={}", netns.display())).args(["sh", "-ec", script]);
    run(shell, b"")?.ok()
}

fn dialer(from: &Path, address: IpAddr) -> Dialer {
    Dialer { from: from.to_owned(), to: SocketAddr::new(address, 7) }
}

/// Waits for a connection that is not masqueraded, and fills its packets.
fn wait_open(dialer: &Dialer) -> Result<()> {
    let connection = eventually(&format!("an answer {dialer}"), SOON, || dialer.connect())?;
    ensure!(connection.preserves_source, "{connection:?}");
    let bulk = MARKER.repeat(1000);
    connection.send(bulk.as_bytes())?;
    connection.receives(bulk.as_bytes(), SOON)
}

fn a_service_is_the_gateway_to_a_site(c: &Cluster) -> Result<()> {
    c.web("--mode global")?;
    let vpn =
        format!("--name vpn --network app --replicas-max-per-node 1 --label mesh.routes={ROUTES}");
    c.service(&format!("{vpn} --publish 8007:7"), "meshctl whoami --tcp 7")?;
    let active = c.wait_running("vpn", 1)?.remove(0);
    let route_row = |row| check_rows(&doctor(c, "m1", "service vpn")?.0, &[row]);
    sh(&netns(c, &active)?, "sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=0")?;
    route_row(("route failed", "net.ipv6.conf.all.forwarding=1"))?;
    let site = Site::behind(c, &active)?;
    route_row(("route ok", "vpn.1"))?;
    let (callers, vips) = (c.running("web")?, c.vips("web", "app")?);
    let reach_the_site = || {
        callers.iter().try_for_each(|caller| {
            SITE.into_iter().try_for_each(|to| wait_open(&dialer(&netns(c, caller)?, to)))
        })
    };
    reach_the_site()?;
    for caller in &callers {
        for &to in vips.iter().chain(&caller.addresses_on("app")?) {
            wait_open(&dialer(&site.netns(), to))?;
        }
    }

    // The gateway may not forward from another range, nor in a workload's name.
    let far = callers.iter().find(|it| it.node != active.node).context("all share a node")?;
    let near = callers.iter().find(|it| it.node == active.node).context("none shares the node")?;
    let gateway = netns(c, &active)?;
    let target = SocketAddr::new(far.addresses_on("app")?[0], 7);
    for source in [Ipv4Addr::new(192, 168, 60, 1).into(), near.addresses_on("app")?[0]] {
        sh(&gateway, &format!("ip address add {source} dev lo"))?;
        let before = c.counter(&active.node, "source_address")?;
        Lab::inside_netns(&gateway, || Ok(UdpSocket::bind((source, 0))?.send_to(b"x", target)?))?;
        ensure!(c.counter(&active.node, "source_address")? > before, "{source} passed");
        sh(&gateway, &format!("ip address flush to {source} dev lo"))?;
    }

    let (own_vip, before) = (c.vips("vpn", "app")?[0], c.counter(&active.node, "source_address")?);
    dialer(&site.netns(), own_vip).udp()?.send(b"x")?;
    eventually("the site not to pass as the gateway at its own VIP", SOON, || {
        ensure!(c.counter(&active.node, "source_address")? > before, "nothing was dropped");
        Ok(())
    })?;

    let guarded = |name: &str, peer: &str| {
        let options = format!("--name {name} --network app --allow-from {peer}");
        c.service(&options, "meshctl whoami --tcp 7").and_then(|()| Ok(c.vips(name, "app")?[0]))
    };
    let (for_site, for_vpn) = (guarded("files", "192.168.50.0/24")?, guarded("keys", "vpn")?);
    wait_open(&dialer(&site.netns(), for_site))?;
    wait_open(&dialer(&gateway, for_vpn))?;
    let passed = sh(&site.netns(), &format!("curl -sm 1 telnet://{for_vpn}:7 || true"))?;
    ensure!(passed.is_empty(), "the site passed as its gateway: {passed}");
    let checked = c.meshctl("m1", "policy check 192.168.50.2 keys:7")?;
    ensure!(checked.status == 1 && checked.stdout.contains("vpn"), "{}", checked.stdout);
    let trace = c.meshctl("m1", &format!("trace {} {}:7", far.id, SITE[0]))?.ok()?;
    ensure!(trace.contains("vpn.1") && trace.contains("50.2 accepted"), "{trace}");
    let watch = Watch::start(c, "m1", &format!("{} files:7", SITE[0]))?;
    wait_open(&dialer(&site.netns(), for_site))?;
    let trace = watch.end()?;
    ensure!(trace["Result"] == "answered", "{trace}");

    let standby = c.scale("vpn", 2)?.into_iter().find(|task| task.id != active.id);
    let second_site = Site::behind(c, &standby.context("there is no second task")?)?;
    let answers = Dialer::outside(c, c.lab.node(&far.node)?.address, 8007).answers(12)?;
    ensure!(answers.iter().all(|task| task == "vpn.1"), "the standby answers: {answers:?}");

    let watch = Watch::start(c, "m1", &format!("{} files:7/udp", SITE[0]))?;
    dialer(&second_site.netns(), for_site).udp()?.send(b"x")?;
    let trace = watch.end()?;
    ensure!(trace["Steps"][0].to_string().contains("vpn.2"), "the standby is not seen: {trace}");

    drop(site);
    c.meshctl("m1", &format!("node update --availability drain {}", active.node))?.ok()?;
    let failed_over = netns(c, far)
        .and_then(|from| SITE.into_iter().try_for_each(|to| wait_open(&dialer(&from, to))));
    c.meshctl("m1", &format!("node update --availability active {}", active.node))?.ok()?;
    failed_over
}

const PORT: u16 = 5353;
const GROUPS: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(239, 1, 2, 3)),
    IpAddr::V6(Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 0xfb)),
];

/// A socket in a task that has joined a group, and the address at which it reaches the group.
fn join(c: &Cluster, task: &Task, group: IpAddr) -> Result<(UdpSocket, SocketAddr)> {
    Lab::inside_netns(&netns(c, task)?, || {
        let mut to = SocketAddr::new(group, PORT);
        let socket = UdpSocket::bind((any_socket(group).ip(), PORT))?;
        socket.set_read_timeout(Some(DATAGRAM_TIMEOUT))?;
        match &mut to {
            SocketAddr::V4(to) if to.ip().is_broadcast() => socket.set_broadcast(true)?,
            SocketAddr::V4(to) => socket.join_multicast_v4(to.ip(), &Ipv4Addr::UNSPECIFIED)?,
            SocketAddr::V6(to) => {
                to.set_scope_id(nix::net::if_::if_nametoindex("eth0")?);
                socket.join_multicast_v6(to.ip(), to.scope_id())?;
            }
        }
        Ok((socket, to))
    })
}

fn multicast_reaches_the_listeners(c: &Cluster) -> Result<()> {
    c.network("--opt multicast --opt multicast-rate=2000 app")?;
    c.service("--name each --network app --mode global", "sleep infinity")?;
    let tasks = c.running("each")?;
    let [sender, far, .., idle] = &tasks[..] else { anyhow::bail!("too few nodes: {tasks:?}") };
    let beside = format!("--network app --constraint node.hostname=={}", sender.node);
    c.service(&format!("--name near {beside}"), "sleep infinity")?;
    let near = c.wait_running("near", 1)?.remove(0);
    let received_by_idle = || -> Result<u64> {
        Ok(sh(&netns(c, idle)?, "awk '/eth0:/ { print $3 }' /proc/net/dev")?.parse()?)
    };
    for group in [GROUPS[0], GROUPS[1], Ipv4Addr::BROADCAST.into()] {
        let (socket, to) = join(c, sender, group)?;
        let listeners = [join(c, &near, group)?.0, join(c, far, group)?.0];
        let deliver = |payload: &str| {
            socket.send_to(payload.as_bytes(), to)?;
            let mut buffer = [0; 8192];
            for listener in &listeners {
                // Earlier attempts may have left datagrams in the queue.
                while listener.recv(&mut buffer).with_context(|| format!("{listener:?}"))?
                    != payload.len()
                {}
            }
            anyhow::Ok(())
        };
        eventually(&format!("a datagram to {group}"), SOON, || deliver(MARKER))?;
        deliver(&MARKER.repeat(4000 / MARKER.len())).context("a fragmented datagram")?;
        if group.is_multicast() {
            eventually("a node without listeners to be spared", SOON, || {
                let before = received_by_idle()?;
                (0..40).try_for_each(|_| deliver(MARKER))?;
                ensure!(received_by_idle()? - before < 20, "{} received them", idle.node);
                Ok(())
            })?;
        }
    }
    let trace = c.meshctl("m1", &format!("trace {} {}:{PORT}/udp", sender.id, GROUPS[0]))?;
    ensure!(trace.stdout.contains("copied it"), "{}{}", trace.stdout, trace.stderr);
    eventually("the group's flow", SOON, || {
        let flows = c.meshctl("m1", "flows")?.ok()?;
        let is_copy = |row: &str| row.contains("near") && row.contains(&format!("{PORT}/udp"));
        ensure!(flows.lines().any(is_copy), "{flows}");
        Ok(())
    })?;
    let (socket, to) = join(c, sender, GROUPS[0])?;
    let before = c.counter(&sender.node, "multicast_rate")?;
    eventually("the rate limit", SOON, || {
        (0..4000).for_each(|_| drop(socket.send_to(b"x", to)));
        ensure!(c.counter(&sender.node, "multicast_rate")? > before, "nothing was dropped");
        Ok(())
    })
}

/// Starts a service with one idle task on a node.
fn idle_on(c: &Cluster, name: &str, node: &str) -> Result<Task> {
    let options = format!("--name {name} --network app --constraint node.hostname=={node}");
    c.service(&format!("{options} --stop-signal KILL"), "sleep infinity")?;
    Ok(c.wait_running(name, 1)?.remove(0))
}

/// Datagrams from one task to a group that another has joined.
struct Stream {
    sender: UdpSocket,
    to: SocketAddr,
    listener: UdpSocket,
}

impl Stream {
    fn open(c: &Cluster, from: &Task, to: &Task, group: IpAddr) -> Result<Self> {
        let (listener, _) = join(c, to, group)?;
        let (sender, to) = join(c, from, group)?;
        Ok(Self { sender, to, listener })
    }

    fn deliver(&self, len: usize) -> Result<()> {
        self.sender.send_to(&vec![0; len], self.to)?;
        // Earlier attempts may have left datagrams in the queue.
        while self.listener.recv(&mut [0; 8192]).context("a datagram was lost")? != len {}
        Ok(())
    }
}

/// Copies are addressed to the oldest endpoint of a node, which need not be the listener's.
fn a_stream_outlives_other_tasks(c: &Cluster) -> Result<()> {
    c.network("--opt multicast --opt multicast-rate=10000000 app")?;
    let oldest = idle_on(c, "oldest", "w1")?;
    let older = idle_on(c, "older", "w1")?;
    let listener = idle_on(c, "listener", "w1")?;
    let sender = idle_on(c, "sender", "w2")?;

    let remove_during_stream = |service: &str, task: &Task, group| {
        let stream = Stream::open(c, &sender, &listener, group)?;
        eventually("the stream to begin", SOON, || stream.deliver(1))?;
        stream.listener.set_read_timeout(Some(SOON))?;

        // The second length is fragmented.
        let deliver = || [100, 4000].into_iter().try_for_each(|len| stream.deliver(len));
        let remove = || {
            c.meshctl("m1", &format!("service rm {service}"))?.ok()?;
            eventually("the task to be gone", 3 * SOON, || {
                ensure!(netns(c, task).is_err(), "{service} still has its directory");
                Ok(())
            })
        };
        thread::scope(|scope| {
            let removal = scope.spawn(remove);
            while !removal.is_finished() {
                deliver().with_context(|| format!("while {service} was removed"))?;
            }
            removal.join().ok().context("the removal panicked")?
        })?;
        deliver()
    };
    remove_during_stream("oldest", &oldest, GROUPS[0])?;

    // Now the sender's node cannot learn of the removal.
    without_daemon(c, "w2", || remove_during_stream("older", &older, GROUPS[1]))
}

fn without_daemon(c: &Cluster, node: &str, work: impl FnOnce() -> Result<()>) -> Result<()> {
    c.lab.end_daemon(node, DaemonSignal::Kill)?;
    let result = work();

    c.lab.start(node)?;
    c.wait_node("m1", node, "Ready")?;
    result
}

fn a_new_listener_needs_no_daemon(c: &Cluster) -> Result<()> {
    c.network("--opt multicast app")?;
    let listener = idle_on(c, "listener", "w1")?;
    let sender = idle_on(c, "sender", "w2")?;

    let received = || -> Result<u64> {
        Ok(sh(&netns(c, &listener)?, "awk '/eth0:/ { print $3 }' /proc/net/dev")?.parse()?)
    };
    let wait_until_spared = || {
        let stream = Stream::open(c, &sender, &listener, Ipv4Addr::BROADCAST.into())?;
        eventually("a node without listeners to be spared", SOON, || {
            let before = received()?;
            for _ in 0..40 {
                stream.sender.send_to(b"x", (GROUPS[0], PORT))?;
                stream.deliver(1)?;
            }
            ensure!(received()? - before < 60, "w1 received the group");
            Ok(())
        })
    };

    for node in ["w1", "w2"] {
        wait_until_spared()?;
        without_daemon(c, node, || {
            let stream = Stream::open(c, &sender, &listener, GROUPS[0])?;
            let what = format!("a datagram while the daemon of {node} is down");
            eventually(&what, Duration::from_secs(5), || stream.deliver(1))
        })?;
    }

    // Both daemons run and gossip, but the sender's hears of no new listener.
    wait_until_spared()?;
    let chain = "chain calls { type filter hook input priority 0; tcp dport 7946 drop; }";
    c.on("w2", &["nft", &format!("table inet blocked {{ {chain}; }}")])?.ok()?;
    let result = Stream::open(c, &sender, &listener, GROUPS[0]).and_then(|stream| {
        eventually("a datagram while calls fail", Duration::from_secs(5), || stream.deliver(1))?;
        eventually("the blocked port to be named", Duration::from_secs(10), || {
            let status = c.meshctl("m1", "status")?.stdout;
            ensure!(status.contains("multicast listeners to node w2"), "{status}");
            Ok(())
        })
    });
    c.on("w2", &["nft", "delete table inet blocked"])?.ok()?;
    result?;

    wait_until_spared()
}
