//! Decodes text files, which editors do not always save as plain UTF-8.

use anyhow::{Context, Result, bail};

/// Decodes UTF-8 or UTF-16, and removes any byte-order mark.
pub(crate) fn decode(bytes: &[u8]) -> Result<String> {
    let utf16 = |bytes: &[u8], number: fn([u8; 2]) -> u16| {
        let (pairs, rest) = bytes.as_chunks::<2>();
        if !rest.is_empty() {
            bail!("it is cut off in the middle of a character (UTF-16)");
        }
        let chars = char::decode_utf16(pairs.iter().map(|pair| number(*pair)));
        chars.collect::<Result<String, _>>().context("it is damaged (UTF-16)")
    };
    match bytes {
        [0xff, 0xfe, text @ ..] => utf16(text, u16::from_le_bytes),
        [0xfe, 0xff, text @ ..] => utf16(text, u16::from_be_bytes),
        // Detect UTF-16 without a byte-order mark. An ASCII first character has one zero byte,
        // whose position gives the byte order.
        [first, 0, ..] if *first != 0 => utf16(bytes, u16::from_le_bytes),
        [0, second, ..] if *second != 0 => utf16(bytes, u16::from_be_bytes),
        _ => utf8(bytes.strip_prefix(b"\xef\xbb\xbf").unwrap_or(bytes)),
    }
}

fn utf8(bytes: &[u8]) -> Result<String> {
    match str::from_utf8(bytes) {
        Ok(text) => Ok(text.to_owned()),
        Err(err) => {
            let line = bytes[..err.valid_up_to()].iter().filter(|byte| **byte == b'\n').count() + 1;
            bail!("line {line} has a character that is not UTF-8: save it as UTF-8")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encodings_make_no_difference() {
        let text = "a: \"ä€😀\"\r\n";
        let utf16 = |number: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(number);
        let (little, big) = (u16::to_le_bytes, u16::to_be_bytes);
        let files: [Vec<u8>; 6] = [
            text.into(),
            [b"\xef\xbb\xbf", text.as_bytes()].concat(),
            utf16(little).collect(),
            utf16(big).collect(),
            [0xff, 0xfe].into_iter().chain(utf16(little)).collect(),
            [0xfe, 0xff].into_iter().chain(utf16(big)).collect(),
        ];
        for file in files {
            assert_eq!(decode(&file).unwrap(), text, "{file:?}");
        }
        assert_eq!(decode(b"").unwrap(), "");
    }

    #[test]
    fn decoding_errors_are_explained() {
        for (bytes, fragment) in [
            (&b"a: b\nc: \xe4\n"[..], "line 2 has a character that is not UTF-8"),
            (b"\xff\xfea\0b", "cut off"),
            (b"\xff\xfe\0\xd8", "damaged"),
        ] {
            let err = decode(bytes).unwrap_err();
            assert!(err.to_string().contains(fragment), "{err}");
        }
    }
}
