//! Local networks and their published ports, outside a cluster.

use std::net::TcpListener;

use anyhow::{Result, ensure};

use super::{NODE, Node, all, cases};
use crate::cluster::{field, host_of};

cases!("networks": a_firewall_that_drops_is_reported,
    the_predefined_networks_are_dockers, the_bridge_reaches_peers_and_the_host,
    the_world_sees_the_nodes_address, names_aliases_and_fixed_addresses, ipv6_between_containers,
    networks_are_isolated, connect_and_disconnect_while_running, ports_answer_where_they_are_bound,
    a_taken_port_is_refused, host_none_and_container_modes, bad_networks_are_refused,
    containers_share_a_port_by_address, a_link_is_a_name_for_one_container,
    the_owners_snat_rule_keeps_its_effect, the_owners_dnat_rule_reaches_a_container,
    a_network_leaves_with_its_own_address, a_vpn_client_gets_its_device_and_sysctl,
    a_port_answers_on_ipv6_without_such_a_network, a_bridges_name_gives_a_warning);

/// Installs a firewall that drops forwarded packets, like the one that Docker Engine leaves behind.
/// `info` and `status` must warn about it.
fn a_firewall_that_drops_is_reported(n: &Node<'_>) -> Result<()> {
    let table =
        "table ip wall { chain out { type filter hook forward priority 0; policy drop; }; }";
    n.serve("one", "")?;
    n.c.on(NODE, &["nft", table])?.ok()?;
    n.soon_prints("docker info 2>&1 | grep -c 'WARNING.*ip wall'", "1")?;
    let status = n.c.on(NODE, &["meshctl", "status"])?.stdout;
    ensure!(status.contains("ip wall"), "the firewall is not in {status}");
    n.c.on(NODE, &["nft", "delete table ip wall"])?.ok().map(drop)
}

fn the_predefined_networks_are_dockers(n: &Node<'_>) -> Result<()> {
    let listed = "docker network ls --format '{{.Name}}:{{.Driver}}:{{.Scope}}'";
    all([
        n.prints(listed, "bridge:bridge:local host:host:local none:null:local"),
        n.refuses("docker network rm bridge", &["pre-defined"]),
    ])
}

fn the_bridge_reaches_peers_and_the_host(n: &Node<'_>) -> Result<()> {
    n.serve("one", "")?;
    n.serve("two", "")?;
    let address = n.address("two", "bridge")?;
    let gateway = n.inspect("one", "NetworkSettings.Networks.bridge.Gateway")?;
    all([
        n.reaches("one", &address, "two"),
        n.answers(NODE, &address, "two"),
        n.ok(&format!("docker exec one ping -c 1 -W 5 {gateway}")).map(drop),
    ])
}

/// External hosts must see a container's requests come from its node's address. The test does not
/// retry, because even a container's first packets must pass.
fn the_world_sees_the_nodes_address(n: &Node<'_>) -> Result<()> {
    let answer = n.ok("docker run --rm busybox wget -qO- http://www.example.test/")?;
    let seen = field(&serde_json::from_str(&answer)?, "client")?;
    ensure!(
        host_of(&seen)? == n.c.lab.node(NODE)?.address.to_string(),
        "the source address is {seen}"
    );
    Ok(())
}

/// The first container of an internal network makes the daemon recreate its table.
fn the_owners_snat_rule_keeps_its_effect(n: &Node<'_>) -> Result<()> {
    let seen = || {
        let answer = n.ok("docker exec one wget -qO- http://www.example.test/")?;
        let seen = field(&serde_json::from_str(&answer)?, "client")?;
        ensure!(host_of(&seen)? == "192.0.2.77", "the source address is {seen}");
        Ok(())
    };
    let on_node = |script: &str| n.c.on(NODE, &["sh", "-c", script])?.ok().map(drop);
    n.serve("one", "")?;
    let address = n.address("one", "bridge")?;
    on_node(&format!(
        "ip address add 192.0.2.77/32 dev eth0 && nft 'table ip own {{ chain out {{ \
         type nat hook postrouting priority srcnat; ip saddr {address} snat to 192.0.2.77; }}; }}'"
    ))?;
    let checked = seen()
        .and_then(|()| n.ok("docker network create --internal closed"))
        .and_then(|_| n.serve("two", "--network closed"))
        .and_then(|()| seen());
    on_node("nft delete table ip own; ip address del 192.0.2.77/32 dev eth0").and(checked)
}

fn the_owners_dnat_rule_reaches_a_container(n: &Node<'_>) -> Result<()> {
    n.ok("docker network create --subnet 172.29.0.0/24 --ipv6 --subnet fd00:29::/64 own")?;
    n.ok("docker network create --internal closed")?;
    n.serve("one", "--network own --ip 172.29.0.9 --ip6 fd00:29::9")?;
    n.serve("two", "--network closed")?;
    let table = "table inet own { chain in { type nat hook prerouting priority dstnat; \
                 tcp dport 8080 dnat ip to 172.29.0.9:80; \
                 tcp dport 8080 dnat ip6 to [fd00:29::9]:80; }; }";
    n.c.on(NODE, &["nft", table])?.ok()?;
    let hosts = [n.port(8080)?, format!("[{}]:8080", n.c.lab.node(NODE)?.address6)];
    let checked = all(hosts.map(|host| n.answers("client", &host, "one")));
    n.c.on(NODE, &["nft", "delete table inet own"])?.ok().and(checked)
}

