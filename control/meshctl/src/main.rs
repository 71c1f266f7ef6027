//! The `meshctl` binary. The code is in the library, so that fuzzers can call its parsers.

use std::process::ExitCode;

/// The version of this build, which `cargo xtask package` sets. The binary reads it, rather than
/// the library, so that a new version does not recompile the library.
const VERSION: &str = match option_env!("MESH_BUILD_VERSION") {
    Some(version) => version,
    None => env!("CARGO_PKG_VERSION"),
};

fn main() -> ExitCode {
    meshctl::main(VERSION)
}
