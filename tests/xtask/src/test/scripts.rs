//! Lints the shell scripts with ShellCheck.

use std::{
    fs::File,
    io::{BufRead, BufReader},
    process::Command,
};

use anyhow::Result;

use crate::shell::{output, visible};

/// The scripts that do not pass this lint yet. Add none.
const EXEMPT: &[&str] = &[
    ".ci/run",
    "dist/package/install.sh",
    "dist/package/postinst",
    "dist/package/postrm",
    "dist/package/prerm",
    "dist/secret-drivers/vault",
    "ebpf/link.sh",
    "tests/manual.sh",
    "tests/src/oracle/view.sh",
    "tests/xtask/src/package.sh",
    "tests/xtask/src/vm/arm64.sh",
    "tests/xtask/src/vm/bench.sh",
    "tests/xtask/src/vm/stock/common.sh",
    "tests/xtask/src/vm/stock/nics.sh",
    "tests/xtask/src/vm/stock/small.sh",
    "tests/xtask/src/vm/systemd.sh",
];

pub(super) fn lint() -> Result<()> {
    let files = output("git", &["ls-files", "--cached", "--others", "--exclude-standard"])?;
    let scripts = files.lines().filter(|path| !EXEMPT.contains(path) && is_script(path));
    visible(Command::new("shellcheck").args(scripts))
}

fn is_script(path: &str) -> bool {
    // Git also lists a file whose removal is not committed yet.
    let Ok(file) = File::open(path) else { return false };
    let first_line = BufReader::new(file).lines().next().and_then(Result::ok).unwrap_or_default();
    let names_a_shell = first_line.split(['/', ' ']).any(|word| ["sh", "bash"].contains(&word));

    path.ends_with(".sh") || (first_line.starts_with("#!") && names_a_shell)
}
