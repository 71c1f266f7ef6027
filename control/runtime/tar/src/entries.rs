//! A streaming reader for the entries of a tar archive.
//!
//! The `tar` crate is used only for the names in headers. This module parses the numbers itself,
//! because that crate rejects the empty fields that many archives have. It also parses PAX and GNU
//! extension headers itself, for two reasons. The crate cuts attribute values at newline bytes,
//! which file capabilities can contain. And it buffers names without a size limit.

mod sparse;

use std::{
    io::{self, Read},
    ops::Range,
};

use tar::{EntryType, Header};

pub use self::sparse::{Layout, SPARSE_RANGES_MAX};

/// The size of a header. Content is padded to a multiple of it.
pub const BLOCK: u64 = 512;
/// The limit on the combined size of one entry's long names and extended attributes.
pub const EXTENSION_BYTES_MAX: u64 = 1 << 20;
const XATTR: &[u8] = b"SCHILY.xattr.";

// The positions of the numeric fields in a header.
const MODE: Range<usize> = 100..108;
const UID: Range<usize> = 108..116;
const GID: Range<usize> = 116..124;
const SIZE: Range<usize> = 124..136;
const MTIME: Range<usize> = 136..148;
const CHECKSUM: Range<usize> = 148..156;
const DEVICE_MAJOR: Range<usize> = 329..337;
const DEVICE_MINOR: Range<usize> = 337..345;

/// One file, directory or link; its content follows in the stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    pub path: Vec<u8>,
    /// A sparse file is `GNUSparse` in every format. Its content needs [`Entries::layout`].
    pub kind: EntryType,
    /// The target of a link.
    pub link: Vec<u8>,
    pub size: u64,
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    /// Seconds and nanoseconds since 1970.
    pub mtime: (i64, u32),
    /// Major and minor number.
    pub device: (u32, u32),
    pub xattrs: Vec<(Vec<u8>, Vec<u8>)>,
    /// The PAX records that no other field covers.
    pub records: Vec<(Vec<u8>, Vec<u8>)>,
    /// The name in the header of its PAX records, which differs from program to program.
    pub pax_name: Vec<u8>,
}

impl Entry {
    /// Looks up one of [`Self::records`].
    pub fn record(&self, key: &str) -> Option<&[u8]> {
        let found = self.records.iter().rfind(|(other, _)| other == key.as_bytes());
        found.map(|(_, value)| value.as_slice())
    }
}

/// Reads entries one by one.
#[derive(Debug)]
pub struct Entries<R> {
    archive: R,
    /// How many bytes of the current entry's content are unread. `padding` more bytes follow them.
    content: u64,
    padding: u64,
    /// The current entry's header, if the map of a sparse file begins in it.
    sparse_header: Option<Header>,
}

/// The overrides for the next entry, from PAX headers or GNU long names.
#[derive(Debug, Default, PartialEq, Eq)]
struct Extensions {
    path: Option<Vec<u8>>,
    link: Option<Vec<u8>>,
    size: Option<u64>,
    uid: Option<u32>,
    gid: Option<u32>,
    mtime: Option<(i64, u32)>,
    xattrs: Vec<(Vec<u8>, Vec<u8>)>,
    records: Vec<(Vec<u8>, Vec<u8>)>,
    pax_name: Vec<u8>,
}

impl<R: Read> Entries<R> {
    pub fn new(archive: R) -> Self {
        Self { archive, content: 0, padding: 0, sparse_header: None }
    }

    /// The underlying reader.
    pub fn archive(&self) -> &R {
        &self.archive
    }

