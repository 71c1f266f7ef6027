//! Writes the log on a thread of its own. Standard error may be a file on a stalled disk, or a pipe
//! that nobody reads, and would then stop every thread that logs a line.

use std::{
    io::{self, Write},
    mem,
    sync::Arc,
    thread,
    time::Duration,
};

use parking_lot::{Condvar, Mutex};

/// Lines are dropped while this many bytes wait.
const BYTES_MAX: usize = 1 << 20;
/// How long a caller waits for its line, so that a crash normally loses none.
const LINE_WAIT: Duration = Duration::from_millis(20);

#[derive(Default)]
pub(super) struct Queue {
    state: Mutex<State>,
    filled: Condvar,
    emptied: Condvar,
}

#[derive(Default)]
struct State {
    bytes: Vec<u8>,
    /// Whether lines wait or are being written.
    is_busy: bool,
    left_out: u64,
}

impl Queue {
    pub(super) fn start(out: impl Write + Send + 'static) -> io::Result<Arc<Self>> {
        let queue = Arc::new(Self::default());
        let shared = Arc::clone(&queue);
        thread::Builder::new().name("log".into()).spawn(move || shared.copy_to(out))?;
        Ok(queue)
    }

    /// Waits at most `limit` until all lines are written.
    pub(super) fn drain(&self, limit: Duration) {
        self.emptied.wait_while_for(&mut self.state.lock(), |state| state.is_busy, limit);
    }

    fn copy_to(&self, mut out: impl Write) {
        loop {
            let mut state = self.state.lock();
            while state.bytes.is_empty() {
                state.is_busy = false;
                self.emptied.notify_all();
                self.filled.wait(&mut state);
            }
            let bytes = mem::take(&mut state.bytes);
            let left_out = mem::take(&mut state.left_out);
            drop(state);

            // There is no other place to report a failure.
            let _ = out.write_all(&bytes);
            if left_out > 0 {
                tracing::warn!(left_out, "the log's destination was too slow: lines were dropped");
            }
        }
    }
}

impl Write for &Queue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut state = self.state.lock();
        if state.bytes.len() < BYTES_MAX {
            state.bytes.extend_from_slice(line);
        } else {
            state.left_out += 1;
        }
        let was_busy = mem::replace(&mut state.is_busy, true);
        drop(state);

        if !was_busy {
            self.filled.notify_one();
            self.drain(LINE_WAIT);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use super::*;

    #[test]
    fn a_log_that_nobody_reads_stops_no_caller() {
        let (mut reader, writer) = io::pipe().unwrap();
        let queue = Queue::start(writer).unwrap();

        for number in 0..64 {
            queue.as_ref().write_all(&vec![number; BYTES_MAX / 8]).unwrap();
        }
        assert!(queue.state.lock().bytes.len() <= BYTES_MAX);

        let mut kept = vec![0; BYTES_MAX];
        reader.read_exact(&mut kept).unwrap();
        assert!(kept.is_sorted() && kept.last() == Some(&7));
    }
}
