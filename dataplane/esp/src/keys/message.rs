//! The messages of the key agreement. They travel over mutual TLS, so the sender is authenticated
//! and nobody else can read them. Even so, they contain no secrets.
//!
//! They are encoded with field names. The last release ignores unknown fields and never sends them,
//! so a new field needs a default that matches how that release behaves.

use mesh_net_types::{Epoch, NodeNumber, Revision, Spi, Suite};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::{Queue, SaId};

/// The highest allowed epoch. An epoch numbers one generation of the keys between two nodes. At one
/// rotation per second, reaching this limit takes 30,000 years.
pub const EPOCH_MAX: u64 = 1 << 40;

/// A node's encryption backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum BackendKind {
    /// The packet process encrypts.
    User,
    /// The kernel encrypts, with XFRM.
    Kernel,
}

impl BackendKind {
    /// The name that users see.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::User => "user",
            Self::Kernel => "kernel",
        }
    }
}

/// Whether a node can use BPF SAs, the SAs with which BPF programs encrypt instead of the packet
/// process. A BPF SA from node A to node B exists if A has [`sends`](Self::sends) and B has
/// [`receives`](Self::receives).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct BpfAbility {
    /// The node's BPF programs can encrypt.
    pub sends: bool,
    /// The node can decrypt packets that a peer's BPF programs have encrypted. It may do so in its
    /// own BPF programs, in its packet process or in XFRM.
    pub receives: bool,
}

/// A request from one node to another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// The sender. The receiver must check it against the sender's certificate.
    pub from: NodeNumber,
    /// The recipient.
    pub to: NodeNumber,
    /// The content of the request.
    pub body: Body,
}

/// The kinds of request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Body {
    /// Offers new keys. The peer answers with [`Answer::Accept`] once its inbound SAs are
    /// installed.
    Offer(Offer),
    /// Reports that the sender now uses the newly agreed keys. The peer answers with
    /// [`Answer::Confirmed`] once it sends with them too.
    Confirm(Confirm),
}

/// One node's contribution to a key agreement.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Half {
    /// An ephemeral X25519 public key, used for this agreement only.
    pub public: [u8; 32],
    /// A random nonce that the node draws when it creates its keyring. A new value therefore tells
    /// the peer that the node has lost its keys.
    pub boot: [u8; 16],
    /// The SPIs that the peer must use to send to this node. Each selects a different one of this
    /// node's packet queues.
    pub spis: Vec<Spi>,
    /// The number of queues on which the node processes packets in parallel.
    pub queues: u8,
    /// The node's encryption backend.
    pub backend: BackendKind,
    /// Whether the node's processor has AES instructions.
    pub aes: bool,
    /// The latest revision of the cluster's records that the node knows. It dates the new keys, so
    /// that a node can later tell whether they are older than a request for key rotation
    /// ([`KeyMetadata::revision`](crate::KeyMetadata)).
    pub revision: Revision,
    /// Whether the node's BPF programs can encrypt packets.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub bpf_sends: bool,
    /// The SPI with which the peer's BPF programs send to this node. `None` if this node cannot
    /// receive such packets.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bpf_spi: Option<Spi>,
    /// See [`Abilities::accepts_variation`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub accepts_variation: bool,
}

/// The encryption capabilities that a node announces.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Abilities {
    /// The node's encryption backend.
    pub backend: BackendKind,
    /// Whether the node's processor has AES instructions.
    pub aes: bool,
    /// The number of queues on which the node processes packets in parallel.
    pub queues: u8,
    /// Whether the node's packet process accepts outer headers that vary: it answers the probes of
    /// further source ports, and copies congestion marks to the inner packet.
    #[serde(default)]
    pub accepts_variation: bool,
}

/// An offer of keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    /// The generation number of the new keys. It must be higher than any epoch that the two nodes
    /// have had.
    pub epoch: Epoch,
    /// The sender's contribution.
    pub half: Half,
    /// The cipher suite that the cluster's settings require, as far as the sender knows.
    pub suite: Option<Suite>,
    /// The epoch of the keys with which the sender currently encrypts. Any offers that it made
    /// after that epoch and before this offer are abandoned, so the recipient can drop the keys of
    /// those offers.
    pub sends: Option<Epoch>,
}

