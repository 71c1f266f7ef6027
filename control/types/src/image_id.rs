//! Images that a service names by their id. No registry resolves an id, so the image must be on
//! the task's node.

/// The number of digits in a short id, as `image ls` prints it.
const SHORT_DIGITS: usize = 12;
const FULL_DIGITS: usize = 64;

/// An image name that has the form of an id. It holds the whole id or a prefix of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ImageId<'a> {
    /// `sha256:DIGITS`.
    Prefixed(&'a str),
    /// Hexadecimal digits without a prefix. This form is ambiguous, because it is also a valid
    /// repository name.
    Bare(&'a str),
}

impl<'a> ImageId<'a> {
    /// Parses an image name as an id. Returns `None` if it does not look like one.
    #[must_use]
    pub fn parse(image: &'a str) -> Option<Self> {
        let is_hex = |text: &str| text.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
        if let Some(digits) = image.strip_prefix("sha256:") {
            let fits = (1..=FULL_DIGITS).contains(&digits.len());
            return (fits && is_hex(digits)).then_some(Self::Prefixed(digits));
        }
        // Strip `:latest`, which Docker's CLI appends to every name without a tag, even to an id.
        let digits = image.strip_suffix(":latest").unwrap_or(image);
        ((SHORT_DIGITS..FULL_DIGITS).contains(&digits.len()) && is_hex(digits))
            .then_some(Self::Bare(digits))
    }

    /// The digits that the image's id must start with.
    #[must_use]
    pub fn digits(self) -> &'a str {
        let (Self::Prefixed(digits) | Self::Bare(digits)) = self;
        digits
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_distinguished_from_names() {
        let full = "85251b55".repeat(8);
        assert_eq!(ImageId::parse(&format!("sha256:{full}")), Some(ImageId::Prefixed(&full)));
        assert_eq!(ImageId::parse("sha256:852"), Some(ImageId::Prefixed("852")));
        for short in ["85251b5519ad", "85251b5519ad:latest"] {
            assert_eq!(ImageId::parse(short), Some(ImageId::Bare("85251b5519ad")));
        }
        for name in
            ["db", "cafe:latest", "85251b5519ad:1", "a/85251b5519ad", "sha256:v1", "sha256:"]
        {
            assert_eq!(ImageId::parse(name), None, "{name}");
        }
    }
}
