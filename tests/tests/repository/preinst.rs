//! Checks which upgrades the package refuses. The script asks a stand-in for `meshctl`.

use std::{env, process::Command};

/// What the stand-in answers, as its environment variables.
type Answers<'a> = &'a [(&'a str, &'a str)];

const MANAGER: (&str, &str) = ("INFO", "0.5.0+17.gabc active true m1");
const ALL_CURRENT: (&str, &str) = ("NODES", "a Ready v0.5.0+17.gabc m1\nb Ready v0.6.0 w1");
const OLD_WORKER: (&str, &str) = ("INFO", "0.4.0+12.gdef active false w1");

/// Runs the script, and returns its message if it refuses.
fn refusal(arguments: &str, answers: Answers<'_>) -> Option<String> {
    let stand_in = xtask::root().join("tests/tests/repository/preinst");
    let path = format!("{}:{}", stand_in.display(), env::var("PATH").unwrap());

    let mut script = Command::new(xtask::root().join("dist/package/preinst"));
    script.args(arguments.split(' ')).env_clear().env("PATH", path).envs(answers.iter().copied());
    let output = script.output().unwrap();

    if output.status.success() {
        return None;
    }
    Some(String::from_utf8(output.stderr).unwrap())
}

#[test]
fn old_nodes_and_a_low_hold_are_named_with_both_remedies() {
    let mixed = "a Ready v0.5.0 m1\nb Ready v0.1.0 w1\nc Down v0.4.0+12.gdef w2\nd Down v0.4.0 w3";
    let messages = "c heartbeat failure\nd the node left the cluster";

    let cases: [(Answers<'_>, &str, &str); 5] = [
        (&[OLD_WORKER], "on: w1 (this node)\n", "to 0.5 first"),
        (&[("INFO", "0.1.0 locked false m1")], "on: m1 (this node)\n", "to 0.5 first"),
        (&[("INFO", "0.4.0 active true m1")], "on: m1 (this node)\n", "to 0.5 first"),
        (&[MANAGER, ("NODES", mixed), ("MESSAGES", messages)], "on: w1, w2\n", "node rm"),
        (&[MANAGER, ALL_CURRENT, ("HOLD", "true"), ("LEVEL", "4")], "level 4", "hold-level=false"),
    ];

    for (answers, cause, remedy) in cases {
        let message = refusal("upgrade 0.5.0+17.gabc", answers).unwrap_or_default();
        for part in [cause, remedy, "stop meshd on all nodes"] {
            assert!(message.contains(part), "{answers:?}: {message:?} lacks {part:?}");
        }
    }
}

#[test]
fn other_installations_pass() {
    for arguments in ["install", "install 0.4.0", "upgrade 0.6.0+20.gabc", "upgrade 0.10.0"] {
        assert_eq!(refusal(arguments, &[OLD_WORKER]), None, "{arguments}");
    }

    let old_manager = ("INFO", "0.4.0 active true m1");
    let with_leaver = ("NODES", "a Ready v0.4.0 m1\nb Down v0.4.0 w1");
    let cases: [Answers<'_>; 9] = [
        &[],
        &[("INFO", "0.4.0 inactive false m1")],
        &[("INFO", "0.5.0 active false w1")],
        &[old_manager, ("NODES", "a Ready v0.4.0 m1")],
        &[old_manager, with_leaver, ("MESSAGES", "b the node left the cluster")],
        &[MANAGER],
        &[MANAGER, ALL_CURRENT],
        &[MANAGER, ALL_CURRENT, ("HOLD", "true"), ("LEVEL", "5")],
        &[MANAGER, ALL_CURRENT, ("HOLD", "false"), ("LEVEL", "4")],
    ];

    for answers in cases {
        assert_eq!(refusal("upgrade 0.4.0", answers), None, "{answers:?}");
    }
}
