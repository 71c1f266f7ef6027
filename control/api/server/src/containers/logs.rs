//! `GET /containers/{id}/logs`.

use std::{convert::Infallible, time::Duration};

use axum::{
    body::Body,
    extract::{Path, State},
    http::header,
    response::{IntoResponse, Response},
};
use bytes::{Bytes, BytesMut};
use futures::StreamExt;
use jiff::Timestamp;
use mesh_types::output::{LogLine, LogsOutput, LogsRequest};
use tokio::{sync::mpsc, time::sleep};
use tokio_stream::wrappers::ReceiverStream;

use super::{inspect, lookup::find, stream::media};
use crate::{
    error::ApiError, frame::frame, node_api::containers::Container, request::Params,
    shared::Shared, time::unix_ns, version::Minor,
};

/// The longest expected delay between a container writing a log line and its arrival here. The
/// stream stays open this long past `until`, so that it includes lines written just before.
const LINE_DELAY: Duration = Duration::from_millis(500);

/// How lines are filtered and formatted.
struct LineFormat {
    until_ns: i64,
    timestamps: bool,
    /// The text before each line.
    details: String,
    /// Whether lines are sent as raw terminal output instead of in frames.
    raw: bool,
}

/// `GET /containers/{id}/logs`.
pub(crate) async fn logs(
    State(node_api): State<Shared>,
    Path(id): Path<String>,
    Minor(minor): Minor,
    params: Params,
) -> Result<Response, ApiError> {
    if minor >= 54 && !params.text("format").is_empty() {
        return Err(ApiError::not_implemented("a format for logs (format)"));
    }

    let (stdout, stderr) = (params.flag("stdout"), params.flag("stderr"));
    if !stdout && !stderr {
        return Err(ApiError::bad_request("Bad parameters: you must choose at least one stream"));
    }
    let time = |name: &str, default: i64| match params.text(name) {
        "" | "0" => Ok(default),
        text => unix_ns(text).ok_or_else(|| {
            ApiError::bad_request(format!(
                "invalid value for \"{name}\": `{text}` is not a Unix time"
            ))
        }),
    };
    let (since_ns, until_ns) = (time("since", i64::MIN)?, time("until", i64::MAX)?);
    let (containers, found) = find(&node_api, &id).await?;
    let request = LogsRequest {
        tasks: vec![(found.task(), since_ns)],
        // As in Docker, a `tail` that is not a number means all lines.
        tail: params.text("tail").parse().ok(),
        stdout,
        stderr,
        // Follow a service's task even before it has started, since it will start soon. Follow a
        // standalone container only if it is running, since it may never start.
        follow: params.flag("follow") && (found.stored.is_none() || found.runs()),
        resumed: false,
    };
    let raw = found.assignment.spec.container.tty;
    let details = if params.flag("details") { details(&found) + " " } else { String::new() };
    let format = LineFormat { until_ns, timestamps: params.flag("timestamps"), details, raw };
    let output = containers.logs(request);
    let (sender, receiver) = mpsc::channel(8);
    tokio::spawn(forward_lines(output, format, sender));
    let body = Body::from_stream(ReceiverStream::new(receiver).map(Ok::<_, Infallible>));
    Ok(([(header::CONTENT_TYPE, media(!raw))], body).into_response())
}

/// The labels and variables that the log options select, in Docker's format.
fn details(container: &Container) -> String {
    let selects = |option, key: &str| {
        let list = container.log.as_ref().and_then(|log| log.options.get(option));
        list.is_some_and(|list| list.split(',').any(|name| name.trim() == key))
    };
    let image = container.image.as_ref().map(|it| crate::image_fields::labels(&it.config));
    let mut all = image.unwrap_or_default();
    all.extend(inspect::labels(&container.assignment));
    all.retain(|key, _| selects("labels", key));
    let env = container.program.env.iter().filter_map(|entry| entry.split_once('='));
    all.extend(env.filter(|(key, _)| selects("env", key)).map(|(k, v)| (k.into(), v.into())));
    let escape = |text: &String| {
        String::from_iter(text.bytes().map(|byte| match byte {
            b' ' => "+".to_owned(),
            _ if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) => char::from(byte).into(),
            _ => format!("%{byte:02X}"),
        }))
    };
    Vec::from_iter(all.iter().map(|(key, value)| escape(key) + "=" + &escape(value))).join(",")
}