/// The acceptance of an offer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Accept {
    /// The responder's contribution.
    pub half: Half,
    /// The suite, which the responder chooses.
    pub suite: Suite,
}

/// Reports that the sender now sends and receives with these keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Confirm {
    /// The epoch of the keys.
    pub epoch: Epoch,
    /// The id of one of the sender's outbound SAs, which identifies the keys that are confirmed.
    /// The epoch alone is ambiguous, because a node that has lost its state may reuse an epoch for
    /// different keys.
    pub id: SaId,
    /// The id of the sender's inbound BPF SA in this epoch, if it has one. That SA decrypts what
    /// the recipient's BPF programs encrypt. The recipient keeps its outbound BPF SA only if the
    /// ids match.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bpf: Option<SaId>,
    /// See [`Abilities::accepts_variation`]. It is repeated here, because an upgrade keeps the
    /// keys, and restored tables may lack it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub accepts_variation: bool,
}

/// The answer to a [`Request`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// The offer is accepted, and the responder's inbound SAs are installed.
    Accept(Box<Accept>),
    /// The responder now sends with the keys of this epoch, which is at least as high as the epoch
    /// in the [`Confirm`].
    Confirmed(Epoch),
    /// The offer's epoch is too low. Holds the highest epoch that the pair has had.
    Stale(Epoch),
    /// The responder does not have the keys that the [`Confirm`] names. Holds the highest epoch
    /// that the responder knows of for these two nodes.
    Unknown(Epoch),
    /// The responder is busy. Retry later.
    Busy,
    /// The responder knows of no encrypted network that both nodes share. It may learn of one
    /// later.
    Unwanted,
    /// The responder refuses the request, for this reason.
    Refused(String),
}

/// What is wrong with a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum Invalid {
    /// No queues, or too many.
    #[error("a node has 1 to 16 queues, not {0}")]
    Queues(u8),
    /// The message lists no SPIs, or more SPIs than the node has queues.
    #[error("{0} SPIs for {1} queues")]
    Spis(usize, u8),
    /// An SPI names a queue that the node does not have, or the same queue as another SPI.
    #[error("SPI {0} names a queue that does not exist or already has an SPI")]
    Queue(Spi),
    /// The SPI in `bpf_spi` names a queue that the node does not have, or also appears in `spis`.
    #[error("SPI {0} of the BPF SA names a queue that does not exist, or belongs to another SA")]
    BpfSpi(Spi),
    /// An epoch outside the valid range.
    #[error("epoch {0} is out of range")]
    Epoch(Epoch),
}

fn check_epoch(epoch: Epoch) -> Result<(), Invalid> {
    if (1..=EPOCH_MAX).contains(&epoch.get()) { Ok(()) } else { Err(Invalid::Epoch(epoch)) }
}

impl Half {
    pub(super) fn abilities(&self) -> Abilities {
        let Self { backend, aes, queues, accepts_variation, .. } = *self;
        Abilities { backend, aes, queues, accepts_variation }
    }

    pub(super) fn bpf_ability(&self) -> BpfAbility {
        BpfAbility { sends: self.bpf_sends, receives: self.bpf_spi.is_some() }
    }

    /// The SPI with which this node's BPF programs send to `receiver`, if both nodes support that.
    pub(super) fn bpf_spi_to(&self, receiver: &Self) -> Option<Spi> {
        receiver.bpf_spi.filter(|_| self.bpf_sends)
    }

    /// All SPIs that the node announced: `spis`, then `bpf_spi`.
    pub(super) fn all_spis(&self) -> impl Iterator<Item = Spi> {
        self.spis.iter().copied().chain(self.bpf_spi)
    }

