//! Compiles a user's seccomp profile, which replaces Docker's default.

use caps::{Capability, CapsHashSet};
use libc::{
    BPF_ABS, BPF_ALU, BPF_AND, BPF_JEQ, BPF_JGE, BPF_JGT, BPF_JMP, BPF_K, BPF_LD, BPF_RET, BPF_W,
    SECCOMP_RET_ALLOW, SECCOMP_RET_ERRNO, SECCOMP_RET_KILL_PROCESS, SECCOMP_RET_KILL_THREAD,
    SECCOMP_RET_LOG, SECCOMP_RET_TRAP, seccomp_data, sock_filter,
};
use mesh_types::seccomp::{Action, Argument, Comparison, Condition, Profile, Rule};

use super::{Abi, program, statement};

/// The kernel's limit on the length of a filter.
const INSTRUCTIONS_MAX: usize = 4096;
/// A placeholder for the offset of the jump that skips a rule that does not match. It is replaced
/// once the rule's length is known.
const ELSE: u8 = u8::MAX;

/// The first call number of the x32 ABI.
const X32: u32 = 0x4000_0000;

/// Compiles a profile's JSON for a process with these capabilities.
pub(in crate::oci) fn compile(text: &str, caps: &CapsHashSet) -> Result<Vec<sock_filter>, String> {
    let profile: Profile = serde_json::from_str(text)
        .map_err(|error| format!("cannot read the seccomp profile: {error}"))?;
    let kernel = nix::sys::utsname::uname().ok();
    let kernel = kernel.map(|kernel| kernel.release().to_string_lossy().into_owned());
    let kernel = version(&kernel.unwrap_or_default());
    let rules = profile.syscalls.as_deref().unwrap_or_default();
    let rules: Vec<&Rule> = rules.iter().filter(|rule| applies(rule, caps, kernel)).collect();
    let default = return_value(profile.default_action, profile.default_errno_ret);
    let ranges = |abi: &Abi| {
        let verdict = |name: Option<_>| name.map_or_else(Vec::new, |name| verdict(name, &rules));
        let mut all: Vec<_> = abi.calls().map(|(first, name)| (first, verdict(name))).collect();
        all.dedup_by(|(_, next), (_, before)| next == before);
        // Refuse all x32 calls. Otherwise a call that the profile refuses could be made through its
        // x32 equivalent.
        all.push((X32, vec![(&[][..], SECCOMP_RET_ERRNO | libc::ENOSYS as u32)]));
        all
    };
    let filter = program(ranges, &|steps| decide(steps, default));
    if filter.len() > INSTRUCTIONS_MAX {
        let length = filter.len();
        return Err(format!(
            "the seccomp profile is too long: it compiles to {length} instructions, and the \
             kernel's limit is {INSTRUCTIONS_MAX}"
        ));
    }
    Ok(filter)
}

/// Whether a rule applies to this container and this machine.
fn applies(rule: &Rule, caps: &CapsHashSet, kernel: (u32, u32)) -> bool {
    let has = |name: &String| name.parse::<Capability>().is_ok_and(|cap| caps.contains(&cap));
    let go_arch = if cfg!(target_arch = "x86_64") { "amd64" } else { "arm64" };
    let is_native = |name: &String| name == go_arch || name == std::env::consts::ARCH;
    let kernel_at_least = |from: &String| kernel >= version(from);
    let included = |Condition { caps, arches, min_kernel }: &Condition| {
        caps.iter().flatten().all(has)
            && arches.as_ref().is_none_or(|all| all.is_empty() || all.iter().any(is_native))
            && min_kernel.as_ref().is_none_or(kernel_at_least)
    };
    let excluded = |Condition { caps, arches, min_kernel }: &Condition| {
        caps.iter().flatten().any(has)
            || arches.iter().flatten().any(is_native)
            || min_kernel.as_ref().is_some_and(kernel_at_least)
    };
    rule.includes.as_ref().is_none_or(included) && !rule.excludes.as_ref().is_some_and(excluded)
}

fn version(text: &str) -> (u32, u32) {
    let mut numbers = text.split(|c: char| !c.is_ascii_digit()).map(|n| n.parse().unwrap_or(0));
    (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0))
}

/// The filter's return value for an action.
fn return_value(action: Action, errno: Option<u16>) -> u32 {
    match action {
        Action::Allow => SECCOMP_RET_ALLOW,
        Action::Log => SECCOMP_RET_LOG,
        Action::Errno => SECCOMP_RET_ERRNO | errno.map_or(libc::EPERM as u32, u32::from),
        Action::Trap => SECCOMP_RET_TRAP,
        Action::KillThread => SECCOMP_RET_KILL_THREAD,
        Action::KillProcess => SECCOMP_RET_KILL_PROCESS,
    }
}

