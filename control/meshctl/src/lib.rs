//! `meshctl`: the operator's command line. It uses the same API as the stock `docker` CLI, and also
//! runs labs.
//!
//! The exit status is 0 on success, 1 when the daemon refuses a request or cannot be reached, 124
//! when `wait` times out, and 125 for a usage error. `task exec` and `lab exec` exit with the
//! status of their command. An undecided canary gives 2, and an interrupted wait 130.

// All printing must go through the `output` module, which escapes control characters.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod audit;
mod bench;
mod client;
mod cni;
mod complete;
mod dashboard;
mod disk;
mod doctor;
mod encoding;
mod env_file;
mod events;
mod firewall;
mod flags;
mod flows;
#[cfg(feature = "fuzz")]
pub mod fuzz;
mod help;
mod host;
mod image;
mod import;
mod input;
mod inspect;
mod interrupt;
mod json_lines;
#[expect(clippy::print_stdout, clippy::print_stderr, reason = "labs print only their own text")]
mod lab;
mod login;
mod network;
mod node;
mod output;
mod paths;
mod policy;
mod private_file;
mod role;
mod secret;
mod service;
mod since;
mod sockets;
mod stack;
mod status;
mod swarm;
mod swarm_settings;
mod system;
mod task;
mod trace;
mod usage;
mod usage_errors;
mod user;
mod volume;
mod wait;
mod warnings;
mod whoami;

use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::{
    ArgAction, CommandFactory as _, FromArgMatches as _, Parser, Subcommand,
    builder::BoolishValueParser, error::ErrorKind,
};

use client::Client;

use crate::usage::Usage;

/// Docker's exit status for a usage error.
const USAGE: u8 = 125;

/// The exit status that timeout(1) uses.
const TIMED_OUT: u8 = 124;

/// The exit status that a shell reports after SIGINT.
const INTERRUPTED: u8 = 130;

/// The exit status for a canary that is neither good nor bad yet.
const UNDECIDED: u8 = 2;

/// Operate a mesh cluster.
///
/// The daemon's address is taken from --host or --context, MESH_HOST, DOCKER_HOST or
/// DOCKER_CONTEXT, in that order. The default is Docker's current context if it came from `meshctl
/// user`, and otherwise unix:///run/mesh/mesh.sock.
///
/// Exit status: 0 on success; 1 if the daemon refused the request or cannot be reached; 124 if
/// `wait` timed out; 125 for a usage error. `task exec` and `lab exec` exit with the status of
/// their command. Output is coloured only on a terminal, unless NO_COLOR is set.
#[derive(Debug, Parser)]
#[command(name = "meshctl", version, about, max_term_width = 100, disable_help_subcommand = true)]
#[command(args_override_self = true)]
#[command(after_help = "The manual: /usr/share/doc/mesh/README.md")]
struct Cli {
    /// The daemon to connect to: unix://PATH, ssh://USER@HOST, or tcp://HOST:PORT with
    /// DOCKER_CERT_PATH
    #[arg(short = 'H', long, value_name = "URL")]
    host: Option<String>,
    /// The Docker context that holds the daemon's address and your certificate
    #[arg(short, long, value_name = "NAME", conflicts_with = "host")]
    context: Option<String>,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show the versions of meshctl and of the daemon
    Version(system::FormatArgs),
    /// Show information about the daemon and its cluster
    Info(system::FormatArgs),
    /// Create, join, leave and configure a cluster
    #[command(subcommand)]
    Swarm(swarm::Command),
    /// Manage nodes
    #[command(subcommand)]
    Node(node::Command),
    /// Manage the users of the remote API, and their certificates
    #[command(subcommand)]
    User(user::Command),
    /// Manage overlay and bridge networks
    #[command(subcommand)]
    Network(network::Command),
    /// Let other container runtimes on this machine use the networks
    #[command(subcommand)]
    Cni(cni::Command),
    /// Let this machine's firewall pass what containers send
    #[command(subcommand)]
    Firewall(firewall::Command),
    /// Manage the images of this node
    #[command(subcommand)]
    Image(image::Command),
    /// Move a Docker Swarm's services and data into this cluster
    #[command(subcommand)]
    Import(import::Command),
    /// Log in to a registry
    Login(login::LoginArgs),
    /// Log out of a registry
    Logout(login::LogoutArgs),
    /// Show this node's disk usage, and remove unused data
    #[command(subcommand)]
    System(disk::Command),
    /// Run and scale services
    #[command(subcommand)]
    Service(service::Command),
    /// Deploy Compose files
    #[command(subcommand)]
    Stack(stack::Command),
    /// Manage secrets: passwords and keys for containers
    #[command(subcommand)]
    Secret(secret::Command),
    /// Manage configs: configuration files for containers
    #[command(subcommand, mut_subcommand("create", secret::hide_driver))]
    Config(secret::Command),
    /// Manage, move and back up volumes
    #[command(subcommand)]
    Volume(volume::Command),
    /// Stream the cluster's events
    ///
    /// Shows changes to services, nodes and networks. Use `--filter type=task` for changes to
    /// tasks.
    Events(events::EventsArgs),
    /// Show who changed what, and who was refused
    ///
    /// Every node records the writes, execs and refusals of its API. A manager shows the records of
    /// all nodes.
    Audit(audit::AuditArgs),
    /// Show the cluster on one screen: quorum, nodes, services, networks, warnings
    Status(status::StatusArgs),
    Dashboard(dashboard::DashboardArgs),
    Doctor(doctor::DoctorArgs),
    /// Trace a packet and its reply through the cluster, and show where they are lost
    ///
    /// Sends one packet from FROM, and shows how each node's BPF programs handled it. With --watch,
    /// or if FROM is outside the cluster, waits for a packet instead. The exit status is 0 if the
    /// packet was answered, or if it is a datagram that a task accepted.
    Trace(trace::TraceArgs),
    /// Show who talks to whom: connections by source, destination and port
    ///
    /// Every node continuously counts the connections of its tasks. This command adds up the counts
    /// of all nodes.
    Flows(flows::FlowsArgs),
    Forward(sockets::forward::ForwardArgs),
    Capture(sockets::capture::CaptureArgs),
    /// List, check and suggest network policy rules
    #[command(subcommand)]
    Policy(policy::Command),
    #[command(subcommand)]
    Wait(wait::Command),
    /// Run commands in tasks, and show their logs and statistics
    #[command(subcommand)]
    Task(task::Command),
    /// Run test clusters on this machine
    Lab(lab::LabArgs),
    /// Run a test server that answers with its own identity
    Whoami(whoami::WhoamiArgs),
    /// Print a shell completion script for commands, flags and object names
    Completion {
        /// The shell; load the script from its start-up file
        shell: complete::Shell,
    },
    /// Print a manual page: `meshctl man service create | man -l -`
    Man(complete::ManArgs),
}

