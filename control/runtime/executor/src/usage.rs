//! A task's resource usage, from the kernel's counters.
//!
//! Counters are read from the task's v2 cgroup, or else from its cgroup in a v1 hierarchy. If no
//! cgroup accounts for the task's memory, the memory of its processes is summed instead.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    time::{SystemTime, UNIX_EPOCH},
};

use mesh_types::{
    bandwidth::is_queue,
    usage::{Traffic, Usage},
};

use crate::{
    cgroup::Cgroup,
    contract::{ShimSpec, TaskDir},
};

/// The directory of a task's v2 cgroup.
///
/// # Errors
/// File system errors, and `NotFound` when the task is not on this node.
pub fn cgroup(dir: &TaskDir) -> io::Result<PathBuf> {
    let spec: ShimSpec = TaskDir::read_json(&dir.spec())?.ok_or(io::ErrorKind::NotFound)?;
    Ok(Cgroup::new(&spec.cgroup).task())
}

/// The processes of a task, except the executor's own helpers.
///
/// # Errors
/// File system errors, and `NotFound` when the task is not on this node.
pub fn processes(dir: &TaskDir) -> io::Result<BTreeSet<u32>> {
    let program = |pid: &str| fs::metadata(format!("/proc/{pid}/exe")).map(|p| (p.dev(), p.ino()));
    let shim = program(fs::read_to_string(dir.shim_pid())?.trim())?;
    let procs = fs::read_to_string(cgroup(dir)?.join("cgroup.procs"))?;
    // A process that has exited meanwhile is skipped.
    let others = procs.lines().filter(|pid| program(pid).is_ok_and(|program| program != shim));
    Ok(others.filter_map(|pid| pid.parse().ok()).collect())
}

/// Reads the resource usage of a running task, without blocking on disk IO.
///
/// # Errors
/// File system errors, and `NotFound` when the task is not on this node.
pub fn usage(dir: &TaskDir) -> io::Result<Usage> {
    let spec: ShimSpec = TaskDir::read_json(&dir.spec())?.ok_or(io::ErrorKind::NotFound)?;
    let cgroup = Cgroup::new(&spec.cgroup).task();
    let text = fs::read_to_string(cgroup.join("cpu.stat"))?;
    let cpu = keyed(&text);
    let us = |key: &str| cpu.get(key).copied().unwrap_or(0).saturating_mul(1000);
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let (node_ns, cpus) = node_time(&fs::read_to_string("/proc/stat")?);
    let threads = fs::read_to_string(cgroup.join("cgroup.threads"))?;
    let shim = fs::read_to_string(dir.shim_pid())?;
    let mut usage = Usage {
        at_ns: u64::try_from(now.as_nanos()).unwrap_or(u64::MAX),
        cpu_ns: us("usage_usec"),
        user_ns: us("user_usec"),
        system_ns: us("system_usec"),
        node_ns,
        cpus,
        tasks: threads.lines().count() as u64,
        disk: fs::read_to_string(cgroup.join("io.stat")).ok().map(|text| disk(&text)),
        network: interfaces(&fs::read_to_string(format!("/proc/{}/net/dev", shim.trim()))?),
        ..Usage::default()
    };
    let twins = spec.twins.iter().filter_map(|twin| fs::read_to_string(twin.join("cpu.stat")).ok());
    if let Some((periods, throttled)) =
        [text].into_iter().chain(twins).find_map(|stat| throttling(&stat))
    {
        (usage.cpu_periods, usage.throttled) = (Some(periods), throttled);
    }
    count_memory(&mut usage, &cgroup, &spec.twins)?;
    Ok(usage)
}

/// Parses `cpu.stat` of either cgroup version into [`Usage::cpu_periods`] and [`Usage::throttled`].
/// Returns `None` if the file has no throttling counters, as when the CPU controller belongs to
/// another cgroup hierarchy.
fn throttling(text: &str) -> Option<(u64, (u64, u64))> {
    let stat = keyed(text);
    let v2_ns = stat.get("throttled_usec").map(|us| us.saturating_mul(1000));
    let ns = v2_ns.or_else(|| stat.get("throttled_time").copied())?;
    Some((*stat.get("nr_periods")?, (*stat.get("nr_throttled")?, ns)))
}

fn count_memory(usage: &mut Usage, cgroup: &Path, twins: &[PathBuf]) -> io::Result<()> {
    let number = |path: PathBuf| fs::read_to_string(path).ok()?.trim().parse::<u64>().ok();
    let stat = |path: PathBuf, key: &str| {
        keyed(&fs::read_to_string(path).unwrap_or_default()).get(key).copied().unwrap_or(0)
    };
    // Without a limit the task may use all of the node's memory.
    let node = stat("/proc/meminfo".into(), "MemTotal:") * 1024;
    let dirs = [cgroup.to_owned()];
    for (dir, names) in dirs.iter().map(|dir| (dir, &V2)).chain(twins.iter().map(|t| (t, &V1))) {
        let Some(memory) = number(dir.join(names.usage)) else { continue };
        usage.memory = memory;
        usage.inactive_file = stat(dir.join("memory.stat"), names.inactive_file);
        usage.memory_limit = number(dir.join(names.limit)).map_or(node, |limit| limit.min(node));
        return Ok(());
    }
    // No memory controller covers the task. Sum the resident memory of its processes, which counts
    // shared pages more than once.
    for pid in fs::read_to_string(cgroup.join("cgroup.procs"))?.lines() {
        let status = PathBuf::from(format!("/proc/{pid}/status"));
        let kib = ["RssAnon:", "RssShmem:"].map(|key| stat(status.clone(), key));
        usage.memory += kib.iter().sum::<u64>() * 1024;
    }
    usage.memory_limit = node;
    Ok(())
}

