//! What two nodes say to each other to agree on keys. It travels over mutual TLS: who speaks is
//! known, and nobody else hears it; the secrets are not in it all the same.

use mesh_types::{Epoch, NodeNumber, Revision, Spi, Suite};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::{Queue, SaId};

/// No pair has more generations of keys. At one in every second it would take 30,000 years.
pub const EPOCH_MAX: u64 = 1 << 40;

/// How a node seals.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SealerKind {
    /// In the packet process.
    User,
    /// In the kernel, by XFRM.
    Kernel,
}

impl SealerKind {
    /// As people read it.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::User => "user",
            Self::Kernel => "kernel",
        }
    }
}

/// From one node to another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// Who asks. Whoever takes the request off the wire has compared it with the certificate.
    pub from: NodeNumber,
    /// Who is asked.
    pub to: NodeNumber,
    /// What.
    pub body: Body,
}

/// What is asked.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Body {
    /// New keys. Answered by [`Answer::Accept`], once the receive side is in place.
    Offer(Offer),
    /// The keys are in use. Answered by [`Answer::Confirmed`], once the other side sends by them.
    Confirm(Confirm),
}

/// One side of an agreement.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Half {
    /// An X25519 public key, made for this agreement alone.
    pub public: [u8; 32],
    /// Random, made anew whenever this node lost its keys.
    pub boot: [u8; 16],
    /// By which to send to this node, each to another one of its queues.
    pub spis: Vec<Spi>,
    /// How many queues it has.
    pub queues: u8,
    /// How it seals.
    pub backend: SealerKind,
    /// Whether its processor has instructions for AES.
    pub aes: bool,
    /// How far it knows the records ([`Made::revision`](crate::Made)).
    pub revision: Revision,
}

/// What a node says of how it seals.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Abilities {
    /// With what.
    pub backend: SealerKind,
    /// Whether its processor has instructions for AES.
    pub aes: bool,
    /// How many queues it has.
    pub queues: u8,
}

/// An offer of keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    /// The generation that these would be: above all that the pair had.
    pub epoch: Epoch,
    /// The sender's side.
    pub half: Half,
    /// The suite that the cluster's settings demand, as the sender knows them.
    pub suite: Option<Suite>,
    /// By which keys it sends now. It never sends by any that it offered after them.
    pub sends: Option<Epoch>,
}

/// The other side of an offer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Accept {
    /// The responder's side.
    pub half: Half,
    /// The suite, which the responder chooses.
    pub suite: Suite,
}

/// The sender sends by these keys, and receives by them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Confirm {
    /// Their generation.
    pub epoch: Epoch,
    /// Of one of its SAs: two that have lost count of their epochs may mean different keys.
    pub id: SaId,
}

/// What is answered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// The receive side is in place.
    Accept(Box<Accept>),
    /// The responder sends by keys of this epoch, which is that of the [`Confirm`] or a later one.
    Confirmed(Epoch),
    /// An offer's epoch is not above all that the pair had: this is the highest.
    Stale(Epoch),
    /// The keys of a [`Confirm`] are not known, or not any more; the highest epoch of the pair.
    Unknown(Epoch),
    /// Not now: ask again.
    Busy,
    /// The responder knows of no encrypted network that both are on. It may hear of one.
    Unwanted,
    /// It does not, for this reason.
    Refused(String),
}

/// What is wrong with a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum Invalid {
    /// No queues, or too many.
    #[error("a node has 1 to 16 queues, not {0}")]
    Queues(u8),
    /// No SPIs, or more than queues.
    #[error("{0} SPIs for {1} queues")]
    Spis(usize, u8),
    /// An SPI of a queue that the node does not have, or that another SPI is for.
    #[error("SPI {0} is for a queue that is not there or has one already")]
    Queue(Spi),
    /// An epoch that no pair gets to.
    #[error("epoch {0} is out of range")]
    Epoch(Epoch),
}

fn check_epoch(epoch: Epoch) -> Result<(), Invalid> {
    if (1..=EPOCH_MAX).contains(&epoch.get()) { Ok(()) } else { Err(Invalid::Epoch(epoch)) }
}

impl Half {
    pub(super) fn abilities(&self) -> Abilities {
        Abilities { backend: self.backend, aes: self.aes, queues: self.queues }
    }

    /// Checks the ranges.
    ///
    /// # Errors
    /// [`Invalid`].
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
        Ok(())
    }
}

impl Request {
    /// Checks the ranges.
    ///
    /// # Errors
    /// [`Invalid`].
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
    /// Checks the ranges.
    ///
    /// # Errors
    /// [`Invalid`].
    pub fn check(&self) -> Result<(), Invalid> {
        match self {
            Self::Accept(accept) => accept.half.check(),
            Self::Confirmed(epoch) => check_epoch(*epoch),
            // 0: none yet.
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
        (keys, vec(spi(), 0..20), any::<(u8, bool, bool, u64)>()).prop_map(|(keys, spis, rest)| {
            let (public, boot) = keys;
            let (queues, user, aes, revision) = rest;
            let revision = Revision::new(revision).unwrap();
            let backend = if user { SealerKind::User } else { SealerKind::Kernel };
            Half { public, boot, spis, queues, backend, aes, revision }
        })
    }

    fn body() -> impl Strategy<Value = Body> {
        let offer = (epoch(), half(), option::of(suite()), option::of(epoch()));
        prop_oneof![
            offer.prop_map(|(epoch, half, suite, sends)| {
                Body::Offer(Offer { epoch, half, suite, sends })
            }),
            (epoch(), any::<u64>())
                .prop_map(|(epoch, id)| Body::Confirm(Confirm { epoch, id: SaId(id) })),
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
            backend: SealerKind::User,
            aes: true,
            revision: Revision::MIN,
        }
    }

    #[test]
    fn what_is_out_of_range_is_refused() {
        assert_eq!(good(16).check(), Ok(()));
        assert_eq!(Half { queues: 0, ..good(1) }.check(), Err(Invalid::Queues(0)));
        assert_eq!(Half { queues: 17, ..good(16) }.check(), Err(Invalid::Queues(17)));
        assert_eq!(Half { spis: Vec::new(), ..good(1) }.check(), Err(Invalid::Spis(0, 1)));
        assert_eq!(Half { queues: 1, ..good(2) }.check(), Err(Invalid::Spis(2, 1)));
        let absent = Half { spis: vec![Slot(1).spi(Queue(3), 9).unwrap()], ..good(3) };
        assert!(matches!(absent.check(), Err(Invalid::Queue(_))));
        let twice = Half { spis: vec![good(1).spis[0]; 2], ..good(3) };
        assert!(matches!(twice.check(), Err(Invalid::Queue(_))));
        for wrong in [0, EPOCH_MAX + 1] {
            let epoch = Epoch::new(wrong).unwrap();
            let body = Body::Confirm(Confirm { epoch, id: SaId(1) });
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
        fn arbitrary_bytes_are_no_danger(bytes in vec(any::<u8>(), 0..300)) {
            if let Ok(request) = rmp_serde::from_slice::<Request>(&bytes) {
                let _ = request.check();
            }
            if let Ok(answer) = rmp_serde::from_slice::<Answer>(&bytes) {
                let _ = answer.check();
            }
        }

        #[test]
        fn what_passes_has_one_spi_for_each_queue(half in half()) {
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