/// Runs `meshctl`. The argument is the version string that `--version` and `meshctl version` print.
pub fn main(version: &str) -> ExitCode {
    complete::complete_if_requested(Cli::command);
    let argv: Vec<String> = std::env::args().collect();
    let cli = match parse(&argv) {
        Ok(cli) => cli,
        Err(err) if err.kind() == ErrorKind::DisplayVersion => {
            let printed = output::print_line(format!("meshctl {version}"));
            return printed.map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS);
        }
        Err(err) => return usage(&err, &argv),
    };
    let print_error = match cli.command {
        Command::Lab(_) => output::print_error_lines,
        _ => output::print_error,
    };
    match run(cli, &argv, version) {
        Ok(code) => code,
        Err(err) => {
            print_error(&err);
            ExitCode::from(match () {
                () if err.is::<Usage>() => USAGE,
                () if err.is::<wait::TimedOut>() => TIMED_OUT,
                () if err.is::<interrupt::Interrupted>() => INTERRUPTED,
                () if err.is::<service::verdict::Undecided>() => UNDECIDED,
                () => 1,
            })
        }
    }
}

/// Parses a command line without running it. A test uses this to check the commands in the manual.
///
/// # Errors
///
/// Returns the error with which `meshctl` would refuse the command line.
pub fn parse_only(argv: &[String]) -> Result<(), clap::Error> {
    parse(argv).map(drop)
}

/// Parses the command line. As in the Docker CLI, boolean flags accept a value: `--detach=false` is
/// the same as omitting the flag.
fn parse(argv: &[String]) -> Result<Cli, clap::Error> {
    match Cli::try_parse_from(argv) {
        Err(err) if err.kind() == ErrorKind::TooManyValues => {
            // A boolean flag may have been given a value, as in `--detach=false`, so parse again
            // with such values allowed. The first parse does not allow them, because clap would
            // then show them all over `--help`.
            let matches = with_valued_switches(Cli::command()).try_get_matches_from(argv);
            matches.and_then(|matches| Cli::from_arg_matches(&matches)).map_err(|_| err)
        }
        Err(err) if shows_help(&err) => {
            // Only a request for help pays for arranging it.
            let arranged = help::arrange(Cli::command()).try_get_matches_from(argv);
            Err(arranged.err().unwrap_or(err))
        }
        parsed => parsed,
    }
}

fn shows_help(err: &clap::Error) -> bool {
    matches!(
        err.kind(),
        ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand
    )
}

fn with_valued_switches(command: clap::Command) -> clap::Command {
    let command = command.mut_args(|arg| match arg.get_action() {
        ArgAction::SetTrue => arg
            .action(ArgAction::Set)
            .num_args(0..=1)
            .require_equals(true)
            .default_value("false")
            .default_missing_value("true")
            .value_parser(BoolishValueParser::new()),
        _ => arg,
    });
    command.mut_subcommands(with_valued_switches)
}

fn usage(err: &clap::Error, argv: &[String]) -> ExitCode {
    match usage_errors::explain(err, argv) {
        Some(text) => output::note(format!("error: {text}")),
        // Ignore a failure to print, because there is nowhere left to report it.
        None => drop(err.print()),
    }
    if err.use_stderr() { ExitCode::from(USAGE) } else { ExitCode::SUCCESS }
}

