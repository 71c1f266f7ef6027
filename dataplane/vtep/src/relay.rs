//! Relays packets between two peers that both accept no inbound connections. It checks each
//! packet's relay header (the envelope), and forwards the ESP packet behind it without decrypting
//! it.

use std::{
    sync::atomic::Ordering,
    time::{Duration, Instant},
};

use mesh_esp::envelope;
use parking_lot::Mutex;

use crate::{
    lookup::{Lookup, RxEntry},
    outbox::{NO_FRAGMENTS, Outbox},
    rx::Run,
    state::{Drop, State},
};

/// For how long a peer may send at any rate, after a pause.
const BURST: Duration = Duration::from_millis(100);
/// Packets up to this size have twice the [`BURST`]. So bulk at the limit crowds out neither
/// acknowledgements nor the echoes with which peers test a relay.
const SMALL: usize = 256;

/// A token bucket, as the time at which it will be full again.
#[derive(Debug, Default)]
pub(crate) struct Allowance(Mutex<Option<Instant>>);

impl Allowance {
    /// Whether a packet fits a limit of this many Mbit/s. 0 is no limit.
    fn take(&self, bytes: usize, megabits: u64) -> bool {
        let Some(cost_ns) = (bytes as u64 * 8000).checked_div(megabits) else { return true };
        let (mut due, now) = (self.0.lock(), Instant::now());
        let start = due.map_or(now, |due| due.max(now));
        let fits = start - now < if bytes <= SMALL { BURST * 2 } else { BURST };
        if fits {
            *due = Some(start + Duration::from_nanos(cost_ns));
        }
        fits
    }
}

/// Forwards a batch of datagrams for which this node is the relay between two peers. Stops at the
/// first datagram whose relay header does not name the SA `sa`, and returns how many bytes were
/// consumed.
///
/// `datagrams` holds them back to back. Each but the last is `segment` bytes long.
pub(crate) fn run(
    (lookup, state): (&Lookup, &State),
    sa: &RxEntry,
    (datagrams, segment): (&[u8], usize),
    outbox: &mut Outbox<'_>,
    run: &mut Run,
) -> usize {
    let mut guard = sa.lock_window(state);
    let (sender, megabits) =
        (lookup.peers.get(sa.peer), state.relay_limit().load(Ordering::Relaxed));
    let (mut handled, mut packets, mut bytes) = (0, 0, 0);
    for datagram in datagrams.chunks(segment.max(1)) {
        let Some(header) = envelope::parse(datagram).filter(|header| header.spi == sa.spi) else {
            break;
        };
        handled += datagram.len();
        let window = guard.window();
        let sequence = window.infer(header.sequence_low);
        let mut forward = || {
            if !window.check(sequence) {
                return Err(Drop::Replay);
            }
            let packet = envelope::verify(&sa.key, sequence, datagram).map_err(|_| Drop::Forged)?;
            run.newest |= sequence > window.top();
            if !window.accept(sequence) {
                return Err(Drop::Replay);
            }
            let to = lookup.node(header.destination.get());
            let to = to.filter(|to| lookup.relays_between(sa.peer, *to));
            let to = to.ok_or(Drop::NotRelayed)?;
            if sender.is_some_and(|it| !it.allowance.take(packet.len(), megabits)) {
                return Err(Drop::RelayRate);
            }
            let limit = if header.oversized {
                state.peer(header.destination).datagram_max()
            } else {
                NO_FRAGMENTS
            };
            outbox.forward(lookup, to, packet, limit).map(|()| packet.len())
        };
        match forward() {
            Ok(length) => (packets, bytes) = (packets + 1, bytes + length as u64),
            Err(drop) => run.dropped(state, drop),
        }
    }
    if let Some(peer) = sender.filter(|_| packets > 0) {
        let counters = state.peer(peer.node);
        counters.forwarded_packets.fetch_add(packets, Ordering::Relaxed);
        counters.forwarded_bytes.fetch_add(bytes, Ordering::Relaxed);
    }
    handled
}
