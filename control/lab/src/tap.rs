//! A packet sniffer on a lab's underlay. It searches every frame between two nodes for given words,
//! and stores no frames. Frames are counted as they enter the switch, so the counts include frames
//! that a partition then drops.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::ErrorKind,
    os::{fd::AsFd, unix::net::UnixStream},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use anyhow::{Context, Result};
use memchr::memmem::Finder;
use mesh_linux::PacketSocket;
use nix::{
    errno::Errno,
    poll::{PollFd, PollFlags, PollTimeout, poll},
    sys::socket::{setsockopt, sockopt},
};
use parking_lot::Mutex;

use crate::{
    links, machine,
    topology::{LabName, Member},
};

/// How many bytes of a frame are searched. This covers a whole frame on the wire, but only the
/// first segments of a GSO packet: otherwise the search could not keep up with bulk traffic.
const SEARCH_LENGTH: usize = 9200;
/// The size of the socket's receive buffer in bytes. It holds frames while we search.
const RECEIVE_BUFFER: usize = 128 << 20;
/// The pause between two polls. Waking up for every frame would cost more than the search.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The maximum number of matching frames that get a description.
const DESCRIBED_MAX: usize = 8;
/// Any EtherType (`linux/if_ether.h`).
const ETH_P_ALL: u16 = 3;
/// UDP port of ESP (RFC 3948).
const ESP_PORT: u16 = 4500;

/// A packet sniffer on the underlay, which listens until it is dropped.
#[derive(Debug)]
pub struct Tap {
    shared: Arc<Shared>,
    /// Closing this socket stops the thread.
    stop: Option<UnixStream>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Debug)]
struct Shared {
    frames: AtomicU64,
    lost: AtomicU64,
    /// For each word, the number of frames that contained it.
    found: Vec<AtomicU64>,
    described: Mutex<Vec<String>>,
    /// The SPIs seen, keyed by the last octets of the sender's and the receiver's address.
    spis: Mutex<BTreeMap<(u8, u8), BTreeSet<u32>>>,
}

impl Tap {
    /// Starts counting the frames that contain each of `words`. For the first word, the tap also
    /// keeps descriptions of a few matching frames.
    ///
    /// # Errors
    /// When the lab has no router yet, or a packet socket cannot be opened there.
    pub fn start(lab: &LabName, words: &[&str]) -> Result<Self> {
        let router = machine::open_netns(lab, "router")?;
        let socket = links::on_thread_in(&router, || {
            let socket = PacketSocket::open(0, ETH_P_ALL).context("open a packet socket")?;
            socket.ignore_outgoing().context("ignore outgoing frames")?;
            setsockopt(&socket, sockopt::RcvBufForce, &RECEIVE_BUFFER)
                .context("enlarge the receive buffer")?;
            Ok(socket)
        })?;
        let shared = Arc::new(Shared {
            frames: AtomicU64::new(0),
            lost: AtomicU64::new(0),
            found: words.iter().map(|_| AtomicU64::new(0)).collect(),
            described: Mutex::default(),
            spis: Mutex::default(),
        });
        let words: Vec<_> = words.iter().map(|word| Finder::new(word).into_owned()).collect();
        let (stop, stopped) = UnixStream::pair().context("create a pair of sockets")?;
        let listener = Arc::clone(&shared);
        let thread = thread::Builder::new()
            .name("tap".to_owned())
            .spawn(move || listener.listen(&socket, &words, &stopped))
            .context("start the tap's thread")?;
        Ok(Self { shared, stop: Some(stop), thread: Some(thread) })
    }

    /// Searches the frames that are still queued, and stops listening. The counts remain readable.
    pub fn stop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            // If the thread panicked, it has already printed its message.
            let _ = thread.join();
        }
    }

    /// The number of frames seen between nodes so far.
    #[must_use]
    pub fn frames(&self) -> u64 {
        self.shared.frames.load(Ordering::Relaxed)
    }

    /// The number of frames, on all links, that were dropped because the search fell behind.
    #[must_use]
    pub fn lost(&self) -> u64 {
        self.shared.lost.load(Ordering::Relaxed)
    }

    /// The number of frames between nodes that contained a search word. `word` is an index into the
    /// list given to [`Self::start`].
    #[must_use]
    pub fn found(&self, word: usize) -> u64 {
        self.shared.found.get(word).map_or(0, |found| found.load(Ordering::Relaxed))
    }

    /// Descriptions of a few frames that contained the first search word given to [`Self::start`].
    #[must_use]
    pub fn described(&self) -> Vec<String> {
        self.shared.described.lock().clone()
    }

    /// Discards the descriptions of matching frames. Call it after traffic that was meant to
    /// contain the search word, so that only unexpected matches are described.
    pub fn forget_descriptions(&self) {
        self.shared.described.lock().clear();
    }

    /// Returns the SPIs of the packets that `from` sent to `to` since the last call.
    #[must_use]
    pub fn take_spis(&self, from: &Member, to: &Member) -> BTreeSet<u32> {
        let [from, to] = [from, to].map(|node| node.address.octets()[3]);
        let mut spis = self.shared.spis.lock();
        spis.remove(&(from, to)).unwrap_or_default()
    }
}