/// The names of the memory counters in one cgroup version.
struct Names {
    usage: &'static str,
    limit: &'static str,
    inactive_file: &'static str,
}

const V2: Names =
    Names { usage: "memory.current", limit: "memory.max", inactive_file: "inactive_file" };
const V1: Names = Names {
    usage: "memory.usage_in_bytes",
    limit: "memory.limit_in_bytes",
    inactive_file: "total_inactive_file",
};

/// Parses `/proc/stat` into the total time of all CPUs in nanoseconds, and the number of CPUs. The
/// file's first line has the totals in hundredths of a second, and one line per CPU follows.
fn node_time(text: &str) -> (u64, u32) {
    let sum = |line: &str| -> u64 {
        // Skip the guest columns after the eighth, because `user` and `nice` already include guest
        // time.
        let parts = line.split_whitespace().skip(1).take(8);
        parts.filter_map(|part| part.parse::<u64>().ok()).sum()
    };
    let cpus = text.lines().filter(|line| line.starts_with("cpu")).count().saturating_sub(1);
    let total = text.lines().next().map_or(0, sum).saturating_mul(10_000_000);
    (total, u32::try_from(cpus).unwrap_or(u32::MAX))
}

/// Parses lines of a name and a number, ignoring any unit after the number.
pub(crate) fn keyed(text: &str) -> BTreeMap<&str, u64> {
    let pair = |line: &'_ str| -> Option<(usize, u64)> {
        let end = line.find(char::is_whitespace)?;
        Some((end, line[end..].split_whitespace().next()?.parse().ok()?))
    };
    text.lines().filter_map(|line| pair(line).map(|(end, value)| (&line[..end], value))).collect()
}

/// Sums the bytes read and written in a cgroup's `io.stat`, which has one line for each disk: `8:0
/// rbytes=1 wbytes=2 …`.
fn disk(text: &str) -> (u64, u64) {
    let sum = |key: &str| {
        text.split_whitespace().filter_map(|word| word.strip_prefix(key)?.parse::<u64>().ok()).sum()
    };
    (sum("rbytes="), sum("wbytes="))
}

/// Parses the traffic of each interface from `/proc/net/dev`, except the loopback and the queues of
/// a bandwidth limit. A line has eight receive columns, followed by the transmit columns.
fn interfaces(text: &str) -> BTreeMap<String, Traffic> {
    let parse_line = |line: &str| {
        let (name, numbers) = line.split_once(':')?;
        let numbers: Vec<u64> =
            numbers.split_whitespace().map_while(|number| number.parse().ok()).collect();
        let first = |from: usize| numbers.get(from..from + 4)?.try_into().ok();
        Some((name.trim().to_owned(), Traffic { received: first(0)?, sent: first(8)? }))
    };
    text.lines()
        .filter_map(parse_line)
        .filter(|(name, _)| name != "lo" && !is_queue(name))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn throttling_is_read_from_both_cgroup_versions() {
        let v2 = "usage_usec 9\nnr_periods 20\nnr_throttled 7\nthrottled_usec 3\nnr_bursts 0\n";
        let v1 = "nr_periods 20\nnr_throttled 7\nthrottled_time 3000\n";
        assert_eq!([v1, v2].map(throttling), [Some((20, (7, 3000))); 2]);
        assert_eq!(throttling("usage_usec 9\nuser_usec 4\nsystem_usec 5\n"), None);
    }

    #[test]
    fn the_kernels_tables_are_read() {
        assert_eq!(keyed("usage_usec 12\nodd\nRssAnon:\t  40 kB\n")["RssAnon:"], 40);
        let text = "8:0 rbytes=10 wbytes=1 rios=1\n8:16 rbytes=5 wbytes=2 rios=1\n";
        assert_eq!(disk(text), (15, 3));
        let text = "Inter-|   Receive    |  Transmit\n face |bytes packets errs\n    lo: 9 9 0 0 0 0 \
                    0 0 9 9 0 0 0 0 0 0\n  eth0: 1 2 3 4 0 0 0 0 5 6 7 8 0 0 0 0\n";
        let cpu_text = "cpu  1 2 3 4 5 6 7 8 99 99\ncpu0 1 1\ncpu1 1 1\nintr 5\n";
        assert_eq!(node_time(cpu_text), (360_000_000, 2));
        let traffic = Traffic { received: [1, 2, 3, 4], sent: [5, 6, 7, 8] };
        assert_eq!(interfaces(text), [("eth0".to_owned(), traffic)].into());
    }
}
