//! Containers that route or add addresses on a local network, multicast, and `macvlan`.

use std::path::Path;

use anyhow::{Result, ensure};

use super::{NODE, Node, all, cases};

cases!("layer2": a_container_adds_addresses, a_container_routes_between_networks,
    a_macvlan_container_is_a_host_of_the_lan, a_restarted_container_is_reached_at_once,
    multicast_is_answered_at_a_link_local_address);

const LAN: &str = "docker network create --subnet 172.29.0.0/24 --ipv6 --subnet fd00:29::/64";

fn a_container_adds_addresses(n: &Node<'_>) -> Result<()> {
    n.ok(&format!("{LAN} own"))?;
    n.serve("admin", "--network own --cap-add NET_ADMIN")?;
    n.serve("plain", "--network own")?;
    n.serve("caller", "--network own")?;
    // The second container lacks the capability, so the host adds its address.
    let add =
        "for it in 172.29.0.$0/24 'fd00:29::'$0'/64 nodad'; do ip addr add $it dev eth0; done";
    for (name, host) in [("admin", 77), ("plain", 78)] {
        let pid = n.inspect(name, "State.Pid")?;
        n.c.on(NODE, &["nsenter", "-n", "-t", &pid, "sh", "-ec", add, &host.to_string()])?.ok()?;
    }
    all([
        n.reaches("caller", "172.29.0.77", "admin"),
        n.reaches("caller", "[fd00:29::77]", "admin"),
        n.answers(NODE, "172.29.0.77", "admin"),
        n.cannot_reach("caller", "172.29.0.78"),
    ])
}

fn a_container_routes_between_networks(n: &Node<'_>) -> Result<()> {
    n.ok(&format!("{LAN} --internal left"))?;
    n.ok("docker network create --subnet 172.30.0.0/24 --ipv6 --subnet fd00:30::/64 right")?;
    let on = |network, subnet, host| {
        format!(
            "--cap-add NET_ADMIN --network {network} --ip 172.{subnet}.0.{host} \
             --ip6 fd00:{subnet}::{host}"
        )
    };
    let forward = "--sysctl net.ipv4.ip_forward=1 --sysctl net.ipv6.conf.all.forwarding=1";
    n.serve("router", &format!("{} {forward}", on("left", 29, 9)))?;
    n.ok("docker network connect --ip 172.30.0.9 --ip6 fd00:30::9 right router")?;
    for (name, own, other) in [("left", 29, 30), ("right", 30, 29)] {
        n.serve(name, &on(name, own, 5))?;
        n.ok(&format!(
            "docker exec {name} ip route add 172.{other}.0.0/24 via 172.{own}.0.9
            docker exec {name} ip -6 route add fd00:{other}::/64 via fd00:{own}::9"
        ))?;
    }
    // The host answers no ping that the router sends in the name of another network's container.
    n.serve("victim", "")?;
    let (victim, node) = (n.address("victim", "bridge")?, n.c.lab.node(NODE)?.address);
    let forge = format!(
        "docker exec router sh -c 'ip addr add {victim} dev lo; ping -c 1 -W 1 -I {victim} {node}'"
    );
    let replies = "docker exec victim cat /proc/net/snmp | grep '^Icmp: [0-9]' | cut -d ' ' -f 2";
    all([
        n.prints(&format!("{forge} | grep -c '1 packets transmitted' || true; {replies}"), "1 0"),
        n.reaches("left", "172.30.0.5", "right"),
        n.reaches("right", "[fd00:29::5]", "left"),
        n.cannot_reach("left", &n.c.lab.member("client")?.address.to_string()),
    ])
}

/// The caller's neighbour entries outlast the case, so their expiry cannot make it pass.
fn a_restarted_container_is_reached_at_once(n: &Node<'_>) -> Result<()> {
    super::cluster::form(n)?;
    n.ok(&format!("{LAN} own"))?;
    n.serve("router", "--network own --cap-add NET_ADMIN --ip 172.29.0.9 --ip6 fd00:29::9")?;
    n.serve("db", "--network app --ip 10.29.0.99")?;
    n.serve("caller", "--network own")?;
    n.ok("docker network connect app caller")?;

    let prepare = "ip route add 192.168.7.1 via 172.29.0.9; ip route add fd00:7::1 via fd00:29::9
        echo 3600000 | tee /proc/sys/net/ipv?/neigh/eth*/base_reachable_time_ms";
    let pid = n.inspect("caller", "State.Pid")?;
    n.c.on(NODE, &["nsenter", "-n", "-t", &pid, "sh", "-ec", prepare])?.ok()?;
    let reaches_all = || {
        n.ok(
            "for it in 192.168.7.1 fd00:7::1; do docker exec router ip addr add $it dev lo; done",
        )?;
        all([
            n.reaches("caller", "10.29.0.99", "db"),
            n.reaches("caller", "192.168.7.1", "router"),
            n.reaches("caller", "[fd00:7::1]", "router"),
        ])
    };

    reaches_all()?;
    n.ok("docker restart -t 0 router db")?;
    reaches_all()
}

