//! Reads what is left of the budgets. It asks netlink, since `nft` is too slow for every second.
//!
//! The formats are in `include/uapi/linux/netfilter/nf_tables.h`.

use super::table::{Budgets, CHOSEN, NAME, Table};
use crate::{
    conntrack::attribute,
    error::OpError,
    netlink::{Request, Socket, attrs, text_of},
    nft::family_number,
};

const GETRULE: u16 = 10 << 8 | 7;
const NFTA_RULE_TABLE: u16 = 1;
const NFTA_RULE_CHAIN: u16 = 2;
const NFTA_RULE_EXPRESSIONS: u16 = 4;
const NFTA_EXPR_NAME: u16 = 1;
const NFTA_EXPR_DATA: u16 = 2;
const NFTA_COUNTER_PACKETS: u16 = 2;
const NFTA_LIMIT_BURST: u16 = 3;

/// Returns `None` if the kernel's table is missing, damaged, or made for other settings.
pub(super) fn read(socket: &mut Socket, table: &Table) -> Result<Option<Budgets>, OpError> {
    let header = [family_number(table.family), 0, 0, 0];
    let replies = socket.dump(&Request::new(GETRULE, 0, &header).text(NFTA_RULE_TABLE, NAME))?;

    let mut rules = Vec::from_iter(replies.iter().filter_map(|reply| reply.body.get(4..)));
    rules.retain(|rule| !is_in(rule, CHOSEN));
    if rules.len() != table.rule_count() {
        return Ok(None);
    }

    let mut budgets = Budgets::default();
    for (budget, chain) in budgets.iter_mut().zip(&table.budget_chains) {
        let rule = rules.iter().copied().find(|rule| is_in(rule, chain));
        let Some(left) = rule.and_then(unspent) else { return Ok(None) };
        *budget = left;
    }
    Ok(Some(budgets))
}

fn is_in(rule: &[u8], chain: &str) -> bool {
    attribute(rule, NFTA_RULE_CHAIN).is_some_and(|name| text_of(name) == chain)
}

fn unspent(rule: &[u8]) -> Option<usize> {
    let burst = attribute(expression(rule, "limit")?, NFTA_LIMIT_BURST)?;
    let packets = attribute(expression(rule, "counter")?, NFTA_COUNTER_PACKETS)?;

    let granted = u32::from_be_bytes(burst.try_into().ok()?);
    let spent = u64::from_be_bytes(packets.try_into().ok()?);
    usize::try_from(u64::from(granted).saturating_sub(spent)).ok()
}

fn expression<'a>(rule: &'a [u8], name: &str) -> Option<&'a [u8]> {
    for (_, element) in attrs(attribute(rule, NFTA_RULE_EXPRESSIONS)?) {
        if text_of(attribute(element, NFTA_EXPR_NAME)?) == name {
            return attribute(element, NFTA_EXPR_DATA);
        }
    }
    None
}
