//! Reserves published ports, so that the kernel does not assign them as ephemeral ports.
//!
//! All software on the host shares the list `net.ipv4.ip_local_reserved_ports`, which does not show
//! who added a port. So a pinned BPF map records our ports. Like the list, the map outlives the
//! daemon. A port enters the map before it is added to the list, and leaves the map after it is
//! removed from the list. A crash in between therefore never leaves a port that we no longer
//! recognise as ours.

use std::{
    collections::BTreeSet,
    fs::{self, File, OpenOptions},
    io::{self, Read as _},
    ops::RangeInclusive,
    os::{fd::AsFd as _, unix::fs::FileExt as _},
    path::{Path, PathBuf},
};

use crate::{
    bpf_sys::{self, RawMap},
    sysctl::sysctl_path,
};

const LIST: &str = "net/ipv4/ip_local_reserved_ports";
/// The ephemeral port range.
const RANGE: &str = "net/ipv4/ip_local_port_range";
/// The pin name of the BPF map that records which ports mesh has reserved. The pin is outside the
/// versioned subdirectories such as `v2`, so it survives their removal.
const PIN: &str = "reserved";
/// The map's one value has a bit for each port.
const BITS: usize = (u16::MAX as usize + 1) / 8;
/// The maximum number of bytes per write to the sysctl. The kernel takes less than a page at a
/// time, and could cut a longer write in the middle of a port number.
const CHUNK_MAX: usize = 4000;
/// The longest possible `ip_local_reserved_ports`, in bytes. The worst case reserves two of every
/// three ports, and spends twelve bytes on each such range.
const LIST_LEN_MAX: usize = 4 << 16;

type PortSet = BTreeSet<u16>;

/// The result of reconciling `ip_local_reserved_ports`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReserveOutcome {
    /// The list was already correct.
    Unchanged,
    /// The set of ports to reserve has changed.
    Changed,
    /// Other software had removed some of our ports from the list, and they were added again.
    Repaired,
}

/// The ports that we have added to `ip_local_reserved_ports`.
#[derive(Debug)]
pub(crate) struct ReservedPorts {
    pin: PathBuf,
    map: RawMap,
    /// The kernel's id of the map.
    id: u32,
    ours: PortSet,
    published: PortSet,
    /// The text of `ip_local_reserved_ports` and `ip_local_port_range` when the reservations were
    /// last found correct. While both are unchanged, `reconcile` has nothing to do.
    verified: Option<(String, String)>,
    /// Whether some ports could not be reserved.
    incomplete: bool,
}

impl ReservedPorts {
    /// Opens the pinned map that lists the ports that an earlier daemon reserved, or creates an
    /// empty one.
    pub(crate) fn open(pin_dir: &Path) -> io::Result<Self> {
        let pin = pin_dir.join(PIN);
        let ours = bpf_sys::open_pin(&pin).ok().filter(|fd| {
            bpf_sys::map_info(fd.as_fd()).is_ok_and(|info| info == (KEY.len(), BITS, 1))
        });
        let fd = match ours {
            Some(fd) => fd,
            None => {
                bpf_sys::prepare_pin_path(&pin)?;
                let fd = bpf_sys::create_array(BITS, 1)?;
                bpf_sys::pin(fd.as_fd(), &pin)?;
                fd
            }
        };
        let id = bpf_sys::map_id(fd.as_fd())?;
        let map = RawMap::new(fd, KEY.len(), BITS);
        let bits = map.get(&KEY)?.unwrap_or_default();
        let is_set = |port: &u16| {
            let byte = bits.get(usize::from(port / 8)).copied().unwrap_or(0);
            byte & 1 << (port % 8) != 0
        };
        let ours = (0..=u16::MAX).filter(is_set).collect();
        Ok(Self {
            pin,
            map,
            id,
            ours,
            published: PortSet::new(),
            verified: None,
            incomplete: false,
        })
    }

