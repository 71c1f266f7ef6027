//! Converts a container's limits of CPU time, memory and processes.

use mesh_api as api;
use mesh_types::{
    resources::{Amount, Limits, Tuning},
    spec::TaskSpec,
};

use crate::{convert::container::swappiness, error::ApiError};

/// Docker's lowest memory limit. A container with less would fail to start.
const MEMORY_MIN: u64 = 6 << 20;
/// The smallest CPU limit, 0.01 CPUs: the kernel's minimum quota of 1 ms in a period of 100 ms.
const NANO_CPUS_MIN: u64 = 10_000_000;

pub(super) fn set(task: &mut TaskSpec, host: &api::HostSettings) -> Result<(), ApiError> {
    for (setting, bytes) in [("limit", host.memory), ("reservation", host.memory_reservation)] {
        if (1..MEMORY_MIN).contains(&bytes) {
            return Err(ApiError::bad_request(format!("Minimum memory {setting} allowed is 6MB")));
        }
    }
    if (1..NANO_CPUS_MIN).contains(&host.nano_cpus) {
        return Err(ApiError::bad_request("invalid --cpus: must be at least 0.01"));
    }
    task.resources.limits = Limits {
        amount: Amount { nano_cpus: host.nano_cpus, memory_bytes: host.memory },
        pids: host.pids_limit.and_then(|limit| limit.try_into().ok()).unwrap_or(0),
    };
    task.container.swap_bytes = swap_bytes(host.memory, host.memory_swap)?;
    task.container.swappiness = swappiness(host.memory_swappiness)?;
    task.container.tuning = Tuning {
        cpu_shares: host.cpu_shares,
        cpu_quota_us: host.cpu_quota,
        cpu_period_us: host.cpu_period,
        cpuset_cpus: host.cpuset_cpus.clone(),
        cpuset_mems: host.cpuset_mems.clone(),
        memory_reservation_bytes: host.memory_reservation,
        disks: std::mem::take(&mut task.container.tuning.disks),
    };
    Ok(())
}

/// Converts `--memory-swap` to the amount of swap. The flag gives memory plus swap, but a task's
/// spec stores only the swap.
fn swap_bytes(memory: u64, sum: i64) -> Result<Option<i64>, ApiError> {
    match (memory, sum, sum.saturating_sub_unsigned(memory)) {
        (_, 0, _) | (0, -1, _) => Ok(None),
        (_, -1, _) => Ok(Some(-1)),
        (1.., _, swap @ 0..) => Ok(Some(swap)),
        _ => Err(ApiError::bad_request(
            "invalid --memory-swap: it is the sum of memory and swap space, so it needs --memory \
             and must be at least as large",
        )),
    }
}
