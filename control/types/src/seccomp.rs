//! System call filters in the JSON format of Docker's seccomp profiles.

use serde::Deserialize;

/// The maximum number of rules. No real profile needs this many.
pub const RULES_MAX: usize = 4096;
/// The maximum number of arguments of a system call.
pub const ARGUMENTS: u32 = 6;

/// A seccomp profile. The other fields of Docker's format are ignored.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Profile {
    /// The action for a call that matches no rule.
    pub default_action: Action,
    /// The errno, if the default action returns an error. The default is EPERM.
    pub default_errno_ret: Option<u16>,
    /// The rules. The first rule that matches decides.
    pub syscalls: Option<Vec<Rule>>,
}

/// How the filter handles a system call.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub enum Action {
    /// Allows the call.
    #[serde(rename = "SCMP_ACT_ALLOW")]
    Allow,
    /// Allows the call, and records it in the kernel's log.
    #[serde(rename = "SCMP_ACT_LOG")]
    Log,
    /// Fails the call with an error.
    #[serde(rename = "SCMP_ACT_ERRNO")]
    Errno,
    /// Sends SIGSYS instead of making the call.
    #[serde(rename = "SCMP_ACT_TRAP")]
    Trap,
    /// Kills the calling thread.
    #[serde(rename = "SCMP_ACT_KILL", alias = "SCMP_ACT_KILL_THREAD")]
    KillThread,
    /// Kills the calling process.
    #[serde(rename = "SCMP_ACT_KILL_PROCESS")]
    KillProcess,
}

/// The action for a set of system calls.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Rule {
    /// The names of the system calls. An unknown name is not an error, since not every kernel has
    /// every call.
    #[serde(default)]
    pub names: Vec<String>,
    /// The name of a single call, which old profiles have instead of `names`.
    #[serde(default)]
    pub name: String,
    /// The action for these calls.
    pub action: Action,
    /// The errno, if the action returns an error. The default is EPERM.
    pub errno_ret: Option<u16>,
    /// Tests of the call's arguments. Normally the rule matches only if all tests pass. But if two
    /// tests check the same argument, the rule matches if any test passes, as in runc.
    pub args: Option<Vec<Argument>>,
    /// The rule applies only if this condition holds.
    pub includes: Option<Condition>,
    /// The rule is skipped if any part of this condition holds.
    pub excludes: Option<Condition>,
}

/// A test of one argument.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Argument {
    /// The argument's position, from 0.
    pub index: u32,
    /// The value to compare with, or the mask for [`Comparison::MaskedEqual`].
    pub value: u64,
    /// The value that the masked argument must equal.
    #[serde(default)]
    pub value_two: u64,
    /// The comparison operator.
    pub op: Comparison,
}

/// How an argument is compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[allow(missing_docs, reason = "the names are self-explanatory")]
pub enum Comparison {
    #[serde(rename = "SCMP_CMP_NE")]
    NotEqual,
    #[serde(rename = "SCMP_CMP_LT")]
    Less,
    #[serde(rename = "SCMP_CMP_LE")]
    LessOrEqual,
    #[serde(rename = "SCMP_CMP_EQ")]
    Equal,
    #[serde(rename = "SCMP_CMP_GE")]
    GreaterOrEqual,
    #[serde(rename = "SCMP_CMP_GT")]
    Greater,
    #[serde(rename = "SCMP_CMP_MASKED_EQ")]
    MaskedEqual,
}

/// A condition on the container and the machine that decides whether a rule applies.
#[derive(Debug, Clone, PartialEq, Eq, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Condition {
    /// Matches containers with these capabilities.
    pub caps: Option<Vec<String>>,
    /// Matches these architectures. They are named as in Go, such as `amd64`.
    pub arches: Option<Vec<String>>,
    /// Matches this kernel version, such as `4.8`, and later ones.
    pub min_kernel: Option<String>,
}

impl Profile {
    /// Validates the profile.
    ///
    /// # Errors
    /// The profile has too many rules, or tests an argument that no system call has.
    pub fn check(&self) -> Result<(), String> {
        let rules = self.syscalls.as_deref().unwrap_or_default();
        if rules.len() > RULES_MAX {
            return Err(format!("it has {} rules, but the limit is {RULES_MAX}", rules.len()));
        }
        for rule in rules {
            for argument in rule.args.iter().flatten() {
                if argument.index >= ARGUMENTS {
                    let name = rule.names.first().unwrap_or(&rule.name);
                    let index = argument.index;
                    return Err(format!(
                        "{name} has no argument {index}: use an index from 0 to 5"
                    ));
                }
            }
        }
        Ok(())
    }
}
