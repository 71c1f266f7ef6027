//! `--lb`, `--lb-…` and `--canary`: flags for the labels that divide a service's connections.

use std::time::Duration;

use anyhow::Result;
use clap::Args;
use mesh_api::Map;
use mesh_types::balance::{
    AFFINITY_LABEL, AFFINITY_TIMEOUT_LABEL, ALGORITHM_LABEL, Algorithm, Balancing, EJECT_LABEL,
    PREFER_LABEL, Preference, WEIGHT_LABEL, Weights,
};
use mesh_types::canary::{CANARY_LABEL, TRIAL_LABEL};
use serde_json::{Value, json};

use super::spec::object;
use crate::{output::warning, usage::Usage};

#[derive(Debug, Default, Args)]
pub(super) struct BalanceArgs {
    /// The load-balancing algorithm for new connections: maglev (the default), round-robin,
    /// weighted, least-connections or source-hash; or IPVS's mh, rr, wrr, wlc, sh. Sets the label
    /// mesh.lb
    #[arg(long, value_name = "ALGORITHM")]
    lb: Option<Algorithm>,
    /// The weight, 1 to 1000, of a task (web.2=5), an attached container or a node's tasks (w1=3).
    /// A number alone sets the default weight. Sets the label mesh.lb-weight (may be repeated)
    #[arg(long, value_parser = weight, allow_negative_numbers = true, value_name = "[WHO=]N")]
    lb_weight: Vec<String>,
    /// With client-ip, connections from one client address go to the same task for as long as that
    /// task accepts connections. Sets the label mesh.lb-affinity
    #[arg(long, value_parser = ["client-ip", "none"], value_name = "KIND")]
    lb_affinity: Option<String>,
    /// How long an affinity lasts after the client's last new connection: 1s to 168h, 3h by
    /// default. Sets the label mesh.lb-affinity-timeout
    #[arg(long, value_parser = affinity_timeout, value_name = "DURATION")]
    lb_affinity_timeout: Option<String>,
    /// The tasks that each node prefers, as long as one of them is ready: its own (node), those on
    /// nodes with the same value of a label (label:KEY), or no preference (none). Sets the label
    /// mesh.lb-prefer
    #[arg(long, value_name = "WHICH")]
    lb_prefer: Option<Preference>,
    /// Give no new connections to a task that fails most of them while others do not: for 30s, for
    /// another time (--lb-eject=2m), or never (--lb-eject=false). Sets the label mesh.lb-eject
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(value_name = "DURATION")]
    lb_eject: Option<String>,
    /// From now on, run each new version beside the old one, with this share of new connections,
    /// until `service promote` or `service rollback`: 0% to 100%, or off. Sets the label
    /// mesh.canary
    #[arg(long, value_name = "SHARE")]
    canary: Option<String>,
    /// Promote a canary that has done well for this long, and roll back one that fails: a duration,
    /// or off. Sets the label mesh.canary-for
    #[arg(long, value_name = "DURATION")]
    canary_for: Option<String>,
}

#[derive(Debug, Default, Args)]
pub(super) struct BalanceChangeArgs {
    #[command(flatten)]
    set: BalanceArgs,
    /// Remove the weight of a task, attachment or node (may be repeated)
    #[arg(long, value_name = "WHO")]
    lb_weight_rm: Vec<String>,
}

fn weight(text: &str) -> Result<String, String> {
    text.parse::<Weights>().map(|_| text.to_owned()).map_err(|error| error.to_string())
}

fn affinity_timeout(text: &str) -> Result<String, String> {
    let labels = Map::from([(AFFINITY_TIMEOUT_LABEL.to_owned(), text.to_owned())]);
    Balancing::from_labels(&labels).map(|_| text.to_owned()).map_err(|error| error.to_string())
}

fn entries(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|entry| !entry.is_empty())
}

/// Returns the task, attachment or node that a weight entry names, or `None` for the default
/// weight.
fn subject(entry: &str) -> Option<&str> {
    entry.split_once('=').map(|(subject, _)| subject.trim())
}

