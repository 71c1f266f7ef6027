//! Runs either an earlier release's `meshctl` or this build's, optionally with input on stdin.

use std::path::{Path, PathBuf};

use anyhow::Result;

use crate::{
    cluster::{Cluster, CommandResult, run},
    released::{self, Release},
};

/// One version of `meshctl`.
pub(super) struct Cli<'a> {
    c: &'a Cluster,
    program: PathBuf,
}

impl<'a> Cli<'a> {
    pub(super) fn released(c: &'a Cluster, release: Release) -> Result<Self> {
        Ok(Self { c, program: released::program(release, "meshctl")? })
    }

    pub(super) fn current(c: &'a Cluster) -> Self {
        Self { c, program: c.lab.meshctl().to_owned() }
    }

    pub(super) fn program(&self) -> &Path {
        &self.program
    }

    /// Runs `meshctl` against `node`. `line` is split at whitespace, and the arguments in `rest`
    /// are appended unsplit.
    pub(super) fn run(
        &self,
        node: &str,
        line: &str,
        rest: &[&str],
        stdin: &str,
    ) -> Result<CommandResult> {
        let mut command = self.c.host_command(self.program.clone(), node);
        command.args(line.split_whitespace()).args(rest);
        run(command, stdin.as_bytes())
    }

    /// The output of a command that must succeed.
    pub(super) fn ok(&self, node: &str, line: &str) -> Result<String> {
        self.run(node, line, &[], "")?.ok()
    }

    /// The output of a shell script in a task.
    pub(super) fn sh(&self, task: &str, script: &str) -> Result<String> {
        self.run("m1", &format!("task exec {task} -- sh -c"), &[script], "")?.ok()
    }
}
