//! Tests that malicious tasks and servers harm neither the resolver nor its other clients. Needs
//! root and `ip`. Each test has its own namespaces.

#![allow(clippy::unwrap_used, reason = "a failed step should fail the test")]

use std::{
    collections::{BTreeMap, HashSet},
    fs::File,
    io::{Read, Write},
    net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    path::{Path, PathBuf},
    process::Command,
    sync::{Arc, Mutex},
    thread,
    time::{Duration, Instant},
};

use hickory_proto::{
    op::{Edns, Message, Metadata, Query, ResponseCode},
    rr::{
        Name, RData, Record, RecordType,
        rdata::{A, SOA},
    },
};
use mesh_dns::{
    control::{Request, Status, read_frame, write_frame},
    server::{RunConfig, serve},
    snapshot::{Policy, Snapshot, TaskView},
};
use mesh_net_types::{
    EndpointId, NetworkId, NodeNumber, Revision, ServiceId, TaskId, Vni,
    record::{EndpointRecord, EndpointState, NetworkRecord, ServiceRecord},
    spec::EndpointMode,
    traffic::Identity,
};
use nix::{
    sched::{CloneFlags, setns},
    sys::{
        resource::{Resource, UsageWho, getrlimit, getrusage, setrlimit},
        socket::{setsockopt, sockopt::Linger},
        time::{TimeVal, TimeValLike as _},
    },
};
use tokio::net::UnixStream;

const TIMEOUT: Duration = Duration::from_secs(10);
const RESOLVER: &str = "127.0.0.11:10053";
/// The upstream DNS server to which the resolver forwards external names. It runs in the first
/// task's namespace, as the resolver does.
const UPSTREAM: &str = "198.51.100.53:53";

fn ip(args: &str) {
    let output = Command::new("ip").args(args.split_whitespace()).output().unwrap();
    assert!(output.status.success(), "ip {args}: {}", String::from_utf8_lossy(&output.stderr));
}

/// The tasks' network namespaces, and a resolver that serves them. The resolver itself runs in the
/// first task's namespace.
struct Fixture {
    names: Vec<String>,
    dir: PathBuf,
    control: Option<UnixStream>,
    resolver: Option<thread::JoinHandle<()>>,
}

impl Drop for Fixture {
    fn drop(&mut self) {
        for name in &self.names {
            let _ = Command::new("ip").args(["netns", "del", name]).output();
        }
        let _ = std::fs::remove_dir_all(&self.dir);
    }
}

impl Fixture {
    async fn create(test: &str, tasks: usize, change: impl Fn(&mut Snapshot)) -> Self {
        let names: Vec<_> = (0..tasks).map(|n| format!("h5-{test}{n}")).collect();
        let dir = std::env::temp_dir().join(format!("h5-{test}-{}", std::process::id()));
        let mut fixture = Self { names, dir, control: None, resolver: None };
        std::fs::create_dir_all(&fixture.dir).unwrap();
        for name in &fixture.names {
            let _ = Command::new("ip").args(["netns", "del", name]).output();
            ip(&format!("netns add {name}"));
            ip(&format!("-n {name} link set lo up"));
            ip(&format!("-n {name} addr add 198.51.100.53/32 dev lo"));
        }
        let config = RunConfig {
            control_socket: fixture.dir.join("control.sock"),
            state_file: fixture.dir.join("last.json"),
        };
        let socket = config.control_socket.clone();
        let node = fixture.names[0].clone();
        fixture.resolver = Some(thread::spawn(move || {
            enter(&node);
            let runtime =
                tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(serve(&config)).unwrap();
        }));
        let end = Instant::now() + TIMEOUT;
        let mut control = loop {
            match UnixStream::connect(&socket).await {
                Ok(stream) => break stream,
                Err(error) if Instant::now() > end => panic!("{error}"),
                Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
            }
        };
        let mut snapshot = snapshot(&fixture.names);
        change(&mut snapshot);
        write_frame(&mut control, &Request::Snapshot(Box::new(snapshot))).await.unwrap();
        loop {
            let status: Status = read_frame(&mut control).await.unwrap().unwrap();
            if status.tasks.len() == tasks && status.tasks.values().all(Option::is_none) {
                break;
            }
        }
        fixture.control = Some(control);
        fixture
    }

