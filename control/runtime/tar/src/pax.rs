//! Writes PAX records, which carry what does not fit in a header.

/// Writes `text` into a field of a tar header. If the text is too long, or is UTF-8 beyond ASCII,
/// returns a PAX record that carries it under `key`.
pub fn set_text(field: &mut [u8], key: &str, text: &[u8]) -> Vec<u8> {
    let fitting = text.len().min(field.len());
    field[..fitting].copy_from_slice(&text[..fitting]);

    // POSIX wants UTF-8 in a record, and bsdtar fails on other bytes there. A field takes any.
    let needs_record = fitting < text.len() || (!text.is_ascii() && str::from_utf8(text).is_ok());
    if needs_record { record(key, text) } else { Vec::new() }
}

/// Formats a PAX record: `LENGTH KEY=VALUE\n`. The length includes its own digits.
pub fn record(key: impl AsRef<[u8]>, value: &[u8]) -> Vec<u8> {
    let key = key.as_ref();
    let digits = |number: usize| number.to_string().len();
    let rest = key.len() + value.len() + " =\n".len();
    let length = rest + digits(rest + digits(rest));
    [format!("{length} ").as_bytes(), key, b"=", value, b"\n"].concat()
}
