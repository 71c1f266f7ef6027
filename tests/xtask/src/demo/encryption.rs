//! Shows that traffic between tasks cannot be read on the underlay.

use std::{
    fs,
    path::Path,
    process::{Child, Command, Stdio},
};

use anyhow::{Context as _, Result, ensure};

use super::{Demo, LAB, TIMEOUT};
use crate::shell::{eventually, output};

/// A string that a task sends, and that must not appear on the wire.
const MARKER: &str = "attack-at-dawn";
const REQUESTS: usize = 20;
/// ESP in UDP (RFC 3948).
const ESP_PORT: u16 = 4500;

impl Demo {
    /// Sends requests that contain `MARKER`, while capturing packets on the sender's node. The
    /// capture must contain ESP packets, but not that text.
    pub(super) fn encryption(&self) -> Result<String> {
        let node = self.in_task("iperf.1", &["sh", "-c", "echo $MESH_NODE"])?;
        let node = node.trim();
        let file = std::env::temp_dir().join(format!("mesh-{LAB}-{}.pcap", std::process::id()));
        let capture = Capture::start(&self.meshctl, node, &file)?;
        let script = format!(
            "for i in $(seq {REQUESTS}); do curl -s --max-time 5 http://web/{MARKER} || exit 1; done"
        );
        let asked = self.in_task("iperf.1", &["sh", "-c", &script]);
        let captured = capture.stop();
        let _ = fs::remove_file(&file);
        asked?;
        let captured = captured?;
        let encrypted = packets(&captured).filter(|packet| is_udp_to(packet, ESP_PORT)).count();
        let read = captured.windows(MARKER.len()).filter(|at| *at == MARKER.as_bytes()).count();
        ensure!(encrypted > REQUESTS, "only {encrypted} ESP packets on the wire of {node}");
        ensure!(read == 0, "{MARKER:?} is {read} times on the wire of {node}");
        Ok(format!("{encrypted} ESP packets on {node}'s wire, {MARKER:?} in none of them"))
    }
}

/// A running `meshctl lab capture`.
struct Capture<'a> {
    child: Child,
    file: &'a Path,
}

impl<'a> Capture<'a> {
    fn start(meshctl: &Path, node: &str, file: &'a Path) -> Result<Self> {
        let child = Command::new(meshctl)
            .args(["lab", "capture", "--name", LAB, node, "-w"])
            .arg(file)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .context("start a capture")?;
        let capture = Self { child, file };
        // Wait until the capture is running. It writes the file's header as soon as its socket is
        // open.
        eventually(TIMEOUT, || {
            let length = fs::metadata(file).map_or(0, |meta| meta.len());
            ensure!(length > 0, "nothing is captured");
            Ok(())
        })?;
        Ok(capture)
    }

    fn stop(mut self) -> Result<Vec<u8>> {
        output("kill", &["-TERM", &self.child.id().to_string()])?;
        self.child.wait().context("wait for the capture")?;
        fs::read(self.file).context("read the capture")
    }
}

impl Drop for Capture<'_> {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Iterates over the packets of a little-endian pcap file.
fn packets(pcap: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut rest = pcap.get(24..).unwrap_or_default();
    std::iter::from_fn(move || {
        let (header, after) = rest.split_at_checked(16)?;
        let length: [u8; 4] = header.get(8..12)?.try_into().ok()?;
        let (packet, after) = after.split_at_checked(u32::from_le_bytes(length) as usize)?;
        rest = after;
        Some(packet)
    })
}

/// Whether an Ethernet frame holds a UDP datagram for `port`. Only IPv4 without options is
/// recognised.
fn is_udp_to(frame: &[u8], port: u16) -> bool {
    let is = |at: usize, bytes: &[u8]| frame.get(at..at + bytes.len()) == Some(bytes);
    is(12, &[0x08, 0x00, 0x45]) && is(23, &[17]) && is(36, &port.to_be_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_capture_is_split_into_packets() {
        let mut pcap = vec![0; 24];
        let mut esp = [0; 60];
        esp[12..15].copy_from_slice(&[0x08, 0x00, 0x45]);
        esp[23] = 17;
        esp[36..38].copy_from_slice(&ESP_PORT.to_be_bytes());
        for frame in [&esp[..], &[0xff; 14], &esp[..40]] {
            let length = u32::try_from(frame.len()).expect("short").to_le_bytes();
            pcap.extend([[0; 4], [0; 4], length, length].concat());
            pcap.extend(frame);
        }
        let to_esp: Vec<bool> = packets(&pcap).map(|packet| is_udp_to(packet, ESP_PORT)).collect();
        assert_eq!(to_esp, [true, false, true]);
        assert_eq!(packets(&pcap[..pcap.len() - 1]).count(), 2);
    }
}
