//! `meshd`: the daemon, and its helper processes: the resolver, the packet process, and a shim for
//! each task.

use std::{ffi::OsString, fs, path::Path, process::ExitCode, sync::Arc};

use anyhow::{Context, Result};
use clap::{ArgMatches, CommandFactory as _, FromArgMatches as _};
use mesh_server::{Limits, metrics};
use mesh_types::error_chain;
use meshd::{
    cli::{Cli, ConfigCommand, Format, Other},
    config,
    log::{self, LogFormat},
    memory,
    node::{Node, RemoteApi, TaskApi},
    options::Options,
    service, shutdown,
};
use tokio::signal::unix::{SignalKind, signal};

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
            .and_then(|effective| daemon(effective.options)),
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

fn daemon(options: Options) -> Result<()> {
    log::start(&options.log, options.log_format);
    anyhow::ensure!(
        nix::unistd::geteuid().is_root(),
        "meshd creates namespaces, links and BPF programs: run it as root"
    );
    // A core dump would contain the tasks' secrets and the cluster's keys.
    nix::sys::prctl::set_dumpable(false).context("disabling core dumps")?;
    // Fix the umask, so that the modes of containers' files do not depend on how meshd was started.
    nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(0o022));
    service::raise_descriptor_limit();
    memory::configure_allocator();
    tokio::runtime::Builder::new_multi_thread()
        // One worker thread would be enough, and would use a fifth less CPU when idle. The second
        // keeps probes and raft on time if the first stalls briefly.
        .worker_threads(2)
        .thread_keep_alive(memory::THREAD_KEEP_ALIVE)
        .enable_all()
        .build()
        .context("starting the runtime")?
        .block_on(serve(options))
}

async fn serve(options: Options) -> Result<()> {
    let group = service::socket_group(options.socket_group.as_deref())?;
    let listener = service::listen(&options.socket, group)?;
    let socket = options.socket.clone();
    let task_api = TaskApi::bind(&socket)?;
    let metrics = match options.metrics_addr {
        Some(address) => Some(metrics::listen(address).await?),
        None => None,
    };
    let remote = match options.api_addr {
        Some(address) => Some(RemoteApi::bind(address).await?),
        None => None,
    };
    let node = Node::start(options, VERSION).await?;
    let remote = remote.map(|listener| tokio::spawn(listener.serve(Arc::clone(&node))));
    if let Some(listener) = metrics {
        tokio::spawn(metrics::serve(listener, Arc::clone(&node) as _));
    }
    let (mut term, mut int) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let mut power = signal(SignalKind::from_raw(shutdown::SIGNAL as i32))?;
    tracing::info!(socket = %socket.display(), version = VERSION, "serving");
    tokio::spawn(log::report_suppressed());
    service::notify("READY=1");
    let (mut must_restart, mut drained) = (false, false);
    let shut_down = async {
        power.recv().await;
        node.shut_down().await;
    };
    tokio::select! {
        served = mesh_server::serve(listener, Limits::default(), Arc::clone(&node) as _) => {
            served.context("serving the API")?;
        }
        () = task_api.serve(Arc::clone(&node)) => {}
        reason = node.must_restart() => {
            tracing::error!(reason, "restarting the daemon to apply a change");
            must_restart = true;
        }
        () = shut_down => drained = true,
        _ = term.recv() => {}
        _ = int.recv() => {}
    }
    service::notify("STOPPING=1");
    if let Some(listener) = remote {
        listener.abort();
    }
    if drained {
        tracing::info!("stopping; the node is ready for the machine's shutdown");
    } else {
        // Only the daemon stops. Tasks and the resolver keep running, and the kernel keeps
        // forwarding packets.
        tracing::info!("stopping; tasks and traffic continue");
    }
    node.stop().await;
    let _ = fs::remove_file(&socket);
    if must_restart {
        service::restart();
    }
    Ok(())
}
