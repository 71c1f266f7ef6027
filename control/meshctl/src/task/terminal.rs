//! Controls the local terminal while a remote command uses it.

use std::io;

use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};

/// Keeps the terminal in raw mode, which passes every key on unchanged, until this guard is
/// dropped.
#[derive(Debug)]
pub(super) struct RawMode(Termios);

impl RawMode {
    /// Switches the terminal to raw mode. Fails if standard input is not a terminal.
    pub(super) fn enable() -> io::Result<Self> {
        let before = tcgetattr(io::stdin())?;
        let mut raw = before.clone();
        raw.make_raw();
        tcsetattr(io::stdin(), OptionalActions::Now, &raw)?;
        Ok(Self(before))
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        // If the terminal is gone, there is nothing to restore.
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &self.0);
    }
}

/// Returns the terminal's rows and columns, or zeros if they are unknown.
pub(super) fn size() -> [u16; 2] {
    tcgetwinsize(io::stdin()).map_or([0, 0], |size| [size.ws_row, size.ws_col])
}
