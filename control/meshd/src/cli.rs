//! The command line of `meshd`. The daemon's own flags are in [`crate::options`].

use std::path::PathBuf;

use clap::{Parser, Subcommand, ValueEnum};

use crate::{dns_process::DnsArgs, options::Options};

/// The node daemon of mesh.
#[derive(Debug, Parser)]
#[command(name = "meshd", version, about, max_term_width = 100)]
#[command(args_conflicts_with_subcommands = true)]
#[command(after_help = "The manual: /usr/share/doc/mesh/docs/operation.md")]
pub struct Cli {
    /// What to do instead of running the daemon.
    #[command(subcommand)]
    pub other: Option<Other>,
    /// The configuration file; flags and variables override it. The default, /etc/mesh/meshd.toml,
    /// may be missing.
    #[arg(long, env = "MESH_CONFIG", value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// The daemon's options.
    #[command(flatten)]
    pub options: Options,
}

/// Tools for the configuration, and the helper processes that the daemon starts.
#[derive(Debug, Subcommand)]
pub enum Other {
    /// List the Prometheus metrics.
    Metrics,
    /// Show and check the configuration.
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Drain this node and stop its tasks and its daemon, before the machine shuts down. The unit
    /// mesh-shutdown runs this. Takes the daemon's flags.
    Shutdown {
        /// The configuration file. The default, /etc/mesh/meshd.toml, may be missing.
        #[arg(long, env = "MESH_CONFIG", value_name = "FILE")]
        config: Option<PathBuf>,
        /// The daemon's options.
        #[command(flatten)]
        options: Box<Options>,
    },
    /// The resolver of this node's tasks.
    #[command(hide = true)]
    Dns(DnsArgs),
    /// Encrypts and decrypts the packets of this node's encrypted networks.
    #[command(hide = true)]
    Vtep {
        /// The process's directory.
        #[arg(long)]
        dir: PathBuf,
    },
    /// Holds a socket, its standard input, until it is killed.
    #[command(hide = true)]
    Hold,
}

/// The verbs of `meshd config`.
#[derive(Debug, Subcommand)]
pub enum ConfigCommand {
    /// Show each value in effect and its source; exit with 1 if one is invalid. Takes the daemon's
    /// flags.
    Check {
        /// The configuration file. The default, /etc/mesh/meshd.toml, may be missing.
        #[arg(env = "MESH_CONFIG")]
        file: Option<PathBuf>,
        /// The output format.
        #[arg(long, value_enum, default_value_t = Format::Table)]
        format: Format,
        /// The daemon's options.
        #[command(flatten)]
        options: Box<Options>,
    },
    /// Print a configuration file with every key, its meaning and its default.
    Example,
    /// Translate Docker's daemon.json, and list the keys that have no counterpart.
    Import {
        /// Docker's file.
        #[arg(default_value = "/etc/docker/daemon.json")]
        file: PathBuf,
    },
}

/// How `meshd config check` prints.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum Format {
    Table,
    Json,
}