    /// Runs `work` in a task's namespace.
    fn inside<T: Send + 'static>(
        &self,
        task: usize,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        let name = self.names[task].clone();
        thread::spawn(move || {
            enter(&name);
            work()
        })
        .join()
        .unwrap()
    }

    async fn end(mut self) {
        let mut control = self.control.take().unwrap();
        write_frame(&mut control, &Request::Shutdown).await.unwrap();
        self.resolver.take().unwrap().join().unwrap();
    }
}

fn enter(name: &str) {
    setns(File::open(Path::new("/run/netns").join(name)).unwrap(), CloneFlags::CLONE_NEWNET)
        .unwrap();
}

/// Builds a snapshot with the service `web`, which has a VIP, and `many`, which has 200 tasks.
fn snapshot(names: &[String]) -> Snapshot {
    let network = NetworkId::from_bits(1);
    let service = |id, name: &str, vip: Option<&str>| ServiceRecord {
        network,
        id: ServiceId::from_bits(id),
        name: name.to_owned(),
        aliases: Vec::new(),
        mode: if vip.is_some() { EndpointMode::Vip } else { EndpointMode::Dnsrr },
        vip: vip.map(|vip| vip.parse().unwrap()),
        vip6: None,
        bindings: Default::default(),
        ports: Vec::new(),
        idle: false,
        balancing: Default::default(),
        stack: None,
        private_aliases: None,
    };
    let endpoint = |n: u8| EndpointRecord {
        id: EndpointId::new(n.into()).unwrap(),
        network,
        node: NodeNumber::MIN,
        address: [10, 0, 1, n].into(),
        address6: None,
        bindings: Default::default(),
        task: TaskId::from_bits(n.into()),
        task_name: format!("many.{n}.{}", TaskId::from_bits(n.into())),
        service: ServiceId::from_bits(2),
        state: EndpointState::Ready,
        host_ports: Vec::new(),
        aliases: Vec::new(),
        hostname: None,
        dotted_hostname: None,
        last_resort: false,
    };
    Snapshot {
        revision: Revision::MIN,
        networks: vec![NetworkRecord {
            id: network,
            name: "app".to_owned(),
            vni: Vni::MIN,
            subnet: "10.0.0.0/16".parse().unwrap(),
            gateway: "10.0.0.1".parse().unwrap(),
            more_subnets: Vec::new(),
            publish_ipv6: false,
            floating: Default::default(),
            routed: Default::default(),
            dns_names: Default::default(),
            egress: Default::default(),
            routes: Default::default(),
            multicast: None,
            mtu: None,
            internal: false,
            ingress: false,
            encrypted: false,
            rotated: None,
            local: None,
        }],
        services: vec![service(1, "web", Some("10.0.0.2")), service(2, "many", None)],
        endpoints: (1..=200).map(endpoint).collect(),
        tasks: names
            .iter()
            .zip(100..)
            .map(|(name, id)| TaskView {
                task: TaskId::from_bits(id),
                netns: Path::new("/run/netns").join(name),
                networks: vec![network],
                forward: true,
                servers: Vec::new(),
                search: Vec::new(),
                workload: Default::default(),
                links: Vec::new(),
            })
            .collect(),
        all_services: Vec::new(),
        sctp_ports: Vec::new(),
        forward_domains: Vec::new(),
        gateway_range: None,
        name_rules: Default::default(),
        upstreams: vec![UPSTREAM.parse().unwrap()],
        policy: Policy::default(),
    }
}

fn query(name: &str, kind: RecordType, id: u16) -> Vec<u8> {
    let mut message = Message::query();
    message.metadata.id = id;
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
    message.to_vec().unwrap()
}

fn client() -> UdpSocket {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.connect(RESOLVER).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket
}

/// Sends a query over a new TCP connection and returns the reply.
fn ask_over_tcp(query: &[u8]) -> Message {
    let mut stream = TcpStream::connect(RESOLVER).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.write_all(&u16::try_from(query.len()).unwrap().to_be_bytes()).unwrap();
    stream.write_all(query).unwrap();
    let mut length = [0; 2];
    stream.read_exact(&mut length).unwrap();
    let mut reply = vec![0; u16::from_be_bytes(length).into()];
    stream.read_exact(&mut reply).unwrap();
    Message::from_vec(&reply).unwrap()
}

