//! Coloured output. Colours are used only on a terminal, and never with NO_COLOR (no-color.org).

use std::io::IsTerminal as _;

use anstyle::{AnsiColor, Style};

/// The meaning of a colour.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tint {
    /// A healthy state.
    Good,
    /// A transitional state, or a state that the operator asked for, such as a drained node.
    Notice,
    /// A failure.
    Bad,
}

impl Tint {
    fn style(self) -> Style {
        match self {
            Self::Good => AnsiColor::Green.on_default(),
            Self::Notice => AnsiColor::Yellow.on_default(),
            Self::Bad => AnsiColor::Red.on_default(),
        }
    }

    /// Wraps the text in this colour's escape sequences.
    pub(crate) fn paint(self, text: &str) -> String {
        let style = self.style();
        format!("{style}{text}{style:#}")
    }

    /// Chooses the colour of a table cell from its column and its first word.
    pub(crate) fn for_cell(key: &str, cell: &str) -> Option<Self> {
        let word = cell.split(' ').next().unwrap_or_default();
        match (key, word) {
            ("Status", "Ready") | ("CurrentState", "Running" | "Complete") => Some(Self::Good),
            ("Status" | "ManagerStatus", "Down" | "Unreachable" | "Disconnected")
            | ("CurrentState", "Failed" | "Rejected" | "Orphaned")
            | ("Error", _) => Some(Self::Bad),
            ("Status", "Unknown")
            | ("Availability", "Drain" | "Pause")
            | (
                "CurrentState",
                "New" | "Allocated" | "Pending" | "Assigned" | "Accepted" | "Preparing" | "Ready"
                | "Starting",
            ) => Some(Self::Notice),
            ("State", "active") => Some(Self::Good),
            ("State", "starting" | "draining") => Some(Self::Notice),
            ("State", "unreachable") => Some(Self::Bad),
            ("Result", "ok") => Some(Self::Good),
            ("Result", "warning") => Some(Self::Notice),
            ("Result", "failed") => Some(Self::Bad),
            ("Replicas", counts) => {
                // A job's colour depends on its completed tasks, not on its running tasks.
                let job_counts =
                    cell.split_once(" completed").and_then(|(all, _)| all.rsplit('(').next());
                let (running, desired) = job_counts.unwrap_or(counts).split_once('/')?;
                Some(if running == desired { Self::Good } else { Self::Notice })
            }
            _ => None,
        }
        .filter(|_| !cell.is_empty())
    }
}

/// Whether standard output shows colours.
pub(crate) fn on_stdout() -> bool {
    is_enabled(std::io::stdout().is_terminal(), |name| std::env::var(name).ok())
}

/// Colours the text if standard error shows colours.
pub(super) fn on_stderr(tint: Tint, text: &str) -> String {
    if is_enabled(std::io::stderr().is_terminal(), |name| std::env::var(name).ok()) {
        tint.paint(text)
    } else {
        text.to_owned()
    }
}

fn is_enabled(terminal: bool, environment: impl Fn(&str) -> Option<String>) -> bool {
    terminal
        && environment("NO_COLOR").is_none_or(|value| value.is_empty())
        && environment("TERM").is_none_or(|term| term != "dumb")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn colours_are_for_terminals_that_want_them() {
        let env = |pairs: &'static [(&str, &str)]| {
            move |name: &str| {
                pairs.iter().find(|(key, _)| *key == name).map(|(_, value)| (*value).to_owned())
            }
        };
        assert!(is_enabled(true, env(&[("TERM", "xterm")])));
        assert!(is_enabled(true, env(&[("NO_COLOR", "")])));
        assert!(!is_enabled(false, env(&[])));
        assert!(!is_enabled(true, env(&[("NO_COLOR", "1")])));
        assert!(!is_enabled(true, env(&[("TERM", "dumb")])));
    }

    #[test]
    fn cells_are_coloured_by_state() {
        let tint = Tint::for_cell;
        assert_eq!(tint("Status", "Ready"), Some(Tint::Good));
        assert_eq!(tint("CurrentState", "Failed 3 seconds ago"), Some(Tint::Bad));
        assert_eq!(tint("Replicas", "2/3"), Some(Tint::Notice));
        assert_eq!(tint("Replicas", "0/2 (3/3 completed)"), Some(Tint::Good));
        assert_eq!(tint("Replicas", "3/3"), Some(Tint::Good));
        assert_eq!((tint("Name", "Ready"), tint("Error", "")), (None, None));
        assert_eq!(Tint::Good.paint("x"), "\u{1b}[32mx\u{1b}[0m");
    }
}
