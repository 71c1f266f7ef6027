//! Starts, stops and replaces the daemon of a node, and crashes its machine.

use std::{fs, path::Path, process::Command};

use anyhow::{Context, Result, ensure};
use mesh_types::error_chain;

use super::Lab;
use crate::{
    daemon::{self, DaemonSignal},
    host::{self, DirLock},
    links, machine,
    record::Record,
    shape::Place,
    topology::Member,
};

impl Lab {
    /// Starts a node's daemon unless it is running. Boots the machine first if it has crashed.
    ///
    /// # Errors
    /// When there is no such node, or the daemon does not answer in time.
    pub fn start(&self, node: &str) -> Result<()> {
        let node = self.node(node)?;
        let _lock = DirLock::wait(&self.places.run)?;
        if machine::init_pid(&self.places, &node.name).is_none() {
            self.clear_machine(&node)?;
            machine::boot(&self.record.meshctl, &self.name, &self.places, &node.name)?;
            self.connect(&node)?;
            let Record { faults, layout, .. } = self.current_record();
            faults.impair_link(&self.name, &layout, &node.name)?;
            self.start_delay(&faults, &node.name)?;
        }

        match daemon::pid(&self.places, &node.name) {
            Some(_) => daemon::wait_until_up(&self.places, &node.name),
            None => self.start_daemon(&node, &[]),
        }
    }

    pub(super) fn start_daemon(&self, node: &Member, extra: &[&str]) -> Result<()> {
        let state_dir = self.places.state_dir(&node.name);
        fs::create_dir_all(&state_dir)
            .with_context(|| format!("create {}", state_dir.display()))?;
        daemon::spawn(&self.record, &self.name, &self.places, &node.name, extra)?;
        daemon::wait_until_up(&self.places, &node.name)
    }

    /// The command line of a node's daemon, to be executed in its machine.
    ///
    /// # Errors
    /// When there is no such node.
    pub fn daemon_command(&self, node: &str, extra: &[String]) -> Result<Command> {
        let mut meshd = daemon::command(&self.record, &self.places, &self.node(node)?, extra);
        // All nodes share `/run/netns`, so each needs its own name for its IPVS namespace.
        meshd.env("MESH_IPVS_NETNS", self.name.ipvs_netns(node));
        Ok(meshd)
    }

    /// Stops a node's daemon if it is running, and starts it with `extra_args` for this start only.
    ///
    /// # Errors
    /// When there is no such node, its machine is down, or the daemon does not answer in time.
    pub fn restart_daemon_with(&self, node: &str, extra_args: &[&str]) -> Result<()> {
        let node = self.node(node)?;
        let _lock = DirLock::wait(&self.places.run)?;
        self.ensure_up(&node)?;
        daemon::end(&self.places, &node.name, DaemonSignal::Stop)?;
        self.start_daemon(&node, extra_args)
    }

    /// Stops a node's daemon if it is running, and starts another `meshd` in its place. Later
    /// starts use that program too, but `extra_args` apply to this start only.
    ///
    /// # Errors
    /// As [`Self::restart_daemon_with`].
    pub fn replace_daemon(&self, node: &str, meshd: &Path, extra_args: &[&str]) -> Result<()> {
        let node = self.node(node)?;
        let _lock = DirLock::wait(&self.places.run)?;
        self.ensure_up(&node)?;
        daemon::end(&self.places, &node.name, DaemonSignal::Stop)?;
        let mut record = Record::read(&self.places)?;
        record.other_meshds.insert(node.name.clone(), meshd.to_owned());
        record.write(&self.places)?;
        self.start_daemon(&node, extra_args)
    }

    /// Stops or kills a node's daemon. Its tasks keep running.
    ///
    /// # Errors
    /// When there is no such node, or the daemon does not end in time.
    pub fn end_daemon(&self, node: &str, signal: DaemonSignal) -> Result<()> {
        let node = self.node(node)?;
        let _lock = DirLock::wait(&self.places.run)?;
        daemon::end(&self.places, &node.name, signal)
    }

    /// Simulates the crash of a machine. Only its disk, the state directory, survives.
    ///
    /// # Errors
    /// When there is no such node, or one of its resources cannot be removed.
    pub fn crash(&self, node: &str) -> Result<()> {
        let node = self.node(node)?;
        let _lock = DirLock::wait(&self.places.run)?;
        self.clear_machine(&node)
    }

    /// Removes a machine, starting with its link, so that no packet gets out while its processes
    /// die.
    pub(super) fn clear_machine(&self, node: &Member) -> Result<()> {
        if host::netns_path(&self.name.netns(&node.name)).exists() {
            let place = self.place(node);
            let far_end = machine::open_netns(&self.name, &place.far_end())?;
            if let Err(e) = links::remove_port(&far_end, &node.name, place == Place::Flat) {
                // If the node had already crashed, its link is gone, which is no error.
                ensure!(
                    machine::init_pid(&self.places, &node.name).is_none(),
                    "{}",
                    error_chain(&e)
                );
            }
        }
        crate::down::remove_machine(&self.name, &self.places, &node.name)?;
        let socket = self.places.socket(&node.name);
        match fs::remove_file(&socket) {
            Err(e) if e.kind() != std::io::ErrorKind::NotFound => {
                Err(e).with_context(|| format!("remove {}", socket.display()))
            }
            _ => Ok(()),
        }
    }

    pub(super) fn ensure_up(&self, node: &Member) -> Result<()> {
        let Member { name, .. } = node;
        ensure!(
            machine::init_pid(&self.places, name).is_some(),
            "{name} is down; `meshctl lab node {name} start --name {}` brings it back",
            self.name
        );
        Ok(())
    }
}
