//! Slices that need no allocation while they are short. The smallest block of the heap has 32
//! bytes, which is more than most names and answers have.

use std::ops::Deref;

/// With their length and the tag, this many bytes are as large as a boxed slice with the tag.
const INLINE_MAX: usize = 22;

/// A string of bytes. Its order serves searching, and is not alphabetical.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Bytes(Storage);

/// The length decides the variant, and unused bytes are zero, so equal strings compare as equal.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Storage {
    Inline { len: u8, bytes: [u8; INLINE_MAX] },
    Boxed(Box<[u8]>),
}

impl Bytes {
    pub(crate) fn new(slice: &[u8]) -> Self {
        if slice.len() > INLINE_MAX {
            return Self(Storage::Boxed(slice.into()));
        }

        let mut bytes = [0; INLINE_MAX];
        bytes[..slice.len()].copy_from_slice(slice);
        Self(Storage::Inline { len: slice.len() as u8, bytes })
    }
}

impl Deref for Bytes {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match &self.0 {
            Storage::Inline { len, bytes } => &bytes[..usize::from(*len)],
            Storage::Boxed(bytes) => bytes,
        }
    }
}

/// A list that often has just one item.
#[derive(Debug)]
pub(crate) enum List<T> {
    Inline([T; 1]),
    Boxed(Box<[T]>),
}

impl<T> List<T> {
    pub(crate) fn new(items: Vec<T>) -> Self {
        match <[T; 1]>::try_from(items) {
            Ok(item) => Self::Inline(item),
            Err(items) => Self::Boxed(items.into_boxed_slice()),
        }
    }

    pub(crate) fn as_slice(&self) -> &[T] {
        match self {
            Self::Inline(item) => item.as_slice(),
            Self::Boxed(items) => items,
        }
    }
}
