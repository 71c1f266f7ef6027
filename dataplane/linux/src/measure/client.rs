//! The sending end of test traffic.

use std::{
    io::{self, ErrorKind, Read as _, Write as _},
    net::{SocketAddr, TcpStream, UdpSocket},
    os::fd::{AsRawFd as _, OwnedFd},
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use mesh_net_types::measure::{DURATION_MAX, FLOWS, Fault, Load, Measurement};
use nix::{
    errno::Errno,
    sys::socket::{self, AddressFamily, SockFlag, SockType, SockaddrStorage, setsockopt, sockopt},
};

use super::{CHUNK, DATAGRAM, sys::tcp_info};

/// How long to wait for a connection or a reply. It allows for two retransmissions of the SYN.
const REPLY_TIMEOUT: Duration = Duration::from_millis(3500);
/// How long a flow blocks before it checks whether its time is up.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The number of datagrams that a flow keeps in flight.
const WINDOW: usize = 16;
/// After this time without an echo, a flow takes its datagrams for lost and sends new ones.
const ECHO_TIMEOUT: Duration = Duration::from_millis(250);
/// The maximum number of messages in an exchange, which bounds the list of their times.
const ROUNDS_MAX: u32 = 1 << 20;

/// Sends test traffic from the calling thread's namespace.
#[derive(Debug, Clone, Copy)]
pub struct Client<'a> {
    /// The run that the server belongs to.
    pub run: u64,
    /// The server's address.
    pub to: SocketAddr,
    /// How long to send. It is cut to [`DURATION_MAX`].
    pub duration: Duration,
    /// Whether to [mark](crate::mark_as_probe) the packets.
    pub is_probe: bool,
    /// Ends the test early when it is set.
    pub stop: &'a AtomicBool,
}

