//! Plays both ends of many TCP connections, whose sockets would take gigabytes.
//!
//! The segments take the real path. A client's sequence number is that of its connection, and a
//! backend's is its own number.

use std::{
    collections::BTreeSet,
    net::{Ipv4Addr, SocketAddrV4},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};

use super::{
    segment::{ACK, RawTcp, SYN, Segment},
    testbed::{CLIENTS, HELD_PORT, Testbed},
};
use crate::cluster::published;

const PORTS_PER_CLIENT: u32 = 1000;
/// So many segments are in flight at most.
const WINDOW: usize = 128;
const RETRANSMIT_AFTER: Duration = Duration::from_secs(1);
const ATTEMPTS: usize = 5;

/// Opens connections, and returns the backend of each.
pub(super) fn open(testbed: &Testbed, count: u32) -> Result<Vec<u32>> {
    let ends = Ends::open(testbed)?;
    let mut backends = vec![0; count as usize];

    for window in Vec::from_iter(0..count).chunks(WINDOW) {
        for (number, backend) in ends.exchange(window, SYN)? {
            backends[number as usize] = backend;
            ends.client.send(&ends.request(number, ACK))?;
        }
    }
    Ok(backends)
}

/// Counts the connections on which another backend answers than at first. Fails if none does.
pub(super) fn count_misled(testbed: &Testbed, backends: &[u32]) -> Result<usize> {
    let ends = Ends::open(testbed)?;
    let mut misled = 0;

    // In the first order, round robin might give a forgotten connection the same backend again.
    for window in Vec::from_iter((0..backends.len() as u32).rev()).chunks(WINDOW) {
        for (number, backend) in ends.exchange(window, ACK)? {
            misled += usize::from(backends[number as usize] != backend);
        }
    }
    Ok(misled)
}

struct Ends {
    client: RawTcp,
    backends: Vec<RawTcp>,
    port: SocketAddrV4,
}

impl Ends {
    fn open(testbed: &Testbed) -> Result<Self> {
        Ok(Self {
            client: RawTcp::open(&testbed.client)?,
            backends: testbed.backends.iter().map(RawTcp::open).collect::<Result<_>>()?,
            port: SocketAddrV4::new(testbed.address, published(HELD_PORT)),
        })
    }

    fn request(&self, number: u32, flags: u8) -> Segment {
        Segment { from: client_of(number), to: self.port, sequence: number, acknowledged: 0, flags }
    }

    /// Sends a segment on each connection. Returns each one's number and the backend that answered.
    fn exchange(&self, numbers: &[u32], flags: u8) -> Result<Vec<(u32, u32)>> {
        let mut waiting = BTreeSet::from_iter(numbers.iter().copied());
        let mut answers = Vec::new();

        for _ in 0..ATTEMPTS {
            for number in &waiting {
                self.client.send(&self.request(*number, flags))?;
            }

            let deadline = Instant::now() + RETRANSMIT_AFTER;
            while !waiting.is_empty() && Instant::now() < deadline {
                self.answer(flags)?;
                while let Some(reply) = self.client.receive()? {
                    let number = reply.acknowledged;
                    let is_reply = reply.from == self.port && reply.flags == flags | ACK;
                    if is_reply && reply.to == client_of(number) && waiting.remove(&number) {
                        answers.push((number, reply.sequence));
                    }
                }

                if !waiting.is_empty() {
                    thread::sleep(Duration::from_micros(50));
                }
            }
        }

        ensure!(waiting.is_empty(), "the connections {waiting:?} got no answer");
        Ok(answers)
    }

    /// Lets the backends answer the segments with these flags.
    fn answer(&self, flags: u8) -> Result<()> {
        for (backend, number) in self.backends.iter().zip(0..) {
            while let Some(request) = backend.receive()? {
                if request.to.port() == HELD_PORT && request.flags == flags {
                    backend.send(&Segment {
                        from: request.to,
                        to: request.from,
                        sequence: number,
                        acknowledged: request.sequence,
                        flags: flags | ACK,
                    })?;
                }
            }
        }
        Ok(())
    }
}

fn client_of(number: u32) -> SocketAddrV4 {
    let address = Ipv4Addr::from_bits(CLIENTS.to_bits() + 1 + number / PORTS_PER_CLIENT);
    SocketAddrV4::new(address, 20_000 + (number % PORTS_PER_CLIENT) as u16)
}