fn a_network_leaves_with_its_own_address(n: &Node<'_>) -> Result<()> {
    let sources = ["192.0.2.77", "2001:db8:1::77"];
    let change = |verb: &str| {
        let commands = sources.map(|it| format!("ip address {verb} {it} dev eth0 nodad"));
        n.c.on(NODE, &["sh", "-c", &commands.join(" && ")])?.ok()
    };
    let [v4, v6] = sources;
    let option = "--opt com.docker.network.host";
    n.ok(&format!("docker network create --ipv6 {option}_ipv4={v4} {option}_ipv6={v6} own"))?;
    n.serve("one", "--network own")?;
    change("add")?;
    let checked = all([("198.51.100.7", v4), ("[2001:db8:2::7]", v6)].map(|(server, source)| {
        let fetch = format!("docker exec one busybox timeout 2 wget -qO- 'http://{server}/'");
        n.soon_prints(&format!("{fetch} | grep -cF {source}"), "1")
    }));
    change("delete").and(checked)
}

fn a_vpn_client_gets_its_device_and_sysctl(n: &Node<'_>) -> Result<()> {
    let open = "busybox sh -c 'mknod /dev/tun c 10 200 && true </dev/tun'";
    n.refuses(&format!("docker run --rm {open}"), &["not permitted"])?;
    n.ok(&format!("docker run --rm --cap-add NET_ADMIN {open}"))?;
    n.serve("one", "--sysctl net.ipv4.conf.all.rp_filter=2 -p 8080:80")?;
    n.answers("client", &n.port(8080)?, "one")?;
    n.prints("docker exec one cat /proc/sys/net/ipv4/conf/all/rp_filter", "2")
}

fn names_aliases_and_fixed_addresses(n: &Node<'_>) -> Result<()> {
    n.ok("docker network create --subnet 172.29.0.0/24 own")?;
    n.serve("one", "--network own")?;
    n.serve("two", "--network own --network-alias db --ip 172.29.0.9")?;
    all(["172.29.0.9", "two", "db"].map(|host| n.reaches("one", host, "two")))?;
    n.refuses("docker run --rm --network own --ip 172.29.0.9 busybox true", &["in use"])?;
    n.ok("docker rename two new")?;
    n.reaches("one", "new", "two")
}

fn ipv6_between_containers(n: &Node<'_>) -> Result<()> {
    n.ok("docker network create --ipv6 --subnet fd00:29::/64 own")?;
    n.serve("one", "--network own")?;
    n.serve("two", "--network own --ip6 fd00:29::9 -p 8080:80")?;
    all([
        n.reaches("one", "[fd00:29::9]", "two"),
        n.answers("client", &format!("[{}]:8080", n.c.lab.node(NODE)?.address6), "two"),
    ])
}

fn networks_are_isolated(n: &Node<'_>) -> Result<()> {
    n.ok("docker network create own; docker network create --internal closed")?;
    for (name, network) in [("one", "bridge"), ("two", "own"), ("in1", "closed"), ("in2", "closed")]
    {
        n.serve(name, &format!("--network {network}"))?;
    }
    let client = n.c.lab.member("client")?.address.to_string();
    all([
        n.ok(&format!("docker exec one ping -c 1 -W 5 {client}")).map(drop),
        n.cannot_reach("one", &n.address("two", "own")?),
        n.reaches("in1", "in2", "in2"),
        n.cannot_reach("in1", &client),
    ])
}

fn connect_and_disconnect_while_running(n: &Node<'_>) -> Result<()> {
    n.ok("docker network create own")?;
    n.serve("one", "--network own")?;
    n.serve("two", "-p 8080:80")?;
    n.ok("docker network connect --alias db own two")?;
    all([n.reaches("one", "db", "two"), n.reaches("two", "one", "one")])?;
    n.ok("docker network disconnect own two")?;
    all([
        n.prints("docker exec two ls /sys/class/net | grep eth", "eth0"),
        n.answers("client", &n.port(8080)?, "two"),
    ])
}

fn ports_answer_where_they_are_bound(n: &Node<'_>) -> Result<()> {
    n.serve("open", "-p 8080:80")?;
    n.serve("near", "-p 127.0.0.1:8081:80")?;
    n.serve("any", "--expose 80 -P")?;
    let chosen = n.ok("docker port any 80 | sed -n '1s/.*://p'")?.parse()?;
    all([
        n.answers("client", &n.port(8080)?, "open"),
        n.answers("client", &n.port(chosen)?, "any"),
        n.answers(NODE, "127.0.0.1:8080", "open"),
        n.answers(NODE, "127.0.0.1:8081", "near"),
        n.reaches("near", &n.port(8080)?, "open"),
    ])?;
    ensure!(
        n.fetch_name("client", &n.port(8081)?).is_err(),
        "a port on 127.0.0.1 answers the client"
    );
    Ok(())
}

