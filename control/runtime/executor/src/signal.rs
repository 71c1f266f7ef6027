//! Signal numbers. The parser for signal names lives in `mesh_types`, because the managers need it
//! too.

pub use mesh_types::signal::parse_signal;

/// Asks a process to end.
pub const SIGTERM: i32 = libc::SIGTERM;

#[cfg(test)]
mod tests {
    use nix::sys::signal::Signal;

    use super::*;

    #[test]
    fn signal_names_match_the_platforms_numbers() {
        for signal in Signal::iterator() {
            assert_eq!(parse_signal(signal.as_str()), Ok(signal as i32), "{signal}");
        }
        assert_eq!(parse_signal("RTMIN"), Ok(libc::SIGRTMIN()));
        assert_eq!(parse_signal("RTMAX"), Ok(libc::SIGRTMAX()));
    }
}
