//! Derives the keys of the security associations (SAs) between two nodes from their key agreement,
//! with HKDF-SHA256 (RFC 5869).

use core::{fmt, hint::black_box};

use mesh_net_types::{Epoch, NodeNumber, Spi};
use ring::hkdf::{HKDF_SHA256, KeyType, Prk, Salt};
use zeroize::Zeroizing;

use crate::suite::{BPF_SUITE, KeyMaterial, SaId, Suite};

/// The domain separation labels for the packet process's SAs (bulk SAs) and for the BPF programs'
/// SAs. They include the version of the derivation, and neither is a prefix of the other.
const LABEL: &[u8] = b"mesh esp sa 1";
const BPF_LABEL: &[u8] = b"mesh esp bpf sa 1";
/// The output length: key, salt and id.
const LENGTH: usize = 32 + 4 + 8;

/// One node's contribution to a key agreement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Side {
    /// The node's number.
    pub node: NodeNumber,
    /// The node's ephemeral X25519 public key, used for this agreement only.
    pub public: [u8; 32],
    /// A random nonce that changes whenever the node has lost its ESP sequence counters.
    pub boot: [u8; 16],
}

/// Which of the two nodes sends an SA's packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Direction {
    /// The node that started the agreement sends.
    FromInitiator,
    /// The node that answered sends.
    FromResponder,
}

/// A completed key agreement, from which the keys of all SAs between two nodes are derived.
///
/// Each key depends on both [`Side`]s, the epoch, the cipher suite, the direction, the SPI (whose
/// low bits select the receive queue), and whether the SA is for the BPF programs. So two different
/// SAs never have the same keys.
pub struct Agreement {
    prk: Prk,
    initiator: Side,
    responder: Side,
    epoch: Epoch,
    suite: Suite,
}

impl Agreement {
    /// `secret` is the X25519 shared secret. The caller must have checked that it is not all zeros
    /// (RFC 7748 section 6.1).
    #[must_use]
    pub fn new(
        secret: &[u8; 32],
        initiator: Side,
        responder: Side,
        epoch: Epoch,
        suite: Suite,
    ) -> Self {
        let salt = [initiator.public, responder.public].concat();
        let prk = extract(&salt, secret);
        Self { prk, initiator, responder, epoch, suite }
    }

    /// Derives the keys and the id of a bulk SA, which the packet process encrypts with. The BPF
    /// programs' SAs come from [`Self::bpf_sa`].
    #[must_use]
    pub fn sa(&self, direction: Direction, spi: Spi) -> (KeyMaterial, SaId) {
        self.expand(LABEL, self.suite, direction, spi)
    }

    /// Derives the keys and the id of an SA with which the BPF programs encrypt. They differ from
    /// the result of [`Self::sa`] even if the suite and the SPI are the same.
    #[must_use]
    pub fn bpf_sa(&self, direction: Direction, spi: Spi) -> (KeyMaterial, SaId) {
        self.expand(BPF_LABEL, BPF_SUITE, direction, spi)
    }

    fn expand(
        &self,
        label: &[u8],
        suite: Suite,
        direction: Direction,
        spi: Spi,
    ) -> (KeyMaterial, SaId) {
        let (from, to) = match direction {
            Direction::FromInitiator => (&self.initiator, &self.responder),
            Direction::FromResponder => (&self.responder, &self.initiator),
        };
        let info: [&[u8]; 9] = [
            label,
            &from.node.get().to_be_bytes(),
            &to.node.get().to_be_bytes(),
            &from.boot,
            &to.boot,
            &[matches!(direction, Direction::FromResponder).into()],
            &self.epoch.get().to_be_bytes(),
            &spi.get().to_be_bytes(),
            suite.name().as_bytes(),
        ];
        let mut okm = Zeroizing::new([0; LENGTH]);
        let expanded = self.prk.expand(&info, Length).and_then(|output| output.fill(&mut *okm));
        expanded.expect("44 bytes are within HKDF's limit");
        let (key, rest) = okm.split_first_chunk().expect("long enough");
        let (salt, id) = rest.split_first_chunk().expect("long enough");
        let id = u64::from_be_bytes(id.try_into().expect("8 bytes are left"));
        (KeyMaterial { key: *key, salt: *salt }, SaId(id))
    }
}

