//! Compares the BPF programs' load balancing with a simple model, on random packets
//! (`BPF_PROG_TEST_RUN`).
//!
//! Flows start, continue and end in random order and reuse their ports, while the algorithm, the
//! weights and the backends' states change. Every packet must go to the backend that the model
//! predicts, and every backend's load must match the model. `MESH_FUZZ_SEED` repeats a run.

mod answers;

use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, SocketAddrV4},
    sync::Arc,
    time::{Duration, Instant},
};

use mesh_dataplane::{Hook, Key, LinkRef, Program, Value, host_name, maglev};
use mesh_ebpf_core::{
    balance::source_hash,
    hash::{self, Tuple},
    wire::{TCP_ACK, TCP_FIN, TCP_RST, TCP_SYN},
};
use mesh_linux::{Engine, monotonic_ns};
use mesh_net_types::{
    balance::{Algorithm, Balancing, Weight, Weights},
    ids::TaskId,
    net::Protocol,
    record::{EndpointRecord, EndpointState, Record, RecordSet, ServiceRecord},
    spec::PortSpec,
};
use nix::net::if_::if_nametoindex;

use crate::{
    host::{in_vm, ip},
    net::{ENDPOINT, MESH_FORWARD, MESH_RETURN},
    node::{INGRESS, Node, OVERLAY, WEB, endpoint, node},
};

const NODE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
const PEER: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 2);
const VIP: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(10, 0, 0, 200), 80);
const PUBLISHED: SocketAddrV4 = SocketAddrV4::new(NODE, 8080);
const UPLINK: [u8; 6] = [0x0e, 1, 2, 3, 4, 5];
/// The task that calls the VIP. It is a backend too, so some of its flows are hairpins.
const CLIENT: u8 = 1;
/// The backends' endpoint ids on the overlay network. Their ids on the `ingress` network are 100
/// higher.
const TASKS: [u8; 6] = [CLIENT, 11, 12, 13, 14, 15];
const REDIRECT: i32 = 7;
/// The capacity of the table of unestablished flows (`FLOWS_NEW`).
const LRU: u32 = 1 << 16;
/// A SYN that is repeated within this time stays with its backend, even on a slow machine.
const DUPLICATES_WITHIN: Duration = Duration::from_millis(200);

#[test]
fn the_programs_balance_as_the_model_does() {
    let seed = crate::random::seed();
    Node::new("model").inside(async |net| {
        ip("link set up0 address 0e:01:02:03:04:05");
        ip("link add lb0 type veth peer name lb1");
        let mut config = net.config();
        (config.maps.flows, config.maps.flows_new, config.maps.maglev) = (1 << 14, LRU, 1 << 16);
        let mut engine = Engine::open(config).unwrap();
        let mut run = Run { random: seed | 1, ..Run::default() };
        engine.set_records(run.records(&net.records()));
        let mut gw0 = net.gw0(101);
        (gw0.address, gw0.vni) = ("10.255.0.101/24".parse().unwrap(), Some(crate::node::vni(4096)));
        gw0.gateway = "10.255.0.254".parse().unwrap();
        engine.attach(&net.task("a"), &[net.eth0(1), gw0]).await.unwrap();
        let last = if in_vm() { 10 } else { 40 };
        for phase in 0..=last {
            run.change(Algorithm::ALL[phase % 5]);
            if phase == last {
                // The checks below need both a local and a remote backend.
                run.algorithm = Algorithm::RoundRobin;
                run.active.insert(CLIENT, 1);
            }
            engine.set_records(run.records(&net.records()));
            let mut desired = engine.desired().unwrap();
            // The test stands in for IPVS. It injects packets on `lb0` as if IPVS had already
            // chosen their backend.
            let link = Program::Current(LinkRef::Index(if_nametoindex("lb0").unwrap()));
            desired.objects.insert(Key::Hook(Hook::FromIpvs), Value::Hook(link));
            assert!(engine.reconcile(&desired).await.is_converged());
            for _ in 0..400 {
                run.step(&engine);
                run.compare_loads(&engine);
            }
            if phase % 7 == 6 {
                // Run the flow collector as if a day had passed, so that all established flows
                // expire.
                while engine.collect_flows(monotonic_ns() + 86_400_000_000_000) > 0 {}
                run.flows.retain(|flow| flow.stage != Stage::Established);
                run.compare_loads(&engine);
            }
        }
        engine.poll_outcomes().unwrap();
        let counted =
            engine.ejector().backends().iter().map(|((_, id), it)| (id.get(), it.outcomes));
        let counted =
            counted.map(|(id, it)| (id, [it.connections, it.accepted, it.refused, it.reset]));
        assert_eq!(BTreeMap::from_iter(counted), run.outcomes);
        answers::are_counted_on_every_path(&mut engine, &mut run);
        a_port_that_called_the_vip_may_call_the_backend(&engine, &mut run);
        replies_follow_a_flow_to_another_ingress_node(&engine);
        a_new_flow_keeps_a_reply_entry_that_another_flow_took_over(&engine);
        flows_that_were_reset_give_up_their_ports(&engine);
        a_full_lru_keeps_flows_that_wait_for_an_answer(&engine);
        assert!(engine.teardown().await.is_converged());
    });
}

