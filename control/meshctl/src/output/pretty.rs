//! The output formats of `inspect --pretty`, written as Go templates. They match the Docker CLI's
//! output.

use anyhow::Result;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::Value;

use super::{
    escape::{escaped_fields, escaped_lines},
    template::Template,
    verbatim,
};

const NODE: &str = "\
ID:                     {{.ID}}
{{- if .Spec.Labels}}
Labels:
{{- range $k, $v := .Spec.Labels}}
 - {{$k}}{{if $v}}={{$v}}{{end}}
{{- end}}{{end}}
Hostname:               {{.Description.Hostname}}
Joined at:              {{.CreatedAt}}
Status:
 State:                 {{title .Status.State}}
{{- if .Status.Message}}
 Message:               {{.Status.Message}}
{{- end}}
 Availability:          {{title .Spec.Availability}}
 Address:               {{.Status.Addr}}
{{- with .NAT}}
 Private Address:       {{.PrivateAddr}}
 NAT:                   {{if .OutboundOnly}}outbound-only{{else}}1:1{{end}}
{{- end}}
{{- if .ManagerStatus}}
Manager Status:
 Address:               {{.ManagerStatus.Addr}}
 Raft Status:           {{title .ManagerStatus.Reachability}}
 Leader:                {{if .ManagerStatus.Leader}}Yes{{else}}No{{end}}
{{- end}}
Platform:
 Operating System:      {{.Description.Platform.OS}}
 Architecture:          {{.Description.Platform.Architecture}}