/// Forwards lines until the output ends, `until` is passed, or the client disconnects.
async fn forward_lines(
    mut output: mpsc::Receiver<LogsOutput>,
    format: LineFormat,
    sender: mpsc::Sender<Bytes>,
) {
    let mut caught_up = false;
    loop {
        let received = tokio::select! {
            biased;
            received = output.recv() => received,
            // The first line after `until` normally ends the stream. A quiet container may never
            // write one, so a timer ends it too.
            () = sleep(format.time_left()), if caught_up && format.until_ns < i64::MAX => return,
            () = sender.closed() => return,
        };
        let (bytes, finished) = match received {
            Some(LogsOutput::Lines(lines)) => {
                let finished = lines.iter().any(|line| line.at_ns > format.until_ns);
                (format.format_lines(&lines), finished)
            }
            Some(LogsOutput::Now) => {
                caught_up = true;
                continue;
            }
            Some(LogsOutput::Failed(reason)) => (format.format_message(3, reason.as_bytes()), true),
            None => return,
        };
        if (!bytes.is_empty() && sender.send(bytes).await.is_err()) || finished {
            return;
        }
    }
}

impl LineFormat {
    /// Returns how much longer to wait for lines that were written before `until`.
    fn time_left(&self) -> Duration {
        let remaining = i128::from(self.until_ns) - Timestamp::now().as_nanosecond();
        Duration::from_nanos(remaining.try_into().unwrap_or(0)) + LINE_DELAY
    }

    fn format_lines(&self, lines: &[LogLine]) -> Bytes {
        let mut out = BytesMut::new();
        for line in lines.iter().filter(|line| line.at_ns <= self.until_ns) {
            let mut text = Vec::with_capacity(line.text.len() + 32);
            if self.timestamps {
                let at = Timestamp::from_nanosecond(line.at_ns.into()).unwrap_or_default();
                text.extend_from_slice(format!("{at:.9} ").as_bytes());
            }
            text.extend_from_slice(self.details.as_bytes());
            text.extend_from_slice(&line.text);
            self.add(&mut out, if line.stderr { 2 } else { 1 }, &text);
        }
        out.freeze()
    }

    fn format_message(&self, stream: u8, text: &[u8]) -> Bytes {
        let mut out = BytesMut::new();
        self.add(&mut out, stream, text);
        out.freeze()
    }

    fn add(&self, out: &mut BytesMut, stream: u8, text: &[u8]) {
        if self.raw {
            out.extend_from_slice(text);
        } else {
            frame(out, stream, text);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn forwarded(format: LineFormat, seconds: &[i64]) -> Vec<u8> {
        let (send, output) = mpsc::channel(4);
        let (sender, mut receiver) = mpsc::channel(4);
        let line = |second: &i64| LogLine {
            task: mesh_types::TaskId::from_bits(1),
            stderr: second % 2 == 0,
            at_ns: second * 1_000_000_000,
            text: format!("{second}\n").into(),
        };
        send.send(LogsOutput::Lines(seconds.iter().map(line).collect())).await.unwrap();
        send.send(LogsOutput::Now).await.unwrap();
        let forwarder = tokio::spawn(forward_lines(output, format, sender));
        let mut all = Vec::new();
        while let Some(bytes) = receiver.recv().await {
            all.extend_from_slice(&bytes);
            // `forward_lines` keeps waiting for more lines unless one was past `until`. So stop
            // after the first output, and end it by closing its channels.
            if all.len() > 1 {
                break;
            }
        }
        drop((send, receiver));
        forwarder.await.unwrap();
        all
    }

    #[tokio::test]
    async fn following_a_quiet_container_ends_at_until() {
        let until = Timestamp::now() + LINE_DELAY + Duration::from_millis(100);
        let until_ns = until.as_nanosecond().try_into().unwrap();
        let (quiet, output) = mpsc::channel(1);
        let (sender, _client) = mpsc::channel(1);
        quiet.send(LogsOutput::Now).await.unwrap();
        let format = LineFormat { details: String::new(), until_ns, timestamps: false, raw: true };
        let forwarder = forward_lines(output, format, sender);
        tokio::time::timeout(Duration::from_secs(20), forwarder).await.unwrap();
        assert!(Timestamp::now() >= until, "it ended early");
    }

    #[tokio::test]
    async fn lines_are_formatted_and_stop_at_until() {
        let plain = LineFormat {
            details: String::new(),
            until_ns: 2_500_000_000,
            timestamps: false,
            raw: false,
        };
        let expected = b"\x01\0\0\0\0\0\0\x021\n\x02\0\0\0\0\0\0\x022\n";
        assert_eq!(forwarded(plain, &[1, 2, 3]).await, expected);
        let raw =
            LineFormat { details: String::new(), until_ns: i64::MAX, timestamps: true, raw: true };
        assert_eq!(forwarded(raw, &[1]).await, b"1970-01-01T00:00:01.000000000Z 1\n");
    }
}
