//! Shows the steps of an operation on standard error. A step that copies gets a bar on a terminal,
//! and an occasional line otherwise.

use std::{
    io::{self, IsTerminal as _},
    time::{Duration, Instant},
};

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};

use crate::{output::note, paths::size};

const LINE_INTERVAL: Duration = Duration::from_secs(5);

pub(super) struct Progress {
    is_terminal: bool,
    step: String,
    printed_at: Instant,
    bar: Option<ProgressBar>,
}

impl Progress {
    pub(super) fn new() -> Self {
        let is_terminal = io::stderr().is_terminal();
        Self { is_terminal, step: String::new(), printed_at: Instant::now(), bar: None }
    }

    /// Shows that a step has copied `current` bytes. `total` is an estimate, or 0.
    pub(super) fn show(&mut self, step: &str, current: u64, total: u64) {
        if step.is_empty() {
            return;
        }
        if step != self.step {
            self.bar = None;
            step.clone_into(&mut self.step);
            self.print(step);
        }
        if current == 0 {
            return;
        }

        if self.is_terminal {
            let bar = self.bar.get_or_insert_with(|| new_bar(total));
            bar.set_length(total.max(current));
            bar.set_position(current);
        } else if self.printed_at.elapsed() >= LINE_INTERVAL {
            if current <= total {
                self.print(&format!("{step}: {} of about {}", size(current), size(total)));
            } else {
                self.print(&format!("{step}: {}", size(current)));
            }
        }
    }

    fn print(&mut self, line: &str) {
        note(line);
        self.printed_at = Instant::now();
    }
}

fn new_bar(total: u64) -> ProgressBar {
    let template = match total {
        0 => "{decimal_bytes}, {decimal_bytes_per_sec}",
        _ => "{wide_bar} {decimal_bytes} of {decimal_total_bytes}, {decimal_bytes_per_sec}",
    };
    let style = ProgressStyle::with_template(template);
    let style = style.unwrap_or_else(|_| ProgressStyle::default_bar());

    ProgressBar::new(total).with_style(style).with_finish(ProgressFinish::AndClear)
}