fn extract(salt: &[u8], secret: &[u8; 32]) -> Prk {
    Salt::new(HKDF_SHA256, salt).extract(secret)
}

impl Drop for Agreement {
    /// Erases the secret `prk`. The `ring` crate cannot zero its keys, so `prk` is overwritten with
    /// a key derived from zeros.
    fn drop(&mut self) {
        self.prk = extract(&[], &[0; 32]);
        black_box(self);
    }
}

impl fmt::Debug for Agreement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { prk: _, initiator, responder, epoch, suite } = self;
        f.debug_struct("Agreement")
            .field("initiator", &initiator.node)
            .field("responder", &responder.node)
            .field("epoch", epoch)
            .field("suite", suite)
            .finish_non_exhaustive()
    }
}

#[derive(Debug, Clone, Copy)]
struct Length;

impl KeyType for Length {
    fn len(&self) -> usize {
        LENGTH
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn side(node: u64) -> Side {
        let node_number = NodeNumber::new(node).expect("a number");
        Side { node: node_number, public: [node as u8; 32], boot: [node as u8 + 100; 16] }
    }

    fn agreement(secret: u8, epoch: u64, suite: Suite, sides: [Side; 2]) -> Agreement {
        let epoch = Epoch::new(epoch).expect("an epoch");
        Agreement::new(&[secret; 32], sides[0], sides[1], epoch, suite)
    }

    fn sa(agreement: &Agreement, direction: Direction, spi: u64) -> ([u8; 32], [u8; 4], SaId) {
        let (keys, id) = agreement.sa(direction, Spi::new(spi).expect("an SPI"));
        (keys.key, keys.salt, id)
    }

    /// The expected ids are the last bytes of HKDF's output, computed independently with Python's
    /// `hmac`. They must never change, because nodes of all releases must derive the same keys.
    #[test]
    fn bulk_and_bpf_sas_have_their_own_fixed_derivations() {
        let both = agreement(1, 1, BPF_SUITE, [side(1), side(2)]);
        let spi = Spi::new(256).expect("an SPI");
        let bulk = both.sa(Direction::FromInitiator, spi);
        let bpf = both.bpf_sa(Direction::FromInitiator, spi);
        assert_eq!((bulk.1, bpf.1), (SaId(0xc661_0124_767e_3151), SaId(0xc9e5_bab0_17f0_6738)));
        assert_ne!(bulk.0.key, bpf.0.key);
    }

    #[test]
    fn every_input_changes_the_derived_keys() {
        use Direction::{FromInitiator, FromResponder};
        use Suite::{Aes256Gcm, Chacha20Poly1305};
        let (a, b) = (side(1), side(2));
        let first = agreement(1, 1, Aes256Gcm, [a, b]);
        let again = agreement(1, 1, Aes256Gcm, [a, b]);
        assert_eq!(sa(&first, FromInitiator, 256), sa(&again, FromInitiator, 256));
        let all = [
            sa(&first, FromInitiator, 256),
            sa(&first, FromResponder, 256),
            sa(&first, FromInitiator, 257),
            sa(&agreement(2, 1, Aes256Gcm, [a, b]), FromInitiator, 256),
            sa(&agreement(1, 2, Aes256Gcm, [a, b]), FromInitiator, 256),
            sa(&agreement(1, 1, Chacha20Poly1305, [a, b]), FromInitiator, 256),
            sa(&agreement(1, 1, Aes256Gcm, [b, a]), FromInitiator, 256),
            sa(&agreement(1, 1, Aes256Gcm, [b, a]), FromResponder, 256),
            sa(&agreement(1, 1, Aes256Gcm, [Side { boot: [0; 16], ..a }, b]), FromInitiator, 256),
            sa(&agreement(1, 1, Aes256Gcm, [a, Side { boot: [0; 16], ..b }]), FromInitiator, 256),
            sa(&agreement(1, 1, Aes256Gcm, [Side { public: [0; 32], ..a }, b]), FromInitiator, 256),
            sa(
                &agreement(1, 1, Aes256Gcm, [a, Side { node: side(3).node, ..b }]),
                FromInitiator,
                256,
            ),
        ];
        for (at, one) in all.iter().enumerate() {
            for other in &all[..at] {
                assert!(one.0 != other.0 && one.1 != other.1 && one.2 != other.2, "{at}");
            }
        }
    }
}
