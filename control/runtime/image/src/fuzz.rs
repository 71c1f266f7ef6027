//! Entry points for `cargo xtask fuzz`, which cover the untrusted input that this crate parses. The
//! tests call them with slightly mutated seed inputs.

use std::io::Write as _;

use flate2::{Compression, write::GzEncoder};
use tar::{Builder, EntryType, Header};

use crate::{
    Config, Platform, Reference,
    registry::{self, Manifest, choose},
    unpack,
};

/// Parses a manifest, a configuration, an authentication challenge, a reference or the settings of
/// a proxy. The first byte selects the parser.
pub fn text(data: &[u8]) {
    let Some((kind, text)) = data.split_first() else { return };
    let utf8 = std::str::from_utf8(text).unwrap_or_default();
    match kind % 5 {
        0 => {
            if let Ok(Manifest::List(variants)) = Manifest::parse(text) {
                let _ = choose(&variants, &Platform::of_this_machine());
            }
        }
        1 => drop(Config::parse(utf8.to_owned())),
        2 => registry::fuzz(text),
        4 => registry::fuzz_proxy(utf8),
        _ => {
            if let Ok(reference) = utf8.parse::<Reference>() {
                assert_eq!(
                    reference.to_string().parse(),
                    Ok(reference),
                    "the printed form parses back"
                );
            }
        }
    }
}

/// Valid seed inputs for [`text`].
pub fn texts() -> Vec<Vec<u8>> {
    let digest = "sha256:e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";
    let blob = format!(r#"{{"mediaType":"a/b","digest":"{digest}","size":7"#);
    let native = r#","platform":{"os":"linux","architecture":"amd64","variant":"v2"}"#;
    [
        format!(r#"0{{"schemaVersion":2,"config":{blob}}},"layers":[{blob}}}]}}"#),
        format!(r#"0{{"schemaVersion":2,"manifests":[{blob}{native}}},{blob}}}]}}"#),
        format!(
            r#"1{{"architecture":"arm","os":"linux","rootfs":{{"type":"layers","diff_ids":["{digest}"]}},
            "config":{{"Env":["A=b"],"ExposedPorts":{{"80/tcp":{{}}}},
            "Healthcheck":{{"Test":["CMD","a"],"Interval":5}}}}}}"#
        ),
        r#"2Basic realm="a", Bearer realm="https://a.test/t",service="s",scope="x:y:z""#.to_owned(),
        format!("3registry.test:5000/a/b_c:v1@{digest}"),
        "4https://me:p%40ss@[fd00::1]:3128/".to_owned(),
        "4*.a.test:5000, 10.0.0.0/8,[fd00::1]:443".to_owned(),
    ]
    .map(|text| {
        let mut text = text.into_bytes();
        text[0] -= b'0';
        text
    })
    .into()
}

/// Decompresses a layer and parses its tar headers. Nothing is unpacked.
pub fn layer(data: &[u8]) {
    unpack::fuzz(data);
}

/// Valid seed inputs for [`layer`].
pub fn layers() -> Vec<Vec<u8>> {
    let mut archive = Builder::new(Vec::new());
    let attribute = ("SCHILY.xattr.user.a", &b"b\nc"[..]);
    let time = ("mtime", &b"-1.5"[..]);
    archive.append_pax_extensions([attribute, time]).expect("writing to memory cannot fail");
    for (kind, name, content) in
        [(EntryType::Regular, "a".repeat(120), "abc"), (EntryType::Symlink, "b".into(), "")]
    {
        let mut header = Header::new_gnu();
        header.set_entry_type(kind);
        header.set_size(content.len() as u64);
        let added = archive.append_data(&mut header, name, content.as_bytes());
        added.expect("writing to memory cannot fail");
    }
    let plain = archive.into_inner().expect("writing to memory cannot fail");
    let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
    gzip.write_all(&plain).expect("writing to memory cannot fail");
    let gzip = gzip.finish().expect("writing to memory cannot fail");
    let zstd =
        ruzstd::encoding::compress_to_vec(&plain[..], ruzstd::encoding::CompressionLevel::Fastest);
    vec![plain, gzip, zstd]
}

#[cfg(test)]
mod tests {
    use proptest::{prelude::*, sample::Index};

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2000))]

        #[test]
        fn mutated_input_does_not_panic(
            which: Index, changes in prop::collection::vec(any::<(Index, u8)>(), 0..4), end: Index
        ) {
            let examples = [texts(), layers()].concat();
            let which = which.index(examples.len());
            let mut data = examples[which].clone();
            for (at, byte) in changes {
                let at = at.index(data.len());
                data[at] = byte;
            }
            if end.index(4) == 0 {
                data.truncate(end.index(data.len()));
            }
            if which < texts().len() { text(&data) } else { layer(&data) }
        }
    }

    #[test]
    fn the_seed_inputs_are_valid() {
        for example in texts() {
            let text = std::str::from_utf8(&example[1..]).unwrap().to_owned();
            match example[0] {
                0 => drop(Manifest::parse(text.as_bytes()).unwrap()),
                1 => drop(Config::parse(text).unwrap()),
                _ => {}
            }
        }
        for example in layers() {
            assert_eq!(unpack::fuzz(&example), Some(2));
        }
    }
}
