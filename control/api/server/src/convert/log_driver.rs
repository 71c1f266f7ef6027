//! Converts log drivers between the API's form and the store's.

use mesh_api as api;
use mesh_types::{container::LogDriver, logging::DRIVERS};

use crate::error::ApiError;

/// Validates a client's log driver. An unsupported driver or option is refused with an error that
/// names it. `field` is the request's field that holds the driver.
pub(super) fn log_driver(
    field: &str,
    input: Option<&api::DriverConfig>,
) -> Result<Option<LogDriver>, ApiError> {
    let Some(input) = input.filter(|input| **input != api::DriverConfig::default()) else {
        return Ok(None);
    };
    let driver = LogDriver { name: input.name.clone(), options: input.options.clone() };
    // A Compose file may give options without a driver. They apply to each node's default driver,
    // which is not known here, so accept them if any driver does.
    let checked = if driver.name.is_empty() {
        let check_with = |name: &str| LogDriver { name: name.to_owned(), ..driver.clone() }.check();
        DRIVERS
            .iter()
            .map(|name| check_with(name))
            .find(Result::is_ok)
            .unwrap_or_else(|| check_with(DRIVERS[0]))
    } else {
        driver.check()
    };
    match checked {
        Ok(_) => Ok(Some(driver)),
        Err(reason) => Err(ApiError::bad_request(format!("{field}: {reason}"))),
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
        let check = |name: &str, options: &[(&str, &str)]| {
            let options = options.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect();
            let input = api::DriverConfig { name: name.to_owned(), options };
            let parsed = log_driver("LogDriver", Some(&input)).map_err(|error| error.message)?;
            let is_set = input != api::DriverConfig::default();
            assert_eq!(parsed.as_ref().map(config), is_set.then_some(input));
            Ok::<_, String>(())
        };
        assert_eq!(check("", &[]), Ok(()));
        assert_eq!(check("json-file", &[("max-size", "1m")]), Ok(()));
        assert_eq!(check("", &[("max-size", "1m")]), Ok(()));
        for (name, options, expected) in [
            ("splunk", &[][..], "no log driver `splunk`"),
            ("local", &[("tag", "x")], "no option `tag`"),
            ("", &[("nosuch", "1m")], "no option `nosuch`"),
        ] {
            let error = check(name, options).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
