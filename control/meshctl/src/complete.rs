//! `meshctl completion` and `meshctl man`: shell completion and manual pages, both generated from
//! the command tree.

use std::{collections::BTreeSet, path::PathBuf, time::Duration};

use anyhow::{Context, Result, bail};
use clap::{Args, ValueEnum};
use clap_complete::{
    CompleteEnv,
    engine::{ArgValueCandidates, CompletionCandidate},
    env::Shells,
};
use serde_json::Value;

use crate::{client::Client, lab, output::verbatim, service, stack, usage::Usage};

/// The environment variable that the shell's script sets when it asks for candidates.
const VARIABLE: &str = "MESHCTL_COMPLETE";
const BIN: &str = "meshctl";
/// How long shell completion waits for the daemon to list names, such as those of services or
/// nodes.
const NAMES_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Shell {
    /// source <(meshctl completion bash)
    Bash,
    /// source <(meshctl completion zsh)
    Zsh,
    /// meshctl completion fish | source
    Fish,
}

impl Shell {
    fn name(self) -> &'static str {
        match self {
            Self::Bash => "bash",
            Self::Zsh => "zsh",
            Self::Fish => "fish",
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct ManArgs {
    /// Write the pages of all commands to this directory, such as `meshctl-service-create.1`
    #[arg(long, value_name = "DIR", conflicts_with = "verb")]
    dir: Option<PathBuf>,
    /// The command whose page to print [default: meshctl]
    verb: Vec<String>,
}

/// If a shell is asking for candidates, prints them and exits. Otherwise does nothing.
pub(crate) fn complete_if_requested(command: impl Fn() -> clap::Command) {
    CompleteEnv::with_factory(|| with_names(command(), "")).var(VARIABLE).bin(BIN).complete();
}

/// `meshctl completion`: prints the script that makes a shell ask `meshctl` for candidates.
pub(crate) fn script(shell: Shell) -> Result<()> {
    let shells = Shells::builtins();
    let name = shell.name();
    let completer = shells.completer(name).with_context(|| format!("no completion for {name}"))?;
    let mut text = Vec::new();
    completer.write_registration(VARIABLE, BIN, BIN, BIN, &mut text)?;
    verbatim(String::from_utf8(text).context("the script is not UTF-8")?)
}

/// `meshctl man`.
pub(crate) fn man(args: &ManArgs, command: clap::Command) -> Result<()> {
    if let Some(dir) = &args.dir {
        let written =
            std::fs::create_dir_all(dir).and_then(|()| clap_mangen::generate_to(command, dir));
        return written.with_context(|| format!("cannot write the pages to {}", dir.display()));
    }
    let mut command = command;
    command.build();
    let mut current = &command;
    for word in &args.verb {
        let Some(found) = current.find_subcommand(word) else {
            bail!(Usage(format!("no manual page for `{}`: unknown command", args.verb.join(" "))))
        };
        current = found;
    }
    let mut page = Vec::new();
    clap_mangen::Man::new(current.clone()).render(&mut page).context("cannot render the page")?;
    verbatim(String::from_utf8(page).context("the page is not UTF-8")?)
}

/// The kinds of object that an argument can name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// A volume of any node.
    ClusterVolume,
    Config,
    Image,
    /// A simulated machine in a `meshctl lab` test cluster.
    Machine,
    Network,
    Node,
    Secret,
    Service,
    Stack,
    Task,
    User,
    Volume,
}

impl Kind {
    /// Returns the kinds of object that an argument can name. `argument` is its clap id, and
    /// `group` is its top-level command, such as `service`.
    fn for_argument(argument: &str, group: &str) -> &'static [Self] {
        // Flags such as `--network-add` and `--network-rm` take the same kind of object as
        // `--network`.
        let change = ["_add", "_rm"].into_iter().find_map(|end| argument.strip_suffix(end));
        match change.unwrap_or(argument) {
            "names" if group == "secret" => &[Self::Secret],
            "names" if group == "config" => &[Self::Config],
            "config" => &[Self::Config],
            "from" | "to" if group == "trace" => &[Self::Service, Self::Task, Self::Node],
            "from" | "to" if group == "policy" => &[Self::Service],
            "from" if group == "volume" => &[Self::Node],
            "image" | "images" => &[Self::Image],
            "network" | "networks" => &[Self::Network],
            "node" if group == "lab" => &[Self::Machine],
            "node" | "nodes" => &[Self::Node],
            "secret" => &[Self::Secret],
            "service" | "services" => &[Self::Service],
            "service_or_task" => &[Self::Service, Self::Task],
            "stack" | "stacks" => &[Self::Stack],
            "task" | "tasks" => &[Self::Task],
            "user" | "users" if matches!(group, "user" | "audit") => &[Self::User],
            "object" if group == "audit" => &[Self::Service, Self::Stack],
            // A worker can list only its own volumes.
            "volume" if group == "volume" => &[Self::Volume, Self::ClusterVolume],
            "volume" | "volumes" => &[Self::Volume],
            _ => &[],
        }
    }