    /// Sets the ports to reserve. Only ports in the ephemeral range are added to
    /// `ip_local_reserved_ports`.
    pub(crate) fn publish(&mut self, ports: PortSet) {
        if self.published != ports {
            self.published = ports;
            self.verified = None;
        }
    }

    /// Whether some published ports were left out of `ip_local_reserved_ports`, because reserving
    /// them all would leave the host too few ephemeral ports.
    pub(crate) fn is_incomplete(&self) -> bool {
        self.incomplete
    }

    /// Reconciles `ip_local_reserved_ports` in the calling thread's namespace.
    pub(crate) fn reconcile(&mut self) -> io::Result<ReserveOutcome> {
        self.restore_pins()?;
        let (list, range) = (read_list()?, fs::read_to_string(sysctl_path(RANGE))?);
        if self
            .verified
            .as_ref()
            .is_some_and(|verified| (&verified.0, &verified.1) == (&list, &range))
        {
            return Ok(ReserveOutcome::Unchanged);
        }
        let listed = parse(&list);
        let wanted = self.choose(&listed, parse_range(&range));
        let (missing, surplus) = (&wanted - &listed, &self.ours - &wanted);
        if missing.is_empty() && surplus.is_empty() {
            self.verified = Some((list, range));
            return Ok(ReserveOutcome::Unchanged);
        }
        let repaired = !self.ours.is_disjoint(&missing);
        self.record(&self.ours | &missing)?;
        if surplus.is_disjoint(&listed) {
            write(&missing, false)?;
        } else {
            // Ports can be removed only by replacing the whole list. So replace it with just the
            // ports that other software reserved, and then append ours. If the daemon dies in
            // between, the other software's ports stay reserved.
            write(&(&listed - &self.ours), true)?;
            write(&wanted, false)?;
        }
        self.record(wanted)?;
        Ok(if repaired { ReserveOutcome::Repaired } else { ReserveOutcome::Changed })
    }

    /// Selects the published ports to add to `ip_local_reserved_ports`. A quarter of the ephemeral
    /// range stays unreserved, so that the host's processes can still open connections.
    fn choose(&mut self, listed: &PortSet, range: RangeInclusive<u16>) -> PortSet {
        let foreign = listed - &self.ours;
        let limit = range.len() / 4 * 3;
        let limit = limit.saturating_sub(foreign.range(range.clone()).count());
        let ports = self.published.iter().copied();
        let mut ports = ports.filter(|port| range.contains(port) && !foreign.contains(port));
        let chosen = ports.by_ref().take(limit).collect();
        self.incomplete = ports.next().is_some();
        chosen
    }

    /// Records in the pinned map which ports we have added to `ip_local_reserved_ports`.
    fn record(&mut self, ports: PortSet) -> io::Result<()> {
        if self.ours != ports {
            let mut bits = vec![0; BITS];
            for port in &ports {
                if let Some(byte) = bits.get_mut(usize::from(port / 8)) {
                    *byte |= 1 << (port % 8);
                }
            }
            self.map.put(&KEY, &bits)?;
            self.ours = ports;
        }
        Ok(())
    }

    fn restore_pins(&self) -> io::Result<()> {
        let pinned_id = bpf_sys::open_pin(&self.pin).and_then(|fd| bpf_sys::map_id(fd.as_fd()));
        if pinned_id.is_ok_and(|pinned_id| pinned_id == self.id) {
            return Ok(());
        }
        bpf_sys::prepare_pin_path(&self.pin)?;
        bpf_sys::pin(self.map.as_fd(), &self.pin)
    }

    /// Unpins the BPF map that records which ports mesh has reserved. Call this only once no port
    /// is published.
    pub(crate) fn remove(&self) -> io::Result<()> {
        fs::remove_file(&self.pin)
    }
}

/// The one key of the map.
const KEY: [u8; 4] = [0; 4];

