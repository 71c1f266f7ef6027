//! Docker's default seccomp filter, compiled to classic BPF.
//!
//! Docker's profile is an allowlist. This is the equivalent denylist, which is short enough to
//! read: a call is allowed unless it is named here, or is newer than [`NEWEST`].

pub(super) mod profile;

use std::collections::HashMap;

use caps::{Capability, CapsHashSet};
use libc::{
    BPF_ABS, BPF_ALU, BPF_AND, BPF_JA, BPF_JEQ, BPF_JGE, BPF_JMP, BPF_K, BPF_LD, BPF_RET, BPF_W,
    SECCOMP_RET_ALLOW, SECCOMP_RET_ERRNO, SECCOMP_RET_KILL_PROCESS, seccomp_data, sock_filter,
};

/// System calls that need a capability. If a call is listed under two capabilities, either is
/// enough.
const PRIVILEGED: &[(Capability, &str)] = &[
    (Capability::CAP_BPF, "bpf"),
    (Capability::CAP_DAC_READ_SEARCH, "open_by_handle_at"),
    (Capability::CAP_PERFMON, "perf_event_open"),
    (
        Capability::CAP_SYS_ADMIN,
        "bpf clone clone3 fanotify_init fsconfig fsmount fsopen fspick lookup_dcookie \
         lsm_get_self_attr lsm_list_modules lsm_set_self_attr mount mount_setattr move_mount \
         open_tree perf_event_open quotactl quotactl_fd setdomainname sethostname setns syslog \
         umount umount2 unshare",
    ),
    (Capability::CAP_SYS_BOOT, "reboot"),
    (Capability::CAP_SYS_CHROOT, "chroot"),
    (Capability::CAP_SYS_MODULE, "delete_module finit_module init_module"),
    (Capability::CAP_SYS_NICE, "get_mempolicy mbind set_mempolicy set_mempolicy_home_node"),
    (Capability::CAP_SYS_PACCT, "acct"),
    (Capability::CAP_SYS_PTRACE, "kcmp pidfd_getfd process_madvise"),
    (Capability::CAP_SYS_RAWIO, "ioperm iopl"),
    (Capability::CAP_SYS_TIME, "clock_settime clock_settime64 settimeofday stime"),
    (Capability::CAP_SYS_TTY_CONFIG, "vhangup"),
    (Capability::CAP_SYSLOG, "syslog"),
];

/// System calls that are always refused. The calls for keyrings, swap, kexec and NUMA page
/// migration affect the whole machine. `io_uring` and `userfaultfd` have been used to escape
/// containers. The rest are so old that only their 32-bit versions still do anything.
const REFUSED: &str = "\
    add_key keyctl request_key kexec_file_load kexec_load migrate_pages move_pages pivot_root \
    swapoff swapon io_uring_enter io_uring_register io_uring_setup userfaultfd uprobe \
    _sysctl afs_syscall bdflush r#break create_module ftime get_kernel_syms getpmsg gtty idle lock \
    mpx nfsservctl nice oldfstat oldlstat oldolduname oldstat olduname prof profil putpmsg \
    query_module readdir security sgetmask sigaction signal sigpending sigsuspend ssetmask stty \
    sysfs tuxcall ulimit uselib ustat vm86 vm86old vserver \
    pciconfig_iobase pciconfig_read pciconfig_write";

/// The families of sockets that a container may open. A family that Linux adds later is refused.
/// So are `AF_ALG` (38), which exposes much of the kernel, `AF_VSOCK` (40), which reaches the
/// hypervisor, and those that Linux has dropped but older kernels still load on demand: AX.25 (3),
/// IPX (4), AppleTalk (5), NET/ROM (6), ROSE (11), DECnet (12), Econet (19), ATM SVC (20),
/// IrDA (23), WANPIPE (25), ISDN (34) and CAIF (37).
///
/// The `socketcall` of 32-bit x86 passes the family in memory, which a filter cannot read. Common
/// C libraries need that call, so it is allowed, and only AppArmor checks its family.
const SOCKET_FAMILIES: &[u32] = &[
    0, 1, 2, 7, 8, 9, 10, 13, 14, 15, 16, 17, 18, 21, 22, 24, 26, 27, 28, 29, 30, 31, 32, 33, 35,
    36, 39, 41, 42, 43, 44, 45,
];

/// The number of the newest system call that the filter knows, `removexattrat`. Newer calls return
/// ENOSYS, so that programs fall back as on an older kernel. The x32 calls have much higher
/// numbers, so they return ENOSYS too. Distributions disable them anyway.
const NEWEST: u32 = 466;

