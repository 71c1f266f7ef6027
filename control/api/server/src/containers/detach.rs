//! Detects the key sequence that detaches a client from a terminal and leaves the process running.
//! The Docker CLI detects it itself, but client libraries rely on the daemon.

use mesh_types::template::quoted;

use crate::error::ApiError;

const DEFAULT: &str = "ctrl-p,ctrl-q";
/// The maximum number of keys in a sequence.
const KEYS_MAX: usize = 32;

/// Finds a sequence of keys in a client's input.
#[derive(Debug, Clone)]
pub(super) struct DetachKeys {
    keys: Vec<u8>,
    /// Input that is held back because it may be the start of the detach sequence.
    pending: Vec<u8>,
}

impl DetachKeys {
    /// Reads the value of `--detach-keys`. An empty value means the default.
    pub(super) fn parse(text: &str) -> Result<Self, ApiError> {
        let names = if text.is_empty() { DEFAULT } else { text };
        let keys: Option<Vec<u8>> = names.split(',').map(key).collect();
        let keys = keys.filter(|keys| keys.len() <= KEYS_MAX).ok_or_else(|| {
            ApiError::bad_request(format!(
                "invalid detach keys {}: use up to {KEYS_MAX} keys, such as {DEFAULT} or ctrl-a,d",
                quoted(text)
            ))
        })?;
        Ok(Self { keys, pending: Vec::new() })
    }

    /// Scans `input` for the detach sequence. Returns the bytes to pass on to the process, and
    /// whether the sequence was found.
    pub(super) fn filter(&mut self, input: &[u8]) -> (Vec<u8>, bool) {
        let mut passed = Vec::with_capacity(input.len());
        for &byte in input {
            self.pending.push(byte);
            while !self.keys.starts_with(&self.pending) {
                passed.push(self.pending.remove(0));
            }
            if self.pending == self.keys {
                return (passed, true);
            }
        }
        (passed, false)
    }
}

fn key(name: &str) -> Option<u8> {
    match (name.as_bytes(), name.strip_prefix("ctrl-").map(str::as_bytes)) {
        (&[plain], _) => Some(plain),
        (b"DEL", _) => Some(0x7f),
        (_, Some(&[letter @ (b'@' | b'['..=b'_' | b'a'..=b'z')])) => Some(letter & 0x1f),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::DetachKeys;

    #[test]
    fn only_the_complete_sequence_is_withheld() {
        let mut keys = DetachKeys::parse("").unwrap();
        assert_eq!(keys.filter(b"a\x10"), (b"a".to_vec(), false));
        assert_eq!(keys.filter(b"b\x10"), (b"\x10b".to_vec(), false));
        assert_eq!(keys.filter(b"\x10\x11late"), (b"\x10".to_vec(), true));
    }

    #[test]
    fn keys_have_dockers_names() {
        assert_eq!(DetachKeys::parse("ctrl-@,ctrl-^,x,DEL").unwrap().keys, b"\0\x1ex\x7f");
        for wrong in ["ctrl-", "ctrl-1", "a,", "ab", "é"] {
            assert!(DetachKeys::parse(wrong).is_err(), "{wrong}");
        }
    }
}