/// Sends a query, and asserts that the next datagram is the reply to it.
fn ask(socket: &UdpSocket, query: &[u8]) -> Message {
    socket.send(query).unwrap();
    let mut buffer = [0; 65_535];
    let length = socket.recv(&mut buffer).unwrap();
    assert_eq!(buffer[..2], query[..2]);
    Message::from_vec(&buffer[..length]).unwrap()
}

fn address_of(reply: &Message) -> Option<String> {
    reply.answers.first().map(|record| record.data.to_string())
}

fn assert_served(socket: &UdpSocket) {
    let reply = ask(socket, &query("web.", RecordType::A, 9));
    assert_eq!(address_of(&reply).as_deref(), Some("10.0.0.2"));
}

/// A malformed query gets an error, a datagram that is not a query gets no reply, and the next
/// valid query is answered. Aborted TCP connections are closed, and idle connections are evicted.
#[tokio::test]
async fn broken_queries_harm_nobody() {
    let fixture = Fixture::create("broken", 1, |_| {}).await;
    fixture.inside(0, || {
        let socket = client();
        let header = |counts: [u8; 8], flags: u8| {
            let mut bytes = vec![0, 7, flags, 0];
            bytes.extend(counts);
            bytes
        };
        let one = [0, 1, 0, 0, 0, 0, 0, 0];
        let with_header = |rest: &[u8]| [&header(one, 1)[..], rest].concat();
        let mut too_long = Vec::new();
        for _ in 0..5 {
            too_long.push(63);
            too_long.extend([b'a'; 63]);
        }
        let to_itself = with_header(&[0xc0, 12, 0, 1, 0, 1]);
        let to_each_other = with_header(&[0xc0, 14, 0xc0, 12, 0, 1, 0, 1]);
        let beyond = with_header(&[0xc0, 200, 0, 1, 0, 1]);
        let long_name = with_header(&[&too_long[..], &[0, 0, 1, 0, 1]].concat());
        let unended = with_header(b"\x03web");
        let two = [&header([0, 2, 0, 0, 0, 0, 0, 0], 1)[..], b"\x03web\0\0\x01\0\x01"].concat();
        let none = header([0; 8], 1);
        let counts =
            [&header([0, 1, 255, 255, 255, 255, 255, 255], 1)[..], b"\x03web\0\0\x01\0\x01"];
        let long = with_header(&[&b"\x03web\0\0\x01\0\x01"[..], &[0; 9000]].concat());
        let update = [&header(one, 0x28)[..], b"\x03web\0\0\x06\0\x01"].concat();
        let chaos = with_header(b"\x07version\x04bind\0\0\x10\0\x03");
        for (bad, code) in [
            (to_itself, ResponseCode::FormErr),
            (to_each_other, ResponseCode::FormErr),
            (beyond, ResponseCode::FormErr),
            (long_name, ResponseCode::FormErr),
            (unended, ResponseCode::FormErr),
            (two, ResponseCode::FormErr),
            (none, ResponseCode::FormErr),
            (counts.concat(), ResponseCode::FormErr),
            (long, ResponseCode::FormErr),
            (update, ResponseCode::NotImp),
            (chaos, ResponseCode::Refused),
        ] {
            let reply = ask(&socket, &bad);
            assert_eq!(reply.metadata.response_code, code, "{bad:?}");
            assert_served(&socket);
        }
        // A DNS response must get no reply, and neither must a datagram that is shorter than a
        // header.
        let mut response = query("web.", RecordType::A, 1);
        response[2] |= 0x80;
        for silent in [&response[..], &[], &[1; 11], &query("web.", RecordType::A, 1)[..11]] {
            socket.send(silent).unwrap();
        }
        assert_served(&socket);

        // A UDP reply must stay within 1,232 bytes even if the client advertises 65,535, so that
        // the resolver cannot amplify a flood.
        let mut greedy = Message::from_vec(&query("many.", RecordType::ANY, 3)).unwrap();
        let mut edns = Edns::new();
        edns.set_max_payload(65_535);
        greedy.edns = Some(edns);
        socket.send(&greedy.to_vec().unwrap()).unwrap();
        let mut buffer = [0; 65_535];
        let length = socket.recv(&mut buffer).unwrap();
        assert!(length <= 1232, "{length} bytes");
        assert!(Message::from_vec(&buffer[..length]).unwrap().metadata.truncation);

        // Abort TCP connections in the middle of the length prefix or of the message. Then open
        // 1,000 idle connections. A new TCP query must still be answered.
        for half in [&[0][..], &[0, 40, 1, 2, 3]] {
            for _ in 0..100 {
                let mut stream = TcpStream::connect(RESOLVER).unwrap();
                stream.write_all(half).unwrap();
                // Close with RST instead of FIN.
                setsockopt(&stream, Linger, &libc::linger { l_onoff: 1, l_linger: 0 }).unwrap();
            }
        }
        let idle: Vec<_> = (0..1000).filter_map(|_| TcpStream::connect(RESOLVER).ok()).collect();
        assert!(idle.len() > 100);
        assert_eq!(ask_over_tcp(&query("many.", RecordType::A, 4)).answers.len(), 200);

        // The idle connections must not keep the resolver busy. Measure up to ten times, because it
        // may still be accepting them at first.
        let is_idle = |_| {
            let before = cpu();
            thread::sleep(Duration::from_millis(300));
            cpu() - before < Duration::from_millis(100)
        };
        assert!((0..10).any(is_idle), "idle connections take CPU");
        drop(idle);
        assert_served(&socket);
    });
    fixture.end().await;
}

