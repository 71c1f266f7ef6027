//! Servers and clients inside network namespaces.
//!
//! A server sends its name and its client's address: `NAME ADDRESS:PORT`. Over TCP it then reads to
//! the end of the stream, and replies with the byte count (8 digits) followed by the same bytes.

use std::{
    fs,
    io::{self, Read, Write},
    net::{
        IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, SocketAddrV4, TcpListener, TcpStream,
        UdpSocket,
    },
    os::fd::{AsRawFd, OwnedFd},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU16, Ordering},
    },
    thread::JoinHandle,
    time::Duration,
};

use nix::sys::{
    socket::{
        AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, SockaddrIn, SockaddrStorage,
        bind, connect, sendto, setsockopt, socket,
        sockopt::{Mark, ReuseAddr, SendTimeout},
    },
    time::TimeVal,
};

use crate::{
    cluster::{CLIENT, INGRESS_VNI, OVERLAY_VNI, vtep},
    family::Family,
    host::{eventually, inside, timeout},
};

/// Sends a raw frame on a link of a namespace.
pub(crate) fn send_frame(netns: &str, link: &str, frame: &[u8]) {
    inside(netns, || send_frame_here(link, frame));
}

/// Like [`send_frame`], in the calling thread's namespace.
pub(crate) fn send_frame_here(link: &str, frame: &[u8]) {
    send_marked_frame(link, frame, 0);
}

/// Like [`send_frame_here`], with a packet mark.
pub(crate) fn send_marked_frame(link: &str, frame: &[u8], mark: u32) {
    let socket = socket(AddressFamily::Packet, SockType::Raw, SockFlag::SOCK_CLOEXEC, None);
    let socket = socket.unwrap();
    setsockopt(&socket, Mark, &mark).unwrap();
    send_by(&socket, link, frame);
}

/// Like [`send_frame_here`], but marks the frame for UDP checksum offload. `start` is the offset of
/// the UDP header in the frame.
#[allow(unsafe_code, reason = "nix lacks this socket option")]
pub(crate) fn send_unfinished_frame(link: &str, frame: &[u8], start: u16) {
    const PACKET_VNET_HDR: libc::c_int = 15;
    const NEEDS_CSUM: u8 = 1;
    let socket = socket(AddressFamily::Packet, SockType::Raw, SockFlag::SOCK_CLOEXEC, None);
    let (socket, on) = (socket.unwrap(), 1_i32);
    let (fd, value) = (socket.as_raw_fd(), (&raw const on).cast());
    // SAFETY: the value has four bytes, and outlives the call.
    let done = unsafe { libc::setsockopt(fd, libc::SOL_PACKET, PACKET_VNET_HDR, value, 4) };
    assert_eq!(done, 0, "{}", io::Error::last_os_error());
    // This is `struct virtio_net_hdr`.
    let header = [[NEEDS_CSUM, 0], [0; 2], [0; 2], start.to_ne_bytes(), 6_u16.to_ne_bytes()];
    send_by(&socket, link, &[header.as_flattened(), frame].concat());
}

#[allow(unsafe_code, reason = "nix cannot construct a `sockaddr_ll`")]
fn send_by(socket: &impl AsRawFd, link: &str, frame: &[u8]) {
    // SAFETY: all zeros is a valid `sockaddr_ll`.
    let mut to: libc::sockaddr_ll = unsafe { std::mem::zeroed() };
    to.sll_family = libc::AF_PACKET as u16;
    to.sll_ifindex = nix::net::if_::if_nametoindex(link).unwrap() as i32;
    to.sll_halen = 6;
    to.sll_addr[..6].copy_from_slice(&frame[..6]);
    // SAFETY: the frame and the address have the stated lengths and outlive the call.
    let sent = unsafe {
        libc::sendto(
            socket.as_raw_fd(),
            frame.as_ptr().cast(),
            frame.len(),
            0,
            (&raw const to).cast(),
            size_of_val(&to) as libc::socklen_t,
        )
    };
    assert_eq!(usize::try_from(sent), Ok(frame.len()), "{}", io::Error::last_os_error());
}

/// Sends raw IP packets to `to`, using the namespace's routing table.
pub(crate) fn send_packets(netns: &str, to: IpAddr, packets: &[Vec<u8>]) {
    let (domain, flags) = (Family::of(to).domain(), SockFlag::SOCK_CLOEXEC);
    let raw = inside(netns, || socket(domain, SockType::Raw, flags, SockProtocol::Raw).unwrap());
    let to = SockaddrStorage::from(SocketAddr::new(to, 0));
    for packet in packets {
        sendto(raw.as_raw_fd(), packet, &to, MsgFlags::empty()).unwrap();
    }
}

