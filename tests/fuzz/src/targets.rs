//! The fuzz targets. Each takes arbitrary bytes, and panics if they expose a bug.

use std::{collections::BTreeMap, net::SocketAddr, sync::LazyLock, time::Duration};

use mesh_control::{command::Command, store::Store, token::JoinToken};
use mesh_dns::index::Index;
use mesh_gossip::{
    Config, Expected, Gossip, GossipKey, Keyring, Member, Timings, encryption::DatagramCipher,
};
use mesh_types::{
    ClusterId, Epoch, NodeId, NodeNumber, TaskId,
    balance::Balancing,
    binding::{Bindings, Place},
    policy::{Direction, format_rules, parse_rules},
};

use crate::{
    election,
    parts::{join_parts, parts},
};

/// A parser under test.
#[derive(Debug)]
pub struct Target {
    pub name: &'static str,
    pub run: fn(&[u8]),
    /// Returns valid inputs for the fuzzer to start from.
    pub seeds: fn() -> Vec<Vec<u8>>,
}

/// Every target.
pub const TARGETS: &[Target] = &[
    Target { name: "gossip", run: gossip, seeds: gossip_seeds },
    Target { name: "esp", run: mesh_esp::fuzz::packets, seeds: mesh_esp::fuzz::examples },
    Target {
        name: "envelope",
        run: mesh_esp::fuzz::envelopes,
        seeds: mesh_esp::fuzz::envelope_examples,
    },
    Target { name: "cut", run: mesh_esp::gso::fuzz, seeds: mesh_esp::fuzz::super_frames },
    Target { name: "join", run: mesh_esp::gro::fuzz, seeds: mesh_esp::fuzz::segments },
    Target {
        name: "keys",
        run: mesh_esp::keys::fuzz::keyring,
        seeds: mesh_esp::keys::fuzz::examples,
    },
    Target { name: "raft", run: mesh_raft::fuzz::call, seeds: mesh_raft::fuzz::examples },
    Target { name: "commands", run: commands, seeds: command_seeds },
    Target { name: "rpc", run: mesh_rpc::fuzz::message, seeds: mesh_rpc::fuzz::examples },
    Target { name: "frames", run: mesh_rpc::fuzz::frames, seeds: frame_seeds },
    Target { name: "election", run: election::run, seeds: election::seeds },
    Target {
        name: "volume-messages",
        run: mesh_server::fuzz::volume_messages,
        seeds: mesh_server::fuzz::volume_examples,
    },
    Target {
        name: "volume-archive",
        run: mesh_volume::fuzz::archive,
        seeds: mesh_volume::fuzz::examples,
    },
    Target { name: "api", run: api, seeds: api_seeds },
    Target { name: "container", run: mesh_server::fuzz::container, seeds: container_seeds },
    Target { name: "config", run: config, seeds: config_seeds },
    Target { name: "text", run: text, seeds: text_seeds },
    Target { name: "rules", run: rules, seeds: rule_seeds },
    Target { name: "dns-query", run: dns_query, seeds: dns_seeds },
    Target { name: "dns-upstream", run: dns_upstream, seeds: upstream_seeds },
    Target { name: "template", run: template, seeds: template_seeds },
    Target { name: "stack", run: meshctl::fuzz::stack, seeds: stack_seeds },
    Target { name: "image", run: mesh_image::fuzz::text, seeds: mesh_image::fuzz::texts },
    Target { name: "layer", run: mesh_image::fuzz::layer, seeds: mesh_image::fuzz::layers },
    Target { name: "log", run: mesh_executor::fuzz::log_line, seeds: log_seeds },
];

fn seeds_from_text(seeds: &[&str]) -> Vec<Vec<u8>> {
    seeds.iter().map(|seed| seed.as_bytes().to_vec()).collect()
}

fn member(number: u64) -> Member {
    Member {
        number: NodeNumber::new(number).expect("a number"),
        id: NodeId::from_bits(number.into()),
        address: SocketAddr::from(([192, 0, 2, number as u8], 7946)),
        bump: 1,
    }
}

fn keys() -> Keyring {
    Keyring::new(GossipKey { epoch: Epoch::new(1).expect("an epoch"), secret: [7; 32] })
}

