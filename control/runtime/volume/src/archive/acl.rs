//! Converts an ACL from the text that `tar --acls` and bsdtar write to the kernel's attribute.

const VERSION: u32 = 2;
const NO_ID: u32 = u32::MAX;

/// Returns `None` if the text is malformed, or gives a user or a group only by name. Such a name
/// means something only on the machine that wrote the archive.
pub(super) fn to_xattr(text: &[u8]) -> Option<Vec<u8>> {
    let lines = std::str::from_utf8(text).ok()?.split([',', '\n']);
    let mut rules = lines.filter(|line| !line.is_empty()).map(rule).collect::<Option<Vec<_>>>()?;
    // The kernel wants the rules in the order of their tags.
    rules.sort_unstable();

    let mut value = VERSION.to_le_bytes().to_vec();
    for (tag, id, rights) in rules {
        value.extend(tag.to_le_bytes());
        value.extend(rights.to_le_bytes());
        value.extend(id.to_le_bytes());
    }
    Some(value)
}

/// Parses `KIND:NAME:RIGHTS[:ID]` into the kernel's tag, id and rights.
fn rule(line: &str) -> Option<(u16, u32, u16)> {
    let mut fields = line.split('#').next()?.trim().split(':');
    let kind = fields.next()?;
    let name = fields.next()?;
    let letters = fields.next()?;
    let id: u32 =
        if name.is_empty() { NO_ID } else { fields.next().unwrap_or(name).parse().ok()? };

    let tag = match (kind, id) {
        ("user", NO_ID) => 0x01,
        ("user", _) => 0x02,
        ("group", NO_ID) => 0x04,
        ("group", _) => 0x08,
        ("mask", NO_ID) => 0x10,
        ("other", NO_ID) => 0x20,
        _ => return None,
    };

    let mut rights = 0_u16;
    for letter in letters.chars() {
        rights |= match letter {
            'r' => 4,
            'w' => 2,
            'x' => 1,
            '-' => 0,
            _ => return None,
        };
    }
    Some((tag, id, rights))
}
