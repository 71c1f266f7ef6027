//! Interprets unquoted YAML scalars as the Docker CLI does.

/// Parses an integer, which may have a base prefix or underscores: `0x10`, `0o17`, `017`, `1_000`.
pub(super) fn int(text: &str) -> Option<i128> {
    let plain = text.replace('_', "");
    let (sign, digits) = match plain.strip_prefix('-') {
        Some(digits) => ("-", digits),
        None => ("", plain.strip_prefix('+').unwrap_or(&plain)),
    };
    let lower = digits.to_ascii_lowercase();
    let based = [("0x", 16), ("0o", 8), ("0b", 2)]
        .into_iter()
        .find_map(|(mark, base)| lower.strip_prefix(mark).map(|digits| (digits, base)));
    let (digits, base) = based.unwrap_or_else(|| match digits.strip_prefix('0') {
        Some(rest) if !rest.is_empty() => (rest, 8),
        _ => (digits, 10),
    });
    if !digits.starts_with(|c: char| c.is_digit(base)) || text.starts_with('_') {
        return None;
    }
    let number = i128::from_str_radix(&format!("{sign}{digits}"), base).ok()?;
    (i128::from(i64::MIN)..=u64::MAX.into()).contains(&number).then_some(number)
}

/// Parses a number with a decimal point or an exponent, or an integer that is too large for
/// [`int`].
pub(super) fn float(text: &str) -> Option<f64> {
    let plain = text.replace('_', "");
    let known = |c: char| c.is_ascii_digit() || "+-.eE".contains(c);
    let has_digit = plain.contains(|c: char| c.is_ascii_digit());
    if !has_digit || text.starts_with('_') || !plain.chars().all(known) {
        return None;
    }
    plain.parse().ok().filter(|number: &f64| number.is_finite())
}

/// Parses a scalar where a boolean is expected. Elsewhere, `yes` and `on` are strings.
pub(super) fn flag(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" | "y" => Some(true),
        "false" | "no" | "off" | "n" => Some(false),
        _ => None,
    }
}

/// Whether a scalar is always read as a boolean. `yes` and `on` are not: they are booleans only
/// where a key expects one.
pub(super) fn is_flag(text: &str) -> bool {
    ["true", "True", "TRUE", "false", "False", "FALSE"].contains(&text)
}

/// Whether a scalar is a date such as `2001-01-31`, with or without a time.
pub(super) fn is_date(text: &str) -> bool {
    let mut parts = text
        .splitn(3, '-')
        .map(|part| part.find(|c: char| !c.is_ascii_digit()).unwrap_or(part.len()));
    let year = text.find('-') == Some(4) && parts.next() == Some(4);
    let month = parts.next().is_some_and(|digits| (1..=2).contains(&digits));
    year && month && parts.next().is_some_and(|digits| (1..=2).contains(&digits))
}

/// Converts a number to a string as the Docker CLI does: `1.10` becomes `1.1` and `022` becomes
/// `18`. Other scalars are unchanged.
pub(super) fn number_as_text(text: &str) -> String {
    if let Some(number) = int(text) {
        return number.to_string();
    }
    match float(text) {
        Some(number) => go_float(number),
        None => text.to_owned(),
    }
}

/// Formats a number like Go's `%v`. Only very large and very small numbers get an exponent, which
/// has at least two digits.
fn go_float(number: f64) -> String {
    let size = number.abs();
    if size == 0.0 || (1e-4..1e21).contains(&size) {
        return number.to_string();
    }
    let text = format!("{number:e}");
    let (digits, exponent) = text.split_once('e').unwrap_or((&text, "0"));
    let (sign, exponent) = match exponent.strip_prefix('-') {
        Some(exponent) => ('-', exponent),
        None => ('+', exponent),
    };
    format!("{digits}e{sign}{exponent:0>2}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_those_of_the_stock_cli() {
        // The expected strings are those that `docker stack config` prints.
        for (written, text) in [
            ("5", "5"),
            ("-5", "-5"),
            ("1.10", "1.1"),
            ("022", "18"),
            ("0x10", "16"),
            ("0o17", "15"),
            ("0b11", "3"),
            ("1_000", "1000"),
            ("1e30", "1e+30"),
            ("0.00001", "1e-05"),
            ("1e3", "1000"),
            ("12345678901234567890", "12345678901234567890"),
            ("123456789012345678901234", "1.2345678901234569e+23"),
            ("1e400", "1e400"),
            (".5", "0.5"),
            ("089", "89"),
            ("22:22", "22:22"),
            ("yes", "yes"),
            ("1.2.3", "1.2.3"),
            ("-", "-"),
            ("1-2", "1-2"),
            ("e", "e"),
            ("_1", "_1"),
            (".inf", ".inf"),
            ("0", "0"),
        ] {
            assert_eq!(number_as_text(written), text, "{written}");
        }
    }

    #[test]
    fn booleans_and_dates_are_recognized() {
        assert_eq!((flag("Yes"), flag("off"), flag("1")), (Some(true), Some(false), None));
        assert!(is_flag("True") && !is_flag("yes"));
        assert!(is_date("2001-01-31") && is_date("2001-1-2 10:00:00"));
        assert!(!is_date("2001-01") && !is_date("1-2-3") && !is_date("555-0123-4567"));
    }
}