const CLUSTER: ClusterId = ClusterId::from_bits(5);
const MEMBERS: std::ops::RangeInclusive<u64> = 1..=3;

/// Feeds a gossip node with raw datagrams, correctly encrypted datagrams and sync requests. No
/// input may make it accept a member that is not in its expected list.
fn gossip(data: &[u8]) {
    let identity = member(1);
    let config = Config { identity, cluster: CLUSTER, keys: keys(), timings: Timings::LAN };
    let mut now = Duration::from_secs(1);
    let mut gossip = Gossip::new(config, now, [1; 32]);
    let expected: BTreeMap<_, _> = MEMBERS
        .map(member)
        .map(|peer| (peer.number, Expected { id: peer.id, address: peer.address }))
        .collect();
    gossip.set_members(now, expected.clone());
    let mut encryptor = DatagramCipher::new(CLUSTER, keys(), [3; 16]);
    for (n, part) in parts(data).into_iter().enumerate() {
        now += Duration::from_millis(20);
        match n % 4 {
            0 => drop(gossip.handle_datagram(now, part)),
            1 => drop(gossip.handle_sync(now, NodeId::from_bits(2), part)),
            _ => {
                let encrypted = encryptor.seal(part).expect("a part has at most 255 bytes");
                let _ = gossip.handle_datagram(now, &encrypted);
            }
        }
        gossip.handle_timer(now);
        while gossip.poll_transmit().is_some() {}
        while gossip.poll_event().is_some() {}
    }
    for view in gossip.members() {
        let peer = expected.get(&view.member.number).expect("only expected nodes are members");
        assert_eq!(peer.id, view.member.id);
    }
}

/// Runs three gossip nodes, and returns the messages that they exchange as seeds.
fn gossip_seeds() -> Vec<Vec<u8>> {
    let mut now = Duration::from_secs(1);
    let mut all: Vec<_> = MEMBERS
        .map(|number| {
            let config = Config {
                identity: member(number),
                cluster: CLUSTER,
                keys: keys(),
                timings: Timings::LAN,
            };
            let mut gossip = Gossip::new(config, now, [number as u8; 32]);
            let expected = MEMBERS.map(member);
            gossip.set_members(
                now,
                expected
                    .map(|peer| (peer.number, Expected { id: peer.id, address: peer.address }))
                    .collect(),
            );
            gossip
        })
        .collect();
    let (mut seeds, mut decryptor) = (Vec::new(), DatagramCipher::new(CLUSTER, keys(), [9; 16]));
    for _ in 0..40 {
        now += Duration::from_millis(50);
        let mut sent = Vec::new();
        for gossip in &mut all {
            gossip.handle_timer(now);
            while let Some(datagram) = gossip.poll_transmit() {
                sent.push(datagram);
            }
            while let Some(call) = gossip.poll_sync() {
                seeds.push(join_parts(&[Vec::new(), call.request]));
            }
        }
        for (to, datagram) in sent {
            if let Ok(plain) = decryptor.open(&datagram) {
                seeds.push(join_parts(&[datagram.clone(), Vec::new(), plain]));
            }
            if let Some(gossip) = all.iter_mut().find(|peer| peer.identity().address == to) {
                let _ = gossip.handle_datagram(now, &datagram);
            }
        }
    }
    seeds.truncate(200);
    seeds
}

/// Applies a sequence of commands, encoded as in the raft log.
fn commands(data: &[u8]) {
    let mut rest = data;
    let next = std::iter::from_fn(|| {
        let mut reader = rest;
        let command: Command = rmp_serde::from_read(&mut reader).ok()?;
        rest = reader;
        Some(command)
    });
    mesh_control::fuzz::commands(next.take(16));
}

fn command_seeds() -> Vec<Vec<u8>> {
    let named = |commands: Vec<Command>| {
        commands
            .iter()
            .flat_map(|command| rmp_serde::to_vec_named(command).expect("a command encodes"))
            .collect()
    };
    mesh_control::fuzz::examples().into_iter().map(named).collect()
}

fn frame_seeds() -> Vec<Vec<u8>> {
    vec![[&[3, 0, 0, 0, 2][..], b"ab", &[0, 0, 0, 0], &[0, 0, 1, 1]].concat()]
}

