//! The newest packaged CLI, buildx, Compose and buildah, and dockerode. Each case replays a session
//! from `tests/clients/newest`.

use std::fs;

use anyhow::Result;

use super::{
    NODE, Node, cases,
    clients::{INPUTS, TARGET, installed, replay},
};
use crate::{
    cases::images::PrivateRegistry,
    released::{self, Release},
};

cases!("newest": the_cli_speaks_its_own_version, dockerode_builds_with_a_session,
    buildx_leaves_the_image_on_the_node, buildah_builds_the_syntax_of_buildkit,
    an_upgraded_node_takes_over_the_builder);

fn the_cli_speaks_its_own_version(n: &Node<'_>) -> Result<()> {
    session(n, "api")
}

fn dockerode_builds_with_a_session(n: &Node<'_>) -> Result<()> {
    installed("dockerode/node_modules")?;
    let _registry = PrivateRegistry::start(n.c, None)?;

    session(n, "dockerode")
}

fn buildx_leaves_the_image_on_the_node(n: &Node<'_>) -> Result<()> {
    session(n, "buildkit")
}

fn buildah_builds_the_syntax_of_buildkit(n: &Node<'_>) -> Result<()> {
    let buildah = installed("newest/bin/buildah")?;
    let helpers = installed("netavark/package/usr/lib/podman")?;

    // The two versions of buildah must not share a cache.
    let restart = format!(
        "DOCKER_BUILDKIT=0 docker builder prune -f; {} lab node --name {} {NODE} restart",
        n.c.lab.meshctl().display(),
        n.c.lab.name()
    );
    n.ok(&format!(
        "mkdir bin; ln -s {buildah} bin
         export PATH=$PWD/bin:$PATH CONTAINERS_HELPER_BINARY_DIR={helpers}; {restart}"
    ))?;

    session(n, "buildah")?;
    n.ok(&restart).map(drop)
}

fn an_upgraded_node_takes_over_the_builder(n: &Node<'_>) -> Result<()> {
    let lab = &n.c.lab;
    let old = released::program(Release::V0_4, "meshd")?;
    let current = lab.meshctl().with_file_name("meshd");
    let prelude = install_clients(n)?;
    let play = |name: &str| replay(n, &format!("newest/{name}.txt"), &prelude, "180");

    // A new node can refuse the route.
    lab.replace_daemon(NODE, &current, &["--buildkit=off"])?;
    n.prints(
        &format!("export HOME=$PWD; {prelude}; docker buildx inspect | grep Driver:"),
        "Driver: docker-container",
    )?;

    let upgrade = || -> Result<()> {
        lab.replace_daemon(NODE, &old, &[])?;
        lab.crash(NODE)?;
        fs::remove_dir_all(lab.places().state_dir(NODE))?;
        lab.start(NODE)?;
        play("own-builder-setup")?;
        play("own-builder")?;

        lab.replace_daemon(NODE, &current, &["--buildkit=off"])?;
        play("own-builder")?;

        lab.replace_daemon(NODE, &current, &[])?;
        play("switched")
    };
    let result = upgrade();

    // The other cases need a new installation of this build.
    let restored = lab.replace_daemon(NODE, &current, &[]).and_then(|()| n.reinstall());
    result.and(restored)
}

fn session(n: &Node<'_>, name: &str) -> Result<()> {
    let prelude = install_clients(n)?;
    replay(n, &format!("newest/{name}.txt"), &prelude, "180")
}

/// Returns the prelude for the commands of a session.
fn install_clients(n: &Node<'_>) -> Result<String> {
    let programs = installed("newest/bin")?;
    let buildx = installed("buildx/package/usr/libexec/docker/cli-plugins/docker-buildx")?;
    let manager = n.c.lab.places().socket("m1").display().to_string();
    let address = n.c.lab.node(NODE)?.address;
    n.ok(&format!(
        "cp -r {INPUTS}/newest .; mkdir -p .docker/cli-plugins
         ln -s {programs}/docker-compose {buildx} .docker/cli-plugins"
    ))?;

    Ok(format!(
        r#"cd ~/newest; PATH={programs}:$PATH ADDRESS={address}
        ENGINE={TARGET}/peers/docker/package BUILDX={buildx} MANAGER=unix://{manager}
        export NODE_PATH={TARGET}/clients/dockerode/node_modules
        DOCKERODE="node {INPUTS}/dockerode/build.cjs"
        CURL="curl -sS --unix-socket ${{DOCKER_HOST#unix://}}"
        RUN="docker run --rm --pull never --network none""#
    ))
}