Resources:
 CPUs:                  {{.Description.Resources.CPUs}}
 Memory:                {{.Description.Resources.Memory}}
{{- if .Description.AllowPrivileged}}
Allows Privileged:      Yes
{{- end}}
{{- with .Description.AllowDevices}}
Allows Devices:         {{join . \", \"}}
{{- end}}
Engine Version:         {{.Description.Engine.EngineVersion}}
{{- with .Balancer}}
Balancer:               {{.Name}} ({{.Command}})
{{- end}}
";

const SERVICE: &str = "\
{{- define \"policy\"}}
 Parallelism:   {{.Parallelism}}
{{- if .Delay}}
 Delay:         {{.Delay}}
{{- end}}
 On failure:    {{.FailureAction}}
 Monitoring Period: {{.Monitor}}
 Max failure ratio: {{.MaxFailureRatio}}
{{- end -}}
ID:             {{.ID}}
Name:           {{.Spec.Name}}
{{- if .Spec.Labels}}
Labels:
{{- range $k, $v := .Spec.Labels}}
 {{$k}}{{if $v}}={{$v}}{{end}}
{{- end}}{{end}}
Service Mode:   {{if .Spec.Mode.Replicated}}Replicated
 Replicas:      {{.Spec.Mode.Replicated.Replicas}}
{{- else}}{{if .Spec.Mode.ReplicatedJob}}Replicated Job
 Max Concurrent: {{.Spec.Mode.ReplicatedJob.MaxConcurrent}}
{{- else}}Global{{if .JobStatus}} Job{{end}}{{end}}{{end}}
{{- with .JobStatus}}
 Last Run:      {{.LastExecution}}
 Completed:     {{.CompletedTasks}} of {{.TotalTasks}}
 Failed:        {{.FailedTasks}}
{{- end}}
{{- if .UpdateStatus}}
UpdateStatus:
 State:         {{.UpdateStatus.State}}
 Started:       {{.UpdateStatus.StartedAt}}
{{- if .UpdateStatus.CompletedAt}}
 Completed:     {{.UpdateStatus.CompletedAt}}
{{- end}}
 Message:       {{.UpdateStatus.Message}}
{{- end}}
Placement:
{{- with .Spec.TaskTemplate.Placement}}{{with .Constraints}}
 Constraints:   {{join . \", \"}}
{{- end}}
{{- with .Preferences}}
 Preferences:  {{range .}} spread={{.Spread.SpreadDescriptor}}{{end}}
{{- end}}
{{- with .MaxReplicas}}
 Max Replicas Per Node: {{.}}
{{- end}}{{end}}
{{- with .Spec.UpdateConfig}}
UpdateConfig:{{template \"policy\" .}}
 Update order:      {{.Order}}
{{- end}}
{{- with .Spec.RollbackConfig}}
RollbackConfig:{{template \"policy\" .}}
 Rollback order:    {{.Order}}
{{- end}}
ContainerSpec:
{{- with .Spec.TaskTemplate.ContainerSpec}}
 Image:         {{.Image}}
{{- if .Args}}
 Args:          {{join .Args \" \"}}
{{- end}}
{{- if .Env}}
 Env:           {{join .Env \" \"}}
{{- end}}
{{- if .Dir}}
 Dir:           {{.Dir}}
{{- end}}
{{- if .Init}}
 Init:          {{.Init}}
{{- end}}
{{- if .User}}
 User:          {{.User}}
{{- end}}
{{- if or .CapabilityAdd .CapabilityDrop}}
Capabilities:
{{- with .CapabilityAdd}}
 Add:           {{join . \", \"}}
{{- end}}
{{- with .CapabilityDrop}}
 Drop:          {{join . \", \"}}
{{- end}}{{end}}
{{- if .Sysctls}}
SysCtls:
{{- range $k, $v := .Sysctls}}
 {{$k}}: {{$v}}
{{- end}}{{end}}
{{- if .Ulimits}}
Ulimits:
{{- range .Ulimits}}
 {{.Name}}: {{.Soft}}:{{.Hard}}
{{- end}}{{end}}
{{- if .Mounts}}
Mounts:
{{- range .Mounts}}
 Target:        {{.Target}}
  Source:       {{with .Source}}{{.}}{{end}}
  ReadOnly:     {{if .ReadOnly}}true{{else}}false{{end}}
  Type:         {{.Type}}
{{- end}}{{end}}
{{- if .Configs}}
Configs:
{{- range .Configs}}
 Target:        {{with .File}}{{.Name}}{{end}}
  Source:       {{.ConfigName}}
{{- end}}{{end}}
{{- if .Secrets}}
Secrets:
{{- range .Secrets}}
 Target:        {{with .File}}{{.Name}}{{end}}
  Source:       {{.SecretName}}
{{- end}}{{end}}
{{- with .Healthcheck}}
Healthcheck:
{{- with .Test}}
 Test:          {{join . \" \"}}
{{- end}}
{{- with .Interval}}
 Interval:      {{.}}
{{- end}}
{{- with .Timeout}}
 Timeout:       {{.}}
{{- end}}
{{- with .Retries}}
 Retries:       {{.}}
{{- end}}
{{- with .StartPeriod}}
 Start period:  {{.}}
{{- end}}
{{- with .StartInterval}}
 Start interval: {{.}}
{{- end}}{{end}}
{{- end}}
{{- with .Spec.TaskTemplate.LogDriver}}
Log Driver:
 Name:          {{.Name}}
{{- with .Options}}
 LogOpts:
{{- range $k, $v := .}}
  {{$k}}: {{$v}}
{{- end}}{{end}}{{end}}
{{- with .Spec.TaskTemplate.Resources}}{{if or .Reservations .Limits}}
Resources:
{{- with .Reservations}}
 Reservations:
{{- with .CPUs}}
  CPU:          {{.}}
{{- end}}
{{- with .Memory}}
  Memory:       {{.}}
{{- end}}
{{- end}}
{{- with .Limits}}
 Limits:
{{- with .CPUs}}
  CPU:          {{.}}
{{- end}}
{{- with .Memory}}
  Memory:       {{.}}
{{- end}}
{{- with .Pids}}
  Pids:         {{.}}
{{- end}}
{{- end}}
{{- end}}{{end}}
{{- with .Spec.TaskTemplate.Networks}}
Networks:{{range .}} {{.Target}}{{end}}
{{- end}}
Endpoint Mode:  {{with .Endpoint.Spec.Mode}}{{.}}{{else}}vip{{end}}
{{- with .Balancing}}
Load Balancing: {{.Algorithm}}
{{- with .Weights}}
 Weights:       {{.}}
{{- end}}
{{- with .Affinity}}
 Affinity:      {{.}}
{{- end}}
{{- with .Prefer}}
 Prefer:        {{.}}
{{- end}}{{end}}
{{- if .Endpoint.Ports}}
Ports:
{{- range .Endpoint.Ports}}
 PublishedPort = {{.PublishedPort}}
  Protocol = {{.Protocol}}
  TargetPort = {{.TargetPort}}
  PublishMode = {{.PublishMode}}
{{- with .PublishOn}}
  PublishOn = {{join . \", \"}}
{{- end}}
{{- end}}{{end}}
";

const SECRET_OR_CONFIG: &str = "\
ID:              {{.ID}}
Name:            {{.Spec.Name}}
{{- if .Spec.Labels}}
Labels:
{{- range $k, $v := .Spec.Labels}}
 - {{$k}}{{if $v}}={{$v}}{{end}}
{{- end}}{{end}}
{{- with .Spec.Driver}}
Driver:          {{.Name}}
{{- end}}
Created at:      {{.CreatedAt}}
Updated at:      {{.UpdatedAt}}
{{- with .Spec.Data}}
Data:
{{.}}
{{- end}}
";

/// The kind of object, which selects the layout.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Layout {
    Node,
    Service,
    Secret,
}

/// Prints objects as readable text.
pub(crate) fn pretty(objects: &[Value], layout: Layout) -> Result<()> {
    let text = match layout {
        Layout::Node => NODE,
        Layout::Service => SERVICE,
        Layout::Secret => SECRET_OR_CONFIG,
    };
    let template: Template = text.parse().map_err(anyhow::Error::msg)?;
    objects.iter().try_for_each(|object| {
        verbatim(template.render(&printable(object)).map_err(anyhow::Error::msg)?)
    })
}

/// Formats and escapes an object's fields for the `--pretty` templates. Line breaks are kept only
/// in a config's content.
fn printable(object: &Value) -> Value {
    let mut escaped = escaped_fields(&readable(object));
    if let Some(data) = escaped.pointer_mut("/Spec/Data") {
        *data = escaped_lines(&text(data)).into();
    }
    escaped
}

/// The fields that hold a duration in nanoseconds.
const DURATIONS: [&str; 8] = [
    "Delay",
    "Interval",
    "Monitor",
    "StartInterval",
    "StartPeriod",
    "StopGracePeriod",
    "Timeout",
    "Window",
];

/// Makes an object readable: formats durations in seconds, and adds the fields `CPUs` and `Memory`.
fn readable(object: &Value) -> Value {
    match object {
        Value::Object(fields) => {
            let mut converted: serde_json::Map<String, Value> = fields
                .iter()
                .map(|(key, field)| match (&key[..], field.as_u64()) {
                    (key, Some(nanos)) if DURATIONS.contains(&key) => {
                        (key.to_owned(), Value::from(seconds(nanos)))
                    }
                    _ => (key.clone(), readable(field)),
                })
                .collect();
            let nanos = fields.get("NanoCPUs").and_then(Value::as_u64);
            if let Some(nanos) = nanos.filter(|nanos| *nanos > 0) {
                converted.insert("CPUs".to_owned(), Value::from((nanos as f64 / 1e9).to_string()));
            }
            let bytes = fields.get("MemoryBytes").and_then(Value::as_u64);
            if let Some(bytes) = bytes.filter(|bytes| *bytes > 0) {
                converted.insert("Memory".to_owned(), Value::from(size(bytes)));
            }
            Value::Object(converted)
        }
        Value::Array(items) => items.iter().map(readable).collect(),
        other => other.clone(),
    }
}

/// Decodes the base64 content of a config.
fn text(field: &Value) -> String {
    let bytes = BASE64_STANDARD.decode(field.as_str().unwrap_or_default()).unwrap_or_default();
    String::from_utf8_lossy(&bytes).into_owned()
}

fn seconds(nanos: u64) -> String {
    format!("{}s", nanos as f64 / 1e9)
}

/// Formats a size in powers of 1024, as the Docker CLI does for memory.
pub(crate) fn size(bytes: u64) -> String {
    const UNITS: [&str; 5] = ["B", "KiB", "MiB", "GiB", "TiB"];
    let mut rest = bytes as f64;
    let mut unit = 0;
    while rest >= 1024.0 && unit + 1 < UNITS.len() {
        rest /= 1024.0;
        unit += 1;
    }
    format!("{}{}", (rest * 1000.0).round() / 1000.0, UNITS[unit])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn render(object: &Value, text: &str) -> String {
        text.parse::<Template>().unwrap().render(&printable(object)).unwrap()
    }

    #[test]
    fn services_are_pretty_printed() {
        let service = json!({"ID": "s1", "Spec": {"Name": "web", "Labels": {"a": "b", "c": ""},
            "Mode": {"Replicated": {"Replicas": 2}},
            "UpdateConfig": {"Parallelism": 1, "Delay": 2_500_000_000_u64,
                "FailureAction": "pause", "Monitor": 5_000_000_000_u64, "MaxFailureRatio": 0.1,
                "Order": "stop-first"},
            "TaskTemplate": {"ContainerSpec": {"Image": "process", "Args": ["sleep", "9"],
                "Mounts": [{"Type": "volume", "Source": "a1", "Target": "/a", "ReadOnly": true}]},
                "Resources": {"Limits": {"NanoCPUs": 500_000_000, "MemoryBytes": 67_108_864},
                    "Reservations": {"MemoryBytes": 4_194_304}},
                "Placement": {"Constraints": ["node.role==worker"], "MaxReplicas": 2,
                    "Preferences": [{"Spread": {"SpreadDescriptor": "node.labels.zone"}}]}}},
            "Balancing": {"Algorithm": "weighted", "Weights": "w1=3"},
            "Endpoint": {"Spec": {}, "Ports": [{"PublishedPort": 8080, "TargetPort": 80,
                "Protocol": "tcp", "PublishMode": "ingress", "PublishOn": ["[::1]", "eth1"]}]}});
        let text = render(&service, SERVICE);
        for line in [
            "ID:             s1\n",
            "vip\nLoad Balancing: weighted\n Weights:       w1=3\nPorts:\n",
            "Labels:\n a=b\n c\nService Mode:   Replicated\n Replicas:      2\nPlacement:\n",
            " Constraints:   node.role==worker\n Preferences:   spread=node.labels.zone\n",
            " Max Replicas Per Node: 2\nUpdateConfig:\n Parallelism:   1\n",
            " Delay:         2.5s\n On failure:    pause\n Monitoring Period: 5s\n",
            " Args:          sleep 9\nMounts:\n Target:        /a\n  Source:       a1\n",
            "  ReadOnly:     true\n  Type:         volume\nResources:\n Reservations:\n",
            "  Memory:       4MiB\n",
            " Limits:\n  CPU:          0.5\n",
            "  Memory:       64MiB\nEndpoint Mode:  vip\n",
            "\nPorts:\n PublishedPort = 8080\n",
            "  PublishMode = ingress\n  PublishOn = [::1], eth1",
        ] {
            assert!(text.contains(line), "{line:?} is not in\n{text}");
        }
        assert!(!text.contains("no value") && !text.contains("UpdateStatus"), "{text}");
    }

    #[test]
    fn container_settings_are_shown() {
        let service = json!({"ID": "s1", "Spec": {"Name": "web", "Mode": {"Global": {}},
            "TaskTemplate": {
                "ContainerSpec": {"Image": "nginx", "User": "app:web", "Init": true,
                    "CapabilityAdd": ["CAP_NET_ADMIN", "CAP_CHOWN"], "Sysctls": {"a.b": "1"},
                    "Ulimits": [{"Name": "nofile", "Soft": 1, "Hard": -1}],
                    "Configs": [{"ConfigName": "site-2", "File": {"Name": "/etc/site"}}],
                    "Secrets": [{"SecretName": "key-3", "File": {"Name": "key"}}],
                    "Healthcheck": {"Test": ["CMD-SHELL", "true"], "Interval": 2_000_000_000_u64,
                        "Retries": 4}},
                "LogDriver": {"Name": "syslog", "Options": {"tag": "web"}}}},
            "Endpoint": {"Spec": {}}});
        let text = render(&service, SERVICE);
        for lines in [
            " Image:         nginx\n Init:          true\n User:          app:web\nCapabilities:\n",
            " Add:           CAP_NET_ADMIN, CAP_CHOWN\nSysCtls:\n a.b: 1\nUlimits:\n nofile: 1:-1\n",
            "Configs:\n Target:        /etc/site\n  Source:       site-2\n",
            "Secrets:\n Target:        key\n  Source:       key-3\nHealthcheck:\n",
            " Test:          CMD-SHELL true\n Interval:      2s\n Retries:       4\nLog Driver:\n",
            " Name:          syslog\n LogOpts:\n  tag: web\nEndpoint Mode:  vip\n",
        ] {
            assert!(text.contains(lines), "{lines:?} is not in\n{text}");
        }
        assert!(!text.contains("no value"), "{text}");
    }

    #[test]
    fn configs_are_shown_with_their_content() {
        let config = json!({"ID": "c1", "CreatedAt": "t", "UpdatedAt": "u",
            "Spec": {"Name": "site", "Labels": {}, "Data": "eD0xCg=="}});
        let text = render(&config, SECRET_OR_CONFIG);
        assert!(text.ends_with("Updated at:      u\nData:\nx=1\n\n"), "{text:?}");
        let secret = json!({"ID": "s1", "CreatedAt": "t", "UpdatedAt": "u", "Spec": {"Name": "k"}});
        assert!(render(&secret, SECRET_OR_CONFIG).ends_with("Updated at:      u\n"));
    }

    #[test]
    fn nodes_are_pretty_printed() {
        let node = json!({"ID": "n1", "CreatedAt": "t", "Spec": {"Labels": {}, "Availability":
            "active"}, "Status": {"State": "ready", "Addr": "1.2.3.4"}, "ManagerStatus":
            {"Leader": true, "Reachability": "reachable", "Addr": "1.2.3.4:2377"}, "Description":
            {"Hostname": "m1", "Platform": {"OS": "linux", "Architecture": "x86_64"}, "Resources":
            {"NanoCPUs": 2_000_000_000, "MemoryBytes": 8_589_934_592_u64}, "Engine":
            {"EngineVersion": "1"}}});
        let text = render(&node, NODE);
        for line in [
            "ID:                     n1\nHostname:               m1\n",
            " State:                 Ready\n Availability:          Active\n",
            " Raft Status:           Reachable\n Leader:                Yes\nPlatform:\n",
            " CPUs:                  2\n Memory:                8GiB\n",
        ] {
            assert!(text.contains(line), "{line:?} is not in\n{text}");
        }
    }

    #[test]
    fn a_label_cannot_forge_lines() {
        let labels = json!({"a\nb": "c\nName: x\x1b", "Data": "kept"});
        let data = BASE64_STANDARD.encode("one\n\ttwo\x1b");
        let config = json!({"Spec": {"Labels": labels, "Data": data}});
        let text = render(&config, SECRET_OR_CONFIG);
        for part in [" - a\\nb=c\\nName: x\\x1b\n", " - Data=kept\n", "Data:\none\n\ttwo\\x1b"] {
            assert!(text.contains(part), "{text}");
        }
    }
}