/// The private system calls of 32-bit Arm, whose numbers lie outside the regular table. C libraries
/// need one of them, `set_tls`, when a program starts.
const ARM_PRIVATE: [(u32, Option<&str>); 6] = [
    (0xf_0001, Some("breakpoint")),
    (0xf_0002, Some("cacheflush")),
    (0xf_0003, None),
    (0xf_0005, Some("set_tls")),
    (0xf_0006, Some("get_tls")),
    (0xf_0007, None),
];
/// `AUDIT_ARCH_ARM`.
const ARM: u32 = 0x4000_0028;

/// An instruction set, with the names of its system calls.
struct Abi {
    /// `AUDIT_ARCH_*` of linux/audit.h.
    arch: u32,
    /// Looks up the name of a call by its number.
    name: fn(u32) -> Option<&'static str>,
}

impl Abi {
    /// Divides all system call numbers into ranges. Each item is a range's first number, with the
    /// name of the call, or `None` if the range has no known call.
    fn calls(&self) -> impl Iterator<Item = (u32, Option<&'static str>)> {
        let table = (0..=NEWEST).map(|number| (number, (self.name)(number)));
        let private = ARM_PRIVATE.into_iter().filter(|_| self.arch == ARM);
        table.chain([(NEWEST + 1, None)]).chain(private)
    }
}

macro_rules! abi {
    ($arch:expr, $module:ident) => {
        Abi { arch: $arch, name: |n| Some(syscalls::$module::Sysno::new(n as usize)?.name()) }
    };
}

/// The ABIs that this machine runs, the native one first.
#[cfg(target_arch = "x86_64")]
const ABIS: &[Abi] = &[abi!(0xc000_003e, x86_64), abi!(0x4000_0003, x86)];
#[cfg(target_arch = "aarch64")]
const ABIS: &[Abi] = &[abi!(0xc000_00b7, aarch64), abi!(ARM, arm)];

/// The filter's decision on a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Allow,
    Refuse(i32),
    /// Allows the call if its first argument, ANDed with `mask`, is one of `values`.
    ByFirstArgument {
        mask: u32,
        values: &'static [u32],
    },
}

/// The verdict for a system call that is safe only with some arguments. `None` for all other calls.
fn by_argument(name: &str) -> Option<Verdict> {
    let all = u32::MAX;
    Some(match name {
        // Allow `clone` only without the flags that create namespaces.
        "clone" => Verdict::ByFirstArgument { mask: 0x7e02_0000, values: &[0] },
        // `clone3` passes its flags in memory, which a filter cannot read. ENOSYS makes the C
        // library fall back to `clone`.
        "clone3" => Verdict::Refuse(libc::ENOSYS),
        // Allow PER_LINUX and PER_LINUX32, each with or without UNAME26, and 0xffffffff, which only
        // reads the current value.
        "personality" => {
            let values = &[0, 0x8, 0x2_0000, 0x2_0008, 0xffff_ffff];
            Verdict::ByFirstArgument { mask: all, values }
        }
        "socket" => Verdict::ByFirstArgument { mask: all, values: SOCKET_FAMILIES },
        // Only `AF_UNIX` and `AF_TIPC` have pairs. For another family, the kernel would still load
        // its module.
        "socketpair" => Verdict::ByFirstArgument { mask: all, values: &[1, 30] },
        _ => return None,
    })
}

/// Maps each call in `REFUSED` and `PRIVILEGED` to whether a process with `caps` may make it.
fn named(caps: &CapsHashSet) -> HashMap<&'static str, bool> {
    let mut named: HashMap<_, _> = REFUSED.split_whitespace().map(|call| (call, false)).collect();
    for (cap, calls) in PRIVILEGED {
        for call in calls.split_whitespace() {
            *named.entry(call).or_default() |= caps.contains(cap);
        }
    }
    named
}

fn verdict(name: &str, named: &HashMap<&str, bool>) -> Verdict {
    let allowed = named.get(name);
    match by_argument(name) {
        Some(verdict) if allowed != Some(&true) => verdict,
        _ if allowed == Some(&false) => Verdict::Refuse(libc::EPERM),
        _ => Verdict::Allow,
    }
}

/// The filter for a process with these capabilities.
pub(crate) fn compile(caps: &CapsHashSet) -> Vec<sock_filter> {
    let named = named(caps);
    program(|abi| ranges(abi, &named), &|verdict: &Verdict| decide(*verdict))
}

