//! Published ports that the kernel must give to nobody who asks for any port.
//!
//! `net.ipv4.ip_local_reserved_ports` is one list for all who have a say on this host, and does not
//! tell who put a port there. A pinned map does: it lives as long as the list, whatever becomes of
//! the daemon. A port is noted there before it is put on the list, and after it was taken off.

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
    observe::sysctl_path,
};

const LIST: &str = "net/ipv4/ip_local_reserved_ports";
/// From which the kernel chooses.
const RANGE: &str = "net/ipv4/ip_local_port_range";
/// The map's name in the directory of pins, beside all layouts: it outlives them.
const PIN: &str = "reserved";
/// The map's one value has a bit for each port.
const BITS: usize = (u16::MAX as usize + 1) / 8;
/// The kernel takes less than a page at once, and could cut a number in two.
const PART: usize = 4000;
/// The longest list: every other port.
const LONGEST: usize = 6 * (1 << 15);

type PortSet = BTreeSet<u16>;

/// What a look at the list came to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kept {
    /// It was as it should be.
    Good,
    /// Other ports are to be reserved than before.
    Changed,
    /// Somebody had taken ports of ours off it.
    Repaired,
}

/// What is on the list because of us.
#[derive(Debug)]
pub(crate) struct Reserved {
    pin: PathBuf,
    map: RawMap,
    /// The kernel's number of the map.
    id: u32,
    ours: PortSet,
    published: PortSet,
    /// List and range when both were last good.
    good: Option<(String, String)>,
    /// Not all could be reserved.
    short: bool,
}

impl Reserved {
    /// Finds again what an earlier daemon reserved.
    pub(crate) fn open(pin_dir: &Path) -> io::Result<Self> {
        let pin = pin_dir.join(PIN);
        let ours = bpf_sys::open_pin(&pin).ok().filter(|fd| {
            bpf_sys::map_info(fd.as_fd()).is_ok_and(|info| info == (KEY.len(), BITS, 1))
        });
        let fd = match ours {
            Some(fd) => fd,
            None => {
                bpf_sys::make_way(&pin)?;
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
        Ok(Self { pin, map, id, ours, published: PortSet::new(), good: None, short: false })
    }

    /// These are to be reserved from now on, as far as the kernel would choose them.
    pub(crate) fn publish(&mut self, ports: PortSet) {
        if self.published != ports {
            self.published = ports;
            self.good = None;
        }
    }

    /// Whether there are more than can be reserved: the host needs some itself.
    pub(crate) fn is_short(&self) -> bool {
        self.short
    }

    /// Brings the list of the calling thread's namespace to what it should be.
    pub(crate) fn keep(&mut self) -> io::Result<Kept> {
        self.pin_again()?;
        let (list, range) = (read_list()?, fs::read_to_string(sysctl_path(RANGE))?);
        if self.good.as_ref().is_some_and(|good| (&good.0, &good.1) == (&list, &range)) {
            return Ok(Kept::Good);
        }
        let there = parse(&list);
        let wanted = self.choose(&there, span(&range));
        let (missing, over) = (&wanted - &there, &self.ours - &wanted);
        if missing.is_empty() && over.is_empty() {
            self.good = Some((list, range));
            return Ok(Kept::Good);
        }
        let repaired = !self.ours.is_disjoint(&missing);
        self.note(&self.ours | &missing)?;
        if over.is_disjoint(&there) {
            write(&missing, false)?;
        } else {
            // Those of others first: should we end here, they are not lost.
            write(&(&there - &self.ours), true)?;
            write(&wanted, false)?;
        }
        self.note(wanted)?;
        Ok(if repaired { Kept::Repaired } else { Kept::Changed })
    }

    /// Of the published ports those that are to be there because of us. A quarter of what the
    /// kernel chooses from stays free, for without it no program of the host could call anybody.
    fn choose(&mut self, there: &PortSet, range: RangeInclusive<u16>) -> PortSet {
        let theirs = there - &self.ours;
        let room = range.len() / 4 * 3;
        let room = room.saturating_sub(theirs.range(range.clone()).count());
        let ports = self.published.iter().copied();
        let mut ports = ports.filter(|port| range.contains(port) && !theirs.contains(port));
        let chosen = ports.by_ref().take(room).collect();
        self.short = ports.next().is_some();
        chosen
    }

    /// Keeps in the map what is on the list because of us.
    fn note(&mut self, ports: PortSet) -> io::Result<()> {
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

    fn pin_again(&self) -> io::Result<()> {
        let there = bpf_sys::open_pin(&self.pin).and_then(|fd| bpf_sys::map_id(fd.as_fd()));
        if there.is_ok_and(|there| there == self.id) {
            return Ok(());
        }
        bpf_sys::make_way(&self.pin)?;
        bpf_sys::pin(self.map.as_fd(), &self.pin)
    }

    /// Forgets all. To be called once nothing is published.
    pub(crate) fn remove(&self) -> io::Result<()> {
        fs::remove_file(&self.pin)
    }
}

/// The one key of the map.
const KEY: [u8; 4] = [0; 4];

/// Gives back reserved ports that the host needs itself, since the kernel chooses from fewer by
/// now. For a daemon that starts: without a port it would not come as far as to have an engine.
pub fn leave_free_ports(pin_dir: &Path) {
    if bpf_sys::open_pin(&pin_dir.join(PIN)).is_ok()
        && let Ok(mut reserved) = Reserved::open(pin_dir)
    {
        reserved.publish(reserved.ours.clone());
        // An engine will say why.
        let _ = reserved.keep();
    }
}

/// The kernel gives the list to the first read alone.
fn read_list() -> io::Result<String> {
    let mut text = vec![0; PART];
    loop {
        let length = File::open(sysctl_path(LIST))?.read(&mut text)?;
        if length < text.len() || text.len() > LONGEST {
            text.truncate(length);
            return String::from_utf8(text).map_err(io::Error::other);
        }
        text.resize(LONGEST + 1, 0);
    }
}

/// Puts ports on the list: in place of what is there, or beside it.
fn write(ports: &PortSet, replace: bool) -> io::Result<()> {
    let list = OpenOptions::new().write(true).open(sysctl_path(LIST))?;
    // What is written at the start replaces the list, and what is written behind is added.
    let mut at = u64::from(!replace);
    for part in print(ports) {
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

/// In parts that the kernel takes as a whole; one that is empty for no ports.
fn print(ports: &PortSet) -> Vec<String> {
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
            Some(part) if part.len() + range.len() + 2 <= PART => *part += &format!(",{range}"),
            _ => parts.push(range),
        }
    }
    parts.into_iter().map(|part| part + "\n").collect()
}

/// What the kernel chooses from: the first and the last port.
fn span(text: &str) -> RangeInclusive<u16> {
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
        assert_eq!(print(&PortSet::from([7, 9, 10, 11, 65535])), ["7,9-11,65535\n"]);
        assert_eq!(print(&PortSet::new()), ["\n"]);
        assert_eq!(span("32768\t60999\n"), 32768..=60999);
        let odd: PortSet = (0..=u16::MAX).filter(|port| port % 2 == 1).collect();
        assert!(print(&odd).concat().len() <= LONGEST);
    }

    proptest! {
        #[test]
        fn what_is_written_is_read(ports in prop::collection::btree_set(any::<u16>(), 0..5000)) {
            let parts = print(&ports);
            prop_assert!(parts.iter().all(|part| part.len() <= PART));
            let read: PortSet = parts.iter().flat_map(|part| parse(part)).collect();
            prop_assert_eq!(read, ports);
        }
    }
}
