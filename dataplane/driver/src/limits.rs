//! The kernel's limits that a node with many tasks reaches.
//!
//! The sysctls of the neighbour tables exist only in the first network namespace. A daemon in any
//! other neither raises nor watches them.

use std::{fs, path::Path};

use nix::sys::statfs::{PROC_SUPER_MAGIC, statfs};

/// The least sizes of the neighbour tables, which Docker sets too. All namespaces share these
/// tables, and 33 tasks that call one another exceed Linux's default of 1,024 entries.
const NEIGHBOURS: [(&str, u64); 3] =
    [("gc_thresh3", 65_536), ("gc_thresh2", 49_152), ("gc_thresh1", 8192)];
/// Each family's name in sysctls, and its table's name in `net/stat` and in warnings.
const FAMILIES: [(&str, &str, &str); 2] =
    [("ipv4", "arp_cache", "neighbour table"), ("ipv6", "ndisc_cache", "IPv6 neighbour table")];

/// How much of a limit is in use.
#[derive(Debug, PartialEq, Eq)]
pub struct Usage {
    pub table: &'static str,
    pub used: u64,
    pub max: u64,
    /// What sets `max`, as a warning names it.
    pub limit: String,
}

fn sysctl(proc: &Path, name: &str) -> Option<u64> {
    fs::read_to_string(proc.join("sys").join(name.replace('.', "/"))).ok()?.trim().parse().ok()
}

/// Raises the limits that are too low, and lowers none. `proc` is the mount point of procfs.
pub(crate) fn raise(proc: &Path) {
    for (family, ..) in FAMILIES {
        for (threshold, least) in NEIGHBOURS {
            let name = format!("net.{family}.neigh.default.{threshold}");
            let path = proc.join("sys").join(name.replace('.', "/"));
            if sysctl(proc, &name).is_some_and(|now| now < least)
                && let Err(error) = fs::write(&path, least.to_string())
            {
                tracing::warn!(path = %path.display(), %error, "cannot raise a kernel limit");
            }
        }
    }
}

/// Reads the usage of each limit that this namespace shows.
pub fn usage(proc: &Path) -> Vec<Usage> {
    let word = |file: &str, line: usize, at: usize| {
        let text = fs::read_to_string(proc.join(file)).ok()?;
        Some(text.lines().nth(line)?.split([' ', '\t', '/']).nth(at)?.to_owned())
    };
    let number = |file, at| word(file, 0, at)?.parse().ok();
    let neighbours = FAMILIES.map(|(family, table, name)| {
        let used = word(&format!("net/stat/{table}"), 1, 0);
        let used = used.and_then(|it| u64::from_str_radix(&it, 16).ok());
        (name, used, format!("net.{family}.neigh.default.gc_thresh3"))
    });
    let (flows, threads) = (sysctl(proc, "net.netfilter.nf_conntrack_count"), number("loadavg", 4));
    let others = [
        ("conntrack table", flows, "net.netfilter.nf_conntrack_max"),
        ("table of process ids", threads, "kernel.pid_max"),
        ("table of threads", threads, "kernel.threads-max"),
        ("table of open files", number("sys/fs/file-nr", 0), "fs.file-max"),
    ];
    let all =
        neighbours.into_iter().chain(others.map(|(table, used, name)| (table, used, name.into())));
    all.filter_map(|(table, used, name)| {
        let limit = format!("the sysctl {name}");
        Some(Usage { table, used: used?, max: sysctl(proc, &name)?, limit })
    })
    .chain(descriptors(proc))
    .collect()
}

/// The daemon needs about six descriptors for each task. Our unit allows plenty, but other init
/// systems may pass on the kernel's limit of 4,096.
fn descriptors(proc: &Path) -> Option<Usage> {
    let limits = fs::read_to_string(proc.join("self/limits")).ok()?;
    let (_, soft) = limits.split_once("Max open files")?;
    Some(Usage {
        table: "table of meshd's descriptors",
        used: count_descriptors(&proc.join("self/fd"))?,
        max: soft.split_whitespace().next()?.parse().ok()?,
        limit: "its hard limit (`ulimit -Hn`, or `LimitNOFILE`), and restart meshd".to_owned(),
    })
}

/// Since Linux 6.2 the count is the directory's size. Listing it takes a millisecond for 200 tasks.
fn count_descriptors(dir: &Path) -> Option<u64> {
    let size = fs::metadata(dir).ok()?.len();
    if size > 0 && statfs(dir).ok()?.filesystem_type() == PROC_SUPER_MAGIC {
        return Some(size);
    }
    Some(fs::read_dir(dir).ok()?.count() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn low_limits_are_raised_and_usage_is_read() {
        let proc = tempfile::tempdir().unwrap();
        for (file, text) in [
            ("sys/net/ipv4/neigh/default/gc_thresh2", "100000\n"),
            ("sys/net/ipv4/neigh/default/gc_thresh3", "1024\n"),
            ("sys/kernel/pid_max", "32768\n"),
            ("self/limits", "Max processes  7  8  processes\nMax open files  4096  9000  files\n"),
            ("self/fd/0", ""),
            ("loadavg", "0.10 0.20 0.30 2/456 7890\n"),
            ("net/stat/arp_cache", "entries  allocs\n000003ff 0000661c\n000003ff 00006771\n"),
        ] {
            let path = proc.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        raise(proc.path());
        let found = usage(proc.path()).into_iter().map(|it| (it.used, it.max));
        assert_eq!(Vec::from_iter(found), [(1023, 65_536), (456, 32_768), (1, 4096)]);
        assert_eq!(sysctl(proc.path(), "net.ipv4.neigh.default.gc_thresh2"), Some(100_000));
        assert!(!proc.path().join("sys/net/ipv4/neigh/default/gc_thresh1").exists());
    }
}
