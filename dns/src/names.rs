//! Name tables that are built once and then only read. All data is in a few allocations, and the
//! answer records are encoded in advance.

use std::{
    hash::{BuildHasher as _, RandomState},
    net::IpAddr,
};

use hashbrown::HashTable;

use crate::wire::{CLASS_IN, TYPE_A, TYPE_AAAA};

/// The length of an A record whose name is a compression pointer to the question (RFC 1035 section
/// 4.1.4).
pub(crate) const A_LEN: usize = 16;
/// The length of an AAAA record whose name is a compression pointer to the question.
pub(crate) const AAAA_LEN: usize = 28;
/// The maximum number of addresses in one answer. It also limits how many addresses of each family
/// are stored for a name. No client needs more.
pub(crate) const MAX_ADDRESSES: usize = 2048;

/// The number of a table of names. The same name may be in several tables.
pub(crate) type TableIndex = u32;

/// The addresses of a name, as records in wire format. Each record's name is a compression pointer
/// to the question.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Records<'a> {
    /// A records.
    pub(crate) a: &'a [u8],
    /// AAAA records.
    pub(crate) aaaa: &'a [u8],
}

impl Records<'_> {
    /// Fills in the A records or the AAAA records from `other`, if `self` has none of that type.
    pub(crate) fn or(self, other: Self) -> Self {
        Self {
            a: if self.a.is_empty() { other.a } else { self.a },
            aaaa: if self.aaaa.is_empty() { other.aaaa } else { self.aaaa },
        }
    }

    /// The addresses, IPv4 first.
    pub(crate) fn addresses(self) -> impl Iterator<Item = IpAddr> {
        let v4 = self.a.as_chunks::<A_LEN>().0.iter();
        let v6 = self.aaaa.as_chunks::<AAAA_LEN>().0.iter();
        let v4 = v4.filter_map(|record| record.last_chunk::<4>().map(|a| IpAddr::from(*a)));
        v4.chain(v6.filter_map(|record| record.last_chunk::<16>().map(|a| IpAddr::from(*a))))
    }
}

/// Locates a name's encoded A and AAAA records, each by offset and count. Several names can share a
/// set, such as a task's name and its id.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Set {
    a: (u32, u16),
    aaaa: (u32, u16),
    /// Identifies the services or tasks that own these addresses, as a hash of their ids.
    owners: u64,
}

/// The number of a name, unique over all tables.
pub(crate) type NameIndex = u32;

/// What a name was given to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    /// A service, as its own name, which no other service can have.
    Service,
    /// A service, as an alias, which any service may choose.
    Alias,
    /// A task or a container.
    Task,
}

#[derive(Debug, Clone, Copy)]
struct Entry {
    offset: u32,
    table: TableIndex,
    set: u32,
    len: u8,
    origin: Origin,
}

/// All name tables of one index.
#[derive(Debug)]
pub(crate) struct Names {
    hasher: RandomState,
    hashed: HashTable<NameIndex>,
    entries: Vec<Entry>,
    keys: Vec<u8>,
    sets: Vec<Set>,
    a: Vec<u8>,
    aaaa: Vec<u8>,
    ttl: u32,
}

impl Names {
    /// Starts without names. All records get this TTL.
    pub(crate) fn new(ttl: u32) -> Self {
        Self {
            hasher: RandomState::new(),
            hashed: HashTable::new(),
            entries: Vec::new(),
            keys: Vec::new(),
            sets: Vec::new(),
            a: Vec::new(),
            aaaa: Vec::new(),
            ttl,
        }
    }

    /// Releases spare capacity. Call this after adding the last name.
    pub(crate) fn shrink(&mut self) {
        self.entries.shrink_to_fit();
        self.keys.shrink_to_fit();
        self.sets.shrink_to_fit();
        self.a.shrink_to_fit();
        self.aaaa.shrink_to_fit();
    }