/// The next port for [`unique_port`]. It starts below the kernel's ephemeral range.
static NEXT_PORT: AtomicU16 = AtomicU16::new(16_000);

/// Returns a source port that no other test client uses.
///
/// If the kernel chose the ports, it would sometimes reuse one. When both flows then reach the same
/// backend, the mesh translates the later flow's port, and assertions about the client's port would
/// fail.
pub(crate) fn unique_port() -> u16 {
    NEXT_PORT.fetch_add(1, Ordering::Relaxed)
}

/// A reply: the server that sent it, and the client address that the server saw.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Answer {
    pub(crate) server: String,
    pub(crate) client: SocketAddr,
    /// The client's own address.
    pub(crate) own: SocketAddr,
}

impl Answer {
    fn parse(text: &str, own: SocketAddr) -> Self {
        let (server, client) = text.trim_end().split_once(' ').expect("an answer");
        let mut client: SocketAddr = client.parse().unwrap();
        // A dual-stack server reports IPv4 clients as IPv4-mapped IPv6 addresses, so convert those
        // back.
        client.set_ip(client.ip().to_canonical());
        Self { server: server.to_owned(), client, own }
    }
}

/// A TCP and UDP server on one port of a namespace.
pub(crate) struct Server {
    netns: String,
    port: u16,
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl Server {
    pub(crate) fn start(name: &str, netns: &str, port: u16) -> Self {
        Self::start_at(name, netns, Ipv4Addr::UNSPECIFIED, port)
    }

    /// Starts a server for both families.
    pub(crate) fn start_dual(name: &str, netns: &str, port: u16) -> Self {
        Self::start_at(name, netns, Ipv6Addr::UNSPECIFIED, port)
    }

    /// Starts a server on one address of the namespace.
    pub(crate) fn start_at(name: &str, netns: &str, address: impl Into<IpAddr>, port: u16) -> Self {
        let at = SocketAddr::new(address.into(), port);
        let (tcp, udp) = inside(netns, || {
            let mut both = None;
            // Retry, because a child forked by another thread holds the previous server's port
            // until it execs.
            eventually("the server's port is free", || {
                both = TcpListener::bind(at).ok().zip(UdpSocket::bind(at).ok());
                both.is_some()
            });
            both.unwrap()
        });
        let stop = Arc::new(AtomicBool::new(false));
        let (name, stopped) = (name.to_owned(), Arc::clone(&stop));
        let tcp = {
            let (name, stopped) = (name.clone(), Arc::clone(&stopped));
            std::thread::spawn(move || serve_tcp(&tcp, &name, &stopped))
        };
        let udp = std::thread::spawn(move || serve_udp(&udp, &name, &stopped));
        Self { netns: netns.to_owned(), port, stop, threads: vec![tcp, udp] }
    }

    /// Stops the server and waits until its sockets are closed. That can take a moment, because a
    /// child process forked by another thread keeps copies of them until it execs.
    pub(crate) fn end(self) {
        let (netns, port) = (self.netns.clone(), self.port);
        drop(self);
        eventually("the server's sockets are gone", || {
            ["tcp", "udp"].iter().all(|table| !is_listening(&netns, table, port))
        });
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::SeqCst);
        let at = (Ipv4Addr::LOCALHOST, self.port);
        inside(&self.netns, || {
            let _ = TcpStream::connect(at);
            let _ = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).and_then(|s| s.send_to(b"", at));
        });
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

fn serve_tcp(listener: &TcpListener, name: &str, stop: &AtomicBool) {
    for stream in listener.incoming() {
        if stop.load(Ordering::SeqCst) {
            return;
        }
        let Ok(stream) = stream else { continue };
        let name = name.to_owned();
        std::thread::spawn(move || converse(stream, &name));
    }
}

fn converse(mut stream: TcpStream, name: &str) -> io::Result<()> {
    // Use a long timeout, because some clients keep an idle connection open for a whole test.
    stream.set_read_timeout(Some(timeout() * 20))?;
    let client = stream.peer_addr()?;
    stream.write_all(format!("{name} {client}\n").as_bytes())?;
    let mut bytes = Vec::new();
    stream.read_to_end(&mut bytes)?;
    stream.write_all(format!("{:08}", bytes.len()).as_bytes())?;
    stream.write_all(&bytes)
}

fn serve_udp(socket: &UdpSocket, name: &str, stop: &AtomicBool) {
    let mut buffer = [0; 2048];
    while !stop.load(Ordering::SeqCst) {
        if let Ok((_, client)) = socket.recv_from(&mut buffer) {
            let _ = socket.send_to(format!("{name} {client}\n").as_bytes(), client);
        }
    }
}

/// The client side of a TCP connection, after the server's greeting has arrived.
pub(crate) struct Connection {
    stream: TcpStream,
    pub(crate) answer: Answer,
}

impl Connection {
    pub(crate) fn open(netns: &str, to: impl Into<IpAddr>, port: u16) -> io::Result<Self> {
        Self::open_from(netns, unique_port(), to, port)
    }