    /// Returns the next entry, skipping any unread content of the previous one.
    pub fn next_entry(&mut self) -> io::Result<Option<Entry>> {
        let mut extensions = Extensions::default();
        let mut budget = EXTENSION_BYTES_MAX;
        loop {
            io::copy(&mut self.by_ref(), &mut io::sink())?;
            let mut padding = self.archive.by_ref().take(self.padding);
            if io::copy(&mut padding, &mut io::sink())? < self.padding {
                // Some builders omit the final padding and the end-of-archive marker.
                return Ok(None);
            }
            self.padding = 0;
            let Some(header) = read_header(&mut self.archive)? else { return Ok(None) };
            let kind = header.entry_type();
            let size = match extensions.size.filter(|_| !is_extension(kind)) {
                // Ignore the size field: some archives give a link the size of its target, although
                // no content follows.
                _ if is_header_only(kind) => 0,
                Some(size) => size,
                None => unsigned(&header, SIZE)?,
            };
            (self.content, self.padding) = (size, size.wrapping_neg() % BLOCK);
            if !is_extension(kind) {
                self.sparse_header = kind.is_gnu_sparse().then(|| header.clone());
                return entry(&header, kind, size, extensions).map(Some);
            }
            budget = budget
                .checked_sub(size)
                .ok_or_else(|| invalid("it has a name or attributes of more than 1 MiB"))?;
            let mut text = Vec::new();
            self.read_to_end(&mut text)?;
            match kind {
                EntryType::GNULongName => extensions.path = Some(trim_nul(text)),
                EntryType::GNULongLink => extensions.link = Some(trim_nul(text)),
                EntryType::XHeader => {
                    extensions.pax_name = header.path_bytes().into_owned();
                    extensions.read(&text)?;
                }
                // Global headers are ignored. They hold comments, such as git's commit id.
                _ => {}
            }
        }
    }
}

/// Reads the content of the current entry.
impl<R: Read> Read for Entries<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = buffer.len().min(usize::try_from(self.content).unwrap_or(usize::MAX));
        if length == 0 {
            return Ok(0);
        }
        let read = self.archive.read(&mut buffer[..length])?;
        if read == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.content -= read as u64;
        Ok(read)
    }
}

fn is_extension(kind: EntryType) -> bool {
    matches!(
        kind,
        EntryType::GNULongName
            | EntryType::GNULongLink
            | EntryType::XHeader
            | EntryType::XGlobalHeader
    )
}

fn is_header_only(kind: EntryType) -> bool {
    matches!(
        kind,
        EntryType::Link
            | EntryType::Symlink
            | EntryType::Char
            | EntryType::Block
            | EntryType::Directory
            | EntryType::Fifo
    )
}

/// Parses a numeric field of a tar header. Values are written as octal digits, or in binary if the
/// digits would not fit in the field. An empty field is zero.
fn number(header: &Header, field: Range<usize>) -> io::Result<i64> {
    let malformed = || invalid("a header has an invalid numeric field");
    let field = &header.as_bytes()[field];
    let Some((first, rest)) = field.split_first().filter(|(first, _)| **first & 0x80 != 0) else {
        let digits = field.split(|byte| *byte == 0).find(|part| !part.is_empty());
        let digits = digits.unwrap_or_default().trim_ascii();
        if digits.is_empty() {
            return Ok(0);
        }
        let digits = std::str::from_utf8(digits).ok();
        return digits.and_then(|digits| i64::from_str_radix(digits, 8).ok()).ok_or_else(malformed);
    };
    // The value is in two's complement, apart from the top bit, which marks the field as binary.
    let first = i64::from(first & 0x3f) - i64::from(first & 0x40);
    let append = |value: i64, byte: &u8| value.checked_mul(256)?.checked_add((*byte).into());
    rest.iter().try_fold(first, append).ok_or_else(malformed)
}

fn unsigned<T: TryFrom<i64>>(header: &Header, field: Range<usize>) -> io::Result<T> {
    let out_of_range = |_| invalid("a header has a number that is out of range");
    T::try_from(number(header, field)?).map_err(out_of_range)
}

/// Returns `None` at the end of the archive, which is a block of zeros or the end of the stream.
fn read_header(archive: &mut impl Read) -> io::Result<Option<Header>> {
    let mut header = Header::new_old();
    let block = header.as_mut_bytes();
    let first = archive.read(block)?;
    if first == 0 {
        return Ok(None);
    }
    archive.read_exact(&mut block[first..])?;
    if block.iter().all(|byte| *byte == 0) {
        return Ok(None);
    }
    // The checksum is computed as if its own field held spaces.
    let sum = |bytes: &[u8]| bytes.iter().map(|byte| u32::from(*byte)).sum::<u32>();
    let block = header.as_bytes();
    let expected = sum(&block[..148]) + 8 * u32::from(b' ') + sum(&block[156..]);
    if number(&header, CHECKSUM).ok() != Some(expected.into()) {
        return Err(invalid("a header's checksum is wrong: it is not a tar archive, or damaged"));
    }
    Ok(Some(header))
}

