//! One program for all fuzz targets: it runs libFuzzer on the target that `MESH_FUZZ_TARGET` names.
//! `cargo xtask fuzz` builds and runs it.
//!
//! The command line belongs to libFuzzer, so our settings are environment variables.
//! `MESH_FUZZ_SEEDS` names a directory to write the seeds and the committed corpus to.
//! `MESH_FUZZ_TARGET=list` prints the names of all targets.

#![no_main]

use std::{fs, path::Path, sync::LazyLock};

use mesh_fuzz::{TARGETS, Target};

static TARGET: LazyLock<&Target> = LazyLock::new(|| {
    let name = std::env::var("MESH_FUZZ_TARGET").unwrap_or_default();
    TARGETS.iter().find(|target| target.name == name).unwrap_or_else(|| {
        TARGETS.iter().for_each(|target| println!("{}", target.name));
        std::process::exit(if name == "list" { 0 } else { 2 })
    })
});

libfuzzer_sys::fuzz_target!(
    init: {
        LazyLock::force(&TARGET);
        if let Some(directory) = std::env::var_os("MESH_FUZZ_SEEDS") {
            // Ignore a read error, because a newly added target has no corpus file yet.
            let corpus = TARGET.corpus().unwrap_or_default();
            for (n, seed) in (TARGET.seeds)().into_iter().chain(corpus).enumerate() {
                let path = Path::new(&directory).join(format!("seed-{n}"));
                fs::write(path, seed).expect("the seeds' directory can be written");
            }
        }
    },
    |data: &[u8]| (TARGET.run)(data)
);
