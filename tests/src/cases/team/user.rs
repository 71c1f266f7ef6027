//! A user who works on the lab's client machine, with its own Docker configuration.

use std::{
    env, fs,
    os::unix::fs::{PermissionsExt as _, symlink},
    process::Command,
};

use anyhow::Result;

use crate::cluster::{Cluster, CommandResult, run};

/// The name of the user's Docker context. It points to m1, unless `--addr` named another manager.
pub(super) const CONTEXT: &str = "lab";

/// A user of the remote API. Dropping this value removes the user from the cluster.
pub(crate) struct User<'a> {
    c: &'a Cluster,
    name: String,
    /// The user's own directory.
    pub(crate) home: String,
}

impl<'a> User<'a> {
    /// Prepares the directory of a user that the cluster does not know yet.
    pub(crate) fn unknown(c: &'a Cluster, name: &str) -> Result<Self> {
        let home = c.lab.places().state.join(format!("user-{name}"));
        fs::create_dir_all(&home)?;
        Ok(Self { c, name: name.to_owned(), home: home.display().to_string() })
    }

    /// Creates a user with these flags of `user create`, and imports its credentials into the stock
    /// CLI as a context.
    pub(crate) fn create(c: &'a Cluster, name: &str, flags: &str) -> Result<Self> {
        let user = Self::unknown(c, name)?;
        let bundle = format!("{}/bundle", user.home);
        c.meshctl("m1", &format!("user create {name} {flags} --output {bundle}"))?.ok()?;
        user.docker(&format!("context import {CONTEXT} {bundle}"))?.ok()?;
        user.docker(&format!("context use {CONTEXT}"))?.ok()?;
        Ok(user)
    }

    /// Builds a command that runs on the `client` machine with this user's Docker configuration.
    /// `line` is split at whitespace.
    pub(crate) fn command(&self, program: &str, line: &str) -> Command {
        let own = self.c.lab.meshctl().to_str().filter(|_| program == "meshctl");
        let mut command = self.c.lab.exec("client", &[own.unwrap_or(program)]);
        command.args(line.split_whitespace()).env("DOCKER_CONFIG", &self.home);
        command.env_remove("DOCKER_CONTEXT").envs([("NO_PROXY", "*"), ("no_proxy", "*")]);
        command
    }

    /// Returns a `PATH` in which a script stands in for `ssh`, and runs the remote command locally.
    /// For that command, `docker` is a link to `meshctl`, as on a node without Docker's CLI.
    pub(crate) fn path_with_ssh(&self) -> Result<String> {
        let home = &self.home;
        fs::create_dir(format!("{home}/node"))?;
        for program in ["docker", "meshctl"] {
            symlink(self.c.lab.meshctl(), format!("{home}/node/{program}"))?;
        }

        let script = format!(
            "#!/bin/sh\nwhile [ \"$1\" != -- ]; do shift; done\nshift 2\n\
             PATH={home}/node exec /bin/sh -c \"$*\"\n"
        );
        fs::write(format!("{home}/ssh"), script)?;
        fs::set_permissions(format!("{home}/ssh"), fs::Permissions::from_mode(0o755))?;
        Ok(format!("{home}:{}", env::var("PATH")?))
    }

    pub(crate) fn run(
        &self,
        program: &str,
        line: &str,
        stdin: impl AsRef<[u8]>,
    ) -> Result<CommandResult> {
        run(self.command(program, line), stdin.as_ref())
    }

    pub(super) fn docker(&self, line: &str) -> Result<CommandResult> {
        self.run("docker", line, "")
    }

    pub(super) fn meshctl(&self, line: &str) -> Result<CommandResult> {
        self.run("meshctl", line, "")
    }
}

impl Drop for User<'_> {
    fn drop(&mut self) {
        // Ignore errors, because the case may already have removed the user.
        let _ = self.c.meshctl("m1", &format!("user rm {}", self.name));
        let _ = fs::remove_dir_all(&self.home);
    }
}