impl Drop for Tap {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Shared {
    fn listen(&self, socket: &PacketSocket, words: &[Finder<'_>], stopped: &UnixStream) {
        let mut buffer = vec![0; SEARCH_LENGTH];
        loop {
            let mut ready = [socket.as_fd(), stopped.as_fd()]
                .map(|descriptor| PollFd::new(descriptor, PollFlags::POLLIN));
            match poll(&mut ready, PollTimeout::NONE) {
                Ok(_) | Err(Errno::EINTR) => {}
                Err(_) => return,
            }
            let end = ready[1].any().unwrap_or(true);
            loop {
                match socket.receive(&mut buffer) {
                    Ok(length) => self.search(buffer.get(..length).unwrap_or_default(), words),
                    Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                    // A link went down or a signal arrived. Neither ends the tap.
                    Err(_) => {}
                }
            }
            self.lost.fetch_add(socket.take_lost().unwrap_or(0).into(), Ordering::Relaxed);
            if end {
                return;
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    fn search(&self, frame: &[u8], words: &[Finder<'_>]) {
        let Some((from, to)) = nodes_of(frame) else { return };
        self.frames.fetch_add(1, Ordering::Relaxed);
        if let Some(spi) = spi_of(frame) {
            let mut spis = self.spis.lock();
            spis.entry((from, to)).or_default().insert(spi);
        }
        for (index, (word, found)) in words.iter().zip(&self.found).enumerate() {
            let Some(offset) = word.find(frame) else { continue };
            found.fetch_add(1, Ordering::Relaxed);
            let mut described = self.described.lock();
            if index == 0 && described.len() < DESCRIBED_MAX {
                let bytes = frame.get(12..64.min(frame.len())).unwrap_or_default();
                let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
                described.push(format!("from .{from} to .{to}, the word at byte {offset}: {hex}…"));
            }
        }
    }
}

/// Returns the IP packet in a frame. Frames from the VPN have no Ethernet header. They are
/// recognised by their first byte, 0x45, which starts an IPv4 header but no MAC in a lab.
fn packet_of(frame: &[u8]) -> Option<&[u8]> {
    if frame.first() == Some(&0x45) {
        return Some(frame);
    }
    matches!(frame.get(12..14)?, [0x08, 0x00] | [0x86, 0xdd]).then(|| &frame[14..])
}

/// Returns the last address octets of a frame's sender and receiver, if both are nodes. They come
/// from the MACs, or from the IP header if the frame goes through the router.
fn nodes_of(frame: &[u8]) -> Option<(u8, u8)> {
    let head = frame.first_chunk::<14>()?;
    Member::host_of_mac(&head[6..12]).zip(Member::host_of_mac(&head[..6])).or_else(|| {
        let header = packet_of(frame)?.first_chunk::<20>().filter(|header| header[0] == 0x45)?;
        Member::host_of_address(&header[12..16]).zip(Member::host_of_address(&header[16..]))
    })
}

/// Returns the SPI if the frame holds ESP in UDP. Supports IPv6, and IPv4 without options.
fn spi_of(frame: &[u8]) -> Option<u32> {
    const UDP: u8 = 17;
    let packet = packet_of(frame)?;
    let l4 = match packet.first()? {
        0x45 if *packet.get(9)? == UDP => 20,
        0x60..=0x6f if *packet.get(6)? == UDP => 40,
        _ => return None,
    };
    if packet.get(l4 + 2..l4 + 4)? != ESP_PORT.to_be_bytes() {
        return None;
    }
    packet.get(l4 + 8..)?.first_chunk().map(|spi| u32::from_be_bytes(*spi))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn datagram(port: u16) -> Vec<u8> {
        let mut frame = vec![0; 12];
        frame.extend([8, 0, 0x45, 0, 0, 32, 0, 0, 0, 0, 64, 17, 0, 0]);
        frame.extend([192, 0, 2, 11, 192, 0, 2, 12]);
        frame.extend([0x11, 0x94]);
        frame.extend(port.to_be_bytes());
        frame.extend([0, 12, 0, 0, 1, 2, 3, 4]);
        frame
    }

    #[test]
    fn the_spi_is_read_from_the_esp_header() {
        let good = datagram(ESP_PORT);
        assert_eq!(spi_of(&good), Some(0x0102_0304));
        assert_eq!(spi_of(&good[14..]), Some(0x0102_0304));
        assert_eq!(nodes_of(&good[14..]), Some((11, 12)));
        assert_eq!(spi_of(&datagram(4789)), None);
        for end in 0..good.len() {
            assert_eq!(spi_of(&good[..end]), None, "{end}");
        }
        let mut v6 = vec![0; 12];
        v6.extend([0x86, 0xdd, 0x60, 0, 0, 0, 0, 12, 17, 64]);
        v6.extend([0; 32]);
        v6.extend(&good[34..]);
        assert_eq!(spi_of(&v6), Some(0x0102_0304));
    }
}
