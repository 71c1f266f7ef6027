//! `meshctl trace`: shows the path that a packet takes, and where it is lost.

use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use clap::Args;
use http_body_util::BodyExt as _;
use mesh_api::{Trace, TraceProgress, TraceResult};
use serde_json::json;

use crate::{
    client::{Client, escape},
    flags::duration,
    output::{ObjectFormat, Tint, aligned, escaped, note, object, on_stdout, verbatim},
    paths::micros,
};

const EXAMPLES: &str = "Examples:
  meshctl trace web.1 db:5432            a task calls a service
  meshctl trace -6 web.1 db:5432         the same over IPv6
  meshctl trace web.1 db.2               a task pings another task
  meshctl trace web.1 192.0.2.53:53/udp  a task sends a datagram to the outside
  meshctl trace w1 w2:8080               a node calls a published port
  meshctl trace 198.51.100.7 web:8080    wait for a client outside, at any node";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct TraceArgs {
    /// A task, a service (one of its tasks), a node, an address outside the cluster, or `any`
    from: String,
    /// A service, task, node, address or DNS name. With a port, the protocol is TCP unless you name
    /// another, as in `db:53/udp` or `[2001:db8::1]:9/sctp`. Without a port, a ping is traced
    #[arg(value_name = "TO[:PORT]")]
    to: String,
    /// Use IPv4 [default: the family of an address in FROM or TO, or else IPv4 if available]
    #[arg(short = '4', long, conflicts_with = "ipv6")]
    ipv4: bool,
    /// Use IPv6
    #[arg(short = '6', long)]
    ipv6: bool,
    /// Send nothing: wait for a packet that FROM sends itself
    #[arg(short, long)]
    watch: bool,
    /// How long to wait for the reply, or with --watch for the packet; at most 10m [default: 3s, or
    /// 1m with --watch]
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    timeout: Option<u64>,
    /// The size of the ping or datagram, including its IP header
    #[arg(long, value_name = "BYTES", conflicts_with = "watch")]
    size: Option<u64>,
    /// Print `json` or a Go template instead of text
    #[arg(long, value_name = "FORMAT")]
    format: Option<ObjectFormat>,
}

pub(crate) async fn run(client: &Client, args: TraceArgs) -> Result<ExitCode> {
    let trace = fetch(client, &args).await?;
    match &args.format {
        Some(format) => object(&trace, format)?,
        None => verbatim(lines(&trace, on_stdout()).join("\n"))?,
    }
    Ok(if tint(trace.result) == Tint::Good { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

async fn fetch(client: &Client, args: &TraceArgs) -> Result<Trace> {
    let (from, to) = (escape(&args.from), escape(&args.to));
    let mut path = format!("/mesh/trace?from={from}&to={to}&watch={}", args.watch);
    path.extend(args.timeout.map(|nanos| format!("&timeout={}", nanos / 1_000_000)));
    path.extend(args.size.map(|size| format!("&size={size}")));
    path.extend(args.ipv4.then_some("&family=4"));
    path.extend(args.ipv6.then_some("&family=6"));
    let mut body = client.stream(&path).await?;
    let mut rest = Vec::new();
    while let Some(part) = body.frame().await {
        let part = part.context("the connection to the daemon was lost during the trace")?;
        rest.extend_from_slice(part.data_ref().map(AsRef::as_ref).unwrap_or_default());
        while let Some(end) = rest.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = rest.drain(..=end).collect();
            let progress = serde_json::from_slice(&line)
                .context("cannot parse the daemon's trace: is meshd a different version?")?;
            match progress {
                TraceProgress { trace: Some(trace), .. } => return Ok(trace),
                TraceProgress { error, .. } if !error.is_empty() => bail!("{error}"),
                TraceProgress { waiting, .. } => note(format!("Waiting for {waiting}")),
            }
        }
    }
    bail!("the connection to the daemon was lost during the trace")
}

fn tint(result: TraceResult) -> Tint {
    match result {
        TraceResult::Answered | TraceResult::Delivered => Tint::Good,
        TraceResult::Unseen | TraceResult::Unknown => Tint::Notice,
        _ => Tint::Bad,
    }
}

fn lines(trace: &Trace, colours: bool) -> Vec<String> {
    let mut lines = vec![escaped(&format!("From {} to {}", trace.from, trace.to)), String::new()];
    if !trace.steps.is_empty() {
        let head = ["NODE", "AT", "PACKET", "DECISION"].map(str::to_owned).to_vec();
        let rows = trace.steps.iter().map(|step| {
            let packet = format!("{} {} > {}", step.packet, step.source, step.destination);
            vec![step.node.clone(), step.at.clone(), packet, step.decision.clone()]
        });
        let mut table =
            aligned(&[head].into_iter().chain(rows).collect::<Vec<_>>(), |_, _, _| None);
        if let Some(first_reply) = trace.steps.iter().position(|step| step.answer) {
            table.insert(first_reply + 1, String::new());
        }
        lines.extend(table.into_iter().chain([String::new()]));
    }
    let verdict = json!(trace.result).as_str().unwrap_or_default().to_owned();
    let verdict = if colours { tint(trace.result).paint(&verdict) } else { verdict };
    let elapsed =
        trace.round_trip.map(|elapsed| format!(" ({})", micros(elapsed))).unwrap_or_default();
    lines.push(format!("{verdict}: {}{elapsed}", escaped(&trace.summary)));
    lines.extend(
        (!trace.advice.is_empty()).then(|| format!("what to do: {}", escaped(&trace.advice))),
    );
    lines.extend(trace.notes.iter().map(|note| format!("note: {}", escaped(note))));
    let unwatched = trace.unwatched.iter();
    lines.extend(
        unwatched.map(|node| escaped(&format!("not watched: {}: {}", node.node, node.why))),
    );
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trace_is_a_table_and_a_verdict() {
        let step = |answer, node, packet, decision| {
            json!({"Answer": answer, "Node": node, "At": "eth0", "Packet": packet, "Source": "a",
                "Destination": "b", "Decision": decision})
        };
        let trace = json!({
            "From": "web.1 on m1", "To": "db", "Result": "lost", "Summary": "gone", "Advice": "look",
            "Steps": [step(false, "m1", "SYN", "sent"), step(true, "w1", "RST", "sent back")],
            "Unwatched": [{"Node": "w2", "Why": "it is down"}],
        });
        let mut trace: Trace = serde_json::from_value(trace).unwrap();
        assert_eq!(
            lines(&trace, false).join("\n"),
            "From web.1 on m1 to db

NODE      AT        PACKET      DECISION
m1        eth0      SYN a > b   sent

w1        eth0      RST a > b   sent back

lost: gone
what to do: look
not watched: w2: it is down"
        );
        trace.steps.clear();
        trace.result = serde_json::from_value(json!("of a later version")).unwrap();
        assert_eq!(lines(&trace, false)[2], "unknown: gone");
    }
}