impl BalanceArgs {
    /// Applies the flags to a service's labels, and removes the weights named in `remove`. Other
    /// weights are kept.
    pub(super) fn label(&self, labels: &mut Map, remove: &[String]) -> Result<()> {
        if let Some(algorithm) = self.lb {
            labels.insert(ALGORITHM_LABEL.into(), algorithm.to_string());
        }
        if let Some(kind) = self.lb_affinity.as_deref() {
            if kind == "none" {
                labels.remove(AFFINITY_LABEL);
                labels.remove(AFFINITY_TIMEOUT_LABEL);
            } else {
                labels.insert(AFFINITY_LABEL.into(), kind.into());
            }
        }
        if let Some(timeout) = &self.lb_affinity_timeout {
            labels.insert(AFFINITY_TIMEOUT_LABEL.into(), timeout.clone());
        }
        let trial = self.canary_for.as_deref().or(self.canary.as_deref().filter(|it| *it == "off"));
        for (label, flag) in [
            (EJECT_LABEL, self.lb_eject.as_deref()),
            (CANARY_LABEL, self.canary.as_deref()),
            (TRIAL_LABEL, trial),
        ] {
            match flag {
                Some("off" | "false") => drop(labels.remove(label)),
                flag => labels.extend(flag.map(|value| (label.into(), value.into()))),
            }
        }
        match &self.lb_prefer {
            Some(Preference::None) => drop(labels.remove(PREFER_LABEL)),
            Some(prefer) => drop(labels.insert(PREFER_LABEL.into(), prefer.to_string())),
            None => {}
        }
        if self.lb_weight.is_empty() && remove.is_empty() {
            return Ok(());
        }
        let before = labels.remove(WEIGHT_LABEL).unwrap_or_default();
        let mut weights: Vec<&str> = entries(&before).collect();
        for name in remove {
            if !weights.iter().any(|entry| subject(entry) == Some(name)) {
                // Removing a weight that does not exist is only a warning, so that repeating the
                // command succeeds.
                warning(format!("the service has no weight for {name}"));
            }
            weights.retain(|entry| subject(entry) != Some(name));
        }
        for new in self.lb_weight.iter().flat_map(|flag| entries(flag)) {
            match weights.iter_mut().find(|entry| subject(entry) == subject(new)) {
                Some(entry) => *entry = new,
                None => weights.push(new),
            }
        }
        if weights.is_empty() {
            return Ok(());
        }
        let list = weights.join(",");
        list.parse::<Weights>().map_err(|error| {
            Usage(format!("{error}; `--label-rm {WEIGHT_LABEL}` removes all existing weights"))
        })?;
        labels.insert(WEIGHT_LABEL.into(), list);
        Ok(())
    }
}

impl BalanceChangeArgs {
    /// Applies the flags to a spec.
    pub(super) fn apply(&self, spec: &mut Value) -> Result<()> {
        let before = labels_of(spec);
        let mut labels = before.clone();
        self.set.label(&mut labels, &self.lb_weight_rm)?;
        if labels != before {
            object(spec, &[])?.insert("Labels".into(), json!(labels));
        }
        Ok(())
    }
}

fn labels_of(spec: &Value) -> Map {
    let labels = spec["Labels"].as_object().into_iter().flatten();
    labels.map(|(key, value)| (key.clone(), value.as_str().unwrap_or_default().into())).collect()
}

/// Adds the `Balancing` field for `inspect --pretty`, if the service has a label that configures
/// load balancing.
pub(super) fn describe(service: &mut Value) {
    let labels = labels_of(&service["Spec"]);
    let keys = [ALGORITHM_LABEL, WEIGHT_LABEL, AFFINITY_LABEL, PREFER_LABEL];
    if !keys.iter().any(|key| labels.contains_key(*key)) {
        return;
    }
    let Balancing { algorithm, weights, affinity, prefer, .. } = Balancing::in_effect(&labels);
    let weights = (weights != Weights::default()).then(|| weights.to_string());
    let mut description = json!({"Algorithm": algorithm.to_string(), "Weights": weights});
    if let Some(affinity) = affinity {
        description["Affinity"] = json!(format_affinity("client-ip", affinity.timeout));
    }
    if !prefer.is_none() {
        description["Prefer"] = json!(prefer.to_string());
    }
    service["Balancing"] = description;
}

