//! Decides whether and when a failed request to a registry is retried.

use std::time::Duration;

use http::{
    HeaderMap,
    header::{DATE, RETRY_AFTER},
};
use jiff::{Timestamp, fmt::rfc2822::DateTimeParser};
use tokio::{sync::watch, time::sleep};

use super::{RegistryConfig, RegistryError};
use crate::{Progress, Retry};

/// Tighter retry limits for operations that show no progress while the user waits. The first value
/// is the maximum number of retries. The second is the longest `Retry-After` that is honoured.
const BRIEF: (usize, Duration) = (2, Duration::from_secs(3));

/// The retry schedule for the requests of one operation, such as a pull.
#[derive(Debug, Clone)]
pub(super) struct Retries {
    pauses: Vec<Duration>,
    wait_max: Duration,
    watchers: Vec<watch::Sender<Progress>>,
}

impl Retries {
    pub(super) fn new(config: &RegistryConfig) -> Self {
        Self { pauses: config.pauses.clone(), wait_max: config.wait_max, watchers: Vec::new() }
    }

    /// Reduces the number and the length of the retries, so that a request fails within seconds.
    pub(super) fn shorten(&mut self) {
        self.pauses.truncate(BRIEF.0);
        self.wait_max = self.wait_max.min(BRIEF.1);
    }

    pub(super) fn report_to(&mut self, progress: &watch::Sender<Progress>) {
        self.watchers.push(progress.clone());
    }

    /// Plans the next retry after `error`, given `attempts` earlier retries. Returns `None` if the
    /// retries are used up. Also gives up if `Retry-After` exceeds `wait_max`, since an earlier
    /// retry would only be refused again.
    fn next(&self, attempts: usize, error: &RegistryError) -> Option<Retry> {
        let requested = error.retry_after().unwrap_or_default();
        let pause = self.pauses.get(attempts).filter(|_| requested <= self.wait_max)?;
        let (number, of) = (attempts + 1, self.pauses.len());
        Some(Retry { reason: error.brief(), wait: requested.max(*pause), number, of })
    }

    /// Waits until the next retry is due. Returns `error` instead if the request must not be
    /// retried again.
    pub(super) async fn wait(
        &self,
        attempts: usize,
        error: RegistryError,
    ) -> Result<(), RegistryError> {
        let Some(retry) = self.next(attempts, &error) else { return Err(error) };
        tracing::debug!(%error, "{retry}");
        for progress in &self.watchers {
            progress.send_modify(|progress| progress.retry = Some(retry.clone()));
        }
        sleep(retry.wait).await;
        for progress in &self.watchers {
            // Clear the displayed retry only if it is still this one. Another layer's download may
            // have replaced it meanwhile.
            progress.send_if_modified(|state| {
                state.retry.take_if(|current| *current == retry).is_some()
            });
        }
        Ok(())
    }
}

/// Reads `Retry-After` (RFC 9110 section 10.2.3), which is a number of seconds or a date. A date is
/// compared with the response's `Date` header, since this machine's clock may differ from the
/// registry's.
pub(super) fn retry_after(headers: &HeaderMap, now: Timestamp) -> Option<Duration> {
    let date = |text: &str| DateTimeParser::new().parse_timestamp(text).ok();
    let text = headers.get(RETRY_AFTER)?.to_str().ok()?.trim();
    if let Ok(seconds) = text.parse() {
        return Some(Duration::from_secs(seconds));
    }
    let sent = headers.get(DATE).and_then(|sent| date(sent.to_str().ok()?));
    Some(date(text)?.duration_since(sent.unwrap_or(now)).try_into().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    #[test]
    fn retry_after_is_seconds_or_a_date() {
        let now = "1994-11-06T08:49:30Z".parse().unwrap();
        let date = "Sun, 06 Nov 1994 08:49:37 GMT";
        for (after, sent, seconds) in [
            ("120", "", Some(120)),
            (date, "", Some(7)),
            (date, "Sun, 06 Nov 1994 08:49:00 GMT", Some(37)),
            (date, "Sun, 06 Nov 1994 09:00:00 GMT", Some(0)),
            ("-1", "", None),
            ("soon", "", None),
        ] {
            let headers = [(RETRY_AFTER, after), (DATE, sent)];
            let headers = headers.map(|(name, text)| (name, HeaderValue::from_static(text)));
            let wait = retry_after(&HeaderMap::from_iter(headers), now);
            assert_eq!(wait, seconds.map(Duration::from_secs), "{after}, sent {sent}");
        }
    }

    #[test]
    fn a_retry_honours_retry_after_or_is_skipped() {
        let wait = |retries: &Retries, attempts, requested: Option<u64>| {
            let (host, said, wait) =
                (String::new(), String::new(), requested.map(Duration::from_secs));
            let retry = retries.next(attempts, &RegistryError::TooMany { host, said, wait });
            retry.map(|retry| retry.wait.as_secs())
        };
        let mut retries = Retries::new(&RegistryConfig::default());
        assert_eq!(
            [0, 4, 5].map(|attempts| wait(&retries, attempts, None)),
            [Some(1), Some(15), None]
        );
        let requested = [0, 60, 61].map(|requested| wait(&retries, 0, Some(requested)));
        assert_eq!(requested, [Some(1), Some(60), None]);
        retries.shorten();
        assert_eq!([wait(&retries, 2, None), wait(&retries, 0, Some(4))], [None; 2]);
    }
}
