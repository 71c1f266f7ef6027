//! The SAs of one generation of a pair's keys, and how they are built from a key agreement.

use super::*;

/// The outbound keys of one generation.
#[derive(Debug)]
pub(in crate::keys) struct Tx {
    pub(in crate::keys) epoch: Epoch,
    pub(in crate::keys) suite: Suite,
    pub(super) sas: Vec<TxSa>,
    pub(super) bpf: Option<TxSa>,
    /// What this node announced in the agreement.
    pub(super) announced: BpfAbility,
    /// Whether a BPF SA of this generation, in either direction, is lost or nearly used up.
    pub(super) bpf_spent: bool,
    /// The latest revision of the records that either side knew during the agreement.
    pub(super) revision: Revision,
}

impl Tx {
    /// Frees the slots of keys that are in no table from the current generation on.
    pub(super) fn release(&self, own: &mut LocalNode, now: Duration) {
        own.release_tx(now, self.sas.iter().chain(&self.bpf));
    }

    /// Drops the BPF SA if the peer confirms these keys without it. The peer may have restarted as
    /// an earlier release, or found the SA gone.
    pub(super) fn check_bpf(&mut self, own: &mut LocalNode, now: Duration, confirm: Confirm) {
        let missing = |sa: &mut TxSa| sa.epoch == confirm.epoch && Some(sa.id) != confirm.bpf;
        if let Some(sa) = self.bpf.take_if(missing) {
            own.change();
            own.release_tx(now, [&sa]);
            // The keys now count as made without this ability, so they are replaced.
            self.announced.sends = false;
        }
    }
}

/// The inbound keys of one generation.
#[derive(Debug)]
pub(super) struct Rx {
    pub(super) epoch: Epoch,
    pub(super) sas: Vec<RxSa>,
    pub(super) bpf: Option<RxSa>,
    /// Whether the peer offered these keys, and so knows whether it will ever send with them.
    pub(super) offered: bool,
    /// When to drop the keys. `None` until the peer is known to send with newer keys.
    pub(super) retire: Option<Duration>,
}

impl Rx {
    /// The bulk SAs and the BPF SA.
    pub(super) fn all(&self) -> impl Iterator<Item = &RxSa> {
        self.sas.iter().chain(&self.bpf)
    }

    /// Returns the generation `epoch` of the restored keys, and adds it if it is missing.
    pub(super) fn restored(all: &mut Vec<Self>, epoch: Epoch) -> &mut Self {
        let at = all.iter().position(|rx| rx.epoch == epoch).unwrap_or_else(|| {
            all.push(Self { epoch, sas: Vec::new(), bpf: None, offered: false, retire: None });
            all.len() - 1
        });
        &mut all[at]
    }
}

/// The inputs from which the SAs of one epoch are derived.
pub(super) struct Derived<'a> {
    pub(super) agreement: &'a Agreement,
    pub(super) epoch: Epoch,
    pub(super) suite: Suite,
    /// This node's contribution.
    pub(super) half: &'a Half,
    /// The peer's contribution.
    pub(super) peer: &'a Half,
}

impl Derived<'_> {
    /// Returns `None` if there are not enough slots.
    pub(super) fn tx(
        &self,
        own: &mut LocalNode,
        now: Duration,
        direction: Direction,
    ) -> Option<Tx> {
        let Self { agreement, epoch, suite, half, peer } = *self;
        // Queue `q` sends with entry `q` modulo their number, so more SAs than queues would be
        // idle.
        let spis = &peer.spis[..peer.spis.len().min(half.queues.into())];
        let bpf_spi = half.bpf_spi_to(peer);
        let slots = own.tx_slots.take(now, spis.len() + usize::from(bpf_spi.is_some()))?;
        let sas = spis.iter().zip(&slots).map(|(spi, slot)| {
            let (keys, id) = agreement.sa(direction, *spi);
            TxSa { spi: *spi, id, epoch, suite, keys, slot: *slot }
        });
        let bpf = bpf_spi.zip(slots.last()).map(|(spi, slot)| {
            let (keys, id) = agreement.bpf_sa(direction, spi);
            TxSa { spi, id, epoch, suite: BPF_SUITE, keys, slot: *slot }
        });
        Some(Tx {
            epoch,
            suite,
            sas: sas.collect(),
            bpf,
            announced: half.bpf_ability(),
            bpf_spent: false,
            revision: half.revision.max(peer.revision),
        })
    }

    /// Also frees the slot of the announced BPF SPI if the peer cannot send to it.
    pub(super) fn rx(&self, own: &mut LocalNode, now: Duration, direction: Direction) -> Rx {
        let Self { agreement, epoch, suite, half, peer } = *self;
        let sas = half.spis.iter().map(|spi| {
            let (keys, id) = agreement.sa(direction, *spi);
            RxSa { spi: *spi, id, epoch, suite, keys }
        });
        let bpf = peer.bpf_spi_to(half).map(|spi| {
            let (keys, id) = agreement.bpf_sa(direction, spi);
            RxSa { spi, id, epoch, suite: BPF_SUITE, keys }
        });
        if bpf.is_none() {
            own.release_spis(now, half.bpf_spi);
        }
        let offered = direction == Direction::FromInitiator;
        Rx { epoch, sas: sas.collect(), bpf, offered, retire: None }
    }
}
