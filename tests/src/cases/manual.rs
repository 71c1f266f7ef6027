//! Runs the commands in the manual exactly as they are written. `tests/manual.txt` lists what they
//! need and what they must print. `MESH_TESTS_PAGE=ports` runs only the pages with that word in
//! their path.

use std::{collections::BTreeSet, env, fs, path::PathBuf, time::Instant};

use anyhow::{Context, Result, ensure};

use super::group;
use crate::{
    cluster::{Cluster, CommandResult, SOON, eventually, run},
    manual::{
        self, Page,
        script::{Cue, Script},
        shell::{self, Parsed},
    },
};

group!("manual": the_commands_of_the_pages_work);

/// The tutorial forms a cluster itself, so it needs a lab of its own.
pub mod tutorial {
    use super::{group, the_tutorial_works};

    group!("manual": the_tutorial_works);
}

const TUTORIAL: &str = "docs/tutorial.md";

/// The programs that this test runs when a page of the manual calls them. A lab's machines share
/// the host's files and kernel, so a command that calls any other program (`apt`, `systemctl`,
/// `install`, `sysctl`) is parsed but not run.
const HARMLESS: &str = "meshctl docker meshd curl dig ping skopeo jq openssl printf echo cat grep \
    gzip head tail sort uniq wc sleep source";

/// Arguments whose effect reaches beyond the lab: they install files, or select another daemon or
/// lab.
const OUTSIDE_LAB: &[&str] = &["cni install", "cni check", "lab up", "lab down", "lab env", "-H"];

/// Arguments of commands that could break the test cluster, which later pages of the manual still
/// need. Such a command is run only if its page is listed in `tests/manual.txt`.
const DISRUPTIVE: &[&str] = &[
    "swarm",
    "node rm",
    "node demote",
    "node update",
    "lab node",
    "lab link",
    "lab partition",
    "lab rm-node",
];

/// Three timeouts, in seconds. `FOLLOW_TIMEOUT` ends a command that follows a stream.
/// `UNSCRIPTED_TIMEOUT` applies on pages that `tests/manual.txt` does not list. `COMMAND_TIMEOUT`
/// applies to all other commands.
const FOLLOW_TIMEOUT: u32 = 1;
const UNSCRIPTED_TIMEOUT: u32 = 10;
const COMMAND_TIMEOUT: u32 = 90;

/// The exit status of timeout(1) when the time runs out.
const INTERRUPTED: i32 = 124;

const CONVERGED: &str = "meshctl service ls -q | xargs -r meshctl wait service --timeout 1m";