fn a_port_answers_on_ipv6_without_such_a_network(n: &Node<'_>) -> Result<()> {
    n.serve("one", "-p 8080:80 -p 0.0.0.0:8081:80")?;
    let at = |port| n.c.lab.node(NODE).map(|node| format!("[{}]:{port}", node.address6));
    n.answers("client", &at(8080)?, "one")?;
    n.answers(NODE, "[::1]:8080", "one")?;
    n.serve("two", "-p [::]:8082:80")?;
    n.answers("client", &at(8082)?, "two")?;
    ensure!(n.fetch_name("client", &at(8081)?).is_err(), "a port on 0.0.0.0 answers on IPv6");
    // The container still leaves by IPv4, and its neighbours learn no IPv6 address.
    n.prints("docker exec one wget -qO- http://www.example.test/ | grep -c '\"192.0.2'", "1")?;
    n.prints("docker inspect -f '{{.NetworkSettings.GlobalIPv6Address}}' one", "")
}

fn a_bridges_name_gives_a_warning(n: &Node<'_>) -> Result<()> {
    let create = "docker network create --subnet 172.29.0.0/24 -o com.docker.network.bridge.name";
    n.refuses(&format!("{create}=eth0 own"), &["macvlan", "parent=eth0"])?;
    n.ok(&format!("{create}=br-own own"))?;
    let run = "docker run --rm --network own busybox true 2>&1";
    n.prints(&format!("{run} | grep -c 'no link br-own.*-s 172.29.0.0/24'"), "1")
}

fn a_taken_port_is_refused(n: &Node<'_>) -> Result<()> {
    n.serve("one", "-p 8080:80")?;
    let _held = n.c.lab.inside(NODE, || Ok(TcpListener::bind("0.0.0.0:8081")?))?;
    all([
        n.refuses("docker run -d --name two -h two -p 8080:80 $SERVER", &["8080", "already"]),
        n.refuses("docker run -d -p 8081:80 $SERVER", &["8081"]),
        n.answers("client", &n.port(8080)?, "one"),
    ])?;
    n.ok("docker stop one; docker start two")?;
    n.answers("client", &n.port(8080)?, "two")
}

fn host_none_and_container_modes(n: &Node<'_>) -> Result<()> {
    n.serve("one", "--network none")?;
    n.ok("docker run -d --network host $SERVER")?;
    let run_joined = "docker run --rm --network container:one busybox";
    all([
        n.prints("docker exec one ip -o -4 addr | cut -d ' ' -f 2", "lo"),
        n.prints(&format!("{run_joined} wget -qO- http://127.0.0.1/hostname"), "one"),
        n.answers("client", &n.port(80)?, NODE),
    ])
}

fn bad_networks_are_refused(n: &Node<'_>) -> Result<()> {
    n.ok("docker network create --subnet 172.29.0.0/24 own; docker run -d --network own $SERVER")?;
    all([
        n.refuses("docker network create own", &["own", "already exists"]),
        n.refuses("docker network create --subnet 172.29.0.0/16 wide", &["overlap"]),
        n.refuses("docker network create -d macvlan other", &["--opt parent"]),
        n.refuses("docker network rm own", &["active endpoints"]),
        n.refuses("docker run --rm --network own --ip 172.30.0.9 busybox true", &["172.30.0.9"]),
    ])
}

fn containers_share_a_port_by_address(n: &Node<'_>) -> Result<()> {
    let outer = n.port(8080)?;
    let owners = [("one", "127.0.0.1:8080"), ("two", "127.0.0.2:8080"), ("three", outer.as_str())];
    for (name, address) in owners {
        n.serve(name, &format!("-p {address}:80"))?;
    }
    all(owners.map(|(name, address)| n.answers(NODE, address, name)))?;
    n.ok("docker stop one")?;
    ensure!(
        n.fetch_name(NODE, "127.0.0.1:8080").is_err(),
        "another container answers for a stopped one"
    );
    all([n.answers("client", &outer, "three"), n.reaches("two", &outer, "three")])
}

fn a_link_is_a_name_for_one_container(n: &Node<'_>) -> Result<()> {
    n.ok("docker network create own")?;
    n.serve("one", "")?;
    n.serve("two", "--link one:db")?;
    all([n.reaches("two", "db", "one"), n.reaches("two", "one", "one")])?;
    n.c.meshctl(NODE, "network connect --link two:web own one")?.ok()?;
    n.c.meshctl(NODE, "network connect own two")?.ok()?;
    all([n.reaches("one", "web", "two"), n.cannot_reach("two", "web")])?;
    n.c.meshctl(NODE, "network disconnect own one")?.ok()?;
    n.cannot_reach("one", "web")?;

    n.ok("docker rename one first")?;
    n.reaches("two", "db", "one")
}
