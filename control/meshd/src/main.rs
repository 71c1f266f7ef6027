//! `meshd`: the daemon, and its helper processes: the resolver, the packet process, and a shim for
//! each task.

use std::{ffi::OsString, path::Path, process::ExitCode};

use anyhow::{Context, Result};
use clap::{ArgMatches, CommandFactory as _, FromArgMatches as _};
use mesh_types::error_chain;
use meshd::{
    cli::{Cli, ConfigCommand, Format, Other},
    config, daemon,
    log::{self, LogFormat},
    service, shutdown,
};

/// The version, which `cargo xtask package` sets through `MESH_BUILD_VERSION`. Only this binary
/// crate reads the variable, so changing it does not recompile any library.
const VERSION: &str = match option_env!("MESH_BUILD_VERSION") {
    Some(version) => version,
    None => env!("CARGO_PKG_VERSION"),
};

fn main() -> ExitCode {
    let arguments: Vec<OsString> = std::env::args_os().skip(1).collect();
    let result = match arguments.as_slice() {
        // The shim supervises one task: its namespaces, output and exit status. It skips the option
        // parser, which would slow down every task's start. It also forks, so no thread may have
        // been spawned yet.
        [subcommand, dir] if subcommand == "task-shim" => {
            mesh_executor::shim::main(Path::new(dir)).map_err(Into::into)
        }
        _ => run(),
    };
    log::flush();

    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            for line in error_chain(&error).lines() {
                eprintln!("meshd: {line}");
            }
            ExitCode::FAILURE
        }
    }
}

/// Parses the command line and runs it.
fn run() -> Result<()> {
    let matches = Cli::command().version(VERSION).get_matches();
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    match cli.other {
        Some(Other::Dns(args)) => {
            log::start("info", LogFormat::Text);
            args.run().map_err(Into::into)
        }
        Some(Other::Vtep { dir }) => {
            log::start("info", LogFormat::Text);
            mesh_vtep::process::run(&dir).map_err(Into::into)
        }
        Some(Other::Hold) => loop {
            std::thread::park();
        },
        Some(Other::Metrics) => {
            print!("{}", mesh_metrics::table());
            Ok(())
        }
        Some(Other::Config(command)) => configuration(&matches, command),
        Some(Other::Shutdown { config, options }) => {
            log::start("info", LogFormat::Text);
            let flags = matches.subcommand_matches("shutdown").context("no subcommand")?;
            match config::effective(flags, config.as_deref()) {
                Ok(effective) => shutdown::run(&effective.options),
                // The configuration file may have become invalid since the daemon started. Go on
                // without it, or the machine's shutdown would kill the tasks without their grace
                // periods.
                Err(error) => {
                    tracing::warn!(%error, "continuing without the configuration file");
                    shutdown::run(&options)
                }
            }
        }
        None => config::effective(&matches, cli.config.as_deref())
            .map_err(Into::into)
            .and_then(|effective| daemon::run(effective.options, VERSION)),
    }
}

fn configuration(matches: &ArgMatches, command: ConfigCommand) -> Result<()> {
    match command {
        ConfigCommand::Example => print!("{}", config::example()),
        ConfigCommand::Import { file } => {
            let config::Imported { text, left_out } = config::import(&file)?;
            print!("{text}");
            left_out.iter().for_each(|why| eprintln!("left out: {why}"));
        }
        ConfigCommand::Check { file, format, options: _ } => {
            let args = ["config", "check"].iter().try_fold(matches, |matches, name| {
                matches.subcommand_matches(name).context("no subcommand")
            })?;
            let effective = config::effective(args, file.as_deref())?;
            service::socket_group(effective.options.socket_group.as_deref())?;
            match format {
                Format::Table => print!("{}", config::table(&effective.settings)),
                Format::Json => println!("{}", serde_json::to_string_pretty(&effective.settings)?),
            }
        }
    }
    Ok(())
}
