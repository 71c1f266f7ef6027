//! The keyring's entry point and seed inputs for `cargo xtask fuzz`.

use super::{
    message::{Accept, Confirm, Half, Offer},
    *,
};

/// Reads the fuzzer's input, and returns zeros after its end.
struct Bytes<'a>(&'a [u8]);

impl Bytes<'_> {
    fn byte(&mut self) -> u8 {
        let Some((byte, rest)) = self.0.split_first() else { return 0 };
        self.0 = rest;
        *byte
    }

    fn epoch(&mut self) -> Epoch {
        let low = u64::from(self.byte());
        Epoch::new(if low == 255 { u64::MAX } else { low % 16 }).unwrap_or(Epoch::MIN)
    }

    fn suite(&mut self) -> Suite {
        if self.byte().is_multiple_of(2) { Suite::Aes256Gcm } else { Suite::Chacha20Poly1305 }
    }

    fn half(&mut self) -> Half {
        let spi = |byte| Slot(u16::from(byte)).spi(Queue(byte), u16::from(byte) + 1);
        let count = self.byte() % 20;
        let mut half = Half {
            accepts_variation: true,
            public: [self.byte(); 32],
            boot: [self.byte(); 16],
            spis: (0..count).filter_map(|_| spi(self.byte())).collect(),
            queues: self.byte() % 20,
            backend: BackendKind::User,
            aes: self.byte().is_multiple_of(2),
            revision: Revision::new(self.byte().into()).unwrap_or_default(),
            bpf_sends: false,
            bpf_spi: None,
        };
        let bpf = self.byte();
        half.bpf_sends = bpf & 0x80 != 0;
        half.bpf_spi = spi(bpf).filter(|_| bpf != 0);
        half
    }
}

/// Drives a keyring with peer messages and clock steps chosen by `data`. Asserts that the keyring
/// does not panic, never goes back to sending with older keys, and never gives two inbound SAs the
/// same replay window slot.
pub fn keyring(data: &[u8]) {
    let mut bytes = Bytes(data);
    let number = |n| NodeNumber::new(n).expect("in range");
    let mut state = 0_u64;
    let entropy = move |bytes: &mut [u8]| {
        for byte in bytes {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            *byte = (state >> 56) as u8;
        }
    };
    let facts = Facts { node: number(2), queues: 2, backend: BackendKind::User, aes: true };
    let mut keyring = Keyring::new(facts, Settings::default(), Box::new(entropy));
    keyring.set_bpf(BpfAbility { sends: true, receives: true });
    let mut now = Duration::from_secs(1000);
    let wanted = Wanted { address: SocketAddr::from(([10, 0, 0, 1], 4500)), rotated: None };
    keyring.set_wanted(now, Revision::MIN, &[(number(1), wanted)].into());
    let (mut calls, mut sends, mut token) = (Vec::new(), None, 0);
    while !bytes.0.is_empty() {
        let id = if calls.is_empty() { 0 } else { calls.remove(0) };
        match bytes.byte() % 8 {
            kind @ (0 | 1) => {
                let body = if kind == 0 {
                    let (epoch, suite, sends) = (bytes.epoch(), bytes.suite(), bytes.epoch());
                    let (suite, sends) = (Some(suite), Some(sends));
                    Body::Offer(Offer { epoch, half: bytes.half(), suite, sends })
                } else {
                    let id = keyring.peers().first().and_then(|p| p.rx.last().map(|rx| rx.id));
                    let id = id.unwrap_or(SaId(0));
                    let bpf =
                        keyring.peers().first().and_then(|p| p.bpf_tx.as_ref().map(|tx| tx.id));
                    Body::Confirm(Confirm {
                        epoch: bytes.epoch(),
                        id,
                        bpf,
                        accepts_variation: bpf.is_some(),
                    })
                };
                token += 1;
                let request = Request { from: number(1), to: number(2), body };
                keyring.handle_request(now, token, number(1), request);
            }
            2 => {
                let accept = Accept { suite: bytes.suite(), half: bytes.half() };
                keyring.answered(now, id, Ok(Answer::Accept(Box::new(accept))));
            }
            3 => keyring.answered(now, id, Ok(Answer::Confirmed(bytes.epoch()))),
            4 => keyring.answered(now, id, Ok(Answer::Unknown(bytes.epoch()))),
            5 => keyring.answered(now, id, Ok(Answer::Stale(bytes.epoch()))),
            6 => keyring.answered(now, id, Err(Failure::Unknown("lost".into()))),
            _ => {
                if let Some((generation, _)) = keyring.poll_peers() {
                    keyring.installed(now, generation);
                }
                now += Duration::from_secs(bytes.byte().into());
            }
        }
        keyring.tick(now);
        while let Some(output) = keyring.poll() {
            if let Output::Call { id, .. } = output {
                calls.push(id);
            }
        }
        let _ = keyring.wake(now);
        for peer in keyring.peers() {
            let epoch = peer.tx.first().map(|tx| tx.epoch);
            assert!(epoch >= sends, "the outbound epoch went backwards");
            sends = epoch;
            let slots: BTreeSet<_> = peer.inbound().map(|rx| Slot::of(rx.spi)).collect();
            assert_eq!(slots.len(), peer.inbound().count(), "two SAs have one slot");
        }
    }
}

/// Returns seed inputs for the fuzzer. In the first, the peer offers keys, which are installed and
/// confirmed. In the others, the peer answers the keyring's own requests.
#[must_use]
pub fn examples() -> Vec<Vec<u8>> {
    let half = [1, 9, 7, 16, 2, 0, 0, 0x80];
    let offer = [&[0, 1, 0, 0][..], &half].concat();
    let accept = [&[2, 0][..], &half].concat();
    vec![
        [&offer[..], &[7, 1, 1, 1, 7, 1]].concat(),
        [&accept[..], &[7, 1, 3, 1, 7, 255, 6, 7, 255]].concat(),
        vec![5, 3, 4, 2, 6, 7, 9],
    ]
}
