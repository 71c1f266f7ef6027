//! Resolves a container's health check. The service's settings override the image's, which override
//! Docker's defaults.

use std::time::Duration;

use mesh_types::container::Health;
use serde::{Deserialize, Serialize};

const SHELL: [&str; 2] = ["/bin/sh", "-c"];
/// The shortest delay between two checks. Each costs the daemon and the shim work that the task's
/// CPU limit does not cover.
const INTERVAL_MIN: Duration = Duration::from_millis(50);

/// An image's health check settings.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ImageHealth {
    /// The image's health check.
    pub check: Health,
    /// The shell for `CMD-SHELL` checks. Empty means `/bin/sh -c`.
    pub shell: Vec<String>,
}

/// A container's health check, with all defaults filled in.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthCheck {
    /// The command to run in the container. Exit status 0 means healthy.
    pub argv: Vec<String>,
    /// The delay between two checks.
    pub interval: Duration,
    /// A check that takes longer has failed.
    pub timeout: Duration,
    /// The number of consecutive failures that make the container unhealthy.
    pub retries: u32,
    /// Failures within this time after the container's start do not count.
    pub start_period: Duration,
    /// The delay between two checks until the first success.
    pub start_interval: Duration,
}

impl HealthCheck {
    /// Merges the settings of a service and its image. Returns `None` if there is no check to run.
    #[must_use]
    pub fn of(service: Option<&Health>, image: &ImageHealth) -> Option<Self> {
        let unset = Health::default();
        let ImageHealth { check: image, shell } = image;
        let service = service.unwrap_or(&unset);
        let test = if service.test.is_empty() { &image.test } else { &service.test };
        let argv = match test.split_first()? {
            (kind, argv) if kind == "CMD" => argv.to_vec(),
            (kind, line) if kind == "CMD-SHELL" => {
                let default = SHELL.map(str::to_owned);
                let shell = if shell.is_empty() { &default[..] } else { shell };
                [shell, line].concat()
            }
            _ => return None,
        };
        let pick = |field: fn(&Health) -> Option<Duration>, default| {
            let configured = |health| field(health).filter(|time| !time.is_zero());
            configured(service).or_else(|| configured(image)).unwrap_or(default)
        };
        let retries = |health: &Health| health.retries.filter(|retries| *retries > 0);
        (!argv.is_empty()).then(|| Self {
            argv,
            interval: pick(|health| health.interval, Health::DEFAULT_INTERVAL).max(INTERVAL_MIN),
            timeout: pick(|health| health.timeout, Duration::from_secs(30)),
            retries: retries(service).or_else(|| retries(image)).unwrap_or(3),
            start_period: pick(|health| health.start_period, Duration::ZERO),
            start_interval: pick(|health| health.start_interval, Duration::from_secs(5))
                .max(INTERVAL_MIN),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test(args: &[&str]) -> Health {
        let test = args.iter().map(|word| (*word).to_owned()).collect();
        Health { test, ..Health::default() }
    }

    fn image(check: Health) -> ImageHealth {
        ImageHealth { check, shell: Vec::new() }
    }

    #[test]
    fn service_settings_override_the_image_and_the_defaults() {
        let seconds = |n| Some(Duration::from_secs(n));
        let image = image(Health {
            interval: seconds(7),
            timeout: seconds(8),
            retries: Some(9),
            ..test(&["CMD-SHELL", "curl localhost"])
        });
        let service = Health { interval: seconds(1), retries: Some(0), ..Health::default() };
        let check = HealthCheck::of(Some(&service), &image).unwrap();
        assert_eq!(check.argv, ["/bin/sh", "-c", "curl localhost"]);
        let timing = |check: &HealthCheck| (check.interval.as_secs(), check.timeout.as_secs());
        assert_eq!((timing(&check), check.retries), ((1, 8), 9));
        let check =
            HealthCheck::of(Some(&test(&["CMD", "true"])), &ImageHealth::default()).unwrap();
        assert_eq!((timing(&check), check.retries), ((30, 30), 3));
        assert_eq!((check.start_period, check.start_interval.as_secs()), (Duration::ZERO, 5));
        assert_eq!(check.argv, ["true"]);
    }

    #[test]
    fn checks_do_not_run_back_to_back() {
        let interval = Some(Duration::from_millis(1));
        let hasty = Health { interval, start_interval: interval, ..test(&["CMD", "true"]) };
        let check = HealthCheck::of(None, &image(hasty)).unwrap();
        assert_eq!([check.interval, check.start_interval], [INTERVAL_MIN; 2]);
    }

    #[test]
    fn without_a_test_there_is_no_check() {
        let (image, no_check) = (image(test(&["CMD", "true"])), ImageHealth::default());
        assert_eq!(HealthCheck::of(Some(&test(&["NONE"])), &image), None);
        let interval = Health { interval: Some(Duration::from_secs(1)), ..Health::default() };
        assert_eq!(HealthCheck::of(Some(&interval), &no_check), None);
        assert_eq!(HealthCheck::of(None, &no_check), None);
        assert!(HealthCheck::of(None, &image).is_some());
    }

    #[test]
    fn a_shell_check_uses_the_images_shell() {
        let shell = vec!["/bin/bash".to_owned(), "-ec".to_owned()];
        let image = ImageHealth { shell, ..ImageHealth::default() };
        let check = HealthCheck::of(Some(&test(&["CMD-SHELL", "x y"])), &image).unwrap();
        assert_eq!(check.argv, ["/bin/bash", "-ec", "x y"]);
    }
}