    /// Validates the number of queues and the SPIs.
    ///
    /// # Errors
    /// [`Invalid`], which names the problem.
    pub fn check(&self) -> Result<(), Invalid> {
        if !(1..=Queue::MAX).contains(&usize::from(self.queues)) {
            return Err(Invalid::Queues(self.queues));
        }
        if !(1..=usize::from(self.queues)).contains(&self.spis.len()) {
            return Err(Invalid::Spis(self.spis.len(), self.queues));
        }
        let mut seen = 0_u16;
        for spi in &self.spis {
            let Queue(queue) = Queue::of(*spi);
            let bit = 1 << queue;
            if queue >= self.queues || seen & bit != 0 {
                return Err(Invalid::Queue(*spi));
            }
            seen |= bit;
        }
        match self.bpf_spi {
            Some(spi) if Queue::of(spi).0 >= self.queues || self.spis.contains(&spi) => {
                Err(Invalid::BpfSpi(spi))
            }
            Some(_) | None => Ok(()),
        }
    }
}

impl Request {
    /// Validates the request's epochs, queues and SPIs.
    ///
    /// # Errors
    /// [`Invalid`], which names the problem.
    pub fn check(&self) -> Result<(), Invalid> {
        match &self.body {
            Body::Offer(offer) => {
                check_epoch(offer.epoch)?;
                offer.sends.map_or(Ok(()), check_epoch)?;
                offer.half.check()
            }
            Body::Confirm(confirm) => check_epoch(confirm.epoch),
        }
    }
}

