//! Reads and writes Protobuf's fields by their numbers. It needs no schema, so a message
//! can be changed without losing the fields that a newer program has added.

use std::collections::BTreeMap;

// The wire types, which are in the low three bits of a field's tag.
const NUMBER: u64 = 0;
const FIXED_64: u64 = 1;
const BYTES: u64 = 2;
const FIXED_32: u64 = 5;

/// In each byte of a number but the last.
const CONTINUES: u8 = 0x80;
const NUMBER_BYTES_MAX: usize = 10;

pub(super) type Map = BTreeMap<String, String>;

pub(super) struct Message<'a>(Vec<Field<'a>>);

struct Field<'a> {
    number: u64,
    value: &'a [u8],
    /// The whole field, with its tag.
    encoded: &'a [u8],
}

impl<'a> Message<'a> {
    pub(super) fn parse(mut rest: &'a [u8]) -> Option<Self> {
        let mut fields = Vec::new();
        while !rest.is_empty() {
            let start = rest;
            let tag = take_number(&mut rest)?;
            let length = match tag & 7 {
                NUMBER => rest.iter().position(|byte| *byte < CONTINUES)? + 1,
                FIXED_64 => 8,
                BYTES => usize::try_from(take_number(&mut rest)?).ok()?,
                FIXED_32 => 4,
                _ => return None,
            };

            let value = rest.split_off(..length)?;
            let encoded = &start[..start.len() - rest.len()];
            fields.push(Field { number: tag >> 3, value, encoded });
        }
        Some(Self(fields))
    }

    pub(super) fn repeated(&self, number: u64) -> Vec<&'a [u8]> {
        self.0.iter().filter(|field| field.number == number).map(|field| field.value).collect()
    }

    /// A field that is missing is empty.
    pub(super) fn bytes(&self, number: u64) -> &'a [u8] {
        self.repeated(number).pop().unwrap_or_default()
    }

    pub(super) fn text(&self, number: u64) -> String {
        String::from_utf8_lossy(self.bytes(number)).into_owned()
    }

    pub(super) fn integer(&self, number: u64) -> u64 {
        take_number(&mut self.bytes(number)).unwrap_or_default()
    }

    pub(super) fn map(&self, number: u64) -> Option<Map> {
        let mut map = Map::new();
        for encoded in self.repeated(number) {
            let entry = Self::parse(encoded)?;
            map.insert(entry.text(1), entry.text(2));
        }
        Some(map)
    }

    /// Encodes all other fields.
    pub(super) fn without(&self, numbers: &[u64]) -> Vec<u8> {
        let kept = self.0.iter().filter(|field| !numbers.contains(&field.number));
        Vec::from_iter(kept.map(|field| field.encoded)).concat()
    }
}

pub(super) fn field(number: u64, value: &[u8]) -> Vec<u8> {
    let mut encoded = Vec::new();
    put_number(&mut encoded, (number << 3) | BYTES);
    put_number(&mut encoded, value.len() as u64);
    encoded.extend_from_slice(value);
    encoded
}

pub(super) fn integer(number: u64, value: u64) -> Vec<u8> {
    let mut encoded = Vec::new();
    put_number(&mut encoded, (number << 3) | NUMBER);
    put_number(&mut encoded, value);
    encoded
}

/// An entry of a map. It replaces an earlier one with the same key.
pub(super) fn entry(number: u64, key: &str, value: &str) -> Vec<u8> {
    field(number, &[field(1, key.as_bytes()), field(2, value.as_bytes())].concat())
}

fn put_number(bytes: &mut Vec<u8>, mut number: u64) {
    while number >= u64::from(CONTINUES) {
        bytes.push(number.to_le_bytes()[0] | CONTINUES);
        number >>= 7;
    }
    bytes.push(number.to_le_bytes()[0]);
}

fn take_number(bytes: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for index in 0..NUMBER_BYTES_MAX {
        let byte = *bytes.split_off_first()?;
        number |= u64::from(byte & !CONTINUES) << (7 * index);
        if byte < CONTINUES {
            return Some(number);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_field_is_read_only_if_it_is_whole() {
        let text = "x".repeat(300);
        let encoded = field(1, text.as_bytes());

        assert_eq!(encoded[..3], [0x0a, 0xac, 0x02]);
        assert_eq!(Message::parse(&encoded).unwrap().text(1), text);
        assert!((1..encoded.len()).all(|length| Message::parse(&encoded[..length]).is_none()));
    }

    #[test]
    fn unknown_fields_are_kept() {
        let unknown = vec![0x80, 0x01, 0xac, 0x02, 0x15, 1, 2, 3, 4];
        let encoded = [unknown.clone(), field(1, b"known")].concat();

        assert_eq!(Message::parse(&encoded).unwrap().without(&[1]), unknown);
    }
}
