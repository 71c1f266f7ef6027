//! Builds the SAs that two nodes use between them. Each key agreement yields one generation of SAs.

use super::*;

/// The outbound keys of one generation.
#[derive(Debug)]
pub(in crate::keys) struct Tx {
    pub(in crate::keys) epoch: Epoch,
    pub(in crate::keys) suite: Suite,
    pub(super) sas: Vec<TxSa>,
    pub(super) bpf: Option<TxSa>,
    /// What this node told the peer when these keys were agreed: whether it can send BPF-encrypted
    /// packets, and whether it can receive them.
    pub(super) announced: BpfAbility,
    /// Whether this generation's inbound or outbound BPF SA must be replaced. That happens when it
    /// reaches its packet limit, or loses its sequence counter or replay window.
    pub(super) bpf_spent: bool,
    /// The latest revision of the cluster's records that either node knew when these keys were
    /// agreed. A request to rotate keys applies to them only if it was made at a later revision.
    pub(super) revision: Revision,
}

impl Tx {
    /// Frees the slots that hold these SAs' sequence number counters. Other SAs will reuse the
    /// slots, so these SAs must already have left the set of SAs to install, and must never be
    /// installed again.
    pub(super) fn release(&self, own: &mut LocalNode, now: Duration) {
        own.release_tx(now, self.sas.iter().chain(&self.bpf));
    }

    /// Drops the BPF programs' outbound SA if the peer's key confirmation (`confirm`) does not list
    /// it. The peer may have lost that SA.
    pub(super) fn check_bpf(&mut self, own: &mut LocalNode, now: Duration, confirm: Confirm) {
        let missing = |sa: &mut TxSa| sa.epoch == confirm.epoch && Some(sa.id) != confirm.bpf;
        if let Some(sa) = self.bpf.take_if(missing) {
            own.change();
            own.release_tx(now, [&sa]);
            // Trigger a rekey to replace the dropped SA. Clearing this flag does that: `bpf_due`
            // asks for new keys whenever this node can encrypt in BPF but has not yet told the peer
            // so.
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
    /// Whether the peer started the agreement on these keys. If so, and its next offer says that it
    /// is not sending with them, it never completed the agreement and the keys are dropped.
    pub(super) offered: bool,
    /// When to drop the keys. `None` until the peer is known to send with newer keys.
    pub(super) retire: Option<Duration>,
}

impl Rx {
    /// All inbound SAs of this generation: first `sas`, then the SA for packets that the peer
    /// encrypts in BPF.
    pub(super) fn all(&self) -> impl Iterator<Item = &RxSa> {
        self.sas.iter().chain(&self.bpf)
    }

    /// Returns the entry of `all` for `epoch`, and adds an empty one if it is missing.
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
    /// This node's half of the key agreement.
    pub(super) half: &'a Half,
    /// The peer's half of the key agreement.
    pub(super) peer: &'a Half,
}

impl Derived<'_> {
    /// Derives the outbound SAs. Each needs a slot for its sequence number counter, so this returns
    /// `None` if too few slots are free.
    pub(super) fn tx(
        &self,
        own: &mut LocalNode,
        now: Duration,
        direction: Direction,
    ) -> Option<Tx> {
        let Self { agreement, epoch, suite, half, peer } = *self;
        // Use no more of the peer's SPIs than this node has send queues. Each queue sends with a
        // single SA (queue `q` with `sas[q % sas.len()]`), so further SAs would never be used.
        let spis = &peer.spis[..peer.spis.len().min(half.queues.min(own.sas_max).into())];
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

    /// Derives the inbound SAs. If the peer's BPF programs cannot encrypt, this also frees the SPI
    /// that was reserved for them.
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
