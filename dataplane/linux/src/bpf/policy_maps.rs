//! Gives the rule installer of `mesh-dataplane` access to the network policy maps `POLICIES` and
//! `POLICY_RULES`.

use std::{collections::BTreeMap, io, path::Path};

use mesh_dataplane::policy::PolicyMaps;
use mesh_ebpf_abi::policy::{POLICIES, Policy, RULES, RuleKey};
use mesh_net_types::traffic::Identity;

use super::pins::{self, open_map};
use crate::{
    bpf_sys,
    cached_map::{CachedMap, Position},
    codec::{Plain, bytes, parse},
    error::OpenError,
};

/// The pinned maps `POLICIES` and `POLICY_RULES`, with cached copies of their entries.
#[derive(Debug)]
pub(crate) struct PinnedPolicy {
    policies: CachedMap,
    rules: CachedMap,
    capacity: usize,
    /// Where the next call of `find_damage` resumes comparing the kernel's rules with their cached
    /// copy.
    position: Position,
}

impl PinnedPolicy {
    pub(super) fn open(pin_dir: &Path) -> Result<Self, OpenError> {
        let (policies, _) = open_map(&pins::path(pin_dir, POLICIES), (8, size_of::<Policy>()))?;
        let (rules, capacity) = open_map(&pins::path(pin_dir, RULES), (size_of::<RuleKey>(), 8))?;
        Ok(Self {
            policies: CachedMap::new(policies),
            rules: CachedMap::new(rules),
            capacity: capacity as usize,
            position: Position::default(),
        })
    }

    /// Checks whether the policy rules in the kernel still match the daemon's cached copy. Each
    /// call compares the next thousand or so entries. On a mismatch it drops the copy and returns
    /// true.
    ///
    /// The map `POLICIES` is not compared. Its cached copy is always dropped, so that the next
    /// reconciliation reads it from the kernel.
    pub(crate) fn find_damage(&mut self) -> bool {
        self.policies.forget();
        // Call `compare` twice, so that a small map is checked completely. One call walks the
        // kernel's entries, and the next walks the cached entries.
        for _ in 0..2 {
            // Treat a read error as a difference. The next reconciliation then reads the map again,
            // and reports the error.
            let Ok((true, next)) = self.rules.compare(&std::mem::take(&mut self.position)) else {
                self.rules.forget();
                return true;
            };
            let Some(next) = next else { break };
            self.position = next;
        }
        false
    }
}

impl PolicyMaps for PinnedPolicy {
    fn capacity(&self) -> usize {
        self.capacity
    }

    fn policies(&self) -> io::Result<BTreeMap<Identity, Policy>> {
        let mut all = BTreeMap::new();
        self.policies.each(|key, value| {
            all.extend(parse(key).map(Identity::from_bits).zip(parse::<Policy>(value)));
        })?;
        Ok(all)
    }

    fn set_policy(&mut self, workload: Identity, policy: Option<Policy>) -> io::Result<()> {
        set(&self.policies, &workload.bits(), policy)
    }

    fn each_rule(&self, mut visit: impl FnMut(RuleKey, u64)) -> io::Result<()> {
        self.rules.each(|key, value| {
            if let Some((key, value)) = parse(key).zip(parse(value)) {
                visit(key, value);
            }
        })
    }

    fn set_rule(&mut self, key: &RuleKey, value: Option<u64>) -> io::Result<()> {
        set(&self.rules, key, value)
    }

    fn wait_for_programs(&mut self) {
        bpf_sys::wait_for_running_programs();
    }
}

fn set(map: &CachedMap, key: &impl Plain, value: Option<impl Plain>) -> io::Result<()> {
    match value {
        Some(value) => map.put(&bytes(key), &bytes(&value)),
        None => map.delete(&bytes(key)),
    }
}