    /// Lists the names of the existing objects of this kind.
    async fn names(self) -> Result<Vec<String>> {
        let (path, list, name) = match self {
            Self::Machine => return lab::machines(),
            Self::Stack => return stack::names(&Client::new(None)?).await,
            Self::Task => return service::ps::running(&Client::new(None)?).await,
            Self::ClusterVolume => ("/mesh/volumes?recorded=true", "/Copies", "/Name"),
            Self::Config => ("/configs", "", "/Spec/Name"),
            Self::Image => ("/images/json", "", "/RepoTags/0"),
            Self::Network => ("/networks", "", "/Name"),
            Self::Node => ("/nodes", "", "/Description/Hostname"),
            Self::Secret => ("/secrets", "", "/Spec/Name"),
            Self::Service => ("/services", "", "/Spec/Name"),
            Self::User => ("/mesh/users", "", "/Name"),
            Self::Volume => ("/volumes", "/Volumes", "/Name"),
        };
        let response: Value = Client::new(None)?.get(path).await?;
        let objects = response.pointer(list).and_then(Value::as_array).into_iter().flatten();
        let names = objects.filter_map(|object| object.pointer(name)?.as_str());
        Ok(names.map(str::to_owned).collect())
    }
}

/// Adds completion of object names to a command tree. The names are fetched only when a shell asks
/// for them.
fn with_names(command: clap::Command, group: &str) -> clap::Command {
    let command = command.mut_args(|arg| match Kind::for_argument(arg.get_id().as_str(), group) {
        [] => arg,
        kinds => arg.add(ArgValueCandidates::new(|| candidates(kinds))),
    });
    command.mut_subcommands(|command| {
        let name = command.get_name().to_owned();
        with_names(command, if group.is_empty() { &name } else { group })
    })
}

/// Returns the object names that can be fetched within [`NAMES_TIMEOUT`].
fn candidates(kinds: &[Kind]) -> Vec<CompletionCandidate> {
    let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else {
        return Vec::new();
    };
    let mut names = Vec::new();
    let fetch = async {
        for kind in kinds {
            names.extend(kind.names().await.unwrap_or_default());
        }
    };
    let _ = runtime.block_on(async { tokio::time::timeout(NAMES_TIMEOUT, fetch).await });

    let mut seen = BTreeSet::new();
    names.retain(|name: &String| seen.insert(name.clone()));
    names.into_iter().map(CompletionCandidate::new).collect()
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    fn completed(line: &[&str]) -> Vec<String> {
        let mut command = with_names(crate::Cli::command(), "");
        let args: Vec<std::ffi::OsString> = line.iter().map(Into::into).collect();
        let cursor = args.len() - 1;
        let found = clap_complete::engine::complete(&mut command, args, cursor, None).unwrap();
        found.iter().map(|candidate| candidate.get_value().to_string_lossy().into_owned()).collect()
    }

    #[test]
    fn verbs_flags_and_values_complete() {
        assert!(completed(&["meshctl", "serv"]).contains(&"service".to_owned()));
        let verbs = completed(&["meshctl", "service", ""]);
        assert!(verbs.contains(&"create".to_owned()) && verbs.contains(&"rollback".to_owned()));
        assert_eq!(completed(&["meshctl", "service", "ls", "--for"]), ["--format"]);
        let values = completed(&["meshctl", "node", "update", "--availability", ""]);
        assert_eq!(values, ["active", "pause", "drain"]);
    }

    #[test]
    fn arguments_that_take_names_are_known() {
        fn check(command: &clap::Command, verb: &str, missing: &mut Vec<String>) {
            for subcommand in command.get_subcommands() {
                check(subcommand, &format!("{verb} {}", subcommand.get_name()), missing);
            }
            let named = |arg: &&clap::Arg| {
                let help = arg.get_help().map(ToString::to_string).unwrap_or_default();
                arg.is_positional() && (help.contains("Name") || help.contains("its name"))
            };
            for arg in command.get_positionals().filter(named) {
                let group = verb.split(' ').nth(1).unwrap_or_default();
                if Kind::for_argument(arg.get_id().as_str(), group).is_empty() {
                    missing.push(format!("{verb} {}", arg.get_id()));
                }
            }
        }
        let mut missing = Vec::new();
        check(&crate::Cli::command(), "meshctl", &mut missing);
        assert!(missing.is_empty(), "`Kind::for_argument` lacks these arguments: {missing:?}");
    }

    #[test]
    fn flags_that_change_a_list_complete_names() {
        for flag in ["network", "secret", "config"] {
            let kinds = Kind::for_argument(flag, "service");
            assert!(!kinds.is_empty(), "{flag}");
            for change in ["add", "rm"] {
                assert_eq!(Kind::for_argument(&format!("{flag}_{change}"), "service"), kinds);
            }
        }
    }

    #[test]
    fn every_verb_has_a_page() {
        let dir = std::env::temp_dir().join(format!("meshctl-man-{}", std::process::id()));
        let args = ManArgs { dir: Some(dir.join("new")), verb: Vec::new() };
        man(&args, crate::Cli::command()).unwrap();
        let page = std::fs::read_to_string(dir.join("new/meshctl-service-create.1")).unwrap();
        assert!(page.contains("replicas"), "{page}");
        std::fs::remove_dir_all(&dir).unwrap();
        let none = ManArgs { dir: None, verb: vec!["bogus".into()] };
        assert!(man(&none, crate::Cli::command()).unwrap_err().is::<Usage>());
    }
}