impl Client<'_> {
    /// Sends a load, and blocks until it has ended.
    ///
    /// # Errors
    /// The server was not reached, or a connection broke.
    pub fn send(&self, load: Load) -> Result<Measurement, Fault> {
        let measured = match load {
            Load::Exchange { segments, rounds } => self.exchange(segments, rounds.min(ROUNDS_MAX)),
            Load::Bulk(flows) => {
                self.in_parallel(flows, || self.connect(|_| 0).map(|it| it.0), Self::stream)
            }
            Load::Datagrams => {
                let open = || Ok(self.open(SockType::Datagram)?.into());
                self.in_parallel(FLOWS, open, Self::datagrams).and_then(|measured| {
                    if measured.count == 0 { Err(ErrorKind::TimedOut.into()) } else { Ok(measured) }
                })
            }
        };
        measured.map_err(|error| match error.kind() {
            // A task gets `HostUnreachable` if nothing answers its ARP request.
            ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::HostUnreachable => {
                Fault::Silent
            }
            _ => Fault::Failed(error.to_string()),
        })
    }

    fn has_time(&self, began: Instant) -> bool {
        began.elapsed() < self.duration.min(DURATION_MAX) && !self.stop.load(Ordering::Relaxed)
    }

    fn open(&self, kind: SockType) -> io::Result<OwnedFd> {
        let family = if self.to.is_ipv6() { AddressFamily::Inet6 } else { AddressFamily::Inet };
        let fd = socket::socket(family, kind, SockFlag::SOCK_CLOEXEC, None)?;
        if self.is_probe {
            crate::mark_as_probe(&fd, self.to.is_ipv6())?;
        }
        // The timeout for sending also bounds `connect`. It is set alike for any kind of socket.
        let socket = TcpStream::from(fd);
        socket.set_write_timeout(Some(REPLY_TIMEOUT))?;
        socket.set_read_timeout(Some(REPLY_TIMEOUT))?;
        match socket::connect(socket.as_raw_fd(), &SockaddrStorage::from(self.to)) {
            Err(Errno::EINPROGRESS) => Err(ErrorKind::TimedOut.into()),
            result => Ok(result.map(|()| socket.into())?),
        }
    }

    /// Opens a connection. `size` computes the size of its messages from the MSS, and that size is
    /// returned too.
    fn connect(&self, size: impl Fn(u32) -> u32) -> io::Result<(TcpStream, usize)> {
        let mut stream = TcpStream::from(self.open(SockType::Stream)?);
        stream.set_nodelay(true)?;
        // Close with a reset, so that no queued data competes with the next test.
        setsockopt(&stream, sockopt::Linger, &libc::linger { l_onoff: 1, l_linger: 0 })?;
        let size = size(tcp_info(&stream)?.mss);
        stream.write_all(&[&self.run.to_be_bytes()[..], &size.to_be_bytes()].concat())?;
        stream.read_exact(&mut [0])?;
        Ok((stream, size as usize))
    }

    fn exchange(&self, segments: u8, rounds: u32) -> io::Result<Measurement> {
        let (mut stream, size) = self.connect(|mss| (mss * u32::from(segments)).max(1))?;
        let (message, mut times, began) = (vec![0; size], Vec::new(), Instant::now());
        while times.len() < rounds as usize && self.has_time(began) {
            let sent = Instant::now();
            match stream.write_all(&message).and_then(|()| stream.read_exact(&mut [0])) {
                Ok(()) => times.push(sent.elapsed()),
                // A stall is a result: the counts show which size of message got stuck.
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        let elapsed = began.elapsed();
        times.sort_unstable();
        let round_trip = times.get(times.len() / 2).copied().unwrap_or_default();
        Ok(Measurement { elapsed, count: times.len() as u64, round_trip, ..tcp_info(&stream)? })
    }

    /// Opens a socket for each flow, runs `flow` on all at once, and sums the results.
    fn in_parallel<S: Send>(
        &self,
        flows: u8,
        open: impl Fn() -> io::Result<S> + Sync,
        flow: fn(&Self, S, Instant) -> io::Result<Measurement>,
    ) -> io::Result<Measurement> {
        let flows = usize::from(flows.clamp(1, FLOWS));
        let sockets = on_threads(vec![(); flows], |()| open())?;
        let began = Instant::now();
        let each = on_threads(sockets, |socket| flow(self, socket, began))?;
        let mut sum = Measurement { elapsed: began.elapsed(), ..Measurement::default() };
        for one in each {
            sum.count += one.count;
            sum.segments += one.segments;
            sum.retransmitted += one.retransmitted;
            sum.mss = sum.mss.max(one.mss);
        }
        Ok(sum)
    }

    fn stream(&self, mut stream: TcpStream, began: Instant) -> io::Result<Measurement> {
        stream.set_write_timeout(Some(POLL_INTERVAL))?;
        let chunk = vec![0; CHUNK];
        while self.has_time(began) {
            unless_blocked(stream.write(&chunk))?;
        }
        tcp_info(&stream)
    }

    fn datagrams(&self, socket: UdpSocket, began: Instant) -> io::Result<Measurement> {
        socket.set_read_timeout(Some(POLL_INTERVAL))?;
        let mut datagram = [0; DATAGRAM];
        datagram[..8].copy_from_slice(&self.run.to_be_bytes());
        let (mut count, mut due, mut last_sent) = (0, WINDOW, began);
        while self.has_time(began) {
            for _ in 0..due {
                socket.send(&datagram)?;
                last_sent = Instant::now();
            }
            let is_echoed = unless_blocked(socket.recv(&mut [0; DATAGRAM]))?.is_some();
            count += u64::from(is_echoed);
            let are_lost = !is_echoed && last_sent.elapsed() >= ECHO_TIMEOUT;
            due = if are_lost { WINDOW } else { usize::from(is_echoed) };
        }
        Ok(Measurement { count, ..Measurement::default() })
    }
}

/// Turns a timeout or an interruption into `None`.
fn unless_blocked<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
            Ok(None)
        }
        result => result.map(Some),
    }
}

/// Runs `work` for each item on a thread of its own, which inherits the caller's namespace.
fn on_threads<I: Send, T: Send>(
    items: Vec<I>,
    work: impl Fn(I) -> io::Result<T> + Sync,
) -> io::Result<Vec<T>> {
    thread::scope(|scope| {
        let work = &work;
        let spawn = |item| thread::Builder::new().spawn_scoped(scope, move || work(item));
        let threads: Vec<_> = items.into_iter().map(spawn).collect();
        let panicked = |_| io::Error::other("a thread of the test panicked");
        threads.into_iter().map(|thread| thread?.join().map_err(panicked)?).collect()
    })
}