    /// Connects from the given source port.
    pub(crate) fn open_from(
        netns: &str,
        own: u16,
        to: impl Into<IpAddr>,
        port: u16,
    ) -> io::Result<Self> {
        let to = SocketAddr::new(to.into(), port);
        let mut stream =
            inside(netns, || connected(SockType::Stream, own, to).map(TcpStream::from))?;
        stream.set_read_timeout(Some(timeout()))?;
        let mut line = Vec::new();
        let mut byte = [0];
        while byte != *b"\n" {
            stream.read_exact(&mut byte)?;
            line.push(byte[0]);
        }
        let answer = Answer::parse(&String::from_utf8_lossy(&line), stream.local_addr()?);
        Ok(Self { stream, answer })
    }

    pub(crate) fn into_stream(self) -> TcpStream {
        self.stream
    }

    /// Sends `len` bytes, and checks that the server echoes them.
    pub(crate) fn exchange(mut self, len: usize) -> io::Result<()> {
        let bytes: Vec<u8> = (0..len).map(|at| (at % 251) as u8).collect();
        self.stream.write_all(&bytes)?;
        self.stream.shutdown(Shutdown::Write)?;
        let mut back = Vec::new();
        self.stream.read_to_end(&mut back)?;
        let expected = [format!("{len:08}").as_bytes(), &bytes].concat();
        assert!(back == expected, "{} bytes came back of {len}", back.len());
        Ok(())
    }
}

/// Connects a socket in the calling thread's namespace. `own` is the source port, or 0 to let the
/// kernel choose. Sockets to different peers may share a source port.
pub(crate) fn connected(kind: SockType, own: u16, to: SocketAddr) -> io::Result<OwnedFd> {
    let family = Family::of(to.ip());
    let socket = socket(family.domain(), kind, SockFlag::SOCK_CLOEXEC, None)?;
    setsockopt(&socket, ReuseAddr, &true)?;
    if own != 0 {
        let any = SocketAddr::new(family.unspecified(), own);
        bind(socket.as_raw_fd(), &SockaddrStorage::from(any))?;
    }
    connect_in_time(&socket, to)?;
    Ok(socket)
}

/// Connects a socket, and gives up after the timeout.
pub(crate) fn connect_in_time(socket: &OwnedFd, to: SocketAddr) -> io::Result<()> {
    // The send timeout also applies to `connect`.
    let limit = TimeVal::new(timeout().as_secs().cast_signed(), 0);
    setsockopt(socket, SendTimeout, &limit)?;
    Ok(connect(socket.as_raw_fd(), &SockaddrStorage::from(to))?)
}

/// Sends a forged TCP reset from a namespace. It has no checksum, so the BPF programs see it but
/// the receiver's stack drops it.
pub(crate) fn forge_reset(netns: &str, from: u16, to: SocketAddrV4) {
    const RST: u8 = 4;
    forge_segment(netns, from, to, RST);
}

/// Like [`forge_reset`], with any flags.
pub(crate) fn forge_segment(netns: &str, from: u16, to: SocketAddrV4, flags: u8) {
    let mut header = [0; 20];
    header[..2].copy_from_slice(&from.to_be_bytes());
    header[2..4].copy_from_slice(&to.port().to_be_bytes());
    (header[12], header[13]) = (5 << 4, flags);
    inside(netns, || {
        let flags = SockFlag::SOCK_CLOEXEC;
        let raw = socket(AddressFamily::Inet, SockType::Raw, flags, SockProtocol::Tcp).unwrap();
        let to = SockaddrIn::from(SocketAddrV4::new(*to.ip(), 0));
        sendto(raw.as_raw_fd(), &header, &to, MsgFlags::empty()).unwrap();
    });
}

/// Makes one request over TCP.
pub(crate) fn request_tcp(netns: &str, to: impl Into<IpAddr>, port: u16) -> Answer {
    let to: IpAddr = to.into();
    let failed = |error| panic!("TCP from {netns} to {to}:{port}: {error}");
    let connection = Connection::open(netns, to, port).unwrap_or_else(failed);
    let answer = connection.answer.clone();
    connection.exchange(3).unwrap_or_else(|error| panic!("TCP from {netns} to {to}: {error}"));
    answer
}

/// Opens a connected UDP socket in a namespace. It receives ICMP errors, and data only from its
/// peer.
pub(crate) fn udp(netns: &str, to: impl Into<IpAddr>, port: u16) -> UdpSocket {
    udp_from(netns, unique_port(), to, port)
}

/// Like [`udp`], from the given source port.
pub(crate) fn udp_from(netns: &str, own: u16, to: impl Into<IpAddr>, port: u16) -> UdpSocket {
    let to = SocketAddr::new(to.into(), port);
    let socket = inside(netns, || connected(SockType::Datagram, own, to).map(UdpSocket::from));
    let socket = socket.unwrap();
    socket.set_read_timeout(Some(timeout())).unwrap();
    socket
}

/// Sends a datagram of `len` bytes and waits for the reply.
pub(crate) fn exchange_udp(socket: &UdpSocket, len: usize) -> io::Result<Answer> {
    socket.send(&vec![b'x'; len])?;
    let mut buffer = [0; 2048];
    let got = socket.recv(&mut buffer)?;
    Ok(Answer::parse(&String::from_utf8_lossy(&buffer[..got]), socket.local_addr()?))
}

/// A thread that sends one UDP request after another, and waits for each reply. It never
/// retransmits, so a single lost packet fails the test.
pub(crate) struct RequestLoop {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<io::Result<usize>>,
}

impl RequestLoop {
    pub(crate) fn start(socket: UdpSocket) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let thread = std::thread::spawn(move || {
            let mut answers = 0;
            while !stopped.load(Ordering::SeqCst) {
                exchange_udp(&socket, 5)?;
                answers += 1;
            }
            Ok(answers)
        });
        Self { stop, thread }
    }

