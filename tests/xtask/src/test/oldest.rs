//! `cargo xtask test --oldest`: chooses the groups that passed longest ago.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Context as _, Result, ensure};
use xtask::groups::{self, Table, Tier};

use super::scope::{Part, Scope};

/// Parses a time such as `90s`, `30m` or `2h`.
pub(crate) fn parse_time(text: &str) -> Result<Duration> {
    let seconds = [('s', 1), ('m', 60), ('h', 3600)].into_iter().find_map(|(unit, seconds)| {
        let count: u32 = text.strip_suffix(unit)?.parse().ok()?;
        Some(u64::from(count) * seconds)
    });
    seconds.map(Duration::from_secs).context("write a time such as 90s, 30m or 2h")
}

/// Selects as many of the oldest groups as fit into `time`.
pub(crate) fn scope(table: &Table, time: Duration, no_vm: bool) -> Result<Scope> {
    let Choice { chosen, too_long } = choose(table, time, no_vm);

    for (name, duration) in too_long {
        let minutes = duration.as_secs().div_ceil(60);
        println!("{name} is due, but takes {minutes} minutes: run it with --record --group {name}");
    }
    ensure!(!chosen.is_empty(), "no group fits into {} s: allow more time", time.as_secs());
    Ok(Scope::rows(chosen).recording())
}

#[derive(Debug, Default)]
struct Choice<'a> {
    chosen: BTreeSet<String>,
    /// The groups whose turn it is, but which would not fit even alone.
    too_long: Vec<(&'a str, Duration)>,
}

fn choose(table: &Table, time: Duration, no_vm: bool) -> Choice<'_> {
    // The standard groups pass with every commit, whatever their rows say.
    let mut candidates: Vec<_> = table.groups.iter().collect();
    candidates
        .retain(|(name, group)| group.tier != Tier::Standard && !groups::is_preparation(name));
    if no_vm {
        candidates.retain(|(name, _)| !Part::of(name).is_some_and(Part::boots_a_vm));
    }
    candidates.sort_by_key(|(_, group)| group.passed.as_ref().map(|pass| &pass.time));

    let mut choice = Choice::default();
    let mut started_labs = BTreeSet::new();
    let mut left = time;
    let mut is_full = false;
    for (name, group) in candidates {
        let start = groups::lab_start_of(name).filter(|start| !started_labs.contains(start));
        let start_cost = start.as_ref().and_then(|start| table.groups.get(start));
        let cost = group.cost + start_cost.map(|start| start.cost).unwrap_or_default();

        if cost.duration() <= left {
            left -= cost.duration();
            started_labs.extend(start);
            choice.chosen.insert(name.clone());
        } else if cost.duration() <= time {
            is_full = true;
        } else if !is_full {
            choice.too_long.push((name, cost.duration()));
        }
    }
    choice
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_groups_that_fit_are_chosen() {
        let table: Table = "all 1 0 900 - - arm64\n\
                            standard 1 0 1 2020 c lints/format\n\
                            all 1 0 10 2020 c labs/a/start\n\
                            all 1 0 20 2023 c labs/a/newest\n\
                            all 1 0 20 2022 c labs/a/newer\n\
                            all 1 0 20 2021 c labs/a/old\n\
                            all 1 40 0 - - systemd\n"
            .parse()
            .unwrap();
        let choose = |time, no_vm| choose(&table, parse_time(time).unwrap(), no_vm);

        let choice = choose("70s", false);
        assert_eq!(Vec::from_iter(choice.chosen), ["labs/a/newer", "labs/a/old", "systemd"]);
        assert_eq!(choice.too_long, [("arm64", Duration::from_mins(15))]);
        assert_eq!(Vec::from_iter(choose("1m", true).chosen), ["labs/a/newer", "labs/a/old"]);
        assert!(parse_time("30").is_err());
    }
}