fn cpu() -> Duration {
    let usage = getrusage(UsageWho::RUSAGE_SELF).unwrap();
    let micros = |time: TimeVal| Duration::from_micros(time.num_microseconds().cast_unsigned());
    micros(usage.user_time()) + micros(usage.system_time())
}

/// The name, id and source port of each query that a server received.
type QueryLog = Arc<Mutex<Vec<(String, u16, u16)>>>;

/// Starts an upstream server that sends forged replies before each real reply. The forgeries have a
/// wrong id, question or source port. The real reply is NXDOMAIN for `no.test.`, and is truncated
/// over UDP for `cut.test.`.
fn start_server(netns: &str, address: &'static str, right: [u8; 4]) -> QueryLog {
    let queries = QueryLog::default();
    let (log, netns) = (Arc::clone(&queries), netns.to_owned());
    let (bound, ready) = std::sync::mpsc::channel();
    thread::spawn(move || {
        enter(&netns);
        let server = UdpSocket::bind(address).unwrap();
        let forger = UdpSocket::bind((address.parse::<SocketAddr>().unwrap().ip(), 0)).unwrap();
        let tcp = TcpListener::bind(address).unwrap();
        bound.send(()).unwrap();
        thread::spawn(move || {
            for mut stream in tcp.incoming().flatten() {
                let mut length = [0; 2];
                stream.read_exact(&mut length).unwrap();
                let mut query = vec![0; u16::from_be_bytes(length).into()];
                stream.read_exact(&mut query).unwrap();
                let reply = build_reply(&query, right, |_| {});
                stream.write_all(&u16::try_from(reply.len()).unwrap().to_be_bytes()).unwrap();
                stream.write_all(&reply).unwrap();
            }
        });
        let mut buffer = [0; 4096];
        while let Ok((length, from)) = server.recv_from(&mut buffer) {
            let query = &buffer[..length];
            let message = Message::from_vec(query).unwrap();
            let name = message.queries[0].name.to_ascii().to_lowercase();
            log.lock().unwrap().push((name.clone(), message.metadata.id, from.port()));
            let forged_address = [192, 0, 2, 66];
            let forged = [
                build_reply(query, forged_address, |m| m.metadata.id ^= 1),
                build_reply(query, forged_address, |m| {
                    m.queries[0].name = Name::from_ascii("else.test.").unwrap()
                }),
                build_reply(query, forged_address, |m| m.queries.clear()),
                vec![0; 12],
                query.to_vec(),
            ];
            for forged in forged {
                server.send_to(&forged, from).unwrap();
            }
            // This reply matches the query, but comes from the wrong port.
            let _ = forger.send_to(&build_reply(query, forged_address, |_| {}), from);
            let reply = build_reply(query, right, |m| {
                if name == "no.test." {
                    m.answers.clear();
                    m.metadata.response_code = ResponseCode::NXDomain;
                    let zone = Name::from_ascii("test.").unwrap();
                    let soa = SOA::new(zone.clone(), zone.clone(), 1, 60, 60, 60, 60);
                    m.authorities.push(Record::from_rdata(zone, 60, RData::SOA(soa)));
                }
                if name == "cut.test." {
                    m.answers.clear();
                    m.metadata.truncation = true;
                }
            });
            server.send_to(&reply, from).unwrap();
        }
    });
    ready.recv().unwrap();
    queries
}