/// Formats a kind of affinity with its timeout: `client-ip, timeout 1800s`.
pub(super) fn format_affinity(kind: &str, timeout: Duration) -> String {
    format!("{kind}, timeout {}s", timeout.as_secs_f64())
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Flags {
        #[command(flatten)]
        change: BalanceChangeArgs,
    }

    fn changed(flags: &str, labels: Value) -> Result<Value> {
        let flags = Flags::try_parse_from(["update"].into_iter().chain(flags.split_whitespace()))?;
        let mut spec = json!({"Labels": labels});
        flags.change.apply(&mut spec)?;
        Ok(spec["Labels"].take())
    }

    #[test]
    fn flags_change_the_weights_that_they_name() {
        let before = json!({"a": "b", "mesh.lb": "wrr", "mesh.lb-weight": "web.1=3,w1=4,2"});
        for (flags, weights) in [
            ("--lb-weight web.1=9", "web.1=9,w1=4,2"),
            ("--lb-weight 7 --lb-weight web.2=5,w2=6", "web.1=3,w1=4,7,web.2=5,w2=6"),
            ("--lb-weight w2=1 --lb-weight w2=8", "web.1=3,w1=4,2,w2=8"),
            ("--lb-weight-rm w1 --lb-weight-rm nobody", "web.1=3,2"),
        ] {
            let expected = json!({"a": "b", "mesh.lb": "wrr", "mesh.lb-weight": weights});
            assert_eq!(changed(flags, before.clone()).unwrap(), expected, "{flags}");
        }
        let last = changed("--lb wlc --lb-weight-rm w1", json!({"mesh.lb-weight": "w1=4"}));
        assert_eq!(last.unwrap(), json!({"mesh.lb": "least-connections"}));
        assert_eq!(changed("", Value::Null).unwrap(), Value::Null);
    }

    #[test]
    fn affinity_and_preference_are_set_and_cleared() {
        let flags = "--lb-affinity client-ip --lb-affinity-timeout 30m --lb-prefer label:zone";
        let labels = changed(flags, Value::Null).unwrap();
        let expected = json!({"mesh.lb-affinity": "client-ip", "mesh.lb-affinity-timeout": "30m",
            "mesh.lb-prefer": "label:zone"});
        assert_eq!(labels, expected);
        let mut service = json!({"Spec": {"Labels": labels}});
        describe(&mut service);
        assert_eq!(service["Balancing"]["Affinity"], "client-ip, timeout 1800s");
        assert_eq!(service["Balancing"]["Prefer"], "label:zone");
        assert_eq!(changed("--lb-affinity none --lb-prefer none", labels).unwrap(), json!({}));
        for flags in ["--lb-affinity cookie", "--lb-affinity-timeout 0", "--lb-prefer zone"] {
            assert!(changed(flags, Value::Null).is_err(), "{flags}");
        }
    }

    #[test]
    fn invalid_values_are_rejected() {
        for flags in ["--lb fastest", "--lb-weight 0", "--lb-weight -1", "--lb-weight w1=1001"] {
            assert!(changed(flags, Value::Null).is_err(), "{flags}");
        }
        assert!(changed("--lb-weight=", Value::Null).is_err());
        let bad = json!({"mesh.lb-weight": "w1=heavy"});
        let refused = changed("--lb-weight w2=2", bad.clone()).unwrap_err().to_string();
        assert!(refused.contains("--label-rm mesh.lb-weight"), "{refused}");
        assert_eq!(changed("--lb-weight w1=2", bad).unwrap(), json!({"mesh.lb-weight": "w1=2"}));
    }

    #[test]
    fn only_services_that_have_a_label_are_described() {
        let described = |labels: Value| {
            let mut service = json!({"Spec": {"Labels": labels}});
            describe(&mut service);
            service["Balancing"].take()
        };
        assert_eq!(described(json!({"a": "b"})), Value::Null);
        let weights = json!({"Algorithm": "maglev", "Weights": "w1=3"});
        assert_eq!(described(json!({"mesh.lb-weight": "w1=3"})), weights);
        let short = json!({"Algorithm": "round-robin", "Weights": null});
        assert_eq!(described(json!({"mesh.lb": "rr"})), short);
    }
}