/// Builds a filter that selects the table for the caller's instruction set, and then looks up the
/// system call's number in it.
fn program<V>(
    ranges: impl Fn(&Abi) -> Vec<(u32, V)>,
    decide: &impl Fn(&V) -> Vec<sock_filter>,
) -> Vec<sock_filter> {
    let load = |offset: usize| statement(BPF_LD | BPF_W | BPF_ABS, offset as u32);
    let mut program = vec![load(std::mem::offset_of!(seccomp_data, arch))];
    for abi in ABIS {
        let mut table = vec![load(std::mem::offset_of!(seccomp_data, nr))];
        table.extend(search(&ranges(abi), decide));
        program.push(branch(BPF_JEQ, abi.arch, 1));
        program.push(statement(BPF_JMP | BPF_JA, table.len() as u32));
        program.extend(table);
    }
    program.push(statement(BPF_RET | BPF_K, SECCOMP_RET_KILL_PROCESS));
    program
}

/// Groups consecutive system call numbers that have the same verdict into ranges. Returns each
/// range's first number and its verdict.
fn ranges(abi: &Abi, named: &HashMap<&str, bool>) -> Vec<(u32, Verdict)> {
    let absent = Verdict::Refuse(libc::ENOSYS);
    let verdict = |name: Option<&str>| name.map_or(absent, |name| verdict(name, named));
    let mut ranges: Vec<_> = abi.calls().map(|(first, name)| (first, verdict(name))).collect();
    ranges.dedup_by_key(|(_, verdict)| *verdict);
    ranges
}

/// Emits a binary search of `ranges` for the system call's number.
fn search<V>(ranges: &[(u32, V)], decide: &impl Fn(&V) -> Vec<sock_filter>) -> Vec<sock_filter> {
    if let [(_, verdict)] = ranges {
        return decide(verdict);
    }
    let (low, high) = ranges.split_at(ranges.len() / 2);
    let (first, low) = (high[0].0, search(low, decide));
    // If the number is in the upper half of the ranges, jump over the code for the lower half. That
    // needs a separate unconditional jump, since a conditional jump can skip at most 255
    // instructions.
    let mut code = vec![branch(BPF_JGE, first, 0), statement(BPF_JMP | BPF_JA, low.len() as u32)];
    code.extend(low);
    code.extend(search(high, decide));
    code
}

fn decide(verdict: Verdict) -> Vec<sock_filter> {
    let end = |allow: bool, errno: i32| {
        let refuse = SECCOMP_RET_ERRNO | errno as u32;
        statement(BPF_RET | BPF_K, if allow { SECCOMP_RET_ALLOW } else { refuse })
    };
    match verdict {
        Verdict::Allow => vec![end(true, 0)],
        Verdict::Refuse(errno) => vec![end(false, errno)],
        Verdict::ByFirstArgument { mask, values } => {
            // Load the low 32 bits of the first argument. The system calls that are filtered by
            // argument ignore the high bits. Both supported architectures are little-endian, so the
            // low bits come first.
            let argument = std::mem::offset_of!(seccomp_data, args) as u32;
            let mut code = vec![
                statement(BPF_LD | BPF_W | BPF_ABS, argument),
                statement(BPF_ALU | BPF_AND | BPF_K, mask),
            ];
            for value in values {
                code.extend([branch(BPF_JEQ, *value, 0), end(true, 0)]);
            }
            code.push(end(false, libc::EPERM));
            code
        }
    }
}

fn statement(code: u32, k: u32) -> sock_filter {
    sock_filter { code: code as u16, jt: 0, jf: 0, k }
}

/// Builds a conditional jump over the next instruction. If `skipped` is 1, it jumps when the test
/// holds. If `skipped` is 0, it jumps when the test fails.
fn branch(test: u32, k: u32, skipped: u8) -> sock_filter {
    sock_filter { code: (BPF_JMP | test | BPF_K) as u16, jt: skipped, jf: 1 - skipped, k }
}

#[cfg(test)]
#[cfg(target_arch = "x86_64")]
mod tests {
    use libc::BPF_JGT;

    use super::*;

    const NATIVE: u32 = ABIS[0].arch;
    const COMPAT: u32 = ABIS[1].arch;
    const ALLOW: u32 = SECCOMP_RET_ALLOW;
    const EPERM: u32 = SECCOMP_RET_ERRNO | libc::EPERM as u32;
    const ENOSYS: u32 = SECCOMP_RET_ERRNO | libc::ENOSYS as u32;

    /// Interprets a filter as the kernel does.
    pub(super) fn run_filter(
        program: &[sock_filter],
        arch: u32,
        number: u32,
        argument: u64,
    ) -> u32 {
        let (mut at, mut value) = (0, 0);
        loop {
            let sock_filter { code, jt, jf, k } = program[at];
            at += 1;
            let holds = match u32::from(code) {
                code if code == BPF_LD | BPF_W | BPF_ABS => {
                    value = [number, arch, 0, 0, argument as u32, (argument >> 32) as u32]
                        [k as usize / 4];
                    continue;
                }
                code if code == BPF_ALU | BPF_AND | BPF_K => {
                    value &= k;
                    continue;
                }
                code if code == BPF_JMP | BPF_JA => {
                    at += k as usize;
                    continue;
                }
                code if code == BPF_RET | BPF_K => return k,
                code if code == BPF_JMP | BPF_JEQ | BPF_K => value == k,
                code if code == BPF_JMP | BPF_JGE | BPF_K => value >= k,
                code if code == BPF_JMP | BPF_JGT | BPF_K => value > k,
                code => panic!("instruction {code:#x}"),
            };
            at += usize::from(if holds { jt } else { jf });
        }
    }