fn api(data: &[u8]) {
    static STORE: LazyLock<Store> = LazyLock::new(Store::default);
    mesh_server::fuzz::body(&STORE, data);
}

fn api_seeds() -> Vec<Vec<u8>> {
    let seed = |kind: u8, text: &str| [&[kind], text.as_bytes()].concat();
    vec![
        seed(0, include_str!("../seeds/service.json")),
        seed(1, include_str!("../seeds/network.json")),
        seed(1, include_str!("../seeds/network-ipv6.json")),
        seed(2, r#"{"Name":"n","Role":"worker","Availability":"drain","Labels":{"a":"b"}}"#),
        seed(3, include_str!("../seeds/init.json")),
        seed(
            4,
            r#"{"JoinToken":"SWMTKN-1-x","RemoteAddrs":["192.0.2.1:2377"],"AdvertiseAddr":""}"#,
        ),
    ]
}

fn container_seeds() -> Vec<Vec<u8>> {
    seeds_from_text(&[include_str!("../seeds/container.json"), r#"{"Image":"a","Cmd":"b"}"#])
}

fn config(data: &[u8]) {
    if let Ok(text) = std::str::from_utf8(data) {
        meshd::config::fuzz(text);
    }
}

/// Builds seeds from the settings in the example `meshd.toml`, with their `#` removed: one seed per
/// setting, and one with all of them.
fn config_seeds() -> Vec<Vec<u8>> {
    let example = include_str!("../../../dist/meshd.toml");
    let keys = example.lines().filter_map(|line| line.strip_prefix("#").or(Some(line)));
    let keys: Vec<_> = keys.map(str::trim).filter(|line| line.contains(" = ")).collect();
    keys.iter().map(|key| key.as_bytes().to_vec()).chain([keys.join("\n").into_bytes()]).collect()
}

/// Fuzzes several small text parsers. The first byte selects the parser.
fn text(data: &[u8]) {
    let Some((kind, text)) = data.split_first() else { return };
    let Ok(text) = std::str::from_utf8(text) else { return };
    match kind % 8 {
        0 => {
            if let Ok(token) = text.parse::<JoinToken>() {
                assert_eq!(token.to_string(), text, "a token has one spelling");
            }
        }
        1 => mesh_server::fuzz::filters(text),
        2 => mesh_rpc::fuzz::path(text),
        3 => mesh_dns::fuzz::name(text.as_bytes()),
        4 => bindings(text),
        _ => balancing(text),
    }
}

fn bindings(text: &str) {
    let Ok(bindings) = text.parse::<Bindings>() else { return };
    let written = bindings.to_string();
    // Check the round trip only if every port is bound to an address. Interface names can be
    // ambiguous: the interface `a` with target port 80 prints as `a::80`, which parses as an IPv6
    // address.
    if bindings.0.iter().all(|binding| matches!(binding.place, Place::Address(_))) {
        assert_eq!(written.parse(), Ok(bindings), "{written}");
    }
}

/// Fuzzes the parser of load balancing labels. Each input line is `label=value`.
fn balancing(text: &str) {
    let pairs = text.lines().filter_map(|line| line.split_once('='));
    let labels = pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect();
    let _ = Balancing::from_labels(&labels);
}

fn text_seeds() -> Vec<Vec<u8>> {
    let token = JoinToken::new(b"a root", [9; 16]).to_string();
    seeds_from_text(&[
        &format!("0{token}"),
        r#"1{"label":{"a=b":true},"name":["web"]}"#,
        "2/raft/append",
        "34.3.2.1.in-addr.arpa",
        "31.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.d.f.ip6.arpa",
        "4127.0.0.1:8080:80/tcp,[::1]::80-90,eth1/sctp",
        "5mesh.lb-affinity=client-ip\nmesh.lb-affinity-timeout=1m30s\nmesh.lb-prefer=label:zone",
    ])
    .into_iter()
    .map(|mut seed| {
        seed[0] -= b'0';
        seed
    })
    .collect()
}

fn index() -> &'static Index {
    static INDEX: LazyLock<Index> = LazyLock::new(|| Index::new(&mesh_dns::fuzz::snapshot()));
    &INDEX
}

fn dns_query(data: &[u8]) {
    // Send the query as each of three tasks. Tasks 1000 and 1001 are attached to a network, and
    // task 7 is unknown to the resolver.
    for task in [1000, 1001, 7].map(TaskId::from_bits) {
        mesh_dns::fuzz::query(index(), task, data);
    }
}

/// Builds a DNS query like those that dig sends.
fn query(name: &str, kind: u8, edns: bool) -> Vec<u8> {
    let mut query = vec![0x12, 0x34, 1, 0x20, 0, 1, 0, 0, 0, 0, 0, u8::from(edns)];
    for label in name.split('.').filter(|label| !label.is_empty()) {
        query.push(label.len() as u8);
        query.extend(label.as_bytes());
    }
    query.extend([0, 0, kind, 0, 1]);
    if edns {
        query.extend([0, 0, 41, 4, 208, 0, 0, 0, 0, 0, 0]);
    }
    query
}

fn dns_seeds() -> Vec<Vec<u8>> {
    let names = ["web", "tasks.web.front", "_80._tcp.web", "11.0.0.10.in-addr.arpa", "a.pages", ""];
    let kinds = [1, 28, 12, 33, 255, 6];
    names.iter().flat_map(|name| kinds.map(|kind| query(name, kind, kind != 28))).collect()
}

fn dns_upstream(data: &[u8]) {
    if let [query, reply, ..] = parts(data)[..] {
        mesh_dns::fuzz::upstream(query, reply);
    }
}

fn upstream_seeds() -> Vec<Vec<u8>> {
    let query = query("example.com", 1, true);
    let mut reply = query[..query.len() - 11].to_vec();
    reply[2] = 0x81;
    reply[7] = 1;
    reply[11] = 0;
    reply.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4, 192, 0, 2, 1]);
    vec![join_parts(&[query, reply])]
}