fn entry(header: &Header, kind: EntryType, size: u64, extensions: Extensions) -> io::Result<Entry> {
    let link = || header.link_name_bytes().unwrap_or_default().into_owned();
    let path = extensions.path.unwrap_or_else(|| header.path_bytes().into_owned());
    // Archives from before 1988 mark a directory only by a trailing slash.
    let is_old_directory = matches!(kind, EntryType::Regular) && path.ends_with(b"/");
    // Read the device numbers only for devices. For other entries these fields need not be numbers:
    // the oldest tar formats leave them empty, and some formats store the rest of the name there.
    let is_device = matches!(kind, EntryType::Char | EntryType::Block);
    let device = |field| if is_device { unsigned(header, field) } else { Ok(0) };
    let mut entry = Entry {
        path,
        kind: if is_old_directory { EntryType::Directory } else { kind },
        link: extensions.link.unwrap_or_else(link),
        size,
        mode: unsigned::<u32>(header, MODE)? & 0o7777,
        uid: extensions.uid.map_or_else(|| unsigned(header, UID), Ok)?,
        gid: extensions.gid.map_or_else(|| unsigned(header, GID), Ok)?,
        mtime: extensions.mtime.map_or_else(|| number(header, MTIME).map(|s| (s, 0)), Ok)?,
        device: (device(DEVICE_MAJOR)?, device(DEVICE_MINOR)?),
        xattrs: extensions.xattrs,
        records: extensions.records,
        pax_name: extensions.pax_name,
    };

    if entry.records.iter().any(|(key, _)| key.starts_with(b"GNU.sparse.")) {
        entry.kind = EntryType::GNUSparse;
    }
    if let Some(name) = entry.record("GNU.sparse.name").map(<[u8]>::to_vec) {
        entry.path = name;
    }
    Ok(entry)
}

impl Extensions {
    /// Reads records of `LENGTH KEY=VALUE\n`; the value may be any bytes.
    fn read(&mut self, mut text: &[u8]) -> io::Result<()> {
        let damaged = || invalid("a PAX header is damaged");
        while !text.is_empty() {
            let space = text.iter().position(|byte| *byte == b' ').ok_or_else(damaged)?;
            let length: usize = parse(&text[..space]).ok_or_else(damaged)?;
            let record = text.get(space + 1..length).and_then(|record| record.strip_suffix(b"\n"));
            let record = record.ok_or_else(damaged)?;
            let equals = record.iter().position(|byte| *byte == b'=').ok_or_else(damaged)?;
            let (key, value) = (&record[..equals], &record[equals + 1..]);
            text = &text[length..];
            match key {
                // An empty value only cancels a value from a global PAX header. We ignore global
                // headers, so there is nothing to cancel.
                _ if value.is_empty() && !key.starts_with(XATTR) => {}
                b"path" => self.path = Some(value.to_owned()),
                b"linkpath" => self.link = Some(value.to_owned()),
                b"size" => self.size = Some(parse(value).ok_or_else(damaged)?),
                b"uid" => self.uid = Some(parse(value).ok_or_else(damaged)?),
                b"gid" => self.gid = Some(parse(value).ok_or_else(damaged)?),
                b"mtime" => self.mtime = Some(time(value).ok_or_else(damaged)?),
                key => match key.strip_prefix(XATTR) {
                    Some(name) => self.xattrs.push((name.to_owned(), value.to_owned())),
                    None => self.records.push((key.to_owned(), value.to_owned())),
                },
            }
        }
        Ok(())
    }
}

fn parse<T: std::str::FromStr>(text: &[u8]) -> Option<T> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

/// Parses a PAX timestamp, which may have any number of decimals, into seconds and nanoseconds. The
/// nanoseconds are never negative, so -1.25 s becomes -2 s plus 0.75 s.
fn time(text: &[u8]) -> Option<(i64, u32)> {
    let text = std::str::from_utf8(text).ok()?;
    let (seconds, decimals) = text.split_once('.').unwrap_or((text, ""));
    if !decimals.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let nanoseconds: u32 = format!("{decimals:0<9.9}").parse().ok()?;
    let whole: i64 = seconds.parse().ok()?;
    match nanoseconds {
        1.. if seconds.starts_with('-') => {
            Some((whole.checked_sub(1)?, 1_000_000_000 - nanoseconds))
        }
        _ => Some((whole, nanoseconds)),
    }
}

/// Cuts a GNU long name at its terminating NUL byte.
fn trim_nul(mut text: Vec<u8>) -> Vec<u8> {
    if let Some(end) = text.iter().position(|byte| *byte == 0) {
        text.truncate(end);
    }
    text
}

/// The error for an archive that cannot be used.
pub fn invalid(message: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}
