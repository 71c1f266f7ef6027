//! Translates a container's shares, quota, cpuset, reservation and disk limits into cgroup files.

use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};

use mesh_types::resources::{DiskRate, Tuning};
use rustix::fs::{major, minor};

use super::limits::{Controller, Limit, PERIOD_US};

/// The cgroup files for the requested settings.
///
/// On cgroup v2, weights and reservations apply only among sibling cgroups. So they are written
/// both to the task's leaf cgroup and to its parent, whose siblings belong to the other tasks.
pub(super) fn files(tuning: &Tuning) -> Vec<Limit> {
    let file = |name, value: &dyn ToString| (name, value.to_string(), false);
    let mut all = Vec::new();
    if tuning.cpu_shares > 0 {
        // Clamp the shares to the range that the kernel accepts.
        let shares = tuning.cpu_shares.clamp(2, 1 << 18);
        let v2 = ["../cpu.weight", "cpu.weight"].map(|name| file(name, &weight(shares)));
        all.push((Controller::Cpu, "--cpu-shares", v2.into(), vec![file("cpu.shares", &shares)]));
    }
    if tuning.cpu_quota_us != 0 || tuning.cpu_period_us > 0 {
        let period = if tuning.cpu_period_us > 0 { tuning.cpu_period_us } else { PERIOD_US };
        let (quota, max) = match tuning.cpu_quota_us {
            quota @ 1.. => (quota, format!("{quota} {period}")),
            _ => (-1, format!("max {period}")),
        };
        let v1 = vec![file("cpu.cfs_period_us", &period), file("cpu.cfs_quota_us", &quota)];
        all.push((Controller::Cpu, "--cpu-quota", vec![file("cpu.max", &max)], v1));
    }
    for (flag, name, list) in [
        ("--cpuset-cpus", "cpuset.cpus", &tuning.cpuset_cpus),
        ("--cpuset-mems", "cpuset.mems", &tuning.cpuset_mems),
    ] {
        if !list.is_empty() {
            all.push((Controller::Cpuset, flag, vec![file(name, list)], vec![file(name, list)]));
        }
    }
    if let bytes @ 1.. = tuning.memory_reservation_bytes {
        let v2 = ["../memory.low", "memory.low"].map(|name| file(name, &bytes));
        let v1 = vec![file("memory.soft_limit_in_bytes", &bytes)];
        all.push((Controller::Memory, "--memory-reservation", v2.into(), v1));
    }
    all
}

/// The cgroup files for limits on block devices, whose numbers may change at each boot.
pub(super) fn disk_files(tuning: &Tuning) -> Result<Vec<Limit>, String> {
    let limit = |(kind, path, rate): &(DiskRate, String, u64)| {
        let device = std::fs::metadata(path).ok().filter(|it| it.file_type().is_block_device());
        let device = device.ok_or_else(|| format!("cannot limit {path}: it is no block device"))?;
        let number = format!("{}:{}", major(device.rdev()), minor(device.rdev()));
        let (key, file) = match kind {
            DiskRate::ReadBps => ("rbps", "blkio.throttle.read_bps_device"),
            DiskRate::WriteBps => ("wbps", "blkio.throttle.write_bps_device"),
            DiskRate::ReadIops => ("riops", "blkio.throttle.read_iops_device"),
            DiskRate::WriteIops => ("wiops", "blkio.throttle.write_iops_device"),
        };
        let v2 = vec![("io.max", format!("{number} {key}={rate}"), false)];
        Ok((Controller::Io, "disk bandwidth", v2, vec![(file, format!("{number} {rate}"), false)]))
    };
    tuning.disks.iter().map(limit).collect()
}

/// Converts cgroup v1 CPU shares to a v2 weight.
///
/// The minimum, default and maximum shares (2, 1024, 2^18) must become the minimum, default and
/// maximum weight (1, 100, 10,000). The formula is the parabola through those three points on a
/// log-log scale.
fn weight(shares: u64) -> u64 {
    let log = (shares as f64).log2();
    10_f64.powf((log - 1.0) * (log + 126.0) / 612.0).round() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn weights_keep_the_minimum_the_default_and_the_maximum() {
        assert_eq!([2, 1024, 1 << 18].map(weight), [1, 100, 10_000]);
    }

    #[test]
    fn a_quota_can_be_lifted_on_both_versions() {
        assert!(files(&Tuning::default()).is_empty());
        let (_, _, v2, v1) = files(&Tuning { cpu_quota_us: -1, ..Tuning::default() }).remove(0);
        assert_eq!((&*v2[0].1, &*v1[1].1), ("max 100000", "-1"));
    }
}
