//! Decides whether a path carries TCP in large frames, for `doctor` and `network bench`.
//!
//! TCP passes several segments down as one frame, which the NIC splits and checksums. If the NIC
//! gets that wrong for a tunnel, probes still pass. TCP even limps on, because it retransmits
//! single segments. So the test compares the losses of single segments with those of bursts.

use std::time::Duration;

use mesh_types::measure::{Fault, Load, Measurement, Nic};

/// Single full-size segments, which no NIC has to split.
pub const SINGLE: Load = Load::Exchange { segments: 1, rounds: 16 };
/// Bursts that fit TCP's initial window, so that they leave in large frames from the start.
pub const LARGE: Load = Load::Exchange { segments: 8, rounds: 8 };
/// The time after which either load stops early.
pub const DURATION: Duration = Duration::from_secs(1);

/// The way that packets take between two nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Path {
    /// An encrypted network.
    Encrypted,
    /// A network without encryption.
    Clear,
    /// The hosts' own network, without mesh.
    Host,
}

impl Path {
    /// The path's name in tables and messages.
    pub fn name(self) -> &'static str {
        match self {
            Self::Encrypted => "encrypted",
            Self::Clear => "clear",
            Self::Host => "host",
        }
    }

    /// The offload with which the sender's NIC splits this path's large frames.
    pub(crate) fn segmentation(self) -> &'static str {
        match self {
            Self::Encrypted => "tx-udp-segmentation",
            Self::Clear => "tx-udp_tnl-segmentation",
            Self::Host => "tx-tcp-segmentation",
        }
    }
}

/// One end of a test.
#[derive(Debug, Clone, Copy)]
pub struct End<'a> {
    /// The node's name.
    pub node: &'a str,
    /// The node's uplink.
    pub nic: &'a Nic,
}

impl End<'_> {
    /// The command that changes one of the NIC's offloads, and where to run it.
    pub(crate) fn ethtool(self, change: &str) -> String {
        format!("`ethtool -K {} {change}` on {}", self.nic.name, self.node)
    }
}

/// The results of [`SINGLE`] and [`LARGE`].
pub type Frames = Result<[Measurement; 2], Fault>;

/// What [`Frames`] say about a path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Conclusion {
    /// Large frames pass.
    Passes,
    /// The test shows nothing about frames, for this reason.
    Unknown(String),
    /// The path is broken. The text says how, and what to do.
    Broken(String),
}

/// Whether a load stalled, or had to retransmit at least one in `share` of its segments. A few
/// retransmissions do not count, since TCP also sends them if a busy peer answers late.
fn is_lossy(it: &Measurement, share: u64) -> bool {
    it.count == 0 || it.retransmitted >= 4 && it.retransmitted.saturating_mul(share) >= it.segments
}

/// Evaluates a test in one direction.
pub fn evaluate(path: Path, from: End<'_>, to: End<'_>, frames: &Frames) -> Conclusion {
    let name = path.name();
    let [single, large] = match frames {
        Ok(both) => both,
        Err(Fault::Failed(error)) => {
            return Conclusion::Unknown(format!("the {name} connection failed: {error}"));
        }
        Err(Fault::Silent) => {
            let [one, other] = if from.node < to.node { [from, to] } else { [to, from] };
            return Conclusion::Broken(format!(
                "{name} TCP gets no answer. `meshctl trace` shows where a task's packet ends. If \
                 it leaves and does not arrive, a NIC may write wrong checksums: try {}, or {}",
                one.ethtool("tx off"),
                other.ethtool("tx off")
            ));
        }
    };
    if single.count == 0 {
        return Conclusion::Broken(format!(
            "{name} TCP connects, but segments of {} bytes are lost: check the MTU of the links, \
             tunnels and routers on the way",
            single.mss
        ));
    }
    if !is_lossy(large, 4) {
        return Conclusion::Passes;
    }
    if is_lossy(single, 8) {
        return Conclusion::Unknown(format!("the {name} path loses packets of any size"));
    }
    let offload = path.segmentation();
    let (suspect, fix) = match from.nic.offloads.get(offload) {
        Some(true) => ("sender's NIC splits", from.ethtool(&format!("{offload} off"))),
        _ => ("receiver's NIC merges", to.ethtool("gro off")),
    };
    Conclusion::Broken(format!(
        "{name} TCP passes in single segments, but large frames are lost. Most likely the \
         {suspect} them wrongly: run {fix}. A rate limit that allows no bursts looks the same"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sent(count: u64, segments: u64, retransmitted: u64) -> Measurement {
        Measurement { count, segments, retransmitted, mss: 1398, ..Measurement::default() }
    }

    fn conclude(path: Path, is_offloaded: bool, frames: Frames) -> String {
        let offloads = [(path.segmentation().to_owned(), is_offloaded)].into();
        let nic = Nic { name: "ens192".into(), offloads, ..Nic::default() };
        let [from, to] = ["w2", "w1"].map(|node| End { node, nic: &nic });
        format!("{:?}", evaluate(path, from, to, &frames))
    }

    #[test]
    fn lost_large_frames_name_the_offload_of_their_path() {
        for large in [sent(0, 9, 1), sent(3, 50, 26)] {
            let frames = || Ok([sent(16, 17, 0), large]);
            let clear = conclude(Path::Clear, true, frames());
            assert!(clear.contains("`ethtool -K ens192 tx-udp_tnl-segmentation off` on w2"));
            let encrypted = conclude(Path::Encrypted, true, frames());
            assert!(encrypted.contains("tx-udp-segmentation off` on w2"), "{encrypted}");
            let in_software = conclude(Path::Clear, false, frames());
            assert!(in_software.contains("`ethtool -K ens192 gro off` on w1"), "{in_software}");
        }
    }

    #[test]
    fn no_offload_is_blamed_for_other_losses() {
        let clear = |single, large| conclude(Path::Clear, true, Ok([single, large]));
        // A busy receiver causes one needless retransmission for each message.
        assert_eq!(clear(sent(16, 33, 16), sent(8, 73, 8)), "Passes");
        assert!(clear(sent(10, 16, 5), sent(2, 30, 12)).starts_with("Unknown"));
        assert!(clear(sent(0, 5, 3), sent(0, 9, 3)).contains("segments of 1398 bytes are lost"));
        let refused = conclude(Path::Clear, true, Err(Fault::Failed("refused".into())));
        assert!(refused.starts_with("Unknown"), "{refused}");
    }

    #[test]
    fn silence_names_the_checksum_offload_of_both_nodes() {
        let silent = conclude(Path::Clear, true, Err(Fault::Silent));
        assert!(silent.starts_with("Broken"), "{silent}");
        assert!(silent.contains("tx off` on w1, or `ethtool -K ens192 tx off` on w2"), "{silent}");
    }
}
