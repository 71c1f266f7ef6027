//! `cargo xtask test --slice NUMBER`: fixed selections of groups, under the numbers of 0.4.

use anyhow::{Context as _, Result};
use xtask::groups::Table;

use super::scope::Scope;
use crate::vm;

const SLICES: &[&str] = &[
    "kernels/1",
    "labs/long-manual labs/long-guides labs/long-tutorial labs/long-import",
    "fuzz",
    "kernels/2",
    "nics",
    "labs/long-routed labs/long-vpn labs/long-nat labs/long-underlay",
    "packages",
    "kernels/3",
    "labs/long-upgrade labs/long-mixed-upgrade",
    "ipvs",
    "labs/long-trust labs/long-five",
    "systemd",
    "kernels/4",
    "labs/long-team labs/long-login labs/long-clients labs/long-readdress labs/long-wireguard",
    "arm64",
    "labs/long-few labs/long-ebpf labs/long-order labs/long-bandwidth",
    "deny",
    "kernels/5",
    "labs/long-homes labs/long-distance labs/long-slow labs/long-releases",
    "kernels/6",
    "labs/long-room labs/long-faults labs/long-traffic",
    "semver",
    "kernels/7",
    "demo",
    "kernels/8",
    "labs/long-images labs/long-direct labs/long-roles labs/long-clear labs/long-load",
    "labs/long-fallback labs/long-ipv6-only labs/long-ipv6-only-clear labs/long-ipv4-only",
];

/// Selects the slice with this number, counted from 1.
pub(crate) fn scope(table: &Table, number: usize) -> Result<Scope> {
    let slice = number.checked_sub(1).and_then(|index| SLICES.get(index)).with_context(|| {
        let all = (1..).zip(SLICES).map(|(number, slice)| format!("\n{number:>4}  {slice}"));
        format!("there is no slice {number}. The slices are:{}", all.collect::<String>())
    })?;

    let mut scope = Scope::below(table, slice.split(' ').map(str::to_owned).collect())?;
    scope.patterns = match *slice {
        "ipvs" => &["ipvs/ipvs/"],
        "arm64" => vm::arm64::KERNEL_TESTS,
        _ => &[],
    };
    Ok(scope)
}

#[cfg(test)]
mod tests {
    use xtask::groups::is_below;

    use super::*;

    #[test]
    fn each_slice_names_groups_that_exist() {
        let table = Table::read(xtask::root()).unwrap();
        for name in SLICES.iter().flat_map(|slice| slice.split(' ')) {
            assert!(table.groups.keys().any(|group| is_below(group, name)), "{name}");
        }
    }
}
