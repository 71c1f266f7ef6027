//! Decides from pings whether a router has stopped passing a node's IP packets. A filter can do
//! that and still pass ARP.
//!
//! Many routers never answer a ping, and others limit their answers. So a silence counts only if it
//! is much longer than this router's usual gaps.

/// So many answers come before any verdict.
const ANSWERS_MIN: u32 = 3;
/// So many misses in a row are a silence, from a router that has had no gaps.
const MISSES_MIN: u32 = 5;
/// A silence is longer by this many times the longest gap.
const GAP_FACTOR: u32 = 8;
/// So many answers in a row show that the gaps are over.
const ANSWERS_STEADY: u32 = 60;

/// How one router has answered this node's pings.
#[derive(Debug, Default, Clone, Copy)]
pub struct PingHistory {
    answers: u32,
    answers_in_a_row: u32,
    misses_in_a_row: u32,
    /// The most misses in a row that were no silence.
    longest_gap: u32,
    /// The length of the silence that has just ended. It was a gap if the next miss comes at once.
    last_silence: u32,
}

impl PingHistory {
    /// Adds the result of a ping.
    pub fn record(&mut self, is_answered: bool) {
        if !is_answered {
            self.longest_gap = self.longest_gap.max(self.last_silence);
            self.answers_in_a_row = 0;
            self.misses_in_a_row = self.misses_in_a_row.saturating_add(1);
            return;
        }

        if self.is_silent() || self.answers == 0 {
            self.last_silence = self.misses_in_a_row;
        } else {
            self.longest_gap = self.longest_gap.max(self.misses_in_a_row);
        }
        self.misses_in_a_row = 0;
        self.answers = self.answers.saturating_add(1);
        self.answers_in_a_row = self.answers_in_a_row.saturating_add(1);

        if self.answers_in_a_row >= ANSWERS_MIN {
            self.last_silence = 0;
        }
        if self.answers_in_a_row >= ANSWERS_STEADY {
            self.longest_gap = 0;
        }
    }

    /// Whether the router has stopped answering.
    #[must_use]
    pub fn is_silent(&self) -> bool {
        let limit = self.longest_gap.saturating_mul(GAP_FACTOR).saturating_add(MISSES_MIN);
        self.answers >= ANSWERS_MIN && self.misses_in_a_row >= limit
    }

    /// Whether the next ping is due soon. Standbys otherwise ping rarely, to spare the router.
    #[must_use]
    pub fn is_urgent(&self, is_holder: bool) -> bool {
        match self.answers < ANSWERS_MIN {
            true => self.misses_in_a_row < MISSES_MIN,
            false => is_holder || self.misses_in_a_row > 0 || self.last_silence > 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `!` is an answer, and `.` a miss.
    fn after(pings: &str) -> PingHistory {
        let mut history = PingHistory::default();
        pings.chars().for_each(|ping| history.record(ping == '!'));
        history
    }

    #[test]
    fn a_steady_router_is_silent_after_five_misses_until_it_answers() {
        assert!(!after("!!!....").is_silent());
        assert!(after("!!!.....").is_silent());
        assert!(!after("!!!.....!").is_silent());
        assert!(after("!!!.........!!!.....").is_silent());
        assert!(after(".........!!!.....").is_silent());
    }

    #[test]
    fn a_router_that_ignores_pings_is_not_blamed_and_rarely_asked() {
        let history = after(&".".repeat(100));
        assert!(!history.is_silent());
        assert!(!history.is_urgent(true));
    }

    #[test]
    fn gaps_raise_the_limit_until_they_end() {
        assert!(!after("!!!!!.....!.....").is_silent());
        assert!(!after("!!!.!..!..................").is_silent());
        assert!(after(&format!("!.!..!{}", ".".repeat(21))).is_silent());
        assert!(after(&format!("!..{}.....", "!".repeat(60))).is_silent());
    }
}