fn a_port_that_called_the_vip_may_call_the_backend(engine: &Engine, run: &mut Run) {
    let flow = loop {
        run.begin(engine);
        let flow = run.flows.pop().unwrap();
        if flow.entrance == Entrance::Vip && flow.tcp && !flow.is_local() {
            break flow;
        }
    };
    flow.send_reply(engine, TCP_SYN | TCP_ACK);
    flow.send_request(engine, TCP_ACK);
    flow.send_request(engine, TCP_RST);
    flow.send_untranslated_reply(engine, TCP_SYN | TCP_ACK);
    flow.send_untranslated_reply(engine, TCP_ACK);
}

/// A flow that IPVS assigns to the backend on this node.
fn local_flow(client: SocketAddrV4) -> Flow {
    Flow { entrance: Entrance::Ipvs(101), tcp: true, client, backend: 101, stage: Stage::Requested }
}

/// Sends a client's packet for `called` as node 2 would forward it to the local backend.
fn forward_from_peer(engine: &Engine, flow: &Flow, called: SocketAddrV4, flags: u8) {
    let (to, from) = (mac(MESH_FORWARD, 101), mac(MESH_RETURN, 2));
    let (hook, sent) = tunnelled(4096, &frame(to, from, (flow.client, called), Some(flags), &[]));
    flow.send(engine, hook, &sent);
}

/// A flow's packets enter the cluster at this node, then at node 2, then here again, as when a
/// floating address moves. Replies must return through the node at which the last request entered.
fn replies_follow_a_flow_to_another_ingress_node(engine: &Engine) {
    let flow = local_flow("203.0.113.1:4000".parse().unwrap());
    flow.send_request(engine, TCP_SYN);
    flow.send_reply(engine, TCP_SYN | TCP_ACK);
    flow.send_request(engine, TCP_ACK);
    forward_from_peer(engine, &flow, PUBLISHED, TCP_ACK);
    let ends = (SocketAddrV4::new(address(101), 80), flow.client);
    let reply = frame(mac(ENDPOINT, 0), mac(ENDPOINT, 101), ends, Some(TCP_ACK), &[]);
    assert_eq!(flow.send(engine, from_task(101), &reply)[30..34], PEER.octets());
    flow.send_request(engine, TCP_ACK);
    flow.send_reply(engine, TCP_ACK);
}

