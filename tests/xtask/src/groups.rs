//! The table `tests/groups.txt`: what each group of tests costs, whether the standard run has it,
//! and when it last passed.
//!
//! A test's name is a path, such as `labs/PLAN/GROUP/CASE` or `units/PACKAGE/TARGET/MODULE/TEST`.
//! A test belongs to the row that names the longest beginning of that path.

use std::{collections::BTreeMap, fmt, fs, path::Path, str::FromStr, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};

use crate::{LONG_PLANS, cost::Cost};

/// The table's path in the repository.
pub const FILE: &str = "tests/groups.txt";

/// The CPU time of the standard run. Two cores give 80 minutes in CI's 40. The rest is for the
/// check of the BPF object, the kernel's threads, and a shared machine's slow hours.
pub const CPU_BUDGET: Duration = Duration::from_mins(60);

/// The wall time of the standard run's labs. Cases that only wait would otherwise be free.
pub const LABS_BUDGET: Duration = Duration::from_mins(17);

/// The last part of the name of the row for starting and removing a plan's lab.
pub const LAB_START: &str = "start";

const HEADER: &str = "\
# The groups of tests: see docs/testing.md. `cargo xtask test --record` and `--oldest` write the
# figures, in seconds of the reference machine. A group that has never passed has estimates.
#
# run    tests     cpu    wall  passed             commit     group
";

/// Which runs have a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tier {
    /// `cargo xtask test`.
    Standard,
    /// The standard run, unless the group has passed with the same BPF object.
    Object,
    /// Only `--all`, and the runs that choose the group.
    All,
}

impl Tier {
    const fn word(self) -> &'static str {
        match self {
            Self::Standard => "standard",
            Self::Object => "object",
            Self::All => "all",
        }
    }
}

/// When a group passed, and with which code.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pass {
    /// The time in UTC, in a form that sorts.
    pub time: String,
    /// The commit. A `+` follows it if files differed from it.
    pub commit: String,
    /// The hash of the BPF object, for a group of [`Tier::Object`].
    pub object: Option<String>,
}

/// One row of the table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Group {
    pub tier: Tier,
    /// How many tests the group had when it was measured.
    pub tests: usize,
    pub cost: Cost,
    pub passed: Option<Pass>,
}

/// All groups, by name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Table {
    pub groups: BTreeMap<String, Group>,
}

/// Whether `name` is `ancestor`, or a path below it.
#[must_use]
pub fn is_below(name: &str, ancestor: &str) -> bool {
    name.strip_prefix(ancestor).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// The plan of a lab case, or of a group of lab cases.
#[must_use]
pub fn plan_of(name: &str) -> Option<&str> {
    name.strip_prefix("labs/")?.split('/').next()
}

/// The row for the start of the lab in which a group runs.
#[must_use]
pub fn lab_start_of(name: &str) -> Option<String> {
    plan_of(name).map(|plan| format!("labs/{plan}/{LAB_START}"))
}

/// Whether a row has no tests of its own, and only prepares those of other rows.
#[must_use]
pub fn is_preparation(name: &str) -> bool {
    is_below(name, "build") || lab_start_of(name).is_some_and(|start| start == name)
}

impl Table {
    /// Reads the table of the repository at `root`.
    ///
    /// # Errors
    /// When the file is missing or has a bad row.
    pub fn read(root: &Path) -> Result<Self> {
        let text = fs::read_to_string(root.join(FILE)).with_context(|| format!("read {FILE}"))?;
        text.parse()
    }

    /// The group of a test. A test that no row names gets the first three parts of its name: its
    /// group of lab cases, or its test program.
    #[must_use]
    pub fn group_of<'a>(&self, test: &'a str) -> &'a str {
        let mut ancestors: Vec<_> = test.match_indices('/').map(|(end, _)| &test[..end]).collect();
        ancestors.push(test);

        let listed = ancestors.iter().rfind(|name| self.groups.contains_key(**name));
        listed.or(ancestors.get(2)).unwrap_or(&test)
    }

    /// The tier of a group. A new group is in the standard run, unless it is in a long plan.
    #[must_use]
    pub fn tier(&self, name: &str) -> Tier {
        match self.groups.get(name) {
            Some(group) => group.tier,
            None if plan_of(name).is_some_and(|plan| plan.starts_with(LONG_PLANS)) => Tier::All,
            None => Tier::Standard,
        }
    }

    /// Whether the standard run has a group, given the hash of the BPF object.
    #[must_use]
    pub fn is_standard(&self, name: &str, object: &str) -> bool {
        match self.tier(name) {
            Tier::Standard => true,
            Tier::All => false,
            Tier::Object => {
                let pass = self.groups.get(name).and_then(|group| group.passed.as_ref());
                pass.and_then(|pass| pass.object.as_deref()) != Some(object)
            }
        }
    }

    /// Checks that the standard run is measured and fits its budgets.
    ///
    /// # Errors
    /// Says how to make room.
    pub fn check_budget(&self) -> Result<()> {
        let mut cpu = Duration::ZERO;
        let mut labs = Duration::ZERO;
        for (name, group) in self.groups.iter().filter(|(_, group)| group.tier == Tier::Standard) {
            ensure!(group.passed.is_some(), "{name} is not measured: {}", how_to_measure(name));
            cpu += group.cost.cpu;

            if let Some(start) = lab_start_of(name) {
                let tier = self.groups.get(&start).map(|start| start.tier);
                ensure!(tier == Some(Tier::Standard), "{name} is standard, so {start} must be too");
                labs += group.cost.wall;
            }
        }

        for (what, sum, budget) in [("CPU time", cpu, CPU_BUDGET), ("labs", labs, LABS_BUDGET)] {
            ensure!(
                sum <= budget,
                "the standard run takes {} s of {what}, and its budget is {} s: make tests cheaper, \
                 or change `standard` to `all` for some groups in {FILE}",
                sum.as_secs(),
                budget.as_secs()
            );
        }
        Ok(())
    }
}

