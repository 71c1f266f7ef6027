//! Encodes and decodes gRPC messages whose fields are all strings, as those for a login are.

/// Protobuf's wire type of a string, which is in the low three bits of a field's tag.
const STRING: usize = 2;
/// In each byte of a number but the last.
const CONTINUES: u8 = 0x80;
/// Enough for any length that fits into an answer.
const NUMBER_BYTES_MAX: usize = 4;

/// A message with `text` as its first field.
pub(super) fn encode(text: &str) -> Vec<u8> {
    let mut field = Vec::new();
    put_number(&mut field, (1 << 3) | STRING);
    put_number(&mut field, text.len());
    field.extend(text.as_bytes());

    // The first byte says that the message is not compressed.
    let mut frame = vec![0];
    frame.extend(u32::try_from(field.len()).unwrap_or(u32::MAX).to_be_bytes());
    frame.extend(field);
    frame
}

/// The first two fields of a message. One that is missing is empty.
pub(super) fn decode(frame: &[u8]) -> Option<[String; 2]> {
    let (size, body) = frame.strip_prefix(&[0])?.split_first_chunk::<4>()?;
    let mut rest = body.get(..usize::try_from(u32::from_be_bytes(*size)).ok()?)?;

    let mut fields = [String::new(), String::new()];
    while !rest.is_empty() {
        let tag = take_number(&mut rest)?;
        if tag & 7 != STRING {
            return None;
        }

        let length = take_number(&mut rest)?;
        let value = rest.split_off(..length)?;
        if let Some(field) = fields.get_mut((tag >> 3).checked_sub(1)?) {
            *field = String::from_utf8(value.to_vec()).ok()?;
        }
    }
    Some(fields)
}

fn put_number(bytes: &mut Vec<u8>, mut number: usize) {
    while number >= usize::from(CONTINUES) {
        bytes.push(number.to_le_bytes()[0] | CONTINUES);
        number >>= 7;
    }
    bytes.push(number.to_le_bytes()[0]);
}

fn take_number(bytes: &mut &[u8]) -> Option<usize> {
    let mut number = 0;
    for index in 0..NUMBER_BYTES_MAX {
        let byte = *bytes.split_off_first()?;
        number |= usize::from(byte & !CONTINUES) << (7 * index);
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
        let frame = encode(&text);

        assert_eq!(frame[..8], [0, 0, 0, 1, 47, 0x0a, 0xac, 0x02]);
        assert_eq!(decode(&frame), Some([text, String::new()]));
        assert!((0..frame.len()).all(|length| decode(&frame[..length]).is_none()));
    }
}
