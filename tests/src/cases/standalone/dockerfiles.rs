//! Builds each Dockerfile of `dockerfiles.txt` twice, on mesh and on Docker Engine, and compares.
//!
//! Empty lines separate them. `@`, the argument `V` and the file `changed` are 1 in the first build
//! and 2 in the second. Comments may give more `flags`, and a script to run `before` each build.

use std::fs;

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::{Node, cases};
use crate::cases::docker_coexistence::Engine;

cases!("dockerfiles": builds_match_docker, the_steps_before_a_change_are_cached);

const DOCKERFILES: &str = include_str!("dockerfiles.txt");
const SETTINGS: &str =
    "Cmd Entrypoint Env ExposedPorts Healthcheck Labels StopSignal User Volumes WorkingDir";
/// Prints the name, mode, owner and content of everything in `/out`.
const LIST_FILES: &str = r#"for file in $(busybox find /out 2>/dev/null | busybox sort); do
    busybox stat -c "%N %A %u:%g" $file; test ! -f $file || cat $file; done"#;

fn builds_match_docker(n: &Node<'_>) -> Result<()> {
    let engine = Engine::start(n.c, "m1")?;
    engine.load("busybox")?;

    let mut differences = Vec::new();
    for template in DOCKERFILES.split("\n\n") {
        for round in ["1", "2"] {
            let build = Build { n, dockerfile: template.replace('@', round), round };
            let expected = build.on_docker(&engine);
            let found = build.on_mesh();

            if !matches!((&expected, &found), (Ok(expected), Ok(found)) if expected == found) {
                let title = template.lines().next().unwrap_or_default();
                println!("{title}, build {round}\n  Docker: {expected:?}\n  mesh:   {found:?}");
                differences.push(title);
            }
        }
    }

    ensure!(differences.is_empty(), "the images differ: {differences:#?}");
    Ok(())
}

fn the_steps_before_a_change_are_cached(n: &Node<'_>) -> Result<()> {
    let dockerfile = "# flags: --label ignored=yes\nFROM busybox\nARG A=1\nCOPY --chown=1 same /\n\
                      RUN cat /proc/sys/kernel/random/uuid >/out\nARG V\nCOPY changed /";

    let first = Build { n, dockerfile: dockerfile.to_owned(), round: "1" }.on_mesh()?;
    let second = Build { n, dockerfile: dockerfile.to_owned(), round: "2" }.on_mesh()?;
    ensure!(first == second, "the step ran again: {first} and {second}");
    Ok(())
}

struct Build<'a> {
    n: &'a Node<'a>,
    dockerfile: String,
    round: &'a str,
}

impl Build<'_> {
    fn on_mesh(&self) -> Result<String> {
        self.run("$DOCKER_HOST", &self.classic_command())
    }

    fn on_docker(&self, engine: &Engine) -> Result<String> {
        // The CLI reaches BuildKit only through a plugin, so the route is called directly.
        const BUILDKIT: &str = "tar c . | curl -sS --unix-socket ${DOCKER_HOST#unix://} \
            -H Content-Type:application/x-tar --data-binary @- \
            'http://engine/build?version=2&t=compared&networkmode=none' | grep moby.image.id";

        if self.comment("needs") == "BuildKit" {
            return self.run(&engine.url(), BUILDKIT);
        }
        self.run(&engine.url(), &self.classic_command())
    }

    fn comment(&self, name: &str) -> &str {
        let prefix = format!("# {name}: ");
        self.dockerfile.lines().find_map(|line| line.strip_prefix(&prefix)).unwrap_or_default()
    }

    fn classic_command(&self) -> String {
        let flags = self.comment("flags");
        format!("docker build -q -t compared --network none --build-arg V={} {flags} .", self.round)
    }

    /// Builds in a fresh context, and describes the image.
    fn run(&self, host: &str, command: &str) -> Result<String> {
        let shell = |script: &str| {
            self.n.ok(&format!("export DOCKER_BUILDKIT=0 DOCKER_HOST={host}; cd context\n{script}"))
        };

        self.n.ok("rm -rf context; mkdir context")?;
        fs::write(self.n.scratch().join("context/Dockerfile"), &self.dockerfile)?;
        shell(&format!("echo same >same; echo {} >changed; touch -d @1 *", self.round))?;
        shell(&format!("{}\n{command}", self.comment("before")))?;

        let config = shell("docker image inspect --format '{{json .Config}}' compared")?;
        let run = "docker run --rm --network none --user 0 --entrypoint sh compared";
        let files = shell(&format!("{run} -c '{LIST_FILES}'"))?;
        Ok(format!("{} {files}", settings(&serde_json::from_str(&config)?)))
    }
}

/// Leaves out what is empty or a default, since each builder spells that in its own way.
fn settings(config: &Value) -> Value {
    let unset = [Value::Null, json!(""), json!("/"), json!([]), json!({})];

    let all = SETTINGS.split(' ').map(|name| (name, config[name].clone()));
    all.filter(|(_, value)| !unset.contains(value)).collect()
}
