//! Compiles a workload's rules into the entries of `POLICY_RULES`.

use std::{collections::BTreeMap, rc::Rc};

use mesh_ebpf_abi::policy::{self as abi, RuleKey, peer, port_words};
use mesh_net_types::{
    policy::{Direction, PolicyRecord, PortRange, ResolvedRule, RulePeer},
    record::wide,
};

use crate::maglev::mix;

/// The maximum number of entries in a rule set. It is half of `POLICY_RULES`, because during an
/// update the map must hold both the old set and the new one.
pub(super) const ENTRIES_MAX: usize = abi::RULES_CAPACITY as usize / 2;
/// The maximum number of port ranges that are copied while one rule set is compiled, which bounds
/// the compile time. Copies arise because a narrow address prefix must also allow the ports of
/// every wider prefix that covers it.
const INHERITED_MAX: usize = 4 * ENTRIES_MAX;
/// The combined width of a protocol number and a port, in bits.
const PORT_BITS: u32 = 8 + 16;

/// An inclusive port range. Each bound is `protocol << 16 | port`.
type Span = (u32, u32);

/// An order-independent hash of entries. It shows whether a map holds a complete rule set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Digest {
    pub(super) len: usize,
    sum: u64,
}

impl Digest {
    pub(super) fn add(&mut self, key: &RuleKey, value: u64) {
        let RuleKey { bits, direction, rules: _, kind, value: [low, high] } = *key;
        let words = [bits.into(), direction.into(), kind, low, high, value];
        let hash = words.into_iter().fold(0, |hash, word: u64| mix(hash ^ word));
        (self.len, self.sum) = (self.len + 1, self.sum.wrapping_add(hash));
    }

    /// The id of the rule set with exactly these entries.
    pub(super) fn id(self) -> u64 {
        mix(self.sum).max(1)
    }
}

/// The `POLICY_RULES` entries for a workload's inbound and outbound rules.
#[derive(Debug)]
pub(super) struct RuleSet {
    pub(super) digest: Digest,
    pub(super) entries: Vec<(RuleKey, u64)>,
}

/// The bit that stands for `direction` in `POLICIES` and `POLICY_RULES`.
pub(super) fn direction_bit(direction: Direction) -> u8 {
    match direction {
        Direction::Inbound => abi::INBOUND,
        Direction::Outbound => abi::OUTBOUND,
    }
}

/// Compiles a workload's rules into entries of `POLICY_RULES`. Returns `None` if they exceed
/// [`ENTRIES_MAX`] or [`INHERITED_MAX`].
pub(super) fn compile(record: &PolicyRecord) -> Option<RuleSet> {
    let mut compiler = Compiler::default();
    for direction in Direction::BOTH {
        compiler.direction(direction, record.rules(direction).unwrap_or_default())?;
    }
    let (mut entries, mut digest) = (compiler.entries, Digest::default());
    entries.iter().for_each(|(key, value)| digest.add(key, *value));
    entries.iter_mut().for_each(|(key, _)| key.rules = digest.id());
    Some(RuleSet { digest, entries })
}

/// The peers that a rule matches, as a prefix in the longest-prefix trie `POLICY_RULES`. In the
/// derived ordering, a prefix comes directly before the narrower prefixes that it covers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Peers {
    kind: u64,
    /// The bytes of [`RuleKey::value`] as a big-endian number, which is how the trie compares them.
    value: u128,
    bits: u32,
}

impl Peers {
    const ANY: Self = Self { kind: 0, value: 0, bits: RuleKey::ANY_BITS };

    fn from_rule(rule: &ResolvedRule) -> Vec<Self> {
        let all = |kind| Self { kind, value: 0, bits: RuleKey::KIND_BITS };
        let one =
            |kind, id: u64| Self { kind, value: u128::from(id.to_be()) << 64, bits: RuleKey::BITS };
        match &rule.rule.peer {
            RulePeer::Service(_)
            | RulePeer::Stack(_)
            | RulePeer::Label(..)
            | RulePeer::Container(_) => {
                rule.workloads.iter().map(|it| one(peer::WORKLOAD, it.bits())).collect()
            }
            RulePeer::Range(range) => {
                let (kind, width) =
                    if range.is_ipv4() { (peer::IPV4, 32) } else { (peer::IPV6, 128) };
                let bits = RuleKey::BITS - width + u32::from(range.prefix());
                vec![Self { kind, value: u128::from_be_bytes(wide(range.network())), bits }]
            }
            RulePeer::Name(pattern) => vec![one(peer::NAME, pattern.id().into())],
            RulePeer::Outside => [peer::NODE, peer::IPV4, peer::IPV6, peer::NAME].map(all).into(),
            RulePeer::OwnNode => vec![all(peer::NODE)],
            RulePeer::Any => vec![Self::ANY],
        }
    }