/// The remedy for a group whose figures are missing or out of date.
#[must_use]
pub fn how_to_measure(name: &str) -> String {
    if is_below(name, "build") || is_below(name, "lints") {
        return format!(
            "run `.ci/run --record` in a fresh clone with a full cache, and commit {FILE}"
        );
    }

    let name = name.strip_suffix(&format!("/{LAB_START}")).unwrap_or(name);
    format!("run `cargo xtask test --record --group {name}`, and commit {FILE}")
}

impl FromStr for Table {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let mut groups = BTreeMap::new();
        for (number, line) in crate::content_lines(text) {
            let (name, group) = parse_row(line).with_context(|| format!("{FILE}:{number}"))?;
            let is_new = groups.insert(name.to_owned(), group).is_none();
            ensure!(is_new, "{FILE}:{number}: {name} has a row already");
        }
        Ok(Self { groups })
    }
}

fn parse_row(line: &str) -> Result<(&str, Group)> {
    let words: Vec<_> = line.split_whitespace().collect();
    let [tier, tests, cpu, wall, time, commit, name, ref object @ ..] = words[..] else {
        bail!("a row has seven columns, such as `all 0 0 0 - - labs/PLAN/GROUP`");
    };

    let mut tiers = [Tier::Standard, Tier::Object, Tier::All].into_iter();
    let tier = tiers
        .find(|known| known.word() == tier)
        .with_context(|| format!("{tier:?} is no run: write `standard`, `object` or `all`"))?;
    ensure!(object.len() <= usize::from(tier == Tier::Object), "text follows the name {name}");

    let tests = tests.parse().with_context(|| format!("{tests:?} is no number of tests"))?;
    let cost = Cost { cpu: parse_seconds(cpu)?, wall: parse_seconds(wall)? };
    let passed = (time != "-").then(|| Pass {
        time: time.to_owned(),
        commit: commit.to_owned(),
        object: object.first().map(|hash| (*hash).to_owned()),
    });
    Ok((name, Group { tier, tests, cost, passed }))
}

fn parse_seconds(word: &str) -> Result<Duration> {
    let time = word.parse().ok().and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    time.with_context(|| format!("{word:?} is no number of seconds"))
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(HEADER)?;
        for (name, Group { tier, tests, cost, passed }) in &self.groups {
            let [cpu, wall] = [cost.cpu, cost.wall].map(|time| time.as_secs_f64());
            let time = passed.as_ref().map_or("-", |pass| &pass.time);
            let commit = passed.as_ref().map_or("-", |pass| &pass.commit);

            write!(f, "{:<8} {tests:>5} {cpu:>7.1} {wall:>7.1}", tier.word())?;
            write!(f, "  {time:<17}  {commit:<9}  {name}")?;
            match passed.as_ref().and_then(|pass| pass.object.as_ref()) {
                Some(object) => writeln!(f, " {object}")?,
                None => writeln!(f)?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROWS: &str = "standard 1 9 5 2026-01-01T10:00Z a1+ labs/a/start\n\
                        all 4 9000 9000 - - labs/a/dns\n\
                        standard 1 2.5 3 2026-01-01T10:00Z a1 labs/a/dns/names\n\
                        object 1 500 500 2026-01-01T10:00Z a1 oldest-kernel/budgets b2\n";

    #[test]
    fn a_table_is_read_as_it_was_written() {
        let table: Table = ROWS.parse().unwrap();
        assert_eq!(table.to_string().parse::<Table>().unwrap(), table);

        for bad in
            ["all 1 1 1 - -", "al 1 1 1 - - x", "all 1 -1 1 - - x", "all 1 1 1 - - labs/a/dns"]
        {
            let error = format!("{ROWS}{bad}").parse::<Table>().unwrap_err();
            assert!(error.to_string().starts_with("tests/groups.txt:5"), "{bad}: {error}");
        }
    }

    #[test]
    fn a_test_belongs_to_the_row_with_the_longest_name() {
        let table: Table = ROWS.parse().unwrap();
        assert_eq!(table.group_of("labs/a/dns/names"), "labs/a/dns/names");
        assert_eq!(table.group_of("labs/a/dns/names_too"), "labs/a/dns");
        assert_eq!(table.group_of("units/new/lib/tests/one"), "units/new/lib");
    }

    #[test]
    fn the_packet_budgets_run_for_an_object_that_has_not_passed_them() {
        let table: Table = ROWS.parse().unwrap();
        assert!(!table.is_standard("oldest-kernel/budgets", "b2"));
        assert!(table.is_standard("oldest-kernel/budgets", "c3"));
    }

    #[test]
    fn a_new_group_must_be_measured_and_make_room() {
        let check = |row: &str| format!("{ROWS}{row}").parse::<Table>().unwrap().check_budget();
        check("").unwrap();

        for (row, complaint) in [
            ("standard 1 9000 1 t c units/a/lib", "of CPU time"),
            ("standard 1 1 9000 t c labs/a/waits", "of labs"),
            ("standard 1 0 0 - - units/a/lib", "not measured"),
            ("standard 1 1 1 t c labs/b/dns", "labs/b/start must be"),
        ] {
            let error = check(row).unwrap_err().to_string();
            assert!(error.contains(complaint), "{row}: {error}");
        }
    }
}