/// A client makes three connections from the same source port:
///
/// 1. The first enters at this node, and is closed.
/// 2. The second enters at node 2 and reaches the same backend. It takes over the first one's map
///    entry for replies.
/// 3. The third enters at this node again, and replaces the closed flow. That must not delete the
///    reply entry, which the second connection still needs.
fn a_new_flow_keeps_a_reply_entry_that_another_flow_took_over(engine: &Engine) {
    let flow = local_flow("203.0.113.3:4000".parse().unwrap());
    flow.send_request(engine, TCP_SYN);
    flow.send_reply(engine, TCP_SYN | TCP_ACK);
    flow.send_request(engine, TCP_ACK);
    flow.send_request(engine, TCP_FIN | TCP_ACK);
    flow.send_reply(engine, TCP_FIN | TCP_ACK);
    forward_from_peer(engine, &flow, SocketAddrV4::new(PEER, PUBLISHED.port()), TCP_SYN);
    Flow { entrance: Entrance::Ipvs(111), backend: 111, ..flow }.send_request(engine, TCP_SYN);
    let ends = (SocketAddrV4::new(address(101), 80), flow.client);
    let reply = frame(mac(ENDPOINT, 0), mac(ENDPOINT, 101), ends, Some(TCP_SYN | TCP_ACK), &[]);
    assert_eq!(flow.send(engine, from_task(101), &reply)[30..34], PEER.octets());
}

/// A client connects from one source port to 8,000 node addresses, and all flows reach the same
/// backend. To keep them apart there, each flow gets its own translated source port. Each flow is
/// reset at once and must release that port, or later flows would find no free one.
fn flows_that_were_reset_give_up_their_ports(engine: &Engine) {
    let flow = local_flow("203.0.113.2:4000".parse().unwrap());
    for host in 0..if in_vm() { 0 } else { 8000 } {
        let called = SocketAddrV4::new(Ipv4Addr::from_bits(0xc612_0000 + host), PUBLISHED.port());
        forward_from_peer(engine, &flow, called, TCP_SYN);
        forward_from_peer(engine, &flow, called, TCP_RST);
    }
}

/// Short connections, 200 at a time, fill the table of unestablished flows (`FLOWS_NEW`) twice
/// over. No open connection may lose the entry that its replies need.
fn a_full_lru_keeps_flows_that_wait_for_an_answer(engine: &Engine) {
    let flow = |at| local_flow(SocketAddrV4::new(Ipv4Addr::from_bits(0xc613_0000 + at), 4000));
    for at in 0..if in_vm() { 0 } else { LRU } {
        flow(at).send_request(engine, TCP_SYN);
        flow(at).send_reply(engine, TCP_SYN | TCP_ACK);
        flow(at).send_request(engine, TCP_ACK);
        if let Some(earlier) = at.checked_sub(200) {
            let flow = flow(earlier);
            flow.send_request(engine, TCP_FIN | TCP_ACK);
            flow.send_reply(engine, TCP_FIN | TCP_ACK);
            flow.send_request(engine, TCP_ACK);
        }
    }
}

/// How a flow reaches the balancer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Entrance {
    Vip,
    Published,
    /// Through IPVS, which chooses this backend.
    Ipvs(u8),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Requested,
    Answered,
    Established,
}

#[derive(Debug, Clone, Copy)]
struct Flow {
    entrance: Entrance,
    tcp: bool,
    client: SocketAddrV4,
    /// The backend's endpoint.
    backend: u8,
    stage: Stage,
}

/// The model, and the random generator that drives it.
#[derive(Default)]
struct Run {
    random: u64,
    algorithm: Algorithm,
    /// The tasks that get new flows, each with its weight.
    active: BTreeMap<u8, u16>,
    flows: Vec<Flow>,
    /// Ended flows, whose ports can be reused.
    ended: Vec<Flow>,
    /// The round-robin counters of the VIP and of the published port.
    turns: [usize; 2],
    totals: BTreeMap<u8, u64>,
    /// The connections of each backend, and those that it accepted, refused and reset.
    outcomes: BTreeMap<u64, [u64; 4]>,
    last_port: u16,
    /// When each client sent its first packet.
    opened: BTreeMap<SocketAddrV4, Instant>,
}

impl Run {
    /// Returns a random number below `end`, using xorshift64*.
    fn below(&mut self, end: usize) -> usize {
        self.random ^= self.random >> 12;
        self.random ^= self.random << 25;
        self.random ^= self.random >> 27;
        (self.random.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 32) as usize % end
    }