impl Answer {
    /// Validates the answer's epoch, or its queues and SPIs.
    ///
    /// # Errors
    /// [`Invalid`], which names the problem.
    pub fn check(&self) -> Result<(), Invalid> {
        match self {
            Self::Accept(accept) => accept.half.check(),
            Self::Confirmed(epoch) => check_epoch(*epoch),
            // Epoch 0 is valid here: it means that the pair has had no keys yet.
            Self::Stale(epoch) | Self::Unknown(epoch) if epoch.get() > EPOCH_MAX => {
                Err(Invalid::Epoch(*epoch))
            }
            Self::Stale(_) | Self::Unknown(_) | Self::Busy | Self::Unwanted | Self::Refused(_) => {
                Ok(())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, option, prelude::*};

    use super::*;
    use crate::Slot;

    fn spi() -> impl Strategy<Value = Spi> {
        (256..=u32::MAX).prop_map(|n| Spi::new(n.into()).unwrap())
    }

    fn suite() -> impl Strategy<Value = Suite> {
        prop_oneof![Just(Suite::Aes256Gcm), Just(Suite::Chacha20Poly1305)]
    }

    fn epoch() -> impl Strategy<Value = Epoch> {
        any::<u64>().prop_map(|n| Epoch::new(n).unwrap())
    }

    fn half() -> impl Strategy<Value = Half> {
        let keys = (any::<[u8; 32]>(), any::<[u8; 16]>());
        let bpf = (any::<bool>(), option::of(spi()));
        let parts = (keys, vec(spi(), 0..20), any::<(u8, bool, bool, u64)>(), bpf);
        parts.prop_map(|((public, boot), spis, rest, (bpf_sends, bpf_spi))| {
            let (queues, user, aes, revision) = rest;
            let revision = Revision::new(revision).unwrap();
            let backend = if user { BackendKind::User } else { BackendKind::Kernel };
            Half {
                public,
                boot,
                spis,
                queues,
                backend,
                aes,
                revision,
                bpf_sends,
                bpf_spi,
                accepts_variation: user,
            }
        })
    }

    fn body() -> impl Strategy<Value = Body> {
        let offer = (epoch(), half(), option::of(suite()), option::of(epoch()));
        prop_oneof![
            offer.prop_map(|(epoch, half, suite, sends)| {
                Body::Offer(Offer { epoch, half, suite, sends })
            }),
            (epoch(), any::<(u64, Option<u64>)>()).prop_map(|(epoch, (id, bpf))| {
                Body::Confirm(Confirm {
                    epoch,
                    id: SaId(id),
                    bpf: bpf.map(SaId),
                    accepts_variation: id % 2 == 0,
                })
            }),
        ]
    }

    fn answer() -> impl Strategy<Value = Answer> {
        prop_oneof![
            (half(), suite())
                .prop_map(|(half, suite)| Answer::Accept(Box::new(Accept { half, suite }))),
            epoch().prop_map(Answer::Confirmed),
            epoch().prop_map(Answer::Stale),
            epoch().prop_map(Answer::Unknown),
            Just(Answer::Busy),
            Just(Answer::Unwanted),
            ".{0,40}".prop_map(Answer::Refused),
        ]
    }

    fn node(n: u64) -> NodeNumber {
        NodeNumber::new(n).unwrap()
    }

    fn good(queues: u8) -> Half {
        let spi = |queue| Slot(7).spi(Queue(queue), 0x123).unwrap();
        Half {
            public: [1; 32],
            boot: [2; 16],
            spis: (0..queues).map(spi).collect(),
            queues,
            backend: BackendKind::User,
            aes: true,
            revision: Revision::MIN,
            bpf_sends: false,
            bpf_spi: None,
            accepts_variation: false,
        }
    }

    #[test]
    fn out_of_range_values_are_rejected() {
        assert_eq!(good(16).check(), Ok(()));
        assert_eq!(Half { queues: 0, ..good(1) }.check(), Err(Invalid::Queues(0)));
        assert_eq!(Half { queues: 17, ..good(16) }.check(), Err(Invalid::Queues(17)));
        assert_eq!(Half { spis: Vec::new(), ..good(1) }.check(), Err(Invalid::Spis(0, 1)));
        assert_eq!(Half { queues: 1, ..good(2) }.check(), Err(Invalid::Spis(2, 1)));
        let absent = Half { spis: vec![Slot(1).spi(Queue(3), 9).unwrap()], ..good(3) };
        assert!(matches!(absent.check(), Err(Invalid::Queue(_))));
        let twice = Half { spis: vec![good(1).spis[0]; 2], ..good(3) };
        assert!(matches!(twice.check(), Err(Invalid::Queue(_))));
        for spi in [good(2).spis[1], Slot(8).spi(Queue(2), 9).unwrap()] {
            assert_eq!(Half { bpf_spi: Some(spi), ..good(2) }.check(), Err(Invalid::BpfSpi(spi)));
        }
        for wrong in [0, EPOCH_MAX + 1] {
            let epoch = Epoch::new(wrong).unwrap();
            let body =
                Body::Confirm(Confirm { epoch, id: SaId(1), bpf: None, accepts_variation: false });
            let request = Request { from: node(1), to: node(2), body };
            assert_eq!(request.check(), Err(Invalid::Epoch(epoch)));
            assert_eq!(Answer::Confirmed(epoch).check(), Err(Invalid::Epoch(epoch)));
        }
    }

    proptest! {
        #[test]
        fn requests_survive_the_wire(body in body(), from in 1_u64..1 << 40, to in 1_u64..99) {
            let request = Request { from: node(from), to: node(to), body };
            let packed = rmp_serde::to_vec_named(&request).unwrap();
            prop_assert!(packed.len() < 1024, "{} bytes", packed.len());
            prop_assert_eq!(rmp_serde::from_slice::<Request>(&packed).unwrap(), request);
        }

        #[test]
        fn answers_survive_the_wire(answer in answer()) {
            let packed = rmp_serde::to_vec_named(&answer).unwrap();
            prop_assert_eq!(rmp_serde::from_slice::<Answer>(&packed).unwrap(), answer);
        }

        #[test]
        fn arbitrary_bytes_cause_no_panic(bytes in vec(any::<u8>(), 0..300)) {
            if let Ok(request) = rmp_serde::from_slice::<Request>(&bytes) {
                let _ = request.check();
            }
            if let Ok(answer) = rmp_serde::from_slice::<Answer>(&bytes) {
                let _ = answer.check();
            }
        }

        #[test]
        fn a_valid_half_has_at_most_one_spi_per_queue(half in half()) {
            if half.check().is_ok() {
                let mut queues: Vec<_> = half.spis.iter().map(|spi| Queue::of(*spi)).collect();
                queues.sort();
                queues.dedup();
                prop_assert_eq!(queues.len(), half.spis.len());
                prop_assert!(queues.iter().all(|queue| queue.0 < half.queues));
            }
        }
    }
}
