//! Sends pings or DNS queries at a steady rate from a task's network namespace, and records which
//! got no answer. The load is open-loop: an unanswered request does not delay the next one.

use std::{
    fmt,
    net::{Ipv4Addr, UdpSocket},
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use mesh_esp::checksum::Sum;
use mesh_lab::Lab;
use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket};

use crate::{background::Background, wire::MARKER};

/// Requests per second.
const RATE: u32 = 100;
/// The address at which every task reaches its resolver.
const RESOLVER: (Ipv4Addr, u16) = (Ipv4Addr::new(127, 0, 0, 11), 53);
/// Distinguishes our echo requests from those of other processes.
const ECHO_ID: u16 = 0x6d65;

/// The kind of request to send.
#[derive(Debug, Clone)]
pub enum Probe {
    /// An ICMP echo request. Its payload is `MARKER`, which tests search for in captured underlay
    /// traffic to detect unencrypted packets.
    Ping(Ipv4Addr),
    /// A DNS query for a name's IPv4 address.
    Lookup(String),
}

impl Probe {
    fn open(&self) -> Result<UdpSocket> {
        match self {
            Self::Ping(to) => {
                let flags = SockFlag::SOCK_CLOEXEC;
                let raw = socket(AddressFamily::Inet, SockType::Raw, flags, SockProtocol::Icmp);
                // Wrap the raw socket in a `UdpSocket`: only `send` and `recv` are needed, and they
                // work the same on both.
                let socket = UdpSocket::from(raw.context("open a raw socket")?);
                socket.connect((*to, 0)).with_context(|| format!("connect to {to}"))?;
                Ok(socket)
            }
            Self::Lookup(_) => {
                let socket = UdpSocket::bind("127.0.0.1:0").context("open a UDP socket")?;
                socket.connect(RESOLVER).context("connect to the task's resolver")?;
                Ok(socket)
            }
        }
    }

    /// How long to wait for outstanding answers after the last request was sent. A request that is
    /// still unanswered then counts as lost.
    fn answer_timeout(&self) -> Duration {
        Duration::from_secs(match self {
            Self::Ping(_) => 3,
            // Five seconds matches the time after which libc's resolver gives up on a query and
            // retries.
            Self::Lookup(_) => 5,
        })
    }

    fn encode(&self, number: u16) -> Vec<u8> {
        match self {
            Self::Ping(_) => echo_request(number),
            Self::Lookup(name) => query(number, name),
        }
    }

    /// Returns the sequence number of the request that a packet answers, if any.
    fn answered_sequence(&self, packet: &[u8]) -> Option<u16> {
        match self {
            Self::Ping(_) => echo_reply(packet),
            Self::Lookup(_) => valid_answer_id(packet),
        }
    }
}

/// The results of a run of requests.
#[derive(Debug, Clone, Default)]
pub struct ProbeResults {
    /// The number of requests sent.
    pub sent: usize,
    /// The send times of the requests without a valid answer, relative to the first request.
    pub lost: Vec<Duration>,
    /// The longest wait for a valid answer.
    pub slowest: Duration,
}

impl fmt::Display for ProbeResults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { sent, lost, .. } = self;
        write!(f, "{} of {sent} were lost", lost.len())?;
        if !lost.is_empty() {
            write!(f, ", sent at {lost:.2?}")?;
        }
        Ok(())
    }
}

/// Sends requests in the background until it is stopped or dropped.
#[derive(Debug)]
pub struct Prober(Background<ProbeResults>);

impl Prober {
    /// Starts sending requests from a network namespace.
    ///
    /// # Errors
    /// Fails if the namespace does not exist or no socket can be opened in it.
    pub fn start(netns: &Path, probe: Probe) -> Result<Self> {
        let socket = Lab::inside_netns(netns, || probe.open())?;
        Ok(Self(Background::start(move |stop| send_probes(&socket, &probe, stop))))
    }

    /// Starts pinging an IPv4 address.
    ///
    /// # Errors
    /// Fails if `to` is not an IPv4 address, or if [`Self::start`] fails.
    pub fn ping(netns: &Path, to: &str) -> Result<Self> {
        Self::start(netns, Probe::Ping(to.parse().with_context(|| format!("ping {to:?}"))?))
    }

    /// Stops sending, waits for outstanding answers, and returns the results.
    ///
    /// # Errors
    /// Fails if no request was sent, or if the run was so long that sequence numbers ran out.
    pub fn count(self) -> Result<ProbeResults> {
        let answers = self.0.stop()?;
        ensure!(answers.sent > 0, "no probe was sent");
        Ok(answers)
    }

    /// Stops like [`Self::count`], and returns the number of requests if all were answered.
    ///
    /// # Errors
    /// Fails if a request was lost, or if [`Self::count`] fails.
    pub fn stop(self) -> Result<usize> {
        let answers = self.count()?;
        ensure!(answers.lost.is_empty(), "{answers}");
        Ok(answers.sent)
    }
}

