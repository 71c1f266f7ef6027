//! Converts log drivers between the API's form and the store's.

use mesh_api as api;
use mesh_types::{container::LogDriver, logging::DRIVERS};

use crate::ApiError;

/// Validates a client's log driver. A driver or option that no node supports is refused by name.
/// `field` says where the request has the driver.
pub(super) fn log_driver(
    field: &str,
    sent: Option<&api::DriverConfig>,
) -> Result<Option<LogDriver>, ApiError> {
    let Some(sent) = sent.filter(|sent| **sent != api::DriverConfig::default()) else {
        return Ok(None);
    };
    let driver = LogDriver { name: sent.name.clone(), options: sent.options.clone() };
    // A Compose file may give options without a driver. They apply to the node's default driver.
    let checked = if driver.name.is_empty() {
        let with = |name: &str| LogDriver { name: name.to_owned(), ..driver.clone() }.check();
        DRIVERS
            .iter()
            .map(|name| with(name))
            .find(Result::is_ok)
            .unwrap_or_else(|| with(DRIVERS[0]))
    } else {
        driver.check()
    };
    match checked {
        Ok(_) => Ok(Some(driver)),
        Err(why) => Err(ApiError::bad_request(format!("{field}: {why}"))),
    }
}

/// Converts a log driver to the API's form.
pub(super) fn config(driver: &LogDriver) -> api::DriverConfig {
    api::DriverConfig { name: driver.name.clone(), options: driver.options.clone() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_drivers_and_options_are_refused() {
        let sent = |name: &str, options: &[(&str, &str)]| {
            let options = options.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect();
            let sent = api::DriverConfig { name: name.to_owned(), options };
            let made = log_driver("LogDriver", Some(&sent)).map_err(|error| error.message)?;
            let any = sent != api::DriverConfig::default();
            assert_eq!(made.as_ref().map(config), any.then_some(sent));
            Ok::<_, String>(())
        };
        assert_eq!(sent("", &[]), Ok(()));
        assert_eq!(sent("json-file", &[("max-size", "1m")]), Ok(()));
        assert_eq!(sent("", &[("max-size", "1m")]), Ok(()));
        for (name, options, said) in [
            ("splunk", &[][..], "no log driver `splunk`"),
            ("local", &[("tag", "x")], "no option `tag`"),
            ("", &[("nosuch", "1m")], "no option `nosuch`"),
        ] {
            let error = sent(name, options).unwrap_err();
            assert!(error.contains(said), "{error}");
        }
    }
}
