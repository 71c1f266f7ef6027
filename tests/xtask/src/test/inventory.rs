//! The tests that exist, as far as a run has built them. They are held against the table of groups,
//! and their results are written to it.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};
use xtask::{
    cost::Cost,
    groups::{self, Group, Pass, Table, Tier},
};

/// A group of the standard run must be measured again once it has this many more tests.
const GROWTH_MAX_PERCENT: usize = 10;

/// The names of tests.
#[derive(Debug, Default)]
pub(super) struct Inventory {
    pub(super) tests: BTreeSet<String>,
    /// Whether it has the unit tests of all packages.
    pub(super) is_whole: bool,
}

impl Inventory {
    fn by_group(&self, table: &Table) -> BTreeMap<&str, Vec<&str>> {
        let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for test in &self.tests {
            groups.entry(table.group_of(test)).or_default().push(test.as_str());
        }
        groups
    }

    /// Fails if the table no longer describes the tests.
    pub(super) fn check(&self, table: &Table) -> Result<()> {
        let found = self.by_group(table);
        let mut faults = Vec::new();

        for (name, tests) in &found {
            let remedy = groups::how_to_measure(name);
            let Some(group) = table.groups.get(*name) else {
                faults.push(format!("{name} has no row: {remedy}"));
                continue;
            };

            let has_grown = tests.len() * 100 > group.tests * (100 + GROWTH_MAX_PERCENT);
            if group.tier == Tier::Standard && has_grown {
                faults.push(format!("{name} has grown to {} tests: {remedy}", tests.len()));
            }
        }

        if self.is_whole {
            for name in table.groups.keys().filter(|name| !found.contains_key(name.as_str())) {
                faults.push(format!("{name} has no test: rename or delete it in {}", groups::FILE));
            }
        }
        ensure!(faults.is_empty(), faults.join("\n"));
        Ok(())
    }

    /// Updates the row of each group whose tests are all in `passed`. Returns how many those are.
    pub(super) fn record(
        &self,
        table: &mut Table,
        passed: &BTreeMap<String, Cost>,
        pass: &Pass,
    ) -> usize {
        let mut count = 0;
        for (name, tests) in self.by_group(table) {
            let cost: Option<Cost> = tests.iter().map(|test| passed.get(*test).copied()).sum();
            let Some(cost) = cost else { continue };
            if cost == Cost::SKIPPED {
                println!("{name} is not recorded: all its tests were skipped");
                continue;
            }

            let tier = table.tier(name);
            let mut pass = pass.clone();
            if tier != Tier::Object {
                pass.object = None;
            }

            let group = Group { tier, tests: tests.len(), cost, passed: Some(pass) };
            table.groups.insert(name.to_owned(), group);
            count += 1;
        }
        count
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const ROWS: &str = "standard 1 1 1 t old units/a/lib\nall 1 1 1 t old units/b/lib\n";

    fn inventory(tests: &str) -> Inventory {
        let tests = tests.split(' ').map(|test| format!("units/{test}")).collect();
        Inventory { tests, is_whole: true }
    }

    #[test]
    fn new_and_renamed_tests_must_be_measured() {
        let check = |tests| inventory(tests).check(&ROWS.parse().unwrap());
        check("a/lib/x b/lib/x b/lib/y").unwrap();

        for (tests, complaint) in [
            ("a/lib/x a/lib/y b/lib/x", "units/a/lib has grown"),
            ("a/lib/x b/lib/x c/lib/x", "units/c/lib has no row"),
            ("a/lib/x", "units/b/lib has no test"),
        ] {
            let error = check(tests).unwrap_err().to_string();
            assert!(error.starts_with(complaint), "{error}");
        }
    }

    #[test]
    fn a_group_passes_only_with_all_its_tests() {
        let second = Cost { cpu: Duration::from_secs(1), wall: Duration::ZERO };
        let passed = inventory("a/lib/x b/lib/x b/lib/y").tests;
        let passed = passed.into_iter().map(|test| (test, second)).collect();
        let pass = Pass { time: "now".into(), commit: "new".into(), object: Some("o".into()) };

        let mut table: Table = ROWS.parse().unwrap();
        inventory("a/lib/x a/lib/y b/lib/x b/lib/y").record(&mut table, &passed, &pass);

        let expected = "standard 1 1 1 t old units/a/lib\nall 2 2 0 now new units/b/lib\n";
        assert_eq!(table, expected.parse().unwrap());
    }
}
