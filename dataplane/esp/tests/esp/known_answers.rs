//! Known-answer tests with the vectors of NIST, the RFCs and Project Wycheproof.

use mesh_esp::{
    KeyMaterial, Suite,
    aead::{OpeningKey, SealingKey, TAG_LEN},
};

struct Vector {
    source: &'static str,
    suite: Suite,
    key: &'static str,
    /// Salt and IV.
    nonce: &'static str,
    aad: &'static str,
    text: &'static str,
    /// The ciphertext, followed by the tag.
    ciphertext: &'static str,
}

fn bytes(hex: &str) -> Vec<u8> {
    let digits: Vec<u8> = hex.chars().filter_map(|digit| Some(digit.to_digit(16)? as u8)).collect();
    digits.chunks(2).map(|pair| pair[0] << 4 | pair[1]).collect()
}

/// Checks encryption and decryption, and that a changed tag, AAD or ciphertext is rejected.
fn check(
    name: &str,
    suite: Suite,
    key: &[u8],
    nonce: &[u8],
    aad: &[u8],
    text: &[u8],
    expected: &[u8],
) {
    let (salt, iv) = nonce.split_first_chunk().expect("a salt");
    let iv = iv.try_into().expect("an IV of 8 bytes");
    let keys = KeyMaterial { key: key.try_into().expect("a key of 32 bytes"), salt: *salt };
    let mut ciphertext = text.to_vec();
    let tag =
        SealingKey::new(suite, &keys).seal(iv, aad, &mut ciphertext).expect("encryption succeeds");
    ciphertext.extend_from_slice(&tag);
    assert_eq!(ciphertext, expected, "{name}");

    let opening = OpeningKey::new(suite, &keys);
    assert_eq!(opening.open(iv, aad, &mut ciphertext).expect(name), text, "{name}");
    let last = expected.len() - 1;
    for at in [0, expected.len() - TAG_LEN, last] {
        let mut changed = expected.to_vec();
        changed[at] ^= 1;
        assert!(opening.open(iv, aad, &mut changed).is_none(), "{name}");
    }
    let other = [aad, &[0]].concat();
    assert!(opening.open(iv, &other, &mut expected.to_vec()).is_none(), "{name}");
}

#[test]
fn published_vectors() {
    for vector in VECTORS {
        let Vector { source, suite, key, nonce, aad, text, ciphertext } = vector;
        let all = [key, nonce, aad, text, ciphertext].map(|hex| bytes(hex));
        let [key, nonce, aad, text, ciphertext] = &all;
        check(source, *suite, key, nonce, aad, text, ciphertext);
    }
}

#[test]
fn wycheproof() {
    use wycheproof::{
        TestResult,
        aead::{TestName, TestSet},
    };
    let sets = [
        (TestName::AesGcm, Suite::Aes256Gcm),
        (TestName::ChaCha20Poly1305, Suite::Chacha20Poly1305),
    ];
    for (name, suite) in sets {
        let set = TestSet::load(name).expect("the vectors");
        let (mut valid, mut invalid) = (0, 0);
        let groups = set.test_groups.iter();
        // Only the key, nonce and tag sizes that our ESP uses.
        for group in groups.filter(|g| (g.key_size, g.nonce_size, g.tag_size) == (256, 96, 128)) {
            for test in &group.tests {
                let ciphertext = [&test.ct[..], &test.tag[..]].concat();
                let name = format!("{name:?} {}", test.tc_id);
                if test.result == TestResult::Valid {
                    valid += 1;
                    check(&name, suite, &test.key, &test.nonce, &test.aad, &test.pt, &ciphertext);
                    continue;
                }
                invalid += 1;
                let (salt, iv) = test.nonce.split_first_chunk().expect("a salt");
                let key = test.key[..].try_into().expect("a key of 32 bytes");
                let key = OpeningKey::new(suite, &KeyMaterial { key, salt: *salt });
                let iv = iv.try_into().expect("an IV of 8 bytes");
                assert!(key.open(iv, &test.aad, &mut ciphertext.clone()).is_none(), "{name}");
            }
        }
        assert!(valid > 30 && invalid > 20, "{name:?}: {valid} valid, {invalid} invalid");
    }
}

