//! Notices a backend that accepts connections and has stopped answering them, as a frozen process
//! does. One that still answers is left alone, whatever it says.

use std::time::Duration;

use mesh_net_types::load::Answers;

/// The polls that span two seconds. See [`Answers::silent`].
const POLLS: usize = 9;
/// A silence begins with this many requests since the last answer.
const REQUESTS_MIN: u64 = 5;
/// A silence must last at least this long, because until then the backend may only be slow.
const TIMEOUT_MIN: Duration = Duration::from_secs(5);

/// The recent history of one backend's answers.
#[derive(Debug, Clone, Default)]
pub(super) struct Silence {
    /// The counts at the last poll.
    answers: Answers,
    /// The requests without an answer at the last polls, the newest first.
    waiting: [u64; POLLS],
    answered_at: Option<Duration>,
    /// How long the answers of that poll took, on average.
    last_delay: Duration,
    /// The requests since the last answer.
    unanswered: u64,
    began: Option<Duration>,
    /// Whether the backend was ejected during a silence, and has not answered since.
    pub(super) is_suspect: bool,
}

impl Silence {
    /// Starts from counts that may be old.
    pub(super) fn inherit(answers: Answers) -> Self {
        Self { answers, waiting: [answers.waiting(); POLLS], ..Self::default() }
    }

    /// Takes the kernel's counts, and returns them with [`Answers::silent`]. The `ungreeted`
    /// connections since the last answer stand for requests.
    pub(super) fn record(&mut self, counts: Answers, ungreeted: u64, now: Duration) -> Answers {
        let answered = counts.answered().saturating_sub(self.answers.answered());
        let delays_ns = counts.delays_ns.saturating_sub(self.answers.delays_ns);
        if let Some(mean_ns) = delays_ns.checked_div(answered) {
            self.last_delay = Duration::from_nanos(mean_ns);
            self.answered_at = Some(now);
            self.unanswered = 0;
            self.began = None;
            self.is_suspect = false;
        } else {
            self.unanswered += counts.requests.saturating_sub(self.answers.requests);
            self.unanswered = self.unanswered.max(ungreeted);
        }
        if self.unanswered >= REQUESTS_MIN {
            self.began.get_or_insert(now);
        }

        self.waiting.rotate_right(1);
        self.waiting[0] = counts.waiting();
        self.answers = Answers { silent: self.waiting.into_iter().min().unwrap_or(0), ..counts };
        self.answers
    }

    /// Ends the silence of an ejected backend, which gets no requests to answer.
    pub(super) fn suspend(&mut self) {
        self.is_suspect |= self.began.take().is_some();
        self.unanswered = 0;
    }

    /// Whether the backend has been silent for too long, while one of `siblings` has answered.
    pub(super) fn is_failure<'a>(
        &self,
        mut siblings: impl Iterator<Item = &'a Self>,
        now: Duration,
    ) -> bool {
        let Some(began) = self.began else { return false };
        let lasted = now.saturating_sub(began);
        let timeout = TIMEOUT_MIN.max(self.answers.delay_of(50).max(self.last_delay) * 2);

        self.unanswered >= 2 * REQUESTS_MIN
            && lasted >= timeout
            && siblings.any(|sibling| sibling.would_have_answered(began, lasted))
    }

    /// Whether this backend has answered since `began`, and usually does so well within `time`.
    fn would_have_answered(&self, began: Duration, time: Duration) -> bool {
        self.began.is_none()
            && self.answered_at >= Some(began)
            && self.answers.answered() >= REQUESTS_MIN.max(self.answers.silent * 3)
            && self.answers.delay_of(90) * 2 <= time
    }
}
