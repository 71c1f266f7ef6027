//! The transmit path, from the TAP to the peers. Each queue has one thread.

use std::{
    io,
    os::fd::OwnedFd,
    sync::{Arc, atomic::Ordering},
};

use mesh_esp::{Route, envelope, gso::Segmenter, vnet::VnetHdr, wire};

use crate::{
    frame,
    lookup::Lookup,
    outbox::{NO_FRAGMENTS, Outbox},
    priority::{Priority, SMALL},
    shared::{Shared, View},
    socket::{Outer, WhenFull},
    state::{Drop, State},
    tap,
};

/// The most bytes that one read from the TAP returns.
const FRAME_MAX: usize = VnetHdr::LEN + 65_536 + 14;
/// After reading this many frames, the thread checks for a new configuration and updates its
/// scheduling priority. Dropped frames count too.
const BATCH_FRAMES: usize = 1024;

/// Encrypts and sends the frames of one TAP queue, until the TAP is gone.
pub(crate) fn run(shared: &Shared, tap: &OwnedFd, socket: &OwnedFd, queue: usize) -> io::Error {
    let tap = tap::Queue::new(tap);
    let mut view = View::new(shared, queue);
    let mut outbox = Outbox::new(shared, socket, queue, WhenFull::Wait);
    let mut frame = vec![0; FRAME_MAX];
    let mut priority = Priority::new();
    // Set if the last batch had only one frame. The next batch will probably have only one too, so
    // its first frame is sent at once, before the TAP is polled for more.
    let mut alone = false;
    loop {
        let mut read = match tap.read(&mut frame, true) {
            Ok(read) => read,
            Err(error) => return error,
        };
        let mut lookup = begin(&mut view, &mut outbox);
        let (mut frames, mut small) = (0, 0);
        while let Some(length) = read {
            frames += 1;
            small += usize::from(length <= SMALL);
            let frame_read = frame.get(..length).unwrap_or_default();
            if let Err(drop) = add(&shared.state, &lookup, &mut outbox, frame_read) {
                shared.state.count(drop, 1);
            }
            if alone {
                outbox.flush();
                alone = false;
            }
            if outbox.is_full() || frames >= BATCH_FRAMES {
                outbox.flush();
                // Under a flood this loop never ends, so release this thread's snapshot of the
                // tables (`Lookup`) after each batch. When the tables change, `Shared::publish`
                // waits for this thread to stop using the old snapshot.
                view.end();
                priority.update(small);
                (frames, small) = (0, 0);
                lookup = begin(&mut view, &mut outbox);
            }
            read = match tap.read(&mut frame, false) {
                Ok(read) => read,
                Err(error) => return error,
            };
        }
        // The queue is empty, so send the batch without waiting for more frames.
        outbox.flush();
        view.end();
        priority.update(small);
        alone = frames == 1;
    }
}

fn begin(view: &mut View<'_>, outbox: &mut Outbox<'_>) -> Arc<Lookup> {
    let (lookup, new) = view.begin();
    if new {
        outbox.tables_changed();
    }
    lookup
}

/// Segments one frame from the TAP, and encrypts each segment into the outbox.
fn add(state: &State, lookup: &Lookup, outbox: &mut Outbox<'_>, read: &[u8]) -> Result<(), Drop> {
    let (header, frame) = read.split_at_checked(VnetHdr::LEN).ok_or(Drop::Malformed)?;
    let header = VnetHdr::parse(header).ok_or(Drop::Malformed)?;
    let mut segments = Segmenter::new(&header, frame)?;
    let (vni, peer) = frame::route(lookup, segments.ethernet())?;
    let entry = lookup.peers.get(peer).ok_or(Drop::NoPeer)?;
    let counters = state.peer(entry.node);
    let relay = match entry.route {
        Route::Announced | Route::Neighbour | Route::Learned => None,
        Route::Relayed => {
            let relay = counters.relay().and_then(|relay| lookup.relay(relay.get()));
            Some(relay.ok_or(Drop::NoRelay)?)
        }
    };
    // Only probes may not be fragmented. They pass however long the queue is, and leave from the
    // ESP port, so that the peer follows this node's address.
    let is_task = frame::may_fragment(segments.ethernet());
    let treatment @ (outer, datagram_max) = if is_task {
        let outer = outbox.outer(entry, frame);
        if !outbox.admits(outer, frame.len()) {
            return Err(Drop::Backlog);
        }
        (outer, counters.datagram_max())
    } else {
        (Outer::default(), NO_FRAGMENTS)
    };

    // The host's own TCP never learns the path's MTU, and each of its packets would be fragmented.
    let wrapping = if relay.is_some() { envelope::LEN } else { 0 };
    segments.shorten_to(wire::inner_len(datagram_max.saturating_sub(wrapping)));

    let bytes = outbox.encrypt(lookup, (peer, relay), vni, &segments, treatment)?;
    if entry.ports > 1 && is_task {
        state.ports(entry.node).count(outer.port.into(), segments.count());
    }
    counters.tx_packets.fetch_add(segments.count() as u64, Ordering::Relaxed);
    counters.tx_bytes.fetch_add(bytes, Ordering::Relaxed);
    Ok(())
}