    fn change(&mut self, algorithm: Algorithm) {
        self.algorithm = algorithm;
        self.active.clear();
        while self.active.len() < 2 {
            for task in TASKS {
                if self.below(4) > 0 {
                    let weight = 1 + self.below(5) as u16;
                    self.active.insert(task, weight);
                }
            }
        }
    }

    fn records(&self, base: &RecordSet) -> Arc<RecordSet> {
        let mut set = RecordSet { endpoints: BTreeMap::new(), ..base.clone() };
        let weight = |(task, weight): (&u8, &u16)| (format!("web.{task}"), weight_of(*weight));
        let weights = Weights { others: None, named: self.active.iter().map(weight).collect() };
        let mut service = base.services[&(OVERLAY, WEB)].clone();
        service.balancing = Balancing {
            algorithm: self.algorithm,
            weights,
            eject: Some(Duration::ZERO),
            ..Balancing::default()
        };
        let port = |protocol| PortSpec { protocol, target: 80, published: PUBLISHED.port() };
        let ports = vec![port(Protocol::Tcp), port(Protocol::Udp)];
        let published = ServiceRecord { network: INGRESS, vip: None, ports, ..service.clone() };
        set.insert(Record::Service(service));
        set.insert(Record::Service(published));
        for task in TASKS {
            for (network, id) in [(OVERLAY, task), (INGRESS, task + 100)] {
                let active = self.active.contains_key(&task);
                set.insert(Record::Endpoint(EndpointRecord {
                    id: endpoint(id.into()),
                    network,
                    node: node(if task == CLIENT { 1 } else { 2 }),
                    address: address(id).into(),
                    address6: None,
                    bindings: Default::default(),
                    task: TaskId::from_bits(task.into()),
                    task_name: format!("web.{task}.id"),
                    service: WEB,
                    state: if active { EndpointState::Ready } else { EndpointState::Draining },
                    host_ports: Vec::new(),
                    aliases: Vec::new(),
                    hostname: None,
                    dotted_hostname: None,
                    last_resort: false,
                }));
            }
        }
        Arc::new(set)
    }

    fn count_outcome(&mut self, flow: &Flow, which: usize) {
        if flow.tcp && !matches!(flow.entrance, Entrance::Ipvs(_)) {
            self.outcomes.entry(flow.backend.into()).or_default()[which] += 1;
        }
    }

    /// Runs one random event.
    fn step(&mut self, engine: &Engine) {
        if self.flows.is_empty() || self.below(4) == 0 {
            return self.begin(engine);
        }
        let at = self.below(self.flows.len());
        let mut flow = self.flows[at];
        if let Entrance::Ipvs(_) = flow.entrance {
            // Simulate IPVS forgetting the flow and choosing any backend. The flow must keep its
            // original backend.
            flow.entrance = Entrance::Ipvs(100 + TASKS[self.below(TASKS.len())]);
        }
        match (flow.stage, self.below(4)) {
            // A later SYN counts as a retransmission, which goes to another backend.
            (Stage::Requested, 0) if self.opened[&flow.client].elapsed() < DUPLICATES_WITHIN => {
                flow.send_request(engine, TCP_SYN)
            }
            (Stage::Requested, 1) if flow.tcp => {
                self.count_outcome(&flow, 2);
                (0..2).for_each(|_| flow.send_reply(engine, TCP_RST | TCP_ACK));
                self.ended.push(self.flows.swap_remove(at));
            }
            (Stage::Requested, _) => {
                self.count_outcome(&flow, 1);
                flow.send_reply(engine, TCP_SYN | TCP_ACK);
                self.flows[at].stage = Stage::Answered;
            }
            (Stage::Established, end @ (0 | 1)) if flow.tcp => {
                match (end, self.below(3)) {
                    (0, 0) => flow.send_request(engine, TCP_RST),
                    (0, _) => {
                        self.count_outcome(&flow, 3);
                        flow.send_reply(engine, TCP_RST);
                    }
                    (_, 0) => {
                        flow.send_request(engine, TCP_FIN | TCP_ACK);
                        flow.send_reply(engine, TCP_FIN | TCP_ACK);
                        flow.send_request(engine, TCP_ACK);
                    }
                    (_, 1) => {
                        flow.send_reply(engine, TCP_FIN | TCP_ACK);
                        flow.send_request(engine, TCP_FIN | TCP_ACK);
                    }
                    _ => {
                        // Only the backend's FIN arrives, as if the client's were lost. The client
                        // then reuses its port, and that SYN must end the old flow.
                        flow.send_reply(engine, TCP_FIN | TCP_ACK);
                        let earlier = self.flows.swap_remove(at);
                        return self.begin_after(engine, earlier);
                    }
                }
                self.ended.push(self.flows.swap_remove(at));
            }
            _ => {
                flow.send_request(engine, TCP_ACK);
                self.flows[at].stage = Stage::Established;
            }
        }
    }