/// The argument tests of one rule, and its return value.
type Step<'a> = (&'a [Argument], u32);

/// Collects the rules for the system call `name`, in order. Stops after the first rule without
/// argument tests, because that rule always matches.
fn verdict<'a>(name: &str, rules: &[&'a Rule]) -> Vec<Step<'a>> {
    let mut steps = Vec::new();
    for rule in
        rules.iter().filter(|rule| rule.name == name || rule.names.iter().any(|n| n == name))
    {
        let tests = rule.args.as_deref().unwrap_or_default();
        let result = return_value(rule.action, rule.errno_ret);
        // libseccomp accepts only one test per argument. If two tests share an argument, runc turns
        // each test into a rule of its own, so any one of them is enough.
        let repeats_argument =
            |at: usize| tests[..at].iter().any(|test| test.index == tests[at].index);
        if (0..tests.len()).any(repeats_argument) {
            steps.extend(tests.chunks(1).map(|test| (test, result)));
        } else {
            steps.push((tests, result));
        }
        if tests.is_empty() {
            break;
        }
    }
    steps
}

fn decide(steps: &[Step<'_>], default: u32) -> Vec<sock_filter> {
    let mut code = Vec::new();
    for (tests, result) in steps {
        let mut rule: Vec<sock_filter> = tests.iter().flat_map(test).collect();
        rule.push(statement(BPF_RET | BPF_K, *result));
        let length = rule.len();
        for (index, instruction) in rule.iter_mut().enumerate() {
            // The distance always fits: a rule has at most six tests of seven instructions each,
            // far below a jump's limit of 255.
            let distance = u8::try_from(length - index - 1).unwrap_or(ELSE - 1);
            for jump in [&mut instruction.jt, &mut instruction.jf] {
                if *jump == ELSE {
                    *jump = distance;
                }
            }
        }
        code.extend(rule);
    }
    if steps.last().is_none_or(|(tests, _)| !tests.is_empty()) {
        code.push(statement(BPF_RET | BPF_K, default));
    }
    code
}

/// Compiles a test that falls through if the argument matches, and otherwise jumps to [`ELSE`].
/// Arguments have 64 bits, but classic BPF compares only 32 at a time.
fn test(argument: &Argument) -> Vec<sock_filter> {
    let Argument { index, value, value_two, op } = *argument;
    let at = std::mem::offset_of!(seccomp_data, args) as u32 + 8 * index;
    // The lower half comes first, since both supported architectures are little-endian.
    let (low, high) = (load(at), load(at + 4));
    let [value_low, value_high] = halves(value);
    let jump = |test, k, jt, jf| sock_filter { code: (BPF_JMP | test | BPF_K) as u16, jt, jf, k };
    // Builds a less-than or greater-than test of a 64-bit argument. It compares the upper 32 bits
    // first. Only if they are equal does `last` compare the lower 32 bits.
    let ordered = |above: u8, below: u8, last: sock_filter| {
        vec![
            high,
            jump(BPF_JGT, value_high, above, 0),
            jump(BPF_JEQ, value_high, 0, below),
            low,
            last,
        ]
    };
    match op {
        Comparison::Equal => {
            vec![high, jump(BPF_JEQ, value_high, 0, ELSE), low, jump(BPF_JEQ, value_low, 0, ELSE)]
        }
        Comparison::NotEqual => {
            vec![high, jump(BPF_JEQ, value_high, 0, 2), low, jump(BPF_JEQ, value_low, ELSE, 0)]
        }
        Comparison::Greater => ordered(3, ELSE, jump(BPF_JGT, value_low, 0, ELSE)),
        Comparison::GreaterOrEqual => ordered(3, ELSE, jump(BPF_JGE, value_low, 0, ELSE)),
        Comparison::Less => ordered(ELSE, 2, jump(BPF_JGE, value_low, ELSE, 0)),
        Comparison::LessOrEqual => ordered(ELSE, 2, jump(BPF_JGT, value_low, ELSE, 0)),
        Comparison::MaskedEqual => {
            let [expected_low, expected_high] = halves(value_two);
            let mask = |k| statement(BPF_ALU | BPF_AND | BPF_K, k);
            vec![
                high,
                mask(value_high),
                jump(BPF_JEQ, expected_high, 0, ELSE),
                low,
                mask(value_low),
                jump(BPF_JEQ, expected_low, 0, ELSE),
            ]
        }
    }
}

fn load(offset: u32) -> sock_filter {
    statement(BPF_LD | BPF_W | BPF_ABS, offset)
}

fn halves(value: u64) -> [u32; 2] {
    [value as u32, (value >> 32) as u32]
}

#[cfg(test)]
#[cfg(target_arch = "x86_64")]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::{super::tests::run_filter, *};

    const X86_64: u32 = 0xc000_003e;

    /// The filter's return value for call 1, `write`, with the given first argument.
    fn write(profile: &serde_json::Value, caps: &CapsHashSet, argument: u64) -> u32 {
        run_filter(&compile(&profile.to_string(), caps).unwrap(), X86_64, 1, argument)
    }

    fn with_test(op: &str, value: u64, two: u64) -> serde_json::Value {
        json!({"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [{"names": ["write"],
            "action": "SCMP_ACT_ERRNO", "errnoRet": 9,
            "args": [{"index": 0, "value": value, "valueTwo": two, "op": op}]}]})
    }

    #[test]
    fn rules_apply_by_capability_architecture_and_kernel() {
        let profile = json!({"defaultAction": "SCMP_ACT_ERRNO", "syscalls": [
            {"names": ["write"], "action": "SCMP_ACT_ALLOW",
                "includes": {"caps": ["CAP_CHOWN"], "minKernel": "4.8"}},
            {"name": "write", "action": "SCMP_ACT_KILL", "excludes": {"arches": ["arm64"]}},
            {"names": ["nosuch"], "action": "SCMP_ACT_ALLOW", "args": null},
        ]});
        let chown = CapsHashSet::from([Capability::CAP_CHOWN]);
        assert_eq!(write(&profile, &chown, 0), SECCOMP_RET_ALLOW);
        assert_eq!(write(&profile, &CapsHashSet::new(), 0), SECCOMP_RET_KILL_THREAD);
        let program = compile(&profile.to_string(), &chown).unwrap();
        let absent = SECCOMP_RET_ERRNO | libc::ENOSYS as u32;
        assert_eq!(run_filter(&program, X86_64, X32 + 1, 0), absent);
        for other in [0, 2, 400, super::super::NEWEST + 1] {
            let refused = SECCOMP_RET_ERRNO | libc::EPERM as u32;
            assert_eq!(run_filter(&program, X86_64, other, 0), refused, "{other}");
        }
        assert!(
            compile("{\"defaultAction\": \"ALLOW\"}", &chown).unwrap_err().contains("SCMP_ACT")
        );
    }

    #[test]
    fn two_tests_of_one_argument_are_alternatives() {
        let test = |value: u64| json!({"index": 0, "value": value, "op": "SCMP_CMP_EQ"});
        let profile = json!({"defaultAction": "SCMP_ACT_ERRNO", "syscalls": [
            {"names": ["write"], "action": "SCMP_ACT_ALLOW", "args": [test(1), test(2)]}]});
        let allowed = [0, 1, 2, 3]
            .map(|argument| write(&profile, &CapsHashSet::new(), argument) == SECCOMP_RET_ALLOW);
        assert_eq!(allowed, [false, true, true, false]);
    }

    proptest! {
        #[test]
        fn arguments_are_compared_with_all_their_bits(
            value in prop_oneof![Just(0), Just(1_u64 << 32), 0..3_u64, any::<u64>()],
            near in -1..=1_i64,
            far: u64,
            two: u64,
        ) {
            for argument in [value.wrapping_add_signed(near), value ^ (1 << 32), far] {
                for (op, holds) in [
                    ("SCMP_CMP_EQ", argument == value),
                    ("SCMP_CMP_NE", argument != value),
                    ("SCMP_CMP_LT", argument < value),
                    ("SCMP_CMP_LE", argument <= value),
                    ("SCMP_CMP_GT", argument > value),
                    ("SCMP_CMP_GE", argument >= value),
                    ("SCMP_CMP_MASKED_EQ", argument & value == two & value),
                ] {
                    let expected = if op == "SCMP_CMP_MASKED_EQ" { two & value } else { 0 };
                    let profile = with_test(op, value, expected);
                    let refused = write(&profile, &CapsHashSet::new(), argument);
                    let refused = refused == SECCOMP_RET_ERRNO | 9;
                    prop_assert_eq!(refused, holds, "{} {} {}", op, argument, value);
                }
            }
        }
    }
}