/// Releases some reserved ports if the ephemeral range has shrunk and too few ports are left free.
///
/// The daemon calls this at start-up. Without a free ephemeral port it would fail before its first
/// reconciliation round could release any.
pub fn leave_free_ports(pin_dir: &Path) {
    if bpf_sys::open_pin(&pin_dir.join(PIN)).is_ok()
        && let Ok(mut reserved) = ReservedPorts::open(pin_dir)
    {
        reserved.publish(reserved.ours.clone());
        // Ignore any error: the first reconciliation round tries again and reports it.
        let _ = reserved.reconcile();
    }
}

/// Reads `ip_local_reserved_ports` in one call, because the kernel returns data only to the first
/// read.
fn read_list() -> io::Result<String> {
    let mut text = vec![0; CHUNK_MAX];
    loop {
        let length = File::open(sysctl_path(LIST))?.read(&mut text)?;
        if length < text.len() || text.len() > LIST_LEN_MAX {
            text.truncate(length);
            return String::from_utf8(text).map_err(io::Error::other);
        }
        text.resize(LIST_LEN_MAX + 1, 0);
    }
}

/// Writes ports to `ip_local_reserved_ports`, either replacing its contents or adding to them.
fn write(ports: &PortSet, replace: bool) -> io::Result<()> {
    let list = OpenOptions::new().write(true).open(sysctl_path(LIST))?;
    // A write at offset 0 replaces the list, and a write at a later offset adds to it.
    let mut at = u64::from(!replace);
    for part in format_chunks(ports) {
        list.write_all_at(part.as_bytes(), at)?;
        at = 1;
    }
    Ok(())
}

fn parse(list: &str) -> PortSet {
    let ranges = list.trim_end().split(',').filter_map(|range| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        Some(first.parse::<u16>().ok()?..=last.parse::<u16>().ok()?)
    });
    ranges.flatten().collect()
}

/// Formats ports for `ip_local_reserved_ports`, as lines that are each short enough for one
/// `write`. An empty set gives one empty line, which clears the list.
fn format_chunks(ports: &PortSet) -> Vec<String> {
    let mut ranges: Vec<(u16, u16)> = Vec::new();
    for port in ports {
        match ranges.last_mut() {
            Some((_, last)) if last.checked_add(1) == Some(*port) => *last = *port,
            _ => ranges.push((*port, *port)),
        }
    }
    let mut parts = vec![String::new()];
    for (first, last) in ranges {
        let range = if first == last { first.to_string() } else { format!("{first}-{last}") };
        match parts.last_mut() {
            Some(part) if part.is_empty() => *part = range,
            Some(part) if part.len() + range.len() + 2 <= CHUNK_MAX => {
                *part += &format!(",{range}")
            }
            _ => parts.push(range),
        }
    }
    parts.into_iter().map(|part| part + "\n").collect()
}

/// Parses the first and the last port of the ephemeral range.
fn parse_range(text: &str) -> RangeInclusive<u16> {
    let mut ends = text.split_whitespace().filter_map(|end| end.parse().ok());
    ends.next().unwrap_or(0)..=ends.next().unwrap_or(u16::MAX)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_list_is_read_as_the_kernel_writes_it() {
        assert_eq!(parse("\n"), PortSet::new());
        assert_eq!(parse("7,9-11,65535\n"), PortSet::from([7, 9, 10, 11, 65535]));
        assert_eq!(format_chunks(&PortSet::from([7, 9, 10, 11, 65535])), ["7,9-11,65535\n"]);
        assert_eq!(format_chunks(&PortSet::new()), ["\n"]);
        assert_eq!(parse_range("32768\t60999\n"), 32768..=60999);
        let pairs: PortSet = (0..=u16::MAX).filter(|port| port % 3 != 0).collect();
        assert!(format_chunks(&pairs).concat().len() <= LIST_LEN_MAX);
    }

    proptest! {
        #[test]
        fn encoding_round_trips(ports in prop::collection::btree_set(any::<u16>(), 0..5000)) {
            let parts = format_chunks(&ports);
            prop_assert!(parts.iter().all(|part| part.len() <= CHUNK_MAX));
            let read: PortSet = parts.iter().flat_map(|part| parse(part)).collect();
            prop_assert_eq!(read, ports);
        }
    }
}
