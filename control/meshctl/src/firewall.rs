//! `meshctl firewall`: lets this machine's firewall forward what containers send.
//!
//! The rule matches the names of mesh's links, so it covers all present and future networks. It is
//! set through the firewall's own program, which keeps it across reloads and reboots.

use std::{
    fs,
    io::ErrorKind,
    process::{Command as Program, Output},
};

use anyhow::{Context, Result, bail, ensure};
use clap::Subcommand;

use crate::{client::Client, output::print_line};

/// The host sides of all containers' interfaces, as ufw and firewalld write a wildcard.
const LINKS: &str = "mv+";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Subcommand)]
pub(crate) enum Command {
    /// Let ufw and firewalld on this machine pass what containers send, on all their networks
    Allow,
    /// Remove that rule again
    Remove,
}

pub(crate) fn run(client: &Client, command: Command) -> Result<()> {
    client.socket()?;
    ensure!(nix::unistd::geteuid().is_root(), "changing the firewall needs root: use sudo");
    if command == Command::Allow {
        let links = fs::read_to_string("/proc/self/net/dev").context("cannot list the links")?;
        if let Some(link) = foreign_link(&links) {
            bail!(
                "the rule for {LINKS} would open the link {link}, which is not mesh's: rename it"
            );
        }
    }
    let (has_ufw, has_firewalld) = (ufw(command)?, firewalld(command)?);
    if !has_ufw && !has_firewalld {
        bail!(
            "this machine has neither ufw nor firewalld: `meshctl status` shows the rule that \
             another firewall needs. See /usr/share/doc/mesh/docs/networks.md#the-hosts-firewall"
        );
    }
    Ok(())
}

/// Finds a link that [`LINKS`] matches, although its name has no endpoint id.
fn foreign_link(table: &str) -> Option<&str> {
    let is_id = |id: &str| id.len() == 10 && id.chars().all(|it| it.is_ascii_hexdigit());
    let mut names = table.lines().filter_map(|row| Some(row.split_once(':')?.0.trim()));
    names.find(|name| name.strip_prefix("mv").is_some_and(|rest| !is_id(rest)))
}

/// Returns whether ufw is installed. It stores the rule even while it is disabled.
fn ufw(command: Command) -> Result<bool> {
    if call(&["ufw", "version"])?.is_none() {
        return Ok(false);
    }
    let verb: &[&str] = if command == Command::Allow { &["allow"] } else { &["delete", "allow"] };
    change(&[&["ufw", "route"], verb, &["in", "on", LINKS, "comment", "mesh"]].concat())?;
    Ok(true)
}

/// Returns whether firewalld is installed. Its running and its permanent rules are changed one by
/// one, because a reload would discard the operator's unsaved rules.
fn firewalld(command: Command) -> Result<bool> {
    let Some(state) = call(&["firewall-cmd", "--state"])? else { return Ok(false) };
    let programs: &[&[&str]] = match state.status.success() {
        true => &[&["firewall-cmd", "--permanent"], &["firewall-cmd"]],
        false => &[&["firewall-offline-cmd"]],
    };
    let is_wanted = command == Command::Allow;
    let [query, edit] = ["query", if is_wanted { "add" } else { "remove" }]
        .map(|verb| format!("--{verb}-interface={LINKS}"));
    for program in programs {
        let words = |option| [program, &["--zone=trusted", option][..]].concat();
        if call(&words(&query))?.is_some_and(|it| it.status.success()) == is_wanted {
            print_line(format!("{}: nothing to change", program.join(" ")))?;
        } else {
            change(&words(&edit))?;
        }
    }
    Ok(true)
}

/// Runs a program. Returns `None` if it is not installed.
fn call(words: &[&str]) -> Result<Option<Output>> {
    match Program::new(words[0]).args(&words[1..]).output() {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        output => output.map(Some).with_context(|| format!("cannot run {}", words[0])),
    }
}

/// Runs a command that changes the firewall, and prints it with its answer.
fn change(words: &[&str]) -> Result<()> {
    let line = words.join(" ");
    let output = call(words)?.with_context(|| format!("{} is not installed", words[0]))?;
    let answer = [output.stdout, output.stderr].concat();
    let answer = String::from_utf8_lossy(&answer).trim().replace('\n', "; ");
    ensure!(output.status.success(), "`{line}` failed ({}): {answer}", output.status);
    print_line(format!("{line}: {answer}"))
}
