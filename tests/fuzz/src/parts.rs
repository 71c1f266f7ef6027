//! Packs several messages into one input.

/// Splits the input into parts, each of which has a one-byte length prefix.
pub(crate) fn parts(mut data: &[u8]) -> Vec<&[u8]> {
    let mut parts = Vec::new();
    while let Some((length, rest)) = data.split_first() {
        let (part, rest) = rest.split_at(usize::from(*length).min(rest.len()));
        parts.push(part);
        data = rest;
    }
    parts
}

pub(crate) fn join_parts(parts: &[Vec<u8>]) -> Vec<u8> {
    let part = |part: &Vec<u8>| [&[part.len() as u8], &part[..]].concat();
    parts.iter().flat_map(part).collect()
}
