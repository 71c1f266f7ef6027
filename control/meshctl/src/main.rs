//! The `meshctl` binary. The code is in the library, so that fuzzers can call its parsers.

use std::process::ExitCode;

/// The version of this build, which `cargo xtask package` sets. It is defined in the binary crate,
/// so that a new version does not force the library to be recompiled.
const VERSION: &str = match option_env!("MESH_BUILD_VERSION") {
    Some(version) => version,
    None => env!("CARGO_PKG_VERSION"),
};

fn main() -> ExitCode {
    meshctl::main(VERSION)
}
