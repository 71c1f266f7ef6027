//! The log driver flags of `service create` and `service update`.

use anyhow::{Context, Result};
use clap::Args;
use mesh_api::DriverConfig;
use serde_json::{Value, json};

use super::spec::object;
use crate::flags::labels;

#[derive(Debug, Default, Args)]
pub(super) struct LogArgs {
    /// The log driver: json-file, local, none, journald, syslog, gelf or fluentd; by default the
    /// node's
    #[arg(long, value_name = "DRIVER")]
    log_driver: Option<String>,
    /// An option of the log driver, like max-size=10m (may be repeated). Without --log-driver, the
    /// service keeps its driver and its other options
    #[arg(long, value_name = "KEY=VALUE")]
    log_opt: Vec<String>,
}

impl LogArgs {
    /// Returns the log driver for a new spec.
    pub(super) fn driver(&self) -> Option<DriverConfig> {
        let name = self.log_driver.clone().unwrap_or_default();
        let driver = DriverConfig { name, options: labels(&self.log_opt) };
        (driver != DriverConfig::default()).then_some(driver)
    }

    /// Applies the flags to a spec.
    pub(super) fn apply(&self, spec: &mut Value) -> Result<()> {
        let Some(driver) = self.driver() else { return Ok(()) };
        if driver.name.is_empty() {
            let options =
                driver.options.into_iter().map(|(key, value)| (key, Value::String(value)));
            object(spec, &["TaskTemplate", "LogDriver", "Options"])?.extend(options);
            return Ok(());
        }
        let driver = serde_json::to_value(driver).context("cannot encode a log driver")?;
        object(spec, &["TaskTemplate"])?.insert("LogDriver".into(), json!(driver));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_driver_comes_with_its_options() {
        let log_opt = vec!["max-size=1m".to_owned()];
        let args = LogArgs { log_driver: Some("local".into()), log_opt };
        let before = json!({"Name": "syslog", "Options": {"tag": "a"}});
        let mut spec = json!({"TaskTemplate": {"LogDriver": before}});
        LogArgs::default().apply(&mut spec).unwrap();
        assert_eq!(spec["TaskTemplate"]["LogDriver"], before);
        args.apply(&mut spec).unwrap();
        let after = json!({"Name": "local", "Options": {"max-size": "1m"}});
        assert_eq!(spec["TaskTemplate"]["LogDriver"], after);
    }

    #[test]
    fn options_alone_keep_the_driver() {
        let args = LogArgs { log_driver: None, log_opt: vec!["max-size=1m".to_owned()] };
        let mut spec = json!({"TaskTemplate": {}});
        args.apply(&mut spec).unwrap();
        assert_eq!(spec["TaskTemplate"]["LogDriver"], json!({"Options": {"max-size": "1m"}}));
        assert_eq!(spec["TaskTemplate"]["LogDriver"], json!(args.driver()));
        let local =
            |size: &str| json!({"Name": "local", "Options": {"max-file": "2", "max-size": size}});
        spec["TaskTemplate"]["LogDriver"] = local("8k");
        args.apply(&mut spec).unwrap();
        assert_eq!(spec["TaskTemplate"]["LogDriver"], local("1m"));
    }
}
