//! Settings that let the daemon's memory shrink again after a burst of work.

#![allow(unsafe_code, reason = "mallopt(3)")]

use std::time::Duration;

/// An idle blocking thread exits after this time, which frees its stack and its allocator cache.
///
/// Tokio's default of 10 s is too long. Tokio hands jobs to its idle threads in turn, so the
/// daemon's periodic jobs would keep 15 threads alive for ever. The value is also shorter than the
/// delay after which `mesh_executor` trims the heap, so idle threads have freed their memory by
/// then.
pub const THREAD_KEEP_ALIVE: Duration = Duration::from_millis(1500);

/// Bounds the free memory that glibc keeps. Call it before the first thread starts.
///
/// By default glibc creates up to eight arenas per core, and `malloc_trim` shrinks only the first
/// one. `free` shrinks the others when their unused end exceeds a threshold. But freeing one large
/// block raises that threshold, to as much as 64 MiB, and each arena then stays at its peak size.
pub fn configure_allocator() {
    #[cfg(target_env = "gnu")]
    for (setting, value) in [
        (nix::libc::M_ARENA_MAX, 2),
        (nix::libc::M_MMAP_THRESHOLD, 1 << 20),
        (nix::libc::M_TRIM_THRESHOLD, 1 << 20),
    ] {
        // SAFETY: mallopt(3) takes two integers, and no other thread allocates yet.
        unsafe {
            nix::libc::mallopt(setting, value);
        }
    }
}

#[cfg(test)]
#[cfg(target_env = "gnu")]
mod tests {
    use std::{env, fs, hint::black_box, process::Command, sync::Barrier, thread};

    use super::*;

    fn resident_kib() -> usize {
        let status = fs::read_to_string("/proc/self/status").unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
        line.split_whitespace().next().unwrap().parse().unwrap()
    }

    /// `configure_allocator` affects the whole process, so the test reruns itself in a process of
    /// its own.
    #[test]
    fn a_burst_on_many_threads_leaves_little_behind() {
        const ALONE: &str = "MESH_TEST_ALONE";
        if env::var_os(ALONE).is_none() {
            let mut command = Command::new(env::current_exe().unwrap());
            command.args(["--exact", thread::current().name().unwrap(), "--test-threads=1"]);
            let output = command.env(ALONE, "1").output().unwrap();
            let stdout = String::from_utf8_lossy(&output.stdout);
            assert!(stdout.contains("1 passed"), "{stdout}");
            return;
        }
        configure_allocator();
        let before = resident_kib();
        drop(black_box(vec![1_u8; 24 << 20]));
        let barrier = Barrier::new(8);
        thread::scope(|scope| {
            for _ in 0..8 {
                scope.spawn(|| {
                    barrier.wait();
                    let blocks: Vec<_> = (0..128).map(|_| vec![1_u8; 32 << 10]).collect();
                    barrier.wait();
                    drop(black_box(blocks));
                });
            }
        });
        let grown = resident_kib().saturating_sub(before);
        assert!(grown < 8 << 10, "{grown} KiB of 32 MiB were not released");
    }
}
