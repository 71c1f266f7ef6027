//! Relays packets between two peers that both accept no inbound connections. It checks each
//! packet's relay header (the envelope), and forwards the ESP packet behind it without decrypting
//! it.

use std::sync::atomic::Ordering;

use mesh_esp::envelope;

use crate::{
    lookup::{Lookup, RxEntry},
    outbox::{NO_FRAGMENTS, Outbox},
    rx::Run,
    state::{Drop, State},
};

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
