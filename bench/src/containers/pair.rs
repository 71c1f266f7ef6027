//! Two network namespaces that are joined by a veth pair.

use anyhow::Result;

use crate::shell::{Netns, sh};

/// The addresses of the two ends of the veth pair.
pub(super) const ADDRESSES: [&str; 2] = ["10.99.0.1", "10.99.0.2"];

/// Two connected network namespaces. Dropping this kills their processes and removes them.
pub(super) struct Pair {
    pub(super) names: [String; 2],
}

impl Pair {
    /// Creates the namespaces `{name}1` and `{name}2`, replacing any that an earlier run left
    /// behind.
    pub(super) fn new(name: &str) -> Result<Self> {
        let pair = Self { names: [1, 2].map(|end| format!("{name}{end}")) };
        pair.clear();
        for netns in &pair.names {
            sh(&format!("ip netns add {netns}"))?;
        }
        let [first, second] = &pair.names;
        sh(&format!("ip -n {first} link add up0 type veth peer name up0 netns {second}"))?;
        for (netns, address) in pair.names.iter().zip(ADDRESSES) {
            for line in [
                "link set lo up",
                &format!("addr add {address}/24 dev up0"),
                "link set up0 up",
                "route add default via 10.99.0.254",
            ] {
                sh(&format!("ip -n {netns} {line}"))?;
            }
        }
        Ok(pair)
    }

    pub(super) fn netns(&self, end: usize) -> Netns {
        Netns::named(&self.names[end])
    }

    /// Kills the processes in the namespaces, and removes the namespaces.
    pub(super) fn clear(&self) {
        for netns in &self.names {
            for pid in sh(&format!("ip netns pids {netns}")).unwrap_or_default().lines() {
                let _ = sh(&format!("kill -9 {pid}"));
            }
            let _ = sh(&format!("ip netns del {netns}"));
        }
    }
}

impl Drop for Pair {
    fn drop(&mut self) {
        self.clear();
    }
}
