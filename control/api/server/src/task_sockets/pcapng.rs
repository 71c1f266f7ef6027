//! Encodes a capture as pcapng (draft-ietf-opsawg-pcapng), within a limit on its size.

use std::{mem, time::Duration};

use jiff::Timestamp;
use mesh_types::task_socket::Packet;
use pcap_file::{
    DataLink,
    pcapng::{
        Block, PcapNgWriteError, PcapNgWriter,
        blocks::{
            enhanced_packet::{EnhancedPacketBlock, EnhancedPacketOption},
            interface_description::{InterfaceDescriptionBlock, InterfaceDescriptionOption},
        },
    },
};

/// The directions in the option `epb_flags`.
const INBOUND: u32 = 0b01;
const OUTBOUND: u32 = 0b10;

pub(super) struct Pcapng {
    writer: PcapNgWriter<Vec<u8>>,
    snap_length: u32,
    max_bytes: u64,
    taken_bytes: u64,
    newest_us: u64,
    cut_us: Option<u64>,
    is_full: bool,
}

impl Pcapng {
    pub(super) fn new(snap_length: u32, max_bytes: u64) -> Result<Self, PcapNgWriteError> {
        let writer = PcapNgWriter::new(Vec::new())?;
        Ok(Self {
            writer,
            snap_length,
            max_bytes,
            taken_bytes: 0,
            newest_us: 0,
            cut_us: None,
            is_full: false,
        })
    }

    /// How many interfaces there are, which is also the id of the next.
    pub(super) fn interfaces(&self) -> u32 {
        u32::try_from(self.writer.interfaces().len()).unwrap_or(u32::MAX)
    }

    pub(super) fn add_interface(
        &mut self,
        name: &str,
        description: &str,
        is_ethernet: bool,
    ) -> Result<(), PcapNgWriteError> {
        self.add(&Block::InterfaceDescription(InterfaceDescriptionBlock {
            linktype: if is_ethernet { DataLink::ETHERNET } else { DataLink::RAW },
            snaplen: self.snap_length,
            options: vec![
                InterfaceDescriptionOption::IfName(name.into()),
                InterfaceDescriptionOption::IfDescription(description.into()),
            ],
        }))
    }

    pub(super) fn add_packet(
        &mut self,
        interface_id: u32,
        packet: &Packet<'_>,
    ) -> Result<(), PcapNgWriteError> {
        let direction = if packet.is_outgoing { OUTBOUND } else { INBOUND };
        self.add(&Block::EnhancedPacket(EnhancedPacketBlock {
            interface_id,
            timestamp: Duration::from_micros(packet.time_us),
            original_len: packet.length,
            data: packet.data.into(),
            options: vec![EnhancedPacketOption::Flags(direction)],
        }))?;

        if !self.is_full {
            self.newest_us = self.newest_us.max(packet.time_us);
        }
        Ok(())
    }

    /// The time of the file's newest packet.
    pub(super) fn newest_us(&self) -> u64 {
        self.newest_us
    }

    /// Notes that the file may lack packets from this time on.
    pub(super) fn cut_at(&mut self, time_us: u64) {
        self.cut_us = Some(self.cut_us.map_or(time_us, |cut_us| cut_us.min(time_us)));
    }

    /// The time before which no packet was left out for lack of room.
    pub(super) fn cut_time(&self) -> Option<Timestamp> {
        Timestamp::from_microsecond(i64::try_from(self.cut_us?).ok()?).ok()
    }

    /// Adds a block whole or not at all.
    fn add(&mut self, block: &Block<'_>) -> Result<(), PcapNgWriteError> {
        let before = self.writer.get_ref().len();
        let written = self.writer.write_block(block);

        self.is_full |= self.size() > self.max_bytes;
        if self.is_full || written.is_err() {
            self.writer.get_mut().truncate(before);
        }
        written.map(drop)
    }

    /// Whether a block was left out for lack of room. All later ones are left out too.
    pub(super) fn is_full(&self) -> bool {
        self.is_full
    }

    pub(super) fn size(&self) -> u64 {
        self.taken_bytes + self.writer.get_ref().len() as u64
    }

    /// Takes the blocks that were added since the last call.
    pub(super) fn take(&mut self) -> Vec<u8> {
        self.taken_bytes = self.size();
        mem::take(self.writer.get_mut())
    }
}