fn multicast_is_answered_at_a_link_local_address(n: &Node<'_>) -> Result<()> {
    n.ok(&format!("{LAN} own"))?;
    n.serve("plain", "--network own")?;
    n.serve("chosen", "--network own --mac-address 92:00:00:00:00:07")?;
    n.serve("router", "--network own --cap-add NET_ADMIN")?;

    let answering = "ping -6 -c 2 -I eth0 ff02::1 | grep -o 'from fe80[^ ]*' | sort -u | wc -l";
    let asks = |name| n.soon_prints(&format!("docker exec {name} {answering}"), "3");
    all(["plain", "chosen", "router"].map(asks))
}

fn a_macvlan_container_is_a_host_of_the_lan(n: &Node<'_>) -> Result<()> {
    let create = "docker network create -d macvlan --subnet 192.0.2.0/24 --ip-range 192.0.2.128/28 \
                  --ipv6 --subnet 2001:db8:1::/64 --ip-range 2001:db8:1::1:0/112";
    n.refuses(&format!("{create} -o parent=eth9 lan"), &["eth9", "no link"])?;
    n.ok(&format!("{create} -o parent=eth0 lan"))?;
    n.serve("one", "--network lan --ip 192.0.2.140 --ip6 2001:db8:1::140")?;
    n.serve("two", "-p 8080:80")?;
    n.ok("docker network connect lan two")?;
    let outside =
        || all(["192.0.2.140", "[2001:db8:1::140]"].map(|host| n.answers("client", host, "one")));
    all([
        outside(),
        n.reaches("two", "one", "one"),
        n.answers("router", &n.address("two", "lan")?, "two"),
        n.answers("client", &n.port(8080)?, "two"),
        n.prints("docker exec one wget -qO- http://198.51.100.7/ | grep -c 192.0.2.140:", "1"),
        n.prints("docker network inspect -f '{{.Driver}}' lan", "macvlan"),
        n.refuses("docker run --rm --network lan -p 80:80 busybox true", &["its own address"]),
    ])?;
    n.ok("docker network disconnect lan two; docker restart one")?;
    n.prints("docker exec two ls /sys/class/net | grep eth", "eth0")?;
    outside()?;
    let pid = n.inspect("one", "State.Pid")?;
    n.c.on(NODE, &["nsenter", "-n", "-t", &pid, "ip", "link", "set", "eth0", "down"])?.ok()?;
    outside()
}

/// The slow cases. Debian's programs run in containers, with the host's libraries.
pub mod programs {
    use super::*;
    use crate::{
        cluster::{SOON, eventually},
        dialer::Dialer,
    };

    cases!("programs": keepalived_has_one_master, avahi_resolves_a_name_across_nodes,
        the_ports_of_rtp_fit, dockerd_runs_in_a_privileged_container,
        a_macvlan_container_keeps_its_address);

    const PACKAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../target/peers/multicast/package");

    /// The options of `docker run` with which `busybox` finds the programs in `/opt`.
    fn mounts() -> Result<String> {
        ensure!(Path::new(PACKAGE).exists(), "the programs are not here: run `cargo xtask setup`");
        Ok(format!(
            "-v /usr/lib:/usr/lib:ro -v /usr/lib:/lib:ro -v /usr/lib64:/lib64:ro \
             -v {PACKAGE}:/opt:ro -e LD_LIBRARY_PATH=/opt/usr/lib/$(uname -m)-linux-gnu"
        ))
    }

    fn keepalived_has_one_master(n: &Node<'_>) -> Result<()> {
        n.ok(&format!("{LAN} own"))?;
        n.serve("caller", "--network own")?;
        for (name, priority) in [("first", 200), ("second", 100)] {
            n.serve(name, &format!("--network own --cap-add NET_ADMIN {}", mounts()?))?;
            let instance = |id, address| {
                format!(
                    "vrrp_instance i{id} {{\n interface eth0\n virtual_router_id {id}\n version 3\n\
                     advert_int 0.2\n priority {priority}\n virtual_ipaddress {{\n {address}\n }}\n\
                     }}\n"
                )
            };
            n.ok(&format!(
                "echo '{}{}' | docker exec -i {name} sh -c 'cat >/vrrp.conf'
                docker exec -d {name} /opt/usr/sbin/keepalived -nP -f /vrrp.conf -p /a -r /b",
                instance(1, "172.29.0.100/24"),
                instance(2, "fd00:29::100/64")
            ))?;
        }
        let master =
            |name| all(["172.29.0.100", "[fd00:29::100]"].map(|it| n.reaches("caller", it, name)));
        master("first")?;
        n.soon_prints("docker exec second ip -o address | grep -c '100/' || true", "0")?;
        n.ok("docker kill first")?;
        master("second")
    }