    fn begin(&mut self, engine: &Engine) {
        if self.below(2) == 0
            && let Some(earlier) = self.ended.pop()
        {
            return self.begin_after(engine, earlier);
        }
        self.last_port += 1;
        let chosen = 100 + TASKS[self.below(TASKS.len())];
        let entrance = [Entrance::Vip, Entrance::Published, Entrance::Ipvs(chosen)][self.below(3)];
        let from = match entrance {
            Entrance::Vip => address(CLIENT),
            _ => Ipv4Addr::new(198, 51, 100, self.below(20) as u8),
        };
        let client = SocketAddrV4::new(from, 10_000 + self.last_port);
        let tcp = self.below(5) > 0;
        self.open_flow(engine, Flow { entrance, tcp, client, backend: 0, stage: Stage::Requested });
    }

    /// Starts a flow that reuses an earlier flow's client port. If it gets another backend, packets
    /// from the earlier backend must no longer be translated.
    fn begin_after(&mut self, engine: &Engine, earlier: Flow) {
        let backend = self.open_flow(engine, Flow { stage: Stage::Requested, ..earlier });
        if earlier.entrance == Entrance::Vip && earlier.backend != backend && !earlier.is_local() {
            earlier.send_untranslated_reply(engine, TCP_ACK);
        }
    }

    /// Sends a flow's first packet, and returns its backend.
    fn open_flow(&mut self, engine: &Engine, mut flow: Flow) -> u8 {
        flow.backend = if let Entrance::Ipvs(id) = flow.entrance { id } else { self.choose(&flow) };
        self.opened.insert(flow.client, Instant::now());
        flow.send_request(engine, TCP_SYN);
        self.count_outcome(&flow, 0);
        *self.totals.entry(flow.backend).or_default() += 1;
        self.flows.push(flow);
        flow.backend
    }

    /// The reference implementation of each algorithm.
    fn choose(&mut self, flow: &Flow) -> u8 {
        let side = usize::from(flow.entrance != Entrance::Vip);
        let backends = self.active.iter().map(|(task, weight)| (task + 100 * side as u8, *weight));
        let backends: Vec<(u8, u16)> = backends.collect();
        let by_hash = |hash| {
            let weighted = |(id, weight): &(u8, u16)| (endpoint((*id).into()), weight_of(*weight));
            let weighted: Vec<_> = backends.iter().map(weighted).collect();
            let steady = self.algorithm == Algorithm::SourceHash;
            let table = if steady { maglev::steady_table } else { maglev::table };
            let table = table(&weighted, WEB.bits() as u64);
            table[hash::slot(hash, table.len() as u32) as usize].get() as u8
        };
        let turn = self.turns[side];
        let chosen = match self.algorithm {
            Algorithm::Maglev => return by_hash(hash::flow(&flow.tuple())),
            Algorithm::SourceHash => return by_hash(source_hash(flow.tuple().src)),
            Algorithm::RoundRobin => backends[turn % backends.len()].0,
            Algorithm::Weighted => {
                // A backend gets `weight` turns per cycle, evenly spaced: turn `n` is due at the
                // fraction (n + 1/2) / weight of the cycle. Sorting all turns by that fraction
                // gives the order.
                let due = |(id, weight): &(u8, u16)| {
                    let (id, weight) = (*id, *weight);
                    (0..weight).map(move |n| ((2 * n + 1) * 60 / weight, id))
                };
                let mut round: Vec<(u16, u8)> = backends.iter().flat_map(due).collect();
                round.sort_unstable();
                round[turn % round.len()].1
            }
            Algorithm::LeastConnections => {
                let from_turn = backends.iter().cycle().skip(turn % backends.len());
                let load = |(id, weight): &&(u8, u16)| self.open(*id) * 60 / u64::from(*weight);
                from_turn.take(backends.len()).min_by_key(load).unwrap().0
            }
        };
        self.turns[side] += 1;
        chosen
    }