fn send_probes(socket: &UdpSocket, probe: &Probe, stop: &AtomicBool) -> Result<ProbeResults> {
    let begin = Instant::now();
    let interval = Duration::from_secs(1) / RATE;
    // The send time of each request, or `None` once it is answered.
    let mut pending: Vec<Option<Instant>> = Vec::new();
    let (mut slowest, mut buffer) = (Duration::ZERO, [0; 1500]);
    let mut last = begin;
    loop {
        let now = Instant::now();
        let due = begin + interval * u32::try_from(pending.len()).context("too many probes")?;
        if stop.load(Ordering::Relaxed) {
            if pending.iter().all(Option::is_none) || now >= last + probe.answer_timeout() {
                break;
            }
        } else if now >= due {
            let number = u16::try_from(pending.len()).context("the sequence numbers ran out")?;
            // A request that cannot be sent stays unanswered, so it counts as lost.
            let _ = socket.send(&probe.encode(number));
            pending.push(Some(now));
            last = now;
            continue;
        }
        let wait = due.saturating_duration_since(now).clamp(Duration::from_millis(1), interval);
        socket.set_read_timeout(Some(wait)).context("set the timeout")?;
        // Ignore errors. Either the read timed out, or the kernel reports an undelivered request,
        // which stays in `pending` and so counts as lost.
        let Ok(length) = socket.recv(&mut buffer) else { continue };
        let number = probe.answered_sequence(buffer.get(..length).unwrap_or_default());
        let sent_at = number.and_then(|number| pending.get_mut(usize::from(number)));
        if let Some(sent_at) = sent_at.and_then(Option::take) {
            slowest = slowest.max(sent_at.elapsed());
        }
    }
    let lost = pending.iter().flatten().map(|sent_at| *sent_at - begin).collect();
    Ok(ProbeResults { sent: pending.len(), lost, slowest })
}

/// Builds an ICMP echo request (RFC 792).
fn echo_request(number: u16) -> Vec<u8> {
    let mut packet = vec![8, 0, 0, 0];
    packet.extend(ECHO_ID.to_be_bytes());
    packet.extend(number.to_be_bytes());
    packet.extend(MARKER.bytes().cycle().take(56));
    let sum = Sum::of(&packet).checksum();
    packet[2..4].copy_from_slice(&sum);
    packet
}

/// Returns the sequence number of a reply to one of our pings. The packet comes from a raw socket,
/// so it starts with the IPv4 header.
fn echo_reply(packet: &[u8]) -> Option<u16> {
    let icmp = packet.get(usize::from(packet.first()? & 0xf) * 4..)?;
    let &[0, 0, _, _, id0, id1, n0, n1] = icmp.first_chunk::<8>()? else { return None };
    (u16::from_be_bytes([id0, id1]) == ECHO_ID).then(|| u16::from_be_bytes([n0, n1]))
}

/// Builds a DNS query (RFC 1035) of type A and class IN, with recursion desired.
fn query(number: u16, name: &str) -> Vec<u8> {
    let mut packet = number.to_be_bytes().to_vec();
    packet.extend([1, 0, 0, 1, 0, 0, 0, 0, 0, 0]);
    for label in name.split('.').filter(|label| !label.is_empty()) {
        packet.push(u8::try_from(label.len()).unwrap_or(u8::MAX));
        packet.extend(label.as_bytes());
    }
    packet.extend([0, 0, 1, 0, 1]);
    packet
}

/// Returns the id of a DNS response that has no error code and at least one answer record.
fn valid_answer_id(packet: &[u8]) -> Option<u16> {
    let &[id0, id1, flags, code, _, _, a0, a1, ..] = packet.first_chunk::<12>()?;
    let good = flags & 0x80 != 0 && code & 0xf == 0 && (a0, a1) != (0, 0);
    good.then(|| u16::from_be_bytes([id0, id1]))
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[test]
    fn an_echo_request_has_a_valid_checksum_and_its_reply_is_recognized() {
        let mut packet = echo_request(513);
        assert!(Sum::of(&packet).is_valid());
        packet[0] = 0;
        let mut ip_packet = vec![0x45; 20];
        ip_packet.extend(&packet);
        assert_eq!(echo_reply(&ip_packet), Some(513));
        ip_packet[20] = 8;
        assert_eq!(echo_reply(&ip_packet), None, "a request is not a reply");
        assert_eq!(echo_reply(&ip_packet[..24]), None);
    }

    #[test]
    fn only_an_address_is_a_good_answer() {
        let mut answer = query(7, "web.app");
        assert!(answer.ends_with(b"\x03web\x03app\0\0\x01\0\x01"));
        assert_eq!(valid_answer_id(&answer), None, "a query");
        answer[2] |= 0x80;
        assert_eq!(valid_answer_id(&answer), None, "no address");
        answer[7] = 1;
        assert_eq!(valid_answer_id(&answer), Some(7));
        answer[3] = 2;
        assert_eq!(valid_answer_id(&answer), None, "SERVFAIL");
    }

    /// Of 20 queries, the server ignores three and answers one without an address. All four must
    /// count as lost.
    #[test]
    fn unanswered_queries_count_as_lost() {
        let server = UdpSocket::bind("127.0.0.1:0").unwrap();
        let client = UdpSocket::bind("127.0.0.1:0").unwrap();
        client.connect(server.local_addr().unwrap()).unwrap();
        let stop = AtomicBool::new(false);
        let answers = thread::scope(|scope| {
            let prober = scope.spawn(|| send_probes(&client, &Probe::Lookup("web".into()), &stop));
            let mut buffer = [0; 512];
            for number in 0..20 {
                let (length, from) = server.recv_from(&mut buffer).unwrap();
                buffer[2] |= 0x80;
                buffer[7] = u8::from(number != 15);
                if number % 5 != 0 || number == 15 {
                    server.send_to(&buffer[..length], from).unwrap();
                }
            }
            stop.store(true, Ordering::Relaxed);
            drop(server);
            prober.join().unwrap().unwrap()
        });
        assert_eq!(answers.lost.len(), 4 + (answers.sent - 20), "{answers:?}");
    }
}
