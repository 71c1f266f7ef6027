//! The nftables table that marks a trace's packets with `meta nftrace`. It never accepts or drops a
//! packet.
//!
//! The table has the flag `owner`, so it lives only as long as the netlink socket that created it.
//! That rules out the `nft` program, whose socket closes when it exits, so this module builds the
//! netlink messages itself.

use std::{collections::BTreeSet, net::SocketAddr};

use mesh_net_types::trace::{Filter, Transport};
use netlink_packet_core::{NLM_F_APPEND, NLM_F_CREATE, NLM_F_EXCL};

use crate::{
    netlink::{Request, octets},
    trace::protocol_of,
};

const NAME: &str = "mesh-trace";
/// The chains run after reassembly (-400), and before the `raw` chains (-300).
const PRIORITY: i32 = -399;
/// Every packet that the host receives or sends passes one of these netfilter hooks before any
/// other.
const HOOKS: [(&str, i32); 2] =
    [("prerouting", libc::NF_INET_PRE_ROUTING), ("output", libc::NF_INET_LOCAL_OUT)];

const NFNL_SUBSYS_NFTABLES: u8 = 10;
const NFNL_MSG_BATCH_BEGIN: u16 = 16;
const NFNL_MSG_BATCH_END: u16 = 17;
const NFT_MSG_NEWTABLE: u8 = 0;
const NFT_MSG_NEWCHAIN: u8 = 3;
const NFT_MSG_NEWRULE: u8 = 6;
/// The attribute for the table's name, which is the same in table, chain and rule messages.
const NFTA_TABLE: u16 = 1;
const NFTA_TABLE_FLAGS: u16 = 2;
const NFT_TABLE_F_OWNER: u32 = 2;
const NFTA_CHAIN_NAME: u16 = 3;
const NFTA_CHAIN_HOOK: u16 = 4;
const NFTA_HOOK_HOOKNUM: u16 = 1;
const NFTA_HOOK_PRIORITY: u16 = 2;
const NFTA_RULE_CHAIN: u16 = 2;
const NFTA_RULE_EXPRESSIONS: u16 = 4;
const NFTA_LIST_ELEM: u16 = 1;
const NFTA_EXPR_NAME: u16 = 1;
const NFTA_EXPR_DATA: u16 = 2;
const NFTA_DATA_VALUE: u16 = 1;
const NFT_REG_1: u32 = 1;
const NFT_CMP_EQ: u32 = 0;
const NFT_META_NFTRACE: u32 = 12;
const NFT_META_L4PROTO: u32 = 16;
const NFT_PAYLOAD_NETWORK_HEADER: u32 = 1;
const NFT_PAYLOAD_TRANSPORT_HEADER: u32 = 2;
const TCP_FLAGS_AT: u32 = 13;
const TCP_SYN: u8 = 2;

/// A condition of a rule: a header, an offset in it, and the bytes that must be there.
type Field = (u32, u32, Vec<u8>);

/// The messages that create the table.
pub(super) fn transaction(filter: &Filter) -> Vec<Request> {
    let family = if filter.is_ipv6() { libc::NFPROTO_IPV6 } else { libc::NFPROTO_IPV4 };
    let batch = |kind| Request::new(kind, 0, &[0, 0, 0, NFNL_SUBSYS_NFTABLES]);
    let create = |kind: u8, flags: u16| {
        let kind = u16::from_be_bytes([NFNL_SUBSYS_NFTABLES, kind]);
        Request::new(kind, NLM_F_CREATE | flags, &[family as u8, 0, 0, 0]).text(NFTA_TABLE, NAME)
    };
    let directions = filter.flows.into_iter().flat_map(|(a, b)| [(a, b), (b, a)]);
    let rules: BTreeSet<_> =
        directions.map(|(src, dst)| fields(filter.transport, src, dst)).collect();
    let table = create(NFT_MSG_NEWTABLE, NLM_F_EXCL).u32_be(NFTA_TABLE_FLAGS, NFT_TABLE_F_OWNER);
    let mut messages = vec![batch(NFNL_MSG_BATCH_BEGIN), table];
    for (name, hook) in HOOKS {
        let chain = create(NFT_MSG_NEWCHAIN, 0).text(NFTA_CHAIN_NAME, name);
        messages.push(chain.nest(NFTA_CHAIN_HOOK, &[], |it| {
            it.attr(NFTA_HOOK_HOOKNUM, &hook.to_be_bytes())
                .attr(NFTA_HOOK_PRIORITY, &PRIORITY.to_be_bytes())
        }));
        messages.extend(rules.iter().map(|fields| {
            let rule = create(NFT_MSG_NEWRULE, NLM_F_APPEND).text(NFTA_RULE_CHAIN, name);
            rule.nest(NFTA_RULE_EXPRESSIONS, &[], |list| expressions(list, filter, fields))
        }));
    }
    messages.push(batch(NFNL_MSG_BATCH_END));
    messages
}