    fn named(program: &[sock_filter], name: &str, argument: u32) -> [u32; 2] {
        [0, 1].map(|abi: usize| {
            let number = (0..1000).find(|n| (ABIS[abi].name)(*n) == Some(name));
            run_filter(program, ABIS[abi].arch, number.unwrap(), argument.into())
        })
    }

    #[test]
    fn calls_are_filtered_by_name_argument_and_capability() {
        let program = compile(&CapsHashSet::from([Capability::CAP_SYS_CHROOT]));
        let answers = |name, argument| named(&program, name, argument);
        for name in ["read", "execve", "chroot", "ptrace", "seccomp", "arch_prctl"] {
            assert_eq!(answers(name, 0), [ALLOW; 2], "{name}");
        }
        for name in ["mount", "bpf", "add_key", "io_uring_setup", "unshare", "pivot_root"] {
            assert_eq!(answers(name, 0), [EPERM; 2], "{name}");
        }
        assert_eq!(answers("clone", 0x0120_0011), [ALLOW; 2]);
        assert_eq!(answers("clone", 0x1000_0000), [EPERM; 2], "a user namespace");
        assert_eq!(answers("clone3", 0), [ENOSYS; 2]);
        assert_eq!(answers("personality", 0xffff_ffff), [ALLOW; 2]);
        assert_eq!(answers("personality", 0x0040_0000), [EPERM; 2]);
        let admin = compile(&CapsHashSet::from([Capability::CAP_SYS_ADMIN]));
        assert_eq!(named(&admin, "clone", 0x1000_0000), [ALLOW; 2]);
        assert_eq!(named(&admin, "clone3", 0), [ALLOW; 2]);
        assert_eq!(named(&admin, "chroot", 0), [EPERM; 2]);
    }

    #[test]
    fn sockets_are_filtered_by_family() {
        let refused = [3, 4, 5, 6, 11, 12, 19, 20, 23, 25, 34, 37, 38, 40];
        let answer = |is_allowed| if is_allowed { ALLOW } else { EPERM };
        let program = compile(&caps::all());

        for family in 0..64 {
            let socket = answer(family <= 45 && !refused.contains(&family));
            assert_eq!(named(&program, "socket", family), [socket; 2], "{family}");

            let pair = answer([libc::AF_UNIX, libc::AF_TIPC].contains(&family.cast_signed()));
            assert_eq!(named(&program, "socketpair", family), [pair; 2], "{family}");
        }

        // The kernel ignores the upper half of the argument, so that half must hide nothing.
        assert_eq!(run_filter(&program, NATIVE, libc::SYS_socket as u32, (1 << 32) | 38), EPERM);
    }

    #[test]
    fn programs_of_32_bit_arm_may_set_their_thread_pointer() {
        let set_tls = |arch| {
            let ranges = ranges(&Abi { arch, name: |_| None }, &HashMap::new());
            ranges.into_iter().rfind(|(first, _)| *first <= 0xf_0005).unwrap().1
        };
        assert_eq!([ARM, COMPAT].map(set_tls), [Verdict::Allow, Verdict::Refuse(libc::ENOSYS)]);
    }

    #[test]
    fn unknown_calls_return_enosys() {
        let program = compile(&CapsHashSet::new());
        assert!(program.len() < 4096, "too long for the kernel: {}", program.len());
        // An unassigned number, numbers after the newest call, and x32 calls must all get ENOSYS.
        for number in [400, NEWEST + 1, 5000, 0x4000_0000, u32::MAX] {
            assert_eq!(run_filter(&program, NATIVE, number, 0), ENOSYS, "{number}");
        }
        assert_eq!(run_filter(&program, 0xc000_00b7, 0, 0), SECCOMP_RET_KILL_PROCESS);
        // Pin the number of allowed calls. If an update of the `syscalls` crate adds calls below
        // `NEWEST`, they would otherwise be allowed without review.
        let allowed =
            |arch| (0..=NEWEST).filter(|n| run_filter(&program, arch, *n, 0) == ALLOW).count();
        assert_eq!([allowed(NATIVE), allowed(COMPAT)], [307, 358]);
    }
}