const VECTORS: &[Vector] = &[
    Vector {
        source: "McGrew and Viega, The Galois/Counter Mode of Operation, test case 13",
        suite: Suite::Aes256Gcm,
        key: "0000000000000000000000000000000000000000000000000000000000000000",
        nonce: "000000000000000000000000",
        aad: "",
        text: "",
        ciphertext: "530f8afbc74536b9a963b4f1c4cb738b",
    },
    Vector {
        source: "test case 14",
        suite: Suite::Aes256Gcm,
        key: "0000000000000000000000000000000000000000000000000000000000000000",
        nonce: "000000000000000000000000",
        aad: "",
        text: "00000000000000000000000000000000",
        ciphertext: "cea7403d4d606b6e074ec5d3baf39d18 d0d1c8a799996bf0265b98b5d48ab919",
    },
    Vector {
        source: "test case 15",
        suite: Suite::Aes256Gcm,
        key: "feffe9928665731c6d6a8f9467308308feffe9928665731c6d6a8f9467308308",
        nonce: "cafebabefacedbaddecaf888",
        aad: "",
        text: "d9313225f88406e5a55909c5aff5269a86a7a9531534f7da2e4c303d8a318a72
            1c3c0c95956809532fcf0e2449a6b525b16aedf5aa0de657ba637b391aafd255",
        ciphertext: "522dc1f099567d07f47f37a32a84427d643a8cdcbfe5c0c97598a2bd2555d1aa
            8cb08e48590dbb3da7b08b1056828838c5f61e6393ba7a0abcc9f662898015ad
            b094dac5d93471bdec1a502270e3cc6c",
    },
    Vector {
        source: "test case 16",
        suite: Suite::Aes256Gcm,
        key: "feffe9928665731c6d6a8f9467308308feffe9928665731c6d6a8f9467308308",
        nonce: "cafebabefacedbaddecaf888",
        aad: "feedfacedeadbeeffeedfacedeadbeefabaddad2",
        text: "d9313225f88406e5a55909c5aff5269a86a7a9531534f7da2e4c303d8a318a72
            1c3c0c95956809532fcf0e2449a6b525b16aedf5aa0de657ba637b39",
        ciphertext: "522dc1f099567d07f47f37a32a84427d643a8cdcbfe5c0c97598a2bd2555d1aa
            8cb08e48590dbb3da7b08b1056828838c5f61e6393ba7a0abcc9f662
            76fc6ece0f4e1768cddf8853bb2d551b",
    },
    Vector {
        source: "NIST CAVP, gcmEncryptExtIV256, PTlen 128, AADlen 0, count 0",
        suite: Suite::Aes256Gcm,
        key: "31bdadd96698c204aa9ce1448ea94ae1fb4a9a0b3c9d773b51bb1822666b8f22",
        nonce: "0d18e06c7c725ac9e362e1ce",
        aad: "",
        text: "2db5168e932556f8089a0622981d017d",
        ciphertext: "fa4362189661d163fcd6a56d8bf0405a d636ac1bbedd5cc3ee727dc2ab4a9489",
    },
    Vector {
        source: "NIST CAVP, gcmEncryptExtIV256, PTlen 128, AADlen 128, count 0",
        suite: Suite::Aes256Gcm,
        key: "92e11dcdaa866f5ce790fd24501f92509aacf4cb8b1339d50c9c1240935dd08b",
        nonce: "ac93a1a6145299bde902f21a",
        aad: "1e0889016f67601c8ebea4943bc23ad6",
        text: "2d71bcfa914e4ac045b2aa60955fad24",
        ciphertext: "8995ae2e6df3dbf96fac7b7137bae67f eca5aa77d51d4a0a14d9c51e1da474ab",
    },
    // RFC 4106 has no vectors of its own. Its test cases are in draft-mcgrew-gcm-test-01.
    Vector {
        source: "draft-mcgrew-gcm-test-01, SPI 4a2cbfe3, 32-bit sequence numbers",
        suite: Suite::Aes256Gcm,
        key: "abbccddef00112233445566778899aababbccddef00112233445566778899aab",
        nonce: "112233440102030405060708",
        aad: "4a2cbfe300000002",
        text: "4500003069a6400080062690c0a801029389155e0a9e008b2dc57ee000000000
            7002400020bf0000020405b40101040201020201",
        ciphertext: "ff425c9b724599df7a3bcd510194e00d6a78107f1b0b1cbf06efae9d65a5d763
            748a637985771d347f0545659f14e99def842d8eb335f4eecfdbf831824b4c49
            15956c96",
    },
    Vector {
        source: "draft-mcgrew-gcm-test-01, SPI 17405e67, extended sequence numbers",
        suite: Suite::Aes256Gcm,
        key: "abbccddef00112233445566778899aababbccddef00112233445566778899aab",
        nonce: "73616c74616e640169766563",
        aad: "17405e67156f3126dd0db99b",
        text: "45080028732c00004006e9f90a0106120a01038f06b88023dd6bafbecb712602
            50101f646d540001",
        ciphertext: "f2d69ecdbd5a0d5b8d5ef38bad4da58d1f278fde98ef67549d524a3018d9a57f
            f4d3a31ce673119e451626c2415771e3b7eebca614c89b35",
    },
    Vector {
        source: "draft-mcgrew-gcm-test-01, SPI 796b6963, the last sequence number",
        suite: Suite::Aes256Gcm,
        key: "6c6567616c697a656d6172696a75616e61616e64646f69746265666f72656961",
        nonce: "7475726e333021696765746d",
        aad: "796b6963ffffffffffffffff",
        text: "45000030da3a00008001df3bc0a80005c0a800010800c6cd0200070061626364
            65666768696a6b6c6d6e6f707172737401020201",
        ciphertext: "f97ab2aa356d8edce17644ac8c78e25dd24dedbb29ebf1b64a274b39b49c3a86
            4cd3d78ca4ae68a32b42458fb57dbe821dcc63b9d0937ba2945f669368661a32
            9fb4c053",
    },
    Vector {
        source: "RFC 8439 (7539) section 2.8.2",
        suite: Suite::Chacha20Poly1305,
        key: "808182838485868788898a8b8c8d8e8f909192939495969798999a9b9c9d9e9f",
        nonce: "070000004041424344454647",
        aad: "50515253c0c1c2c3c4c5c6c7",
        text: "4c616469657320616e642047656e746c656d656e206f662074686520636c6173
            73206f66202739393a204966204920636f756c64206f6666657220796f75206f
            6e6c79206f6e652074697020666f7220746865206675747572652c2073756e73
            637265656e20776f756c642062652069742e",
        ciphertext: "d31a8d34648e60db7b86afbc53ef7ec2a4aded51296e08fea9e2b5a736ee62d6
            3dbea45e8ca9671282fafb69da92728b1a71de0a9e060b2905d6a5b67ecd3b36
            92ddbd7f2d778b8c9803aee328091b58fab324e4fad675945585808b4831d7bc
            3ff4def08e4b7a9de576d26586cec64b61161ae10b594f09e26a7e902ecbd060
            0691",
    },
    Vector {
        source: "RFC 7634 appendix A, a packet of ESP",
        suite: Suite::Chacha20Poly1305,
        key: "808182838485868788898a8b8c8d8e8f909192939495969798999a9b9c9d9e9f",
        nonce: "a0a1a2a31011121314151617",
        aad: "0102030400000005",
        text: "45000054a6f200004001e778c6336405c000020508005b7a3a080000553bec10
            0007362708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f20212223
            2425262728292a2b2c2d2e2f303132333435363701020204",
        ciphertext: "24039428b97f417e3c13753a4f05087b67c352e6a7fab1b982d466ef407ae5c6
            14ee8099d52844eb61aa95dfab4c02f72aa71e7c4c4f64c9befe2facc638e8f3
            cbec163fac469b502773f6fb94e664da9165b82829f641e0
            76aaa8266b7fb0f7b11b369907e1ad43",
    },
    Vector {
        source: "RFC 7634 appendix B, a message of IKE",
        suite: Suite::Chacha20Poly1305,
        key: "808182838485868788898a8b8c8d8e8f909192939495969798999a9b9c9d9e9f",
        nonce: "a0a1a2a31011121314151617",
        aad: "c0c1c2c3c4c5c6c7d0d1d2d3d4d5d6d72e202500000000090000004529000029",
        text: "0000000c000040010000000a00",
        ciphertext: "610394701f8d017f7c12924889 6b71bfe25236efd7cdc67066906315b2",
    },
];
