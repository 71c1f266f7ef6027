//! `task_lo`: translates port 53 of 127.0.0.11 to the resolver's port, and back.

use aya_ebpf::programs::TcContext;
use mesh_ebpf_abi::{Counter, RESOLVER_PORT};
use mesh_ebpf_core::wire::{EthHeader, PROTOCOL_TCP, PROTOCOL_UDP};

use crate::{
    ip::{End, Family, Head, shape},
    packet::{L3, PASS, Verdict, carries, pull, read},
};

/// The resolver's address in every task.
const RESOLVER: u32 = u32::from_be_bytes([127, 0, 0, 11]).to_be();
const DNS: u16 = 53;

pub fn run(ctx: &TcContext) -> Verdict {
    pull(ctx, L3 + u32::PARSED);
    // Only DNS over IPv4 is translated. Everything else can pass unchecked, because it never leaves
    // the task's loopback.
    let head = read::<EthHeader>(ctx, 0).filter(carries::<u32>).and_then(|_| u32::head(ctx, L3));
    let Some(Head { tuple, shape: shape::TRANSPORT }) = head else { return Ok(PASS) };
    let (end, port) = if !matches!(tuple.protocol, PROTOCOL_TCP | PROTOCOL_UDP) {
        return Ok(PASS);
    } else if tuple.dst == RESOLVER && tuple.dport_be == DNS.to_be() {
        (End::Destination, RESOLVER_PORT)
    } else if tuple.src == RESOLVER && tuple.sport_be == RESOLVER_PORT.to_be() {
        (End::Source, DNS)
    } else {
        return Ok(PASS);
    };
    if u32::translate(ctx, end, RESOLVER, port.to_be()) == 0 {
        Err(Counter::DropHelper)
    } else {
        Ok(PASS)
    }
}