fn the_commands_of_the_pages_work(c: &Cluster) -> Result<()> {
    let script = Script::read()?;
    let reader = Reader::set_up(c, &script)?;

    let wanted = env::var("MESH_TESTS_PAGE").unwrap_or_default();
    let place = |page: &Page| script.pages.iter().position(|known| known.path == page.path);
    let mut pages = manual::pages()?;
    pages.retain(|page| page.path.contains(&wanted) && !page.commands.is_empty());
    ensure!(!pages.is_empty(), "no page with commands has {wanted:?} in its path");
    pages.retain(|page| page.path != TUTORIAL);
    pages.sort_by_key(place);
    let mut failures = Vec::new();
    for page in &pages {
        let begin = Instant::now();
        match reader.follow(page, place(page).map(|place| &script.pages[place].cues[..])) {
            Ok(succeeded) => {
                let (all, took) = (page.commands.len(), begin.elapsed().as_secs_f64());
                println!("    {}: {succeeded} of {all} commands ran ({took:.1} s)", page.path);
            }
            Err(e) => failures.push(format!("{e:#}")),
        }
        let cleaned = script.cleanup.iter().try_for_each(|command| reader.prepare(command));
        if let Err(e) = cleaned.and_then(|()| c.empty()) {
            failures.push(format!("after {}: {e:#}", page.path));
            break;
        }
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

fn the_tutorial_works(c: &Cluster) -> Result<()> {
    let (script, page) = (Script::read()?, Page::read(TUTORIAL)?);
    let section = script.pages.iter().find(|section| section.path == TUTORIAL);
    let cues = &section.context("tests/manual.txt lacks the tutorial")?.cues;
    let succeeded = Reader::set_up(c, &script)?.follow(&page, Some(cues))?;
    // Only the installation is left out, which the tests of the packages cover.
    let expected = page.commands.iter().filter(|line| !line.text.starts_with("apt ")).count();
    ensure!(succeeded == expected, "only {succeeded} of {expected} commands may run in a lab");
    Ok(())
}

/// Simulates a reader who types the commands that the manual shows.
struct Reader<'a> {
    c: &'a Cluster,
    script: &'a Script,
    dir: PathBuf,
}

impl<'a> Reader<'a> {
    /// Creates the working directory, and runs the script's set-up commands in it.
    fn set_up(c: &'a Cluster, script: &'a Script) -> Result<Self> {
        let reader = Self { c, script, dir: c.lab.places().state.join("manual") };
        fs::create_dir_all(&reader.dir)?;
        script.setup.iter().try_for_each(|command| reader.prepare(command))?;
        Ok(reader)
    }

    /// Runs the commands of a manual page from top to bottom, and returns how many succeeded.
    /// `cues` holds the page's instructions from `tests/manual.txt`, if the page is listed there.
    fn follow(&self, page: &Page, cues: Option<&[Cue]>) -> Result<usize> {
        let (mut succeeded, mut named, plain) = (0, BTreeSet::new(), Cue::default());
        for line in &page.commands {
            let location = || format!("{}:{}: {}", page.path, line.number, line.text);
            let cue = cues.unwrap_or_default().iter().find(|cue| line.text.contains(&cue.at));
            let fill = |text: String, (word, value): &(String, String)| text.replace(word, value);
            let text = cue.unwrap_or(&plain).with.iter().fold(line.text.clone(), fill);
            let parsed = shell::parse(&text).with_context(location)?;
            if !may_run(&parsed, cues.is_some()) || cue.is_some_and(|cue| cue.skip.is_some()) {
                let idle = |cue: &Cue| cue.skip.is_none();
                ensure!(!cue.is_some_and(idle), "{}\n  has a script, but may not run", location());
                continue;
            }
            self.provide(&parsed, &mut named).with_context(location)?;
            if cues.is_some() {
                self.perform(&text, cue.unwrap_or(&plain)).with_context(location)?;
                succeeded += 1;
                continue;
            }
            // `tests/manual.txt` has no setup for this page, so its examples may assume objects or
            // failures that this cluster does not have. The command may therefore be refused (exit
            // status 1) or time out. A usage error or a crash still fails the test.
            let CommandResult { status, stdout, .. } =
                self.shell(Some("m1"), &text, UNSCRIPTED_TIMEOUT)?;
            ensure!(
                [0, 1, INTERRUPTED].contains(&status),
                "{}\n  exit {status}: {stdout}",
                location()
            );
            match status {
                0 => succeeded += 1,
                _ => println!("    needs a script: {}\n      {}", location(), stdout.trim()),
            }
        }
        Ok(succeeded)
    }

    /// Creates the objects that the manual's examples assume, such as the service `web`, when a
    /// page first mentions them. Skips an object that the command creates itself.
    fn provide(&self, parsed: &Parsed, named: &mut BTreeSet<String>) -> Result<()> {
        for words in &parsed.calls {
            let line = words.join(" ") + " ";
            for (name, create) in &self.script.objects {
                // Check whether the command mentions the object. For example, `web`, `web.1`,
                // `web:80`, `web=5` and `tasks.web` all mention the service `web`. `lab exec web`
                // does not, because it names a lab machine.
                let names = |word: &String| {
                    let host = word.trim_start_matches("http://").trim_start_matches("tasks.");
                    host.split(['.', ':', '=', '/']).next() == Some(name)
                };
                let machine = line.contains(&format!(" lab exec {name} "));
                let names = words.iter().any(names) && !machine;
                let creates = line.contains(&format!(" --name {name} "))
                    || line.contains(" network create ")
                    || line.contains(" secret create ");
                if names && named.insert(name.clone()) && !creates {
                    self.prepare(create)?;
                }
            }
        }
        Ok(())
    }

    fn perform(&self, text: &str, cue: &Cue) -> Result<()> {
        cue.before.iter().try_for_each(|command| self.prepare(command))?;
        let (seconds, expected) = if cue.follows {
            (FOLLOW_TIMEOUT, INTERRUPTED)
        } else {
            (COMMAND_TIMEOUT, cue.fails.into())
        };
        let attempt = || {
            let node = cue.on.as_deref().unwrap_or("m1");
            let CommandResult { status, stdout, .. } = self.shell(Some(node), text, seconds)?;
            ensure!(status == expected, "exit {status}: {stdout}");
            for wanted in &cue.prints {
                ensure!(stdout.contains(wanted), "{wanted:?} is not in {stdout}");
            }
            Ok(())
        };
        match cue.follows {
            // A command that follows a stream is interrupted after a second. On a busy machine it
            // may not have printed anything by then, so retry.
            true => eventually("its output", SOON, attempt)?,
            false => attempt()?,
        }
        for command in &cue.after {
            eventually("its effect", SOON, || self.prepare(command))?;
        }
        // Every service that a page creates or changes must converge. A service with a canary does
        // so only after its promotion.
        let changes = [
            "service create",
            "service update",
            "service scale",
            "service promote",
            "stack deploy",
        ];
        match changes.iter().any(|verb| text.contains(verb)) && !text.contains("--canary ") {
            true => self.prepare(CONVERGED),
            false => Ok(()),
        }
    }

    /// Runs a helper command, such as one from `tests/manual.txt`, which must succeed.
    fn prepare(&self, command: &str) -> Result<()> {
        let CommandResult { status, stdout, .. } = self.shell(None, command, COMMAND_TIMEOUT)?;
        ensure!(status == 0, "{command}: exit {status}: {stdout}");
        Ok(())
    }

    /// Runs a shell command on `node`. With `None` it runs on the host, and uses the API of `m1`.
    fn shell(&self, node: Option<&str>, text: &str, seconds: u32) -> Result<CommandResult> {
        // `-it` needs a terminal, which script(1) provides. The input `exit` ends the container's
        // shell.
        let (text, typed) = match text.contains(" -it ") {
            true => ("script -qec \"$COMMAND\" /dev/null <<< exit", text),
            false => (text, ""),
        };
        let dir = self.dir.display();
        let script =
            format!("exec 2>&1; cd {dir} && . $REPOSITORY/tests/manual.sh || exit\n{text}");
        let words = ["timeout", &seconds.to_string(), "bash", "-c", &script];
        // `meshctl lab` commands must run outside the lab.
        let mut command = match node.filter(|_| !text.contains("meshctl lab ")) {
            Some(node) => self.c.lab.exec(node, &words),
            None => {
                let mut command = self.c.host_command(words[0].into(), "m1");
                command.args(&words[1..]);
                command
            }
        };
        let programs = self.c.lab.meshctl().parent().context("meshctl is in no directory")?;
        command
            .env("PATH", format!("{}:{}", programs.display(), env::var("PATH")?))
            .env("MESH_LAB", self.c.lab.name().as_str())
            .env("DOCKER_CONFIG", self.dir.join("docker"))
            .env("REPOSITORY", manual::root())
            .env("COMMAND", typed);
        run(command, b"")
    }
}

fn may_run(parsed: &Parsed, scripted: bool) -> bool {
    let harmless = |words: &Vec<String>| {
        let line = words.join(" ") + " ";
        let has = |part: &&str| line.contains(&format!(" {part} "));
        let daemon = words[0] == "meshd" && !has(&"config") && !has(&"metrics");
        let unfilled = |word: &String| word.contains('…') && !word.contains("$…");
        HARMLESS.split(' ').any(|program| program == words[0])
            && !(daemon || OUTSIDE_LAB.iter().any(has) || words.iter().any(unfilled))
            && (scripted || !DISRUPTIVE.iter().any(has))
            && (scripted || !words.iter().any(|word| shell::is_placeholder(word)))
    };
    let outside = |file: &String| file.starts_with(['/', '~']) && file != "/dev/null";
    parsed.calls.iter().all(harmless) && !parsed.files.iter().any(outside)
}