    fn open(&self, backend: u8) -> u64 {
        let open = |flow: &&Flow| flow.backend == backend && flow.stage == Stage::Established;
        self.flows.iter().filter(open).count() as u64
    }

    fn compare_loads(&self, engine: &Engine) {
        let loads = engine.loads(WEB);
        assert_eq!(loads.len(), 2 * TASKS.len());
        for load in loads {
            let id = load.endpoint.get() as u8;
            let total = self.totals.get(&id).copied().unwrap_or(0);
            assert_eq!((load.flows, load.total), (self.open(id), total), "of endpoint {id}");
        }
    }
}

impl Flow {
    fn called(&self) -> SocketAddrV4 {
        if self.entrance == Entrance::Vip { VIP } else { PUBLISHED }
    }

    fn tuple(&self) -> Tuple {
        Tuple {
            src: self.client.ip().to_bits().to_be(),
            dst: self.called().ip().to_bits().to_be(),
            sport_be: self.client.port().to_be(),
            dport_be: self.called().port().to_be(),
            protocol: if self.tcp { 6 } else { 17 },
        }
    }

    fn is_local(&self) -> bool {
        self.backend % 100 == CLIENT
    }

    /// Sends a packet from the client, and checks that it goes to the flow's backend.
    fn send_request(&self, engine: &Engine, flags: u8) {
        self.send_request_with(engine, flags, &[]);
    }

    fn send_request_with(&self, engine: &Engine, flags: u8, data: &[u8]) {
        let (hook, to, from) = match self.entrance {
            Entrance::Vip => (from_task(CLIENT), mac(ENDPOINT, 0), mac(ENDPOINT, CLIENT)),
            Entrance::Published => ((Hook::FromUplink, "up0".into()), UPLINK, mac(ENDPOINT, 99)),
            Entrance::Ipvs(id) => {
                ((Hook::FromIpvs, "lb0".into()), mac(MESH_FORWARD, id), mac(MESH_RETURN, 0))
            }
        };
        let mut frame =
            frame(to, from, (self.client, self.called()), self.tcp.then_some(flags), data);
        // Ethernet pads short frames, and the padding must not be taken for data.
        frame.resize(frame.len().max(60), 0);
        let out = self.send(engine, hook, &frame);
        let inner = if self.is_local() { &out[..] } else { &out[50..] };
        assert_eq!(inner[5], self.backend, "the backend of {self:?}");
        // A packet for a published port reaches a remote backend's node untranslated, and that node
        // does the DNAT.
        let late = self.entrance != Entrance::Vip && !self.is_local();
        assert_eq!(inner[30..34], if late { NODE } else { address(self.backend) }.octets());
        let seen = if self.backend == CLIENT { VIP } else { self.client };
        assert_eq!(inner[26..30], seen.ip().octets(), "the client of {self:?}");
    }

    /// Sends a reply from the backend, and checks that its source is rewritten to the VIP or
    /// published address that the client connected to.
    fn send_reply(&self, engine: &Engine, flags: u8) {
        self.send_reply_with(engine, flags, &[]);
    }

