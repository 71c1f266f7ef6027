//! The budgets of the traffic that the packet process encrypts. They are for the whole machine, so
//! work that only moves to the kernel or to a task is no gain.

use anyhow::{Context, Result, ensure};

use super::results::Counts;

/// A row, its thousands of instructions, and by how many per cent a count may exceed them.
type Budget = (&'static str, u32, u32);

/// The commit that raises a budget must say what users get for it.
const BUDGETS: &[Budget] = &[
    ("response of 1.4 kB", 187, 5),
    ("response of 4 kB", 215, 5),
    ("response of 16 kB", 377, 5),
    ("response of 64 kB", 1143, 5),
    ("response of 1 MB", 15_259, 5),
    ("upload of 1 MB, published port", 18_132, 5),
    ("response of 1 MB, whole frames", 11_099, 5),
];

/// Fails if a count is above its budget's tolerance, or twice as far below.
pub(super) fn check(counts: &Counts) -> Result<()> {
    let errors = BUDGETS.iter().filter_map(|budget| check_row(counts, *budget).err());
    let messages = Vec::from_iter(errors.map(|error| error.to_string()));
    ensure!(messages.is_empty(), "{}\nThe budgets are in {}.", messages.join("\n"), file!());

    println!("the packet process keeps its {} budgets", BUDGETS.len());
    Ok(())
}

fn check_row(counts: &Counts, (row, budget, tolerance): Budget) -> Result<()> {
    let count = counts.thousands(row).with_context(|| format!("{row}: not counted"))?;
    let excess = (count / f64::from(budget) - 1.0) * 100.0;
    let finding = format!("{row}: {count:.0} thousand instructions, {excess:+.1} % of {budget}");

    ensure!(excess <= f64::from(tolerance), "{finding}: at most +{tolerance} % is allowed");
    ensure!(excess >= -2.0 * f64::from(tolerance), "{finding}: lower the budget to keep the gain");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_regression_a_large_gain_and_a_missing_row_fail() {
        let passes = |row: &str, thousands: u32| {
            let output = format!(r#"COUNT {{"row": "{row}", "samples": [{thousands}000]}}"#);
            check_row(&Counts::parse("6.12", &output).unwrap(), ("a", 100, 5)).is_ok()
        };

        assert_eq!([89, 91, 104, 106].map(|count| passes("a", count)), [false, true, true, false]);
        assert!(!passes("b", 100));
    }
}