    fn avahi_resolves_a_name_across_nodes(n: &Node<'_>) -> Result<()> {
        crate::cases::standalone::cluster::form(n)?;
        n.c.network("--attachable --opt multicast mdns")?;
        let avahi = "mkdir -p /run; printf '[server]\\nenable-dbus=no\\n' >/avahi.conf; \
                     echo avahi:x:70:70::/:/bin/sh >>/etc/passwd; echo avahi:x:70: >>/etc/group; \
                     exec /opt/usr/sbin/avahi-daemon -f /avahi.conf --no-drop-root --no-chroot";
        let run =
            format!("run -d -h printer --network mdns {} busybox sh -c \"{avahi}\"", mounts()?);
        n.ok(&format!("docker {run}; docker -H $MANAGER {run}"))?;
        // The second daemon hears that its name is taken, and chooses another.
        let logs =
            "{ docker logs $(docker ps -q); docker -H $MANAGER logs $(docker -H $MANAGER ps -q); }";
        n.soon_prints(&format!("{logs} 2>&1 | grep -c 'Host name is printer-2.local'"), "1")?;
        n.ok("docker -H $MANAGER rm -f $(docker -H $MANAGER ps -q)").map(drop)
    }

    fn the_ports_of_rtp_fit(n: &Node<'_>) -> Result<()> {
        let range = format!("{}:16384-32768:16384-32768", n.c.lab.node(NODE)?.address);
        n.ok(&format!("docker run -d --name one -h one -p {range} ${{SERVER/80/32768}}"))?;
        n.answers("client", &n.port(32768)?, "one")?;
        n.prints("docker port one | wc -l", "16385")?;
        n.ok("docker rm -f one")?;

        crate::cases::standalone::cluster::form(n)?;
        n.c.network("--attachable voice")?;
        n.ok(&format!(
            "docker run -d --name two --network voice -p {range}/udp {} \
             -v {}:/meshctl:ro busybox /meshctl whoami --udp 32768",
            mounts()?,
            n.c.lab.meshctl().display()
        ))?;
        let last = Dialer::outside(n.c, n.c.lab.node(NODE)?.address, 32768);
        eventually("the container's answer", SOON, || last.request_udp())?;
        n.ok("docker rm -f two")?;

        // The node cannot hold the range twice, so each gets the room of the one before.
        for mode in ["host", "ingress"] {
            let ports = "published=16384-32768,target=16384-32768,protocol=udp";
            let options = format!("--name rtp --mode global --publish mode={mode},{ports}");
            n.c.service(&options, "meshctl whoami --udp 32768")?;
            eventually(&format!("an answer with mode={mode}"), SOON, || last.request_udp())?;
            n.c.meshctl("m1", "service rm rtp")?.ok()?;
        }
        Ok(())
    }

    fn a_macvlan_container_keeps_its_address(n: &Node<'_>) -> Result<()> {
        crate::cases::standalone::cluster::form(n)?;
        n.ok("docker network create -d macvlan --subnet 192.0.2.0/24 -o parent=eth0 lan")?;
        n.serve("one", "--network lan --ip 192.0.2.140")?;
        n.c.meshctl("m1", "swarm update --address-pool 192.0.2.140/31")?.ok()?;
        n.c.service(
            "--name web -p 443:7 --address 192.0.2.140,192.0.2.141",
            "meshctl whoami --tcp 7",
        )?;
        eventually("the other address", SOON, || {
            Dialer::outside(n.c, [192, 0, 2, 141], 443).connect()
        })?;
        eventually("a warning", SOON, || {
            let status = n.c.meshctl("m1", "status")?.stdout;
            ensure!(status.contains("02:42:c0:00:02:8c"), "{status}");
            Ok(())
        })?;
        let held = n.c.on(NODE, &["ip", "address", "show", "to", "192.0.2.140"])?.ok()?;
        ensure!(held.is_empty(), "the node has taken its container's address");
        n.refuses("docker run --rm --network lan --ip 192.0.2.141 busybox true", &["192.0.2.141"])
    }

    fn dockerd_runs_in_a_privileged_container(n: &Node<'_>) -> Result<()> {
        let engine = crate::cases::docker_coexistence::PACKAGE;
        n.ok(&format!(
            "docker run -d --name engine --privileged --network none {} -v {engine}/usr:/engine:ro \
             -v $(command -v runc):/bin/runc:ro -v $PWD:/out --tmpfs /var/lib/docker:exec \
             -e PATH=/engine/sbin:/engine/bin:/bin busybox \
             dockerd -H unix:///out/socket --bridge none --iptables=false --ip6tables=false",
            mounts()?
        ))?;
        let inner = "docker -H unix://socket";
        let load = format!("docker logs engine; docker save busybox | {inner} load");
        eventually("the inner engine", SOON, || n.ok(&load))?;
        n.prints(&format!("{inner} run --rm --network none -m 64m busybox echo inside"), "inside")
    }
}