/// Whether a noun has verbs that print before they know their result. None of these nouns prints
/// an endless stream, except for logs, which have a writer of their own.
fn may_wait(command: &Command) -> bool {
    matches!(
        command,
        Command::Service(_)
            | Command::Stack(_)
            | Command::Wait(_)
            | Command::Volume(_)
            | Command::Node(_)
            | Command::Swarm(_)
            | Command::Import(_)
            | Command::Image(_)
            | Command::Trace(_)
            | Command::Policy(_)
            | Command::Doctor(_)
    )
}

/// Runs a command. `lab` and `whoami` start before the async runtime is built, because a
/// multi-threaded process cannot change namespaces.
fn run(cli: Cli, argv: &[String], version: &str) -> Result<ExitCode> {
    let command = match cli.command {
        Command::Lab(args) => return lab::run(args),
        Command::Whoami(args) => return whoami::run(args).map(|()| ExitCode::SUCCESS),
        Command::User(user::Command::Offline(command)) => {
            return command.run().map(|()| ExitCode::SUCCESS);
        }
        Command::Completion { shell } => {
            return complete::script(shell).map(|()| ExitCode::SUCCESS);
        }
        Command::Man(args) => {
            return complete::man(&args, help::arrange(Cli::command())).map(|()| ExitCode::SUCCESS);
        }
        other => other,
    };
    if may_wait(&command) {
        output::outlive_reader();
    }

    let client = Client::from(host::Host::choose(cli.host.as_deref(), cli.context.as_deref())?);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start the runtime")?;
    let result = runtime.block_on(async {
        user::renew_if_due(&client).await;
        match command {
            Command::Version(args) => system::version(&client, args, version).await,
            Command::Info(args) => system::info(&client, args).await,
            Command::Swarm(command) => swarm::run(&client, command).await,
            Command::Node(command) => node::run(&client, command).await,
            Command::User(command) => user::run(&client, command).await,
            Command::Network(command) => network::run(&client, command).await,
            Command::Cni(command) => cni::run(&client, command).await,
            Command::Firewall(command) => firewall::run(&client, command),
            Command::Image(command) => image::run(&client, command).await,
            Command::Import(command) => import::run(&client, command).await,
            Command::Login(args) => login::login(&client, args).await,
            Command::Logout(args) => login::logout(&args),
            Command::System(command) => disk::run(&client, command).await,
            Command::Service(command) => service::run(&client, command, argv).await,
            Command::Stack(command) => stack::run(&client, command).await,
            Command::Secret(command) => secret::run(&client, secret::Kind::Secret, command).await,
            Command::Config(command) => secret::run(&client, secret::Kind::Config, command).await,
            Command::Volume(command) => volume::run(&client, command).await,
            Command::Task(command) => return task::run(&client, command).await,
            Command::Trace(args) => return trace::run(&client, args).await,
            Command::Flows(args) => flows::run(&client, args).await,
            Command::Forward(args) => sockets::forward::run(&client, args).await,
            Command::Capture(args) => sockets::capture::run(&client, args).await,
            Command::Policy(command) => return policy::run(&client, command).await,
            Command::Audit(args) => audit::run(&client, args).await,
            Command::Events(args) => events::run(&client, args).await,
            Command::Status(args) => status::run(&client, args).await,
            Command::Dashboard(args) => dashboard::run(&client, args).await,
            Command::Doctor(args) => doctor::run(&client, args).await,
            Command::Wait(command) => wait::run(&client, command).await,
            Command::Lab(_) | Command::Whoami(_) | Command::Completion { .. } | Command::Man(_) => {
                unreachable!("handled above")
            }
        }
        .map(|()| ExitCode::SUCCESS)
    });
    // Do not wait for the runtime's threads: one may still be blocked reading standard input.
    runtime.shutdown_background();
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_sound() {
        Cli::command().debug_assert();
        with_valued_switches(Cli::command()).debug_assert();
    }

    #[test]
    fn only_secrets_are_offered_a_driver() {
        for (noun, offered) in [("secret", true), ("config", false)] {
            let help = Cli::try_parse_from(["meshctl", noun, "create", "--help"]).unwrap_err();
            assert_eq!(help.to_string().contains("--driver"), offered, "{help}");
        }
    }

    #[test]
    fn switches_accept_values_and_flags_may_repeat() {
        let parsed = |line: &str| parse(&line.split(' ').map(str::to_owned).collect::<Vec<_>>());
        let quiet = |line: &str| match parsed(line).unwrap().command {
            Command::Node(node::Command::Ls(args)) => args.quiet,
            _ => panic!("{line}"),
        };
        assert!(quiet("meshctl node ls --quiet=true"));
        assert!(quiet("meshctl node ls -q -q --filter name=x --filter id=y"));
        assert!(!quiet("meshctl node ls --quiet=false"));
        assert!(!quiet("meshctl node ls --quiet --quiet=0"));
        let err = parsed("meshctl node ls --quiet=maybe").unwrap_err();
        assert_eq!(err.kind(), ErrorKind::TooManyValues);
    }
}
