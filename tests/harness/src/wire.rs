//! Checks that encrypted networks leak no plaintext onto a lab's underlay. Cases put [`MARKER`] in
//! all their traffic. A packet capture (the tap) searches every frame between nodes for it, from
//! before the first daemon starts until the lab is down.

use std::{
    net::UdpSocket,
    sync::atomic::{AtomicU64, Ordering},
};

use anyhow::{Context, Result, ensure};
use mesh_lab::{Lab, LabName, Tap};

use crate::cluster::{SOON, any_socket, eventually};

/// The text that tasks and clients send, and that must not be readable on the underlay.
pub const MARKER: &str = "attack-at-dawn";
/// The text that nodes send unencrypted to prove that the packet capture sees their traffic.
const CONTROL: &str = "can-you-read-me";
/// The indices of `MARKER` and `CONTROL` among the strings that the packet capture searches for.
const MARKER_INDEX: usize = 0;
const CONTROL_INDEX: usize = 1;
/// The discard port (RFC 863), on which nothing listens.
const DISCARD: u16 = 9;
/// The packet capture may miss at most one in this many frames. Some loss is tolerated because the
/// capture falls behind on a busy machine.
const SEARCHED_MIN: u64 = 50;

/// A packet capture on a lab's underlay.
#[derive(Debug)]
pub struct Wire {
    tap: Tap,
    /// The number of frames in which a case deliberately sent the marker unencrypted.
    intended: AtomicU64,
}

impl Wire {
    /// Taps the underlay of a lab that is about to come up.
    ///
    /// # Errors
    /// Fails if the lab's router does not exist yet.
    pub fn tap(lab: &LabName) -> Result<Self> {
        let tap = Tap::start(lab, &[MARKER, CONTROL]).context("tap the underlay")?;
        Ok(Self { tap, intended: AtomicU64::new(0) })
    }

    /// Waits until the packet capture has searched every frame sent so far. To know that, it sends
    /// a control packet between two nodes and waits for the capture to find it.
    ///
    /// # Errors
    /// Fails if the tap does not capture a control packet between two nodes of the lab.
    pub fn settle(&self, lab: &Lab) -> Result<()> {
        let nodes = lab.nodes();
        let [from, to, ..] = &nodes[..] else { anyhow::bail!("{nodes:?} are not two nodes") };
        let (before, family) = (self.tap.found(CONTROL_INDEX), lab.topology().underlay);
        eventually("the tap to capture the control packet", SOON, || {
            lab.inside(&from.name, || {
                let socket = UdpSocket::bind(any_socket(family.of(to)))?;
                Ok(socket.send_to(CONTROL.as_bytes(), (family.of(to), DISCARD))?)
            })?;
            ensure!(
                self.tap.found(CONTROL_INDEX) > before,
                "{} frames were captured",
                self.tap.frames()
            );
            Ok(())
        })
    }

    /// Returns how many captured frames so far contained the test traffic's `MARKER` text
    /// unencrypted.
    #[must_use]
    pub fn marked(&self) -> u64 {
        self.tap.found(MARKER_INDEX)
    }

    /// Returns the SPIs of the packets from node `from` to node `to` since the last call.
    ///
    /// # Errors
    /// When there are no such nodes.
    pub fn take_spis(&self, lab: &Lab, from: &str, to: &str) -> Result<Vec<u32>> {
        Ok(self.tap.take_spis(&lab.node(from)?, &lab.node(to)?).into_iter().collect())
    }

    /// Runs `work`, which may deliberately send the text [`MARKER`] over the underlay unencrypted.
    /// Returns how many captured frames contained it. Those frames do not count as leaks.
    ///
    /// # Errors
    /// Fails if `work` or [`Self::settle`] fails.
    pub fn allow_plaintext(&self, lab: &Lab, work: impl FnOnce() -> Result<()>) -> Result<u64> {
        self.settle(lab)?;
        let before = self.marked();
        let result = work();
        let settled = self.settle(lab);
        let seen = self.marked() - before;
        self.intended.fetch_add(seen, Ordering::Relaxed);
        self.tap.forget_descriptions();
        result.and(settled).map(|()| seen)
    }

    /// Stops the capture and prints its counts. Call it once the lab is down.
    pub fn stop(&mut self) {
        self.tap.stop();
        let (frames, lost) = (self.tap.frames(), self.tap.lost());
        let intended = self.intended.load(Ordering::Relaxed);
        println!(
            "    {frames} frames between nodes, {lost} not searched, {intended} meant to be read"
        );
    }

    /// Checks that the packet capture kept up, so that nearly all frames were searched for leaked
    /// plaintext.
    ///
    /// # Errors
    /// Fails if the tap missed too many.
    pub fn searched(&self) -> Result<()> {
        let (frames, lost) = (self.tap.frames(), self.tap.lost());
        ensure!(lost * SEARCHED_MIN <= frames, "{lost} of {frames} frames were not searched");
        Ok(())
    }

    /// Checks that no plaintext leaked onto the underlay. Test traffic contains the text `MARKER`,
    /// which may appear in the capture only as often as cases deliberately sent it unencrypted.
    ///
    /// # Errors
    /// The error describes the frames that leaked it.
    pub fn check_no_leak(&self) -> Result<()> {
        let (marked, intended) = (self.marked(), self.intended.load(Ordering::Relaxed));
        let described = self.tap.described().join("\n      ");
        ensure!(
            marked == intended,
            "{MARKER:?} is on the wire {} times:\n      {described}",
            marked - intended
        );
        Ok(())
    }
}
