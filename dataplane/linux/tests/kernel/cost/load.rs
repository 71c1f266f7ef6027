//! The three loads whose instructions are counted.
//!
//! One thread is both client and server. The kernel delivers a packet over veths before the call
//! that sent it returns. So the thread never waits, and all time that passes is work.

use std::{
    io::{Read as _, Write as _},
    net::{Ipv4Addr, SocketAddrV4, TcpListener, TcpStream, UdpSocket},
    time::{Duration, Instant},
};

use crate::host::{inside, timeout};

pub(super) const NAMES: [&str; 3] = ["small packet", "request", "new connection"];
/// A figure for each of [`NAMES`].
pub(super) type Costs = [f64; 3];

/// The port on which the server listens.
pub(super) const PORT: u16 = 80;
const PAYLOAD: [u8; 64] = [7; 64];
/// The datagrams take turns among this many flows. In a single flow they would be a burst, which
/// the programs leave to the packet process.
const FLOWS: usize = 8;
/// A batch is long enough to include work that the kernel defers or does only now and then.
const BATCH: u32 = 25;
/// All connections of a cluster's batches must fit into its flow tables.
const BATCHES: usize = 9;

/// The namespaces of a client and a server, and the address at which the client calls the server.
pub(super) struct Ends {
    pub(super) client: String,
    pub(super) server: String,
    pub(super) to: SocketAddrV4,
}

impl Ends {
    /// Counts the instructions of a datagram in one direction, of a request and its response on an
    /// open TCP connection, and of a connection that is opened for one request and closed.
    pub(super) fn costs(&self) -> Costs {
        let any = |port| SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, port);
        let (sink, listener) = inside(&self.server, || {
            (UdpSocket::bind(any(PORT)).unwrap(), TcpListener::bind(any(PORT)).unwrap())
        });
        sink.set_read_timeout(Some(timeout())).unwrap();
        inside(&self.client, || {
            let connect = || (TcpStream::connect(self.to).unwrap(), listener.accept().unwrap().0);
            let mut open = connect();
            let mut buffer = PAYLOAD;
            let flows = [(); FLOWS].map(|()| {
                let source = UdpSocket::bind(any(0)).unwrap();
                source.connect(self.to).unwrap();
                // A reply makes the flow an established one, as most flows are.
                source.send(&PAYLOAD).unwrap();
                let (_, seen) = sink.recv_from(&mut buffer).unwrap();
                sink.send_to(&PAYLOAD, seen).unwrap();
                source
            });
            let mut flows = flows.iter().cycle();
            [
                count(|| {
                    flows.next().unwrap().send(&PAYLOAD).unwrap();
                    sink.recv(&mut buffer).unwrap();
                }),
                count(|| request(&mut open)),
                count(|| request(&mut connect())),
            ]
        })
    }
}

fn request((client, server): &mut (TcpStream, TcpStream)) {
    let mut buffer = PAYLOAD;
    client.write_all(&PAYLOAD).unwrap();
    server.read_exact(&mut buffer).unwrap();
    server.write_all(&PAYLOAD).unwrap();
    client.read_exact(&mut buffer).unwrap();
}

/// Returns the mean instructions of one call of `work`. The two slowest and the two fastest batches
/// are left out: the first fills caches, and the kernel's housekeeping interrupts others.
fn count(mut work: impl FnMut()) -> f64 {
    let mut batches = [(); BATCHES].map(|()| {
        let start = Instant::now();
        (0..BATCH).for_each(|_| work());
        start.elapsed()
    });
    batches.sort();
    let middle = &batches[2..BATCHES - 2];
    middle.iter().sum::<Duration>().as_nanos() as f64 / f64::from(BATCH) / middle.len() as f64
}