/// The header fields that a rule must match for one direction of a flow. An address or port of zero
/// is a wildcard, and is left out.
fn fields(transport: Transport, src: SocketAddr, dst: SocketAddr) -> Vec<Field> {
    let (src_at, dst_at) = if src.is_ipv6() { (8, 24) } else { (12, 16) };
    // ICMP echo has no ports. Its identifier, at offset 4, takes the place of the client's port in
    // both directions.
    let (sport_at, dport_at) = if transport == Transport::Echo { (4, 4) } else { (0, 2) };
    let mut fields = vec![
        (NFT_PAYLOAD_NETWORK_HEADER, src_at, octets(src.ip())),
        (NFT_PAYLOAD_NETWORK_HEADER, dst_at, octets(dst.ip())),
        (NFT_PAYLOAD_TRANSPORT_HEADER, sport_at, src.port().to_be_bytes().to_vec()),
        (NFT_PAYLOAD_TRANSPORT_HEADER, dport_at, dst.port().to_be_bytes().to_vec()),
    ];
    fields.retain(|(_, _, bytes)| bytes.iter().any(|byte| *byte != 0));
    fields
}

/// Adds the expressions of one rule.
fn expressions(mut list: Request, filter: &Filter, fields: &[Field]) -> Request {
    use Operand::{Absent, Bytes, Number};
    const REGISTER: Operand<'_> = Number(NFT_REG_1);
    let load = |list, header, offset, length: usize| {
        expression(
            list,
            "payload",
            &[REGISTER, Number(header), Number(offset), Number(length as u32)],
        )
    };
    let equals =
        |list, bytes: &[u8]| expression(list, "cmp", &[REGISTER, Number(NFT_CMP_EQ), Bytes(bytes)]);
    list = expression(list, "meta", &[REGISTER, Number(NFT_META_L4PROTO)]);
    list = equals(list, &[protocol_of(filter)]);
    for (header, offset, bytes) in fields {
        list = equals(load(list, *header, *offset, bytes.len()), bytes);
    }
    // Match only SYN packets. A trace follows only the handshake, and established connections would
    // cause a flood of events.
    if filter.transport == Transport::Tcp {
        list = load(list, NFT_PAYLOAD_TRANSPORT_HEADER, TCP_FLAGS_AT, 1);
        let syn_mask = [REGISTER, REGISTER, Number(1), Bytes(&[TCP_SYN]), Bytes(&[0])];
        list = equals(expression(list, "bitwise", &syn_mask), &[TCP_SYN]);
    }
    list = expression(list, "immediate", &[REGISTER, Bytes(&[1])]);
    expression(list, "meta", &[Absent, Number(NFT_META_NFTRACE), REGISTER])
}

enum Operand<'a> {
    Absent,
    Number(u32),
    Bytes(&'a [u8]),
}

/// Adds an expression. The operands are in the order of the kernel's `enum nft_NAME_attributes`.
fn expression(list: Request, name: &str, operands: &[Operand<'_>]) -> Request {
    let fill = |data: Request| {
        operands.iter().zip(1..).fold(data, |data, (operand, kind)| match operand {
            Operand::Absent => data,
            Operand::Number(number) => data.u32_be(kind, *number),
            Operand::Bytes(bytes) => data.nest(kind, &[], |it| it.attr(NFTA_DATA_VALUE, bytes)),
        })
    };
    list.nest(NFTA_LIST_ELEM, &[], |it| {
        it.text(NFTA_EXPR_NAME, name).nest(NFTA_EXPR_DATA, &[], fill)
    })
}
