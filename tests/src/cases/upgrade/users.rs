//! Users of the remote API that an earlier release created: one of each role, and a removed one.
//! They keep the certificates that they got from that release.

use anyhow::{Result, ensure};

use super::cli::Cli;
use crate::{
    cases::team::user::User,
    cluster::{Cluster, CommandResult, SOON, eventually, run},
};

/// The managers that are called. The first is upgraded last, and the second first.
const CALLED: [&str; 2] = ["m1", "m2"];

pub(super) struct Users<'a> {
    c: &'a Cluster,
    admin: User<'a>,
    deployer: User<'a>,
    viewer: User<'a>,
    removed: User<'a>,
}

impl<'a> Users<'a> {
    pub(super) fn create(c: &'a Cluster, old: &Cli<'_>) -> Result<Self> {
        let create = |name: &str, flags: &str| -> Result<User<'a>> {
            let user = User::unknown(c, name)?;
            let home = &user.home;
            old.ok("m1", &format!("user create {name} {flags} --output {home}/bundle"))?;
            user.run("tar", &format!("-C {home} -xf {home}/bundle"), "")?.ok()?;
            Ok(user)
        };
        let users = Self {
            c,
            admin: create("ada", "--role admin")?,
            deployer: create("dora", "--role deployer --stack blog")?,
            viewer: create("vera", "--role viewer")?,
            removed: create("rex", "--role admin")?,
        };
        old.ok("m1", "user rm rex")?;
        Ok(users)
    }

    /// Checks that each user can do what its role allows, and no more.
    pub(super) fn have_their_rights(&self, cli: &Cli<'_>) -> Result<()> {
        for manager in CALLED {
            let call = |user, line: &str| self.call(cli, user, manager, line);
            // A restarted manager admits nobody until it has found the quorum.
            let names = eventually(&format!("{manager} to admit the admin"), SOON, || {
                call(&self.admin, "user ls --format {{.Name}}")?.ok()
            })?;
            ensure!(names.lines().eq(["ada", "dora", "vera"]), "{manager} lists {names:?}");
            let label = "--label com.docker.stack.namespace=blog";
            call(&self.deployer, &format!("config create {label} blog_page -"))?.ok()?;
            call(&self.viewer, "config rm blog_page")?.refused(&["viewer"])?;
            call(&self.deployer, "config rm blog_page")?.ok()?;
            call(&self.deployer, "service rm shop_web")?.refused(&["denied", "shop"])?;
            call(&self.viewer, "service inspect shop_web")?.ok()?;
            call(&self.removed, "service ls")?.refused(&["belongs to no user"])?;
        }
        Ok(())
    }

    /// Removing a user must end its certificate from the earlier release.
    pub(super) fn one_is_removed(&self, cli: &Cli<'_>) -> Result<()> {
        self.call(cli, &self.admin, "m2", "user rm vera")?.ok()?;
        eventually("the removed user to be refused", SOON, || {
            self.call(cli, &self.viewer, "m1", "service ls")?.refused(&["belongs to no user"])
        })
    }

    /// Runs `meshctl` on the lab's client, against the remote API of `manager`.
    fn call(
        &self,
        cli: &Cli<'_>,
        user: &User<'_>,
        manager: &str,
        line: &str,
    ) -> Result<CommandResult> {
        let line = format!("--host tcp://{}:2376 {line}", self.c.lab.node(manager)?.address);
        let mut command = user.command(&cli.program().to_string_lossy(), &line);
        command.env("DOCKER_CERT_PATH", format!("{}/tls/docker", user.home));
        run(command, b"text")
    }
}