    /// Whether this prefix covers `later`, which must sort after it.
    fn covers(self, later: Self) -> bool {
        let common = RuleKey::KIND_BITS + (self.value ^ later.value).leading_zeros();
        self == Self::ANY || (self.kind == later.kind && common >= self.bits)
    }

    fn key(self, direction: Direction) -> RuleKey {
        let Self { kind, value, bits } = self;
        let value = [(value >> 64) as u64, value as u64].map(u64::from_be);
        RuleKey { bits, direction: direction_bit(direction).into(), rules: 0, kind, value }
    }
}

/// A set of allowed ports, and the number by which entries of `POLICY_RULES` refer to it. The
/// default is the empty set. Its number is 0, which no entry uses.
#[derive(Clone, Default)]
struct PortSet {
    number: u64,
    /// Sorted, and neither overlapping nor adjacent.
    spans: Rc<[Span]>,
}

impl PortSet {
    fn contains(&self, (first, last): Span) -> bool {
        let at = self.spans.partition_point(|span| span.1 < last);
        self.spans.get(at).is_some_and(|span| span.0 <= first)
    }
}

#[derive(Default)]
struct Compiler {
    entries: Vec<(RuleKey, u64)>,
    /// The number that identifies each distinct port set.
    numbers: BTreeMap<Rc<[Span]>, u64>,
    /// Caches the results of [`Self::union`]. Rules for many different peers often add the same few
    /// ports to the same inherited port set.
    unions: BTreeMap<(u64, Vec<Span>), PortSet>,
    inherited: usize,
}

impl Compiler {
    fn direction(&mut self, direction: Direction, rules: &[ResolvedRule]) -> Option<()> {
        let mut named: BTreeMap<Peers, Vec<Span>> = BTreeMap::new();
        for rule in rules {
            for peers in Peers::from_rule(rule) {
                named.entry(peers).or_default().push(span_of(rule.rule.ports));
            }
        }
        // A look-up in the trie finds only the longest matching prefix. So each prefix must also
        // allow the ports of the shorter prefixes that cover it.
        let mut enclosing: Vec<(Peers, PortSet)> = Vec::new();
        for (peers, mut own) in named {
            enclosing.truncate(enclosing.partition_point(|(wider, _)| wider.covers(peers)));
            let inherited = enclosing.last().map(|(_, ports)| ports.clone()).unwrap_or_default();
            own.retain(|span| span.0 <= span.1 && !inherited.contains(*span));
            if !own.is_empty() {
                let ports = self.union(&inherited, own)?;
                self.push(peers.key(direction), ports.number)?;
                enclosing.push((peers, ports));
            }
        }
        Some(())
    }

    fn union(&mut self, inherited: &PortSet, own: Vec<Span>) -> Option<PortSet> {
        let key = (inherited.number, merge(own));
        if let Some(known) = self.unions.get(&key) {
            return Some(known.clone());
        }
        self.inherited += inherited.spans.len();
        if self.inherited > INHERITED_MAX {
            return None;
        }
        let ports = self.port_set(merge([&inherited.spans[..], &key.1[..]].concat()).into())?;
        self.unions.insert(key, ports.clone());
        Some(ports)
    }

    /// Returns the port set for the port ranges `spans`. On first use, the set gets the next free
    /// id, and its `POLICY_RULES` entries are generated. Returns `None` if they would exceed
    /// `ENTRIES_MAX`.
    fn port_set(&mut self, spans: Rc<[Span]>) -> Option<PortSet> {
        if let Some((spans, &number)) = self.numbers.get_key_value(&spans) {
            return Some(PortSet { number, spans: Rc::clone(spans) });
        }
        let number = self.numbers.len() as u64 + 1;
        for &(mut first, last) in spans.iter() {
            while first <= last {
                let free_bits = first.trailing_zeros().min((last - first + 1).ilog2());
                let bits = RuleKey::KIND_BITS + PORT_BITS - free_bits;
                let value = port_words((first >> 16) as u8, (first as u16).to_be());
                self.push(RuleKey { bits, direction: 0, rules: 0, kind: number, value }, 1)?;
                first += 1 << free_bits;
            }
        }
        self.numbers.insert(Rc::clone(&spans), number);
        Some(PortSet { number, spans })
    }

    fn push(&mut self, key: RuleKey, value: u64) -> Option<()> {
        (self.entries.len() < ENTRIES_MAX).then(|| self.entries.push((key, value)))
    }
}

fn span_of(ports: Option<PortRange>) -> Span {
    ports.map_or((0, (1 << PORT_BITS) - 1), |PortRange { protocol, first, last }| {
        let base = u32::from(protocol.number()) << 16;
        (base + u32::from(first), base + u32::from(last))
    })
}

/// Sorts spans, and joins those that overlap or touch.
fn merge(mut spans: Vec<Span>) -> Vec<Span> {
    spans.sort();
    spans.dedup_by(|next, previous| {
        let touches = next.0 <= previous.1 + 1;
        if touches {
            previous.1 = previous.1.max(next.1);
        }
        touches
    });
    spans
}
