//! `meshctl events`: streams the cluster's events.

use anyhow::{Result, bail};
use clap::Args;
use jiff::{Timestamp, tz::TimeZone};
use mesh_api::Event;
use serde_json::json;

use crate::{
    client::{Client, filter_query},
    json_lines,
    output::{ObjectFormat, object, print_line},
    since::since,
};

#[derive(Debug, Args)]
pub(crate) struct EventsArgs {
    /// Show only matching events, such as type=service or service=web (may be repeated); the keys
    /// are event, label, network, node, scope, service, task and type
    #[arg(short, long, value_name = "KEY=VALUE")]
    filter: Vec<String>,
    /// Output format: `json` (one event per line), or a Go template
    #[arg(long, value_name = "FORMAT")]
    format: Option<ObjectFormat>,
    /// First show the events that this manager has retained since this time: a timestamp, or a
    /// relative time such as 10m
    #[arg(long, value_parser = since, value_name = "TIME")]
    since: Option<String>,
    /// Stop streaming at this time
    #[arg(long, value_parser = since, value_name = "TIME")]
    until: Option<String>,
}

pub(crate) async fn run(client: &Client, args: EventsArgs) -> Result<()> {
    let times = [("since", &args.since), ("until", &args.until)];
    let times =
        times.into_iter().filter_map(|(key, time)| Some(format!("{key}={}", time.as_ref()?)));
    let query: Vec<String> = times.chain([filter_query(&args.filter)?]).collect();
    let body = client.stream(&format!("/events?{}", query.join("&"))).await?;
    json_lines::for_each(body, |event: Event| print(&event, args.format.as_ref())).await
}

fn print(event: &Event, format: Option<&ObjectFormat>) -> Result<()> {
    // The daemon sends an event of type `daemon` to report why it is ending the stream.
    if event.kind == "daemon" {
        let why = event.actor.attributes.get("error").map_or("no reason given", String::as_str);
        bail!("the stream of events ended: {why}");
    }
    match format {
        None => print_line(line(event, &TimeZone::system())),
        Some(ObjectFormat::Json) => object(event, &ObjectFormat::Json),
        // Templates use the field names of Docker's Go structs, not those of the JSON.
        Some(template) => {
            let Event { kind, action, actor, scope, time, time_nano, from, .. } = event;
            let fields = json!({
                "Type": kind, "Action": action, "Status": action, "ID": actor.id, "From": from,
                "Actor": actor, "Scope": scope, "Time": time, "TimeNano": time_nano,
            });
            object(&fields, template)
        }
    }
}

/// Formats an event: `2026-01-02T15:04:05.000000000Z service update ID (name=web, …)`.
fn line(event: &Event, zone: &TimeZone) -> String {
    let time = Timestamp::from_nanosecond(event.time_nano.into()).unwrap_or_default();
    let time =
        time.to_zoned_datetime(zone.clone()).strftime("%Y-%m-%dT%H:%M:%S.%9f%:z").to_string();
    let time = time.replace("+00:00", "Z");
    let attributes: Vec<String> =
        event.actor.attributes.iter().map(|(key, value)| format!("{key}={value}")).collect();
    let Event { kind, action, actor, .. } = event;
    let id = &actor.id;
    match attributes.is_empty() {
        true => format!("{time} {kind} {action} {id}"),
        false => format!("{time} {kind} {action} {id} ({})", attributes.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_formatted_like_docker() {
        let text = r#"{"Type":"service","Action":"update","Actor":{"ID":"s1","Attributes":
            {"replicas.new":"3","name":"web"}},"scope":"swarm","time":1795218673,
            "timeNano":1795218673250000000}"#;
        let mut event: Event = serde_json::from_str(text).unwrap();
        assert_eq!(
            line(&event, &TimeZone::UTC),
            "2026-11-20T23:51:13.250000000Z service update s1 (name=web, replicas.new=3)"
        );
        event.actor.attributes.clear();
        assert!(line(&event, &TimeZone::UTC).ends_with("service update s1"));
        let template = "{{.Type}} {{.Action}} {{.Actor.ID}} {{.TimeNano}}".parse().unwrap();
        print(&event, Some(&template)).unwrap();
        event.kind = "daemon".to_owned();
        event.actor.attributes.insert("error".to_owned(), "too slow".to_owned());
        assert!(print(&event, None).unwrap_err().to_string().contains("too slow"));
    }
}