    fn send_reply_with(&self, engine: &Engine, flags: u8, data: &[u8]) {
        let own = SocketAddrV4::new(address(self.backend), 80);
        let frame = |to, from, ends| frame(to, from, ends, self.tcp.then_some(flags), data);
        let (gateway, backend) = (mac(ENDPOINT, 0), mac(ENDPOINT, self.backend));
        let (hook, sent) = match (self.entrance, self.is_local()) {
            (Entrance::Vip, true) => {
                let to = SocketAddrV4::new(*VIP.ip(), self.client.port());
                (from_task(CLIENT), frame(gateway, backend, (own, to)))
            }
            (_, true) => (from_task(self.backend), frame(gateway, backend, (own, self.client))),
            (Entrance::Vip, false) => {
                tunnelled(5000, &frame(mac(ENDPOINT, CLIENT), backend, (own, self.client)))
            }
            (_, false) => {
                let (to, from) = (mac(MESH_RETURN, 1), mac(MESH_FORWARD, self.backend));
                tunnelled(4096, &frame(to, from, (PUBLISHED, self.client)))
            }
        };
        let out = self.send(engine, hook, &sent);
        assert_eq!(out[26..30], self.called().ip().octets(), "the answer of {self:?}");
        assert_eq!(out[34..36], self.called().port().to_be_bytes(), "the answer of {self:?}");
    }

    /// Sends a packet from a VIP's remote backend, and checks that its source is not translated.
    fn send_untranslated_reply(&self, engine: &Engine, flags: u8) {
        let ends = (SocketAddrV4::new(address(self.backend), 80), self.client);
        let (to, from) = (mac(ENDPOINT, CLIENT), mac(ENDPOINT, self.backend));
        let (hook, sent) = tunnelled(5000, &frame(to, from, ends, Some(flags), &[]));
        assert_eq!(self.send(engine, hook, &sent)[26..30], ends.0.ip().octets(), "after {self:?}");
    }

    fn send(&self, engine: &Engine, (hook, link): (Hook, String), frame: &[u8]) -> Vec<u8> {
        let link = if_nametoindex(link.as_str()).unwrap();
        let (action, out) = engine.test_rewrite(hook, link, frame).unwrap();
        assert_eq!(action, REDIRECT, "{self:?} at {hook:?}: {:?}", engine.counters());
        out
    }
}

fn weight_of(weight: u16) -> Weight {
    weight.try_into().unwrap()
}

fn address(id: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, if id > 100 { 255 } else { 0 }, 0, id)
}

fn mac(kind: u8, id: u8) -> [u8; 6] {
    [kind, 0, 0, 0, 0, id]
}

fn from_task(id: u8) -> (Hook, String) {
    (Hook::FromTask(endpoint(id.into())), host_name(endpoint(id.into())))
}

/// Encapsulates a frame as node 2 would.
fn tunnelled(vni: u32, inner: &[u8]) -> ((Hook, String), Vec<u8>) {
    let vxlan = [&[8, 0, 0, 0], &(vni << 8).to_be_bytes()[..], inner].concat();
    let ends = (SocketAddrV4::new(PEER, 50_000), SocketAddrV4::new(NODE, 4789));
    ((Hook::FromUplink, "up0".into()), frame(UPLINK, mac(ENDPOINT, 99), ends, None, &vxlan))
}

/// Builds a TCP segment with `flags`, or a UDP datagram if that is `None`. It has no checksums,
/// because the BPF programs do not verify them.
fn frame(
    to: [u8; 6],
    from: [u8; 6],
    (src, dst): (SocketAddrV4, SocketAddrV4),
    flags: Option<u8>,
    payload: &[u8],
) -> Vec<u8> {
    let mut l4 = [src.port(), dst.port()].map(u16::to_be_bytes).concat();
    match flags {
        Some(flags) => l4.extend([0, 0, 0, 1, 0, 0, 0, 1, 0x50, flags, 1, 0, 0, 0, 0, 0]),
        None => l4.extend([(8 + payload.len() as u16).to_be_bytes(), [0, 0]].concat()),
    }
    l4.extend(payload);
    let [high, low] = (20 + l4.len() as u16).to_be_bytes();
    let protocol = if flags.is_some() { 6 } else { 17 };
    let ip = [8, 0, 0x45, 0, high, low, 0, 0, 0x40, 0, 64, protocol, 0, 0];
    [&to[..], &from, &ip, &src.ip().octets(), &dst.ip().octets(), &l4].concat()
}
