//! Parses the command line of the lab tests, which take the same arguments as any cargo test.

use anyhow::{Context, Result, ensure};

/// The arguments that `cargo test` passes on.
///
/// A case runs if it matches one of the name filters and no `--skip`. `--list` only lists the
/// cases, and `--test-threads` sets how many labs run in parallel. Other options of the standard
/// harness are accepted and ignored.
pub(super) struct Arguments {
    pub(super) list: bool,
    filters: Vec<String>,
    skipped: Vec<String>,
    exact: bool,
    pub(super) parallel_plans: usize,
}

/// How many labs run at once by default. Their cases mostly wait, but a two-core machine cannot run
/// three clusters at once.
const PARALLEL_PLANS: usize = 2;

impl Arguments {
    pub(super) fn parse(mut arguments: impl Iterator<Item = String>) -> Result<Self> {
        let mut parsed = Self {
            list: false,
            filters: Vec::new(),
            skipped: Vec::new(),
            exact: false,
            parallel_plans: PARALLEL_PLANS,
        };
        while let Some(argument) = arguments.next() {
            match argument.as_str() {
                "--list" => parsed.list = true,
                "--exact" => parsed.exact = true,
                "--skip" => parsed.skipped.push(arguments.next().context("--skip takes a name")?),
                option if option.starts_with("--skip=") => {
                    parsed.skipped.extend(option.strip_prefix("--skip=").map(str::to_owned));
                }
                "--test-threads" => parsed.parallel_plans = threads(arguments.next().as_deref())?,
                option if option.starts_with("--test-threads=") => {
                    parsed.parallel_plans = threads(option.split_once('=').map(|(_, n)| n))?;
                }
                option if option.starts_with('-') => {}
                _ => parsed.filters.push(argument),
            }
        }
        Ok(parsed)
    }

    /// Fails if a `--skip` matches none of these cases, as after a case was renamed. A name filter
    /// may match nothing, because `cargo test NAME` passes it to every test executable.
    pub(super) fn check_skips(&self, names: &[String]) -> Result<()> {
        for skip in &self.skipped {
            let is_used = names.iter().any(|name| self.matches(name, skip));
            ensure!(is_used, "--skip {skip} skips no lab case");
        }
        Ok(())
    }

    fn matches(&self, name: &str, filter: &str) -> bool {
        if self.exact { name == filter } else { name.contains(filter) }
    }

    /// Whether a case is to run. The slow cases, in the plans named `long-*`, run only if a filter
    /// names them.
    pub(super) fn wants(&self, name: &str) -> bool {
        let is_match = |filter: &String| self.matches(name, filter);
        if self.skipped.iter().any(is_match) {
            return false;
        }
        if self.filters.is_empty() {
            return !name.starts_with(xtask::LONG_PLANS);
        }
        self.filters.iter().any(is_match)
    }
}

fn threads(number: Option<&str>) -> Result<usize> {
    let number = number.and_then(|n| n.parse().ok()).filter(|n| *n > 0);
    number.context("--test-threads takes a number from 1")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(args: &[&str]) -> Result<Arguments> {
        Arguments::parse(args.iter().map(|&a| a.to_owned()))
    }

    #[test]
    fn filters_choose_by_part_of_a_name() -> Result<()> {
        assert!(parse(&[])?.wants("direct/dns/names"));
        assert!(!parse(&[])?.wants("long-nat/dns/names"));
        assert!(parse(&["dns"])?.wants("long-nat/dns/names"));
        assert!(parse(&["--quiet", "dns"])?.wants("direct/dns/names"));
        assert!(!parse(&["mesh"])?.wants("direct/dns/names"));
        assert!(parse(&["mesh", "names"])?.wants("direct/dns/names"));
        assert!(!parse(&["--exact", "names"])?.wants("direct/dns/names"));
        assert!(parse(&["--list"])?.list);
        Ok(())
    }

    #[test]
    fn a_skipped_name_selects_nothing() -> Result<()> {
        for skip in [&["--skip", "dns"][..], &["--skip=dns"]] {
            let skip = parse(skip)?;
            assert!(!skip.wants("direct/dns/names") && skip.wants("direct/vip/calls"));
            assert!(!skip.wants("long-nat/vip/calls"));
        }
        assert!(!parse(&["direct", "--skip", "dns"])?.wants("direct/dns/names"));
        assert!(parse(&["--exact", "--skip", "dns"])?.wants("direct/dns/names"));
        assert!(parse(&["--skip"]).is_err());
        let names = ["direct/dns/names".to_owned()];
        parse(&["--skip", "dns"])?.check_skips(&names)?;
        assert!(parse(&["--skip", "dns", "--skip", "typo"])?.check_skips(&names).is_err());
        Ok(())
    }

    #[test]
    fn test_threads_sets_the_number_of_parallel_plans() -> Result<()> {
        assert_eq!(parse(&[])?.parallel_plans, PARALLEL_PLANS);
        assert_eq!(parse(&["--test-threads=3"])?.parallel_plans, 3);
        let two = parse(&["--test-threads", "1", "dns"])?;
        assert_eq!((two.parallel_plans, two.filters.len()), (1, 1));
        assert!(parse(&["--test-threads"]).is_err() && parse(&["--test-threads=0"]).is_err());
        Ok(())
    }
}
