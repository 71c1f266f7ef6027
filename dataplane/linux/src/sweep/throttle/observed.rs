//! Reads what is left of the budgets. It asks netlink, since `nft` is too slow for every second.
//!
//! The formats are in `include/uapi/linux/netfilter/nf_tables.h`.

use std::time::Duration;

use super::{
    samples::{CONFIRMED, LEVELS, Unseen},
    table::{Budgets, CHOSEN, NAME, Table, UNSEEN, budget_prefix},
};
use crate::{
    conntrack::attribute,
    error::OpError,
    netlink::{Request, Socket, attrs, text_of, u32_at},
    nft::{family_number, number},
};

const GETRULE: u16 = 10 << 8 | 7;
const NFTA_RULE_TABLE: u16 = 1;
const NFTA_RULE_CHAIN: u16 = 2;
const NFTA_RULE_HANDLE: u16 = 3;
const NFTA_RULE_EXPRESSIONS: u16 = 4;
const NFTA_EXPR_NAME: u16 = 1;
const NFTA_EXPR_DATA: u16 = 2;
const NFTA_COUNTER_PACKETS: u16 = 2;
const NFTA_LIMIT_BURST: u16 = 3;

const GETSETELEM: u16 = 10 << 8 | 13;
const NFTA_SET_ELEM_LIST_TABLE: u16 = 1;
const NFTA_SET_ELEM_LIST_SET: u16 = 2;
const NFTA_SET_ELEM_LIST_ELEMENTS: u16 = 3;
const NFTA_LIST_ELEM: u16 = 1;
const NFTA_SET_ELEM_KEY: u16 = 1;
const NFTA_DATA_VALUE: u16 = 1;
const NFTA_SET_ELEM_EXPIRATION: u16 = 5;

/// The kernel's table.
#[derive(Debug, Default)]
pub(super) struct Observed {
    /// The chain of each budget.
    pub(super) chains: [String; LEVELS.len()],
    /// The rule of each budget. Every grant makes new ones.
    pub(super) handles: [u64; LEVELS.len()],
    pub(super) remaining: Budgets,
    pub(super) confirmed_for: Duration,
    pub(super) unseen: Unseen,
    rule_count: usize,
}

impl Observed {
    /// Returns `None` if the table, one of its budgets or its unseen share is missing.
    pub(super) fn read(socket: &mut Socket, family: &str) -> Result<Option<Self>, OpError> {
        let header = [family_number(family), 0, 0, 0];
        let query = Request::new(GETRULE, 0, &header).text(NFTA_RULE_TABLE, NAME);
        let replies = socket.dump(&query)?;

        let mut rules = Vec::from_iter(replies.iter().filter_map(|reply| reply.body.get(4..)));
        rules.retain(|rule| chain_of(rule) != CHOSEN);
        let Some(mut observed) = Self::from_rules(&rules) else { return Ok(None) };

        let millis = read_element(socket, &header, CONFIRMED, expiration)?;
        observed.confirmed_for = Duration::from_millis(millis.unwrap_or(0));

        let Some(percent) = read_element(socket, &header, UNSEEN, key)? else { return Ok(None) };
        observed.unseen = Unseen(percent as usize);
        Ok(Some(observed))
    }

    fn from_rules(rules: &[&[u8]]) -> Option<Self> {
        let mut observed = Self { rule_count: rules.len(), ..Self::default() };
        for (index, chain) in observed.chains.iter_mut().enumerate() {
            let prefix = budget_prefix(index);
            let rule = rules.iter().find(|rule| chain_of(rule).starts_with(&prefix))?;

            *chain = chain_of(rule);
            observed.handles[index] = number(rule, NFTA_RULE_HANDLE)?;
            observed.remaining[index] = unspent(rule)?;
        }
        Some(observed)
    }

    /// Whether the table is undamaged, and made for the same settings.
    pub(super) fn matches(&self, table: &Table) -> bool {
        self.chains == table.budget_chains && self.rule_count == table.rule_count()
    }
}

fn chain_of(rule: &[u8]) -> String {
    attribute(rule, NFTA_RULE_CHAIN).map(text_of).unwrap_or_default()
}

/// Reads a field of a set's only element.
fn read_element<T>(
    socket: &mut Socket,
    header: &[u8],
    set: &str,
    field: fn(&[u8]) -> Option<T>,
) -> Result<Option<T>, OpError> {
    let query = Request::new(GETSETELEM, 0, header)
        .text(NFTA_SET_ELEM_LIST_TABLE, NAME)
        .text(NFTA_SET_ELEM_LIST_SET, set);
    let replies = match socket.dump(&query) {
        Err(error) if error.is(libc::ENOENT) => return Ok(None),
        other => other?,
    };

    Ok(replies.iter().find_map(|reply| {
        let elements = attribute(reply.body.get(4..)?, NFTA_SET_ELEM_LIST_ELEMENTS)?;
        field(attribute(elements, NFTA_LIST_ELEM)?)
    }))
}

fn expiration(element: &[u8]) -> Option<u64> {
    number(element, NFTA_SET_ELEM_EXPIRATION)
}

fn key(element: &[u8]) -> Option<u32> {
    u32_at(attribute(attribute(element, NFTA_SET_ELEM_KEY)?, NFTA_DATA_VALUE)?, 0)
}

fn unspent(rule: &[u8]) -> Option<usize> {
    let burst = attribute(expression(rule, "limit")?, NFTA_LIMIT_BURST)?;
    let spent = number(expression(rule, "counter")?, NFTA_COUNTER_PACKETS)?;

    let granted = u32::from_be_bytes(burst.try_into().ok()?);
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
