//! One copy of the programs, each [kept](super::kept) by an earlier daemon or loaded by this one.

use std::{
    collections::{BTreeMap, BTreeSet},
    os::fd::{AsFd, BorrowedFd},
};

use aya::{Ebpf, maps::Array};
use mesh_ebpf_abi::{map, prog};
use mesh_net_types::with_sources;

use super::{
    GUARDS,
    kept::{self, Kept},
    object::{LoadError, ProgramIds, Variant, load_each, load_guard},
};
use crate::{bpf_sys::RawMap, error::OpenError};

/// The programs that every node needs. The others are loaded when a task, a published port or an
/// interface first needs them, because the verifier takes some 0.3 s for each large one.
const PROGRAMS: [&str; 3] = [prog::FROM_UPLINK, prog::TO_UPLINK, prog::FROM_VXLAN];

pub(super) struct Programs {
    variant: Variant,
    /// Parsing the object and the kernel's types is slow, so it waits until a program is missing.
    ebpf: Option<Ebpf>,
    kept: Option<Kept>,
    /// The programs that were asked for.
    pub(super) ids: ProgramIds,
    /// Why this kernel rejected the `bind` hooks in [`GUARDS`], if it did.
    pub(super) guard_error: Option<String>,
}

impl Programs {
    /// Creates and pins the maps that are missing. Loads no program.
    pub(super) fn open(variant: Variant) -> Result<Self, OpenError> {
        // One sealed program proves that all maps are there.
        let mut kept = variant.find_kept().filter(|kept| kept.id_of(prog::FROM_UPLINK).is_some());
        let mut ebpf = None;
        if kept.is_none() {
            kept = keep_maps(&variant, ebpf.insert(variant.open(None)?));
        }

        Ok(Self { variant, ebpf, kept, ids: ProgramIds::new(), guard_error: None })
    }

    /// Loads [`PROGRAMS`], `more` and the `bind` hooks in [`GUARDS`].
    pub(super) fn load_first(
        &mut self,
        more: impl IntoIterator<Item = &'static str>,
    ) -> Result<(), LoadError> {
        // Load `to_tap` now, although there is no TAP yet. Before the TAP exists, the node
        // announces to its peers that it can encrypt in BPF. So the node must already know that the
        // verifier accepts this program.
        let names = self.variant.cipher.then_some(prog::TO_TAP).into_iter().chain(PROGRAMS);
        if let Some((_, refusal)) = self.load(names.chain(more).collect())?.pop_first() {
            return Err(refusal);
        }

        for (name, _) in GUARDS {
            if self.take_kept(name) {
                continue;
            }
            match load_guard(self.object()?, name) {
                Ok(id) => drop(self.ids.insert(name, id)),
                Err(error) => {
                    self.guard_error = Some(format!("program {name}: {}", with_sources(&error)));
                }
            }
        }
        Ok(())
    }

    /// Loads these tc programs. Returns those that the kernel has rejected.
    pub(super) fn load(
        &mut self,
        mut names: BTreeSet<&'static str>,
    ) -> Result<BTreeMap<&'static str, LoadError>, OpenError> {
        let mut refusals = BTreeMap::new();
        names.retain(|name| !self.take_kept(name));
        if names.is_empty() {
            return Ok(refusals);
        }

        for (name, id) in load_each(self.object()?, &names) {
            match id {
                Ok(id) => drop(self.ids.insert(name, id)),
                Err(refusal) => drop(refusals.insert(name, refusal)),
            }
        }
        Ok(refusals)
    }

    fn take_kept(&mut self, name: &'static str) -> bool {
        let Some(id) = self.kept.as_ref().and_then(|kept| kept.id_of(name)) else { return false };
        self.ids.insert(name, id);
        true
    }

    fn object(&mut self) -> Result<&mut Ebpf, OpenError> {
        if let Some(ebpf) = self.ebpf.take() {
            return Ok(self.ebpf.insert(ebpf));
        }

        // The loader takes the maps by their pins, and makes an empty one for a pin that is gone.
        self.keep();
        let ebpf = self.variant.open(self.kept.as_ref())?;
        let found = keep_maps(&self.variant, &ebpf);
        if found.as_ref().map(Kept::inputs) != self.kept.as_ref().map(Kept::inputs) {
            return Err(OpenError::Load("another process has changed pinned maps".to_owned()));
        }
        Ok(self.ebpf.insert(ebpf))
    }

    /// Pins these programs, and no others. A failure only slows down the next daemon's start.
    pub(super) fn keep(&mut self) {
        let _ = match &mut self.kept {
            Some(kept) => kept.add(&self.ids),
            None => kept::remove_all(&self.variant.pin_dir),
        };
    }

    /// Restores the pins that are gone. No packet depends on them.
    pub(super) fn restore_pins(&self) {
        let _ = self.kept.as_ref().map(Kept::pin);
    }

    pub(super) fn get(&self, name: &str) -> Option<BorrowedFd<'_>> {
        let loaded = self.ebpf.as_ref().and_then(|ebpf| loaded_in(ebpf, name));
        loaded.or_else(|| self.kept.as_ref()?.get(name))
    }

    /// Writes [`map::GROUPS_UNTIL`].
    pub(super) fn set_groups_until(&mut self, deadline_ns: u64) -> Option<()> {
        if let Some(ebpf) = &mut self.ebpf {
            return set_groups_until(ebpf, deadline_ns);
        }

        let until = self.kept.as_ref()?.get(map::GROUPS_UNTIL)?.try_clone_to_owned().ok()?;
        RawMap::new(until, 4, 8).put(&[0; 4], &deadline_ns.to_ne_bytes()).ok()
    }
}

fn keep_maps(variant: &Variant, ebpf: &Ebpf) -> Option<Kept> {
    variant.find_kept()?.with_maps(ebpf, &variant.shared_maps()).ok()
}

pub(super) fn loaded_in<'a>(ebpf: &'a Ebpf, name: &str) -> Option<BorrowedFd<'a>> {
    Some(ebpf.program(name)?.fd().ok()?.as_fd())
}

pub(super) fn set_groups_until(ebpf: &mut Ebpf, deadline_ns: u64) -> Option<()> {
    let mut until = Array::<_, u64>::try_from(ebpf.map_mut(map::GROUPS_UNTIL)?).ok()?;
    until.set(0, &deadline_ns, 0).ok()
}