/// Fuzzes the parser of network policy rules. Valid rules must survive printing and parsing again.
/// Error messages must contain no control characters.
fn rules(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    for direction in Direction::BOTH {
        match parse_rules(&text, direction) {
            Ok(rules) => assert_eq!(parse_rules(&format_rules(&rules), direction), Ok(rules)),
            Err(error) => assert!(!error.to_string().contains(char::is_control)),
        }
    }
}

fn rule_seeds() -> Vec<Vec<u8>> {
    seeds_from_text(&[
        "none",
        "api:5432, service=any, stack=shop:1-9/udp\nlabel=tier=web, container=box:9/sctp",
        "192.0.2.0/24:80, [2001:db8::/32]:443, 2001:db8::1:443/128, own-node, outside, any",
        "*.example.com:443, API.example.com.",
    ])
}

fn template(data: &[u8]) {
    if let Ok(text) = std::str::from_utf8(data) {
        meshctl::fuzz::template(text);
    }
}

fn template_seeds() -> Vec<Vec<u8>> {
    seeds_from_text(&[
        "table {{.ID}}\\t{{.Name}}",
        r#"{{range $i, $p := .Ports}}{{if gt $i 0}}, {{end}}{{$p | upper}}{{else}}-{{end}}"#,
        r#"{{with .Spec}}{{json .Labels}}{{index .Labels "x"}}{{end}}{{/* x */}}"#,
        r#"{{define "t"}}{{.}}{{end}}{{template "t" .Name}}{{printf "%5.2f|%-8q" 1.5 .ID}}"#,
        r#"{{truncate .ID 2}}{{pad .Name 1 2}}{{join .Ports "/"}}{{.Label "a"}}"#,
    ])
}

fn stack_seeds() -> Vec<Vec<u8>> {
    seeds_from_text(&[
        "services:\n  web:\n    image: a:${A:-1}\n    ports: [80:80, {target: 1}]\n    \
         volumes: ['./a:/b:ro']\n    environment: [A=1, B]\n",
        "x: &x {image: a}\nservices: {a: {<<: *x, deploy: {replicas: 0x2}, ulimits: {core: 1}}}",
        "services: {a: {command: 'a \"b c\"', healthcheck: {test: x, interval: 1m30s}}}",
        "networks: {a: {external: {name: b}, labels: {c: 1.10}}}\nvolumes: {d: }\n",
    ])
}

fn log_seeds() -> Vec<Vec<u8>> {
    seeds_from_text(&[r#"{"log":"a line\n","stream":"stderr","time":"2026-01-02T03:04:05.678Z"}"#])
}