    /// Stops, and returns the number of replies. Panics if a reply was lost.
    pub(crate) fn stop(self) -> usize {
        self.stop.store(true, Ordering::SeqCst);
        self.thread.join().unwrap().expect("every request is answered")
    }
}

/// Makes one request over UDP.
pub(crate) fn request_udp(netns: &str, to: impl Into<IpAddr>, port: u16) -> Answer {
    let to: IpAddr = to.into();
    let socket = udp(netns, to, port);
    let failed = |error| panic!("UDP from {netns} to {to}:{port}: {error}");
    exchange_udp(&socket, 5).unwrap_or_else(failed)
}

/// Returns the next datagram, if one arrives within `limit`.
pub(crate) fn receive_within(socket: &UdpSocket, limit: Duration) -> Option<Vec<u8>> {
    socket.set_read_timeout(Some(limit)).unwrap();
    let mut buffer = [0; 2048];
    socket.recv(&mut buffer).ok().map(|len| buffer[..len].to_vec())
}

/// The TCP state (`include/net/tcp_states.h`) of an open connection.
pub(crate) const ESTABLISHED: &str = "01";
/// The state after both sides closed, before the final ACK.
pub(crate) const LAST_ACK: &str = "09";

/// How many TCP sockets of a namespace are in a state, in both families.
pub(crate) fn count_tcp(netns: &str, state: &str) -> usize {
    let paths = ["/proc/thread-self/net/tcp", "/proc/thread-self/net/tcp6"];
    let tables = paths.map(|path| inside(netns, || fs::read_to_string(path)).unwrap());

    let sockets = tables.iter().flat_map(|table| table.lines());
    sockets.filter(|line| line.split_whitespace().nth(3) == Some(state)).count()
}

/// Whether a socket in the namespace listens on the port.
fn is_listening(netns: &str, table: &str, port: u16) -> bool {
    let path = format!("/proc/thread-self/net/{table}");
    let table = inside(netns, || fs::read_to_string(path)).unwrap();
    let (port, no_peer) = (format!(":{port:04X}"), ":0000");
    table.lines().any(|line| {
        let mut words = line.split_whitespace().skip(1);
        let mut ends = |suffix: &str| words.next().is_some_and(|word| word.ends_with(suffix));
        ends(&port) && ends(no_peer)
    })
}

/// How many resets a namespace has sent.
pub(crate) fn resets(netns: &str) -> u64 {
    snmp(netns, "Tcp", "OutRsts")
}

/// Reads a counter of a namespace's own stack.
pub(crate) fn snmp(netns: &str, layer: &str, counter: &str) -> u64 {
    let text = inside(netns, || fs::read_to_string("/proc/thread-self/net/snmp")).unwrap();
    let mut lines = text.lines().filter_map(|line| line.strip_prefix(layer)?.strip_prefix(": "));
    let (names, values) = (lines.next().unwrap(), lines.next().unwrap());
    let at = names.split(' ').position(|name| name == counter).unwrap();
    values.split(' ').nth(at).unwrap().parse().unwrap()
}

