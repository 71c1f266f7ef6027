//! The health check flags of `service create` and `service update`.

use anyhow::{Context, Result, bail};
use clap::Args;
use mesh_api::Healthcheck;
use serde_json::{Value, json};

use super::spec::object;
use crate::{flags::duration, usage::Usage};

#[derive(Debug, Default, Args)]
pub(super) struct HealthArgs {
    /// The health check command, run by the container's shell; exit status 0 means healthy. A task
    /// gets no connections until it is healthy, and is replaced when it is unhealthy
    #[arg(long, value_name = "COMMAND")]
    health_cmd: Option<String>,
    /// The time between health checks [default: the image's, or 30s]
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    health_interval: Option<u64>,
    /// The time limit for one health check [default: the image's, or 30s]
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    health_timeout: Option<u64>,
    /// The number of consecutive failures that make a task unhealthy [default: the image's, or 3]
    #[arg(long, value_name = "N")]
    health_retries: Option<u32>,
    /// The time after a task starts during which failed health checks do not count
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    health_start_period: Option<u64>,
    /// The maximum time between health checks until the first success [default: the image's, or 5s]
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    health_start_interval: Option<u64>,
    /// Disable the image's health check
    #[arg(long)]
    no_healthcheck: bool,
}

impl HealthArgs {
    /// Applies the flags to a spec.
    pub(super) fn apply(&self, spec: &mut Value) -> Result<()> {
        let settings = [
            ("Interval", self.health_interval),
            ("Timeout", self.health_timeout),
            ("StartPeriod", self.health_start_period),
            ("StartInterval", self.health_start_interval),
            ("Retries", self.health_retries.map(u64::from)),
        ];
        let any = self.health_cmd.is_some() || settings.iter().any(|(_, value)| value.is_some());
        if !any && !self.no_healthcheck {
            return Ok(());
        }
        if any && self.no_healthcheck {
            bail!(Usage("--no-healthcheck conflicts with --health-* options".to_owned()));
        }
        let container = object(spec, &["TaskTemplate", "ContainerSpec"])?;
        if self.no_healthcheck {
            container.insert("Healthcheck".into(), json!({"Test": ["NONE"]}));
            return Ok(());
        }
        let check = object(spec, &["TaskTemplate", "ContainerSpec", "Healthcheck"])?;
        if check.get("Test").is_some_and(|test| *test == json!(["NONE"])) {
            check.remove("Test");
        }
        for (key, value) in settings {
            check.extend(value.map(|value| (key.to_owned(), json!(value))));
        }
        match self.health_cmd.as_deref() {
            None => {}
            Some("") => drop(check.remove("Test")),
            Some(line) => drop(check.insert("Test".into(), json!(["CMD-SHELL", line]))),
        }
        Ok(())
    }

    /// Returns the health check for a new spec.
    pub(super) fn healthcheck(&self) -> Result<Option<Healthcheck>> {
        let mut spec = json!({});
        self.apply(&mut spec)?;
        match spec.pointer_mut("/TaskTemplate/ContainerSpec/Healthcheck") {
            None => Ok(None),
            Some(check) => {
                serde_json::from_value(check.take()).context("cannot encode a health check")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn applied(args: &HealthArgs, before: Value) -> Value {
        let mut spec = json!({"TaskTemplate": {"ContainerSpec": {"Healthcheck": before}}});
        args.apply(&mut spec).unwrap();
        spec["TaskTemplate"]["ContainerSpec"]["Healthcheck"].take()
    }

    #[test]
    fn flags_set_only_their_fields() {
        let retries = HealthArgs { health_retries: Some(2), ..HealthArgs::default() };
        let before = json!({"Test": ["CMD", "a"], "Interval": 5});
        let after = json!({"Test": ["CMD", "a"], "Interval": 5, "Retries": 2});
        assert_eq!(applied(&retries, before.clone()), after);
        assert_eq!(applied(&HealthArgs::default(), before.clone()), before);
        // Setting any health flag enables a disabled check again.
        assert_eq!(applied(&retries, json!({"Test": ["NONE"]})), json!({"Retries": 2}));
        let line =
            |text: &str| HealthArgs { health_cmd: Some(text.into()), ..HealthArgs::default() };
        assert_eq!(applied(&line("x y"), Value::Null), json!({"Test": ["CMD-SHELL", "x y"]}));
        assert_eq!(applied(&line(""), before), json!({"Interval": 5}));
    }

    #[test]
    fn no_healthcheck_conflicts_with_other_health_flags() {
        let none = HealthArgs { no_healthcheck: true, ..HealthArgs::default() };
        assert_eq!(none.healthcheck().unwrap().unwrap().test, ["NONE"]);
        assert_eq!(HealthArgs::default().healthcheck().unwrap(), None);
        let both = HealthArgs { health_retries: Some(1), ..none };
        assert!(both.healthcheck().unwrap_err().to_string().contains("conflicts"));
    }
}
