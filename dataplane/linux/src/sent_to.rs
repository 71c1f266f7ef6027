//! Reads to which nodes the BPF programs have tunnelled packets.

use std::sync::{Arc, atomic::Ordering};

use mesh_net_types::NodeNumber;

use crate::bpf_sys::SharedArray;

/// The marks that tasks' and clients' packets leave, one for each destination node. Probes leave
/// none. Reading them takes no system call.
#[derive(Debug, Clone)]
pub struct SentTo(pub(crate) Arc<SharedArray>);

impl SentTo {
    /// A node's mark. Several nodes may share one.
    #[must_use]
    pub fn mark(node: NodeNumber) -> u16 {
        mesh_ebpf_abi::sent_to_mark(node.get())
    }

    /// Returns the marks that are set, and clears them.
    #[must_use]
    pub fn take(&self) -> Vec<u16> {
        let mut marks = Vec::new();
        for (word, first) in self.0.slots().iter().zip((0..=u16::MAX).step_by(8)) {
            if word.load(Ordering::Relaxed) == 0 {
                continue;
            }

            let bytes = word.swap(0, Ordering::Relaxed).to_ne_bytes();
            let set = (first..=first + 7).zip(bytes).filter(|(_, byte)| *byte != 0);
            marks.extend(set.map(|(mark, _)| mark));
        }
        marks
    }
}