/// The first byte of a MAC says what kind it is. The entry node is the node whose published port a
/// client called.
///
/// - `ENDPOINT`: a task's interface.
/// - `MESH_FORWARD`: addresses a backend task, when the entry node forwards a client's packet to
///   it.
/// - `MESH_RETURN`: addresses the entry node, when the backend replies.
/// - `MESH_RELAYED`: like `MESH_FORWARD`, but passed on by a third node. Such frames arrive only
///   through the packet process's TAP.
pub(crate) const ENDPOINT: u8 = 0x02;
pub(crate) const MESH_FORWARD: u8 = 0x06;
pub(crate) const MESH_RETURN: u8 = 0x0a;
pub(crate) const MESH_RELAYED: u8 = 0x0e;

/// A forged VXLAN packet (RFC 7348, section 5), from its VXLAN header on. The inner frame is a UDP
/// datagram.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Forged {
    pub(crate) vni: u32,
    /// The source and destination MACs, each as its first byte (its kind) and its endpoint or node
    /// number.
    pub(crate) from: (u8, u8),
    pub(crate) to: (u8, u8),
    /// The inner datagram's source and destination, each as address and port.
    pub(crate) source: (Ipv4Addr, u16),
    pub(crate) target: (Ipv4Addr, u16),
    pub(crate) text: &'static str,
}

/// Packets as the nodes would send them in a cluster with `a` on node 1 and `d` on node 3.
impl Forged {
    /// From `d` (endpoint 4) to `a` (endpoint 1).
    pub(crate) fn direct(text: &'static str) -> Self {
        Self {
            vni: OVERLAY_VNI,
            from: (ENDPOINT, 4),
            to: (ENDPOINT, 1),
            source: (Ipv4Addr::new(10, 0, 0, 4), 4000),
            target: (Ipv4Addr::new(10, 0, 0, 1), 9999),
            text,
        }
    }

    /// A client's packet for a published port of node 3, which forwards it to the backend `a`.
    pub(crate) fn forward(port: u16, text: &'static str) -> Self {
        Self {
            vni: INGRESS_VNI,
            from: (MESH_RETURN, 3),
            to: (MESH_FORWARD, 101),
            source: (CLIENT, 4000),
            target: (vtep(3), port),
            text,
        }
    }

    /// A reply from a backend on node 2, for a client that called a published port of node 1.
    pub(crate) fn back(port: u16, text: &'static str) -> Self {
        Self {
            from: (MESH_FORWARD, 102),
            to: (MESH_RETURN, 1),
            source: (vtep(1), port),
            target: (CLIENT, 4000),
            ..Self::forward(port, text)
        }
    }

    pub(crate) fn bytes(&self) -> Vec<u8> {
        let mut out = vec![8, 0, 0, 0];
        out.extend((self.vni << 8).to_be_bytes());
        for (kind, number) in [self.to, self.from] {
            out.extend([kind, 0, 0, 0, 0, number]);
        }
        out.extend([8, 0]);
        let udp_len = 8 + self.text.len() as u16;
        let mut ip = vec![0x45, 0];
        ip.extend((20 + udp_len).to_be_bytes());
        ip.extend([0, 0, 0x40, 0, 64, 17, 0, 0]);
        ip.extend(self.source.0.octets());
        ip.extend(self.target.0.octets());
        let words = ip.chunks(2).map(|word| u32::from(u16::from_be_bytes([word[0], word[1]])));
        let sum = words.sum::<u32>();
        let sum = !((sum & 0xffff) + (sum >> 16)) as u16;
        ip[10..12].copy_from_slice(&sum.to_be_bytes());
        out.extend(ip);
        for word in [self.source.1, self.target.1, udp_len, 0] {
            out.extend(word.to_be_bytes());
        }
        out.extend(self.text.as_bytes());
        out
    }

    /// Sends the packet to a node's tunnel port, from the address `from` in a namespace.
    pub(crate) fn send(&self, netns: &str, from: IpAddr, node: IpAddr) {
        self.send_to(netns, from, (node, 4789));
    }

    /// Like [`Self::send`], to any port.
    pub(crate) fn send_to(&self, netns: &str, from: IpAddr, to: (IpAddr, u16)) {
        inside(netns, || {
            let socket = UdpSocket::bind((from, 0)).unwrap();
            socket.send_to(&self.bytes(), to).unwrap();
        });
    }
}