fn build_reply(query: &[u8], address: [u8; 4], change: impl Fn(&mut Message)) -> Vec<u8> {
    let query = Message::from_vec(query).unwrap();
    let mut reply = Message::response(query.metadata.id, query.metadata.op_code);
    reply.metadata = Metadata::response_from_request(&query.metadata);
    reply.queries = query.queries;
    let name = reply.queries[0].name.clone();
    reply.add_answer(Record::from_rdata(name, 60, RData::A(A(address.into()))));
    change(&mut reply);
    reply.to_vec().unwrap()
}

/// Forged replies are rejected, ids and ports are unpredictable, and replies are cached. Queries
/// for cluster names and private addresses are never forwarded.
#[tokio::test]
async fn forged_upstream_replies_are_rejected() {
    let fixture = Fixture::create("forged", 1, |_| {}).await;
    let queries = start_server(&fixture.names[0], UPSTREAM, [203, 0, 113, 9]);
    fixture.inside(0, || {
        let socket = client();
        for id in 0..64 {
            let reply = ask(&socket, &query(&format!("n{id}.test."), RecordType::A, id));
            assert_eq!(address_of(&reply).as_deref(), Some("203.0.113.9"));
        }
        for id in 100..103 {
            let reply = ask(&socket, &query("No.test.", RecordType::A, id));
            assert_eq!(reply.metadata.response_code, ResponseCode::NXDomain);
            assert_eq!(reply.queries[0].name.to_ascii(), "No.test.");
            assert_eq!(
                address_of(&ask(&socket, &query("n1.TEST.", RecordType::A, id))).unwrap(),
                "203.0.113.9"
            );
        }
        for (name, kind) in [
            ("secret.", RecordType::A),
            ("secret.app.", RecordType::AAAA),
            ("tasks.secret.", RecordType::A),
            ("_80._tcp.web.", RecordType::SRV),
            ("9.9.0.10.in-addr.arpa.", RecordType::PTR),
            ("1.1.254.169.in-addr.arpa.", RecordType::PTR),
            ("b._dns-sd._udp.0.0.0.10.in-addr.arpa.", RecordType::PTR),
        ] {
            let reply = ask(&socket, &query(name, kind, 200));
            assert_eq!(reply.metadata.response_code, ResponseCode::NXDomain, "{name}");
        }
    });
    let queries = queries.lock().unwrap().clone();
    let (ids, ports): (HashSet<u16>, HashSet<u16>) =
        queries.iter().map(|(_, id, port)| (*id, *port)).unzip();
    assert!(ids.len() > 60 && ports.len() > 50, "{} ids, {} ports", ids.len(), ports.len());
    let mut times: BTreeMap<String, usize> = BTreeMap::new();
    for (name, ..) in queries {
        *times.entry(name.to_lowercase()).or_default() += 1;
    }
    assert_eq!(times.len(), 65, "only external names are forwarded: {:?}", times.keys());
    assert!(times.values().all(|count| *count == 1), "asked again: {times:?}");
    fixture.end().await;
}