    /// Encodes a set of addresses and returns its number, or `None` if that number or an offset
    /// overflows 32 bits. `owners` are the ids of the services or tasks that have the addresses, in
    /// any order.
    pub(crate) fn add_set(
        &mut self,
        owners: impl IntoIterator<Item = u128>,
        addresses: impl IntoIterator<Item = IpAddr>,
    ) -> Option<u32> {
        let owners = owners.into_iter().map(|id| self.hasher.hash_one(id));
        let owners = owners.fold(0, u64::wrapping_add);
        let (a, aaaa) = (u32::try_from(self.a.len()).ok()?, u32::try_from(self.aaaa.len()).ok()?);
        let (mut v4, mut v6) = (0_u16, 0_u16);
        for address in addresses {
            match address {
                IpAddr::V4(address) if usize::from(v4) < MAX_ADDRESSES => {
                    encode(&mut self.a, TYPE_A, self.ttl, &address.octets());
                    v4 += 1;
                }
                IpAddr::V6(address) if usize::from(v6) < MAX_ADDRESSES => {
                    encode(&mut self.aaaa, TYPE_AAAA, self.ttl, &address.octets());
                    v6 += 1;
                }
                IpAddr::V4(_) | IpAddr::V6(_) => {}
            }
        }
        let number = u32::try_from(self.sets.len()).ok()?;
        self.sets.push(Set { a: (a, v4), aaaa: (aaaa, v6), owners });
        Some(number)
    }

    /// Adds a name that resolves to the address set `set`. Returns `None` if the table already has
    /// the name.
    pub(crate) fn add(
        &mut self,
        table: TableIndex,
        key: &[u8],
        set: u32,
        origin: Origin,
    ) -> Option<NameIndex> {
        if self.find(table, key).is_some() {
            return None;
        }
        let number = u32::try_from(self.entries.len()).ok()?;
        let offset = u32::try_from(self.keys.len()).ok()?;
        let len = u8::try_from(key.len()).ok()?;
        self.keys.extend_from_slice(key);
        self.entries.push(Entry { offset, table, set, len, origin });
        let Self { hasher, hashed, entries, keys, .. } = self;
        hashed.insert_unique(hasher.hash_one((table, key)), number, |index| {
            let (table, key) = name(entries, keys, *index);
            hasher.hash_one((table, key))
        });
        Some(number)
    }

    pub(crate) fn find(&self, table: TableIndex, key: &[u8]) -> Option<NameIndex> {
        let hash = self.hasher.hash_one((table, key));
        let same = |index: &NameIndex| name(&self.entries, &self.keys, *index) == (table, key);
        self.hashed.find(hash, same).copied()
    }

    pub(crate) fn is_from(&self, name: NameIndex, origin: Origin) -> bool {
        self.entries.get(name as usize).is_some_and(|entry| entry.origin == origin)
    }

    /// The addresses of a name.
    pub(crate) fn records(&self, name: NameIndex) -> Records<'_> {
        self.set(name).map_or(Records::default(), |Set { a, aaaa, .. }| Records {
            a: part(&self.a, *a, A_LEN),
            aaaa: part(&self.aaaa, *aaaa, AAAA_LEN),
        })
    }

    /// Whether two names stand for the same services or tasks.
    pub(crate) fn have_same_owners(&self, one: NameIndex, other: NameIndex) -> bool {
        self.set(one).zip(self.set(other)).is_some_and(|(one, other)| one.owners == other.owners)
    }

    fn set(&self, name: NameIndex) -> Option<&Set> {
        self.sets.get(self.entries.get(name as usize)?.set as usize)
    }

    /// A name's labels, in lower case and in DNS wire format.
    pub(crate) fn key(&self, index: NameIndex) -> &[u8] {
        name(&self.entries, &self.keys, index).1
    }
}

/// Returns the table and key of a name. For an index that is out of range, returns a table number
/// that no table has.
fn name<'a>(entries: &[Entry], keys: &'a [u8], index: NameIndex) -> (TableIndex, &'a [u8]) {
    let Some(entry) = entries.get(index as usize) else { return (TableIndex::MAX, &[]) };
    let offset = entry.offset as usize;
    (entry.table, keys.get(offset..offset + usize::from(entry.len)).unwrap_or_default())
}

fn part(records: &[u8], (offset, count): (u32, u16), len: usize) -> &[u8] {
    let offset = offset as usize;
    records.get(offset..offset + usize::from(count) * len).unwrap_or_default()
}

fn encode(records: &mut Vec<u8>, kind: u16, ttl: u32, data: &[u8]) {
    // A compression pointer to the question's name, which directly follows the header.
    records.extend([0xc0, 12]);
    records.extend(kind.to_be_bytes());
    records.extend(CLASS_IN.to_be_bytes());
    records.extend(ttl.to_be_bytes());
    records.extend([0, data.len() as u8]);
    records.extend(data);
}