/// A task's own servers (`--dns`) are queried from its namespace, even if the task has no default
/// route. No other task gets their replies.
#[tokio::test]
async fn a_tasks_own_servers_are_asked_from_its_namespace() {
    let fixture = Fixture::create("own", 2, |snapshot| {
        let own: IpAddr = "198.51.100.53".parse().unwrap();
        snapshot.tasks[1].servers = vec![own];
        snapshot.tasks[1].forward = false;
    })
    .await;
    let nodes = start_server(&fixture.names[0], UPSTREAM, [203, 0, 113, 1]);
    let own = start_server(&fixture.names[1], UPSTREAM, [203, 0, 113, 2]);
    for (task, address) in [(1, "203.0.113.2"), (0, "203.0.113.1"), (1, "203.0.113.2")] {
        fixture.inside(task, move || {
            let socket = client();
            let reply = ask(&socket, &query("www.test.", RecordType::A, 5));
            assert_eq!(address_of(&reply).as_deref(), Some(address), "task {task}");
            assert_served(&socket);
            assert!(ask(&socket, &query("cut.test.", RecordType::A, 6)).metadata.truncation);
            let reply = ask_over_tcp(&query("cut.test.", RecordType::A, 7));
            assert_eq!(address_of(&reply).as_deref(), Some(address), "task {task}, TCP");
        });
    }
    for queries in [nodes, own] {
        assert!(queries.lock().unwrap().iter().any(|(name, ..)| name == "www.test."));
    }
    fixture.end().await;
}

/// A task that floods is rate-limited and its drops are counted. Another task is still answered.
#[tokio::test]
async fn a_flood_is_limited_and_counted() {
    let mut fixture =
        Fixture::create("flood", 2, |snapshot| snapshot.policy.rate_limit = 200).await;
    let answered = fixture.inside(0, || {
        let socket = client();
        let mut sent = 0_u32;
        let end = Instant::now() + Duration::from_millis(400);
        let mut buffer = [0; 512];
        let mut answered = 0;
        socket.set_nonblocking(true).unwrap();
        while Instant::now() < end {
            let _ = socket.send(&query("web.", RecordType::A, 1));
            sent += 1;
            while socket.recv(&mut buffer).is_ok() {
                answered += 1;
            }
        }
        assert!(sent > 2000, "too few queries for a flood: {sent}");
        answered
    });
    // The limit of 200 queries per second allows an initial burst of 200, and then 200 more per
    // second of the flood.
    assert!((1..=400).contains(&answered), "{answered} answers");
    fixture.inside(1, || assert_served(&client()));
    let mut control = fixture.control.take().unwrap();
    let counted = async {
        loop {
            let status: Status = read_frame(&mut control).await.unwrap().unwrap();
            if status.limited.get(&TaskId::from_bits(100)).is_some_and(|count| *count > 1000) {
                assert!(!status.limited.contains_key(&TaskId::from_bits(101)));
                assert!(status.counts.limited > 1000 && status.counts.fast > 0);
                return;
            }
        }
    };
    tokio::time::timeout(TIMEOUT, counted).await.expect("the flood is not counted");
    fixture.control = Some(control);
    fixture.end().await;
}

/// Five tasks of one service fill all forwarding slots with queries that no server answers.
#[tokio::test]
async fn a_service_with_a_silent_server_costs_a_neighbour_no_answer() {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard).unwrap();

    let greedy = Identity::from_bits(7);
    let mut fixture = Fixture::create("share", 6, |snapshot| {
        for view in &mut snapshot.tasks[1..] {
            view.servers = vec!["198.51.100.53".parse().unwrap()];
            view.workload = greedy;
        }
    })
    .await;
    start_server(&fixture.names[0], UPSTREAM, [203, 0, 113, 1]);

    let flood = || {
        let silent = UdpSocket::bind(UPSTREAM).unwrap();
        let socket = client();
        for id in 0..256 {
            socket.send(&query("www.test.", RecordType::A, id)).unwrap();
            if id % 64 == 63 {
                assert_served(&socket);
            }
        }
        silent
    };
    let _servers = Vec::from_iter((1..6).map(|task| fixture.inside(task, flood)));

    let reply = fixture.inside(0, || ask(&client(), &query("www.test.", RecordType::A, 5)));
    assert_eq!(address_of(&reply).as_deref(), Some("203.0.113.1"));

    let control = fixture.control.as_mut().unwrap();
    let named = async {
        loop {
            let status: Status = read_frame(control).await.unwrap().unwrap();
            if status.greedy.forwards.iter().eq([&greedy]) {
                return;
            }
        }
    };
    tokio::time::timeout(TIMEOUT, named).await.expect("the service is not named");
    fixture.end().await;
}
