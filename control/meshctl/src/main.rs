//! The program is in the library, whose parsers others feed with what nobody would type.

use std::process::ExitCode;

/// `cargo xtask package` names the build. Read here, so that a new name recompiles no library.
const VERSION: &str = match option_env!("MESH_BUILD_VERSION") {
    Some(version) => version,
    None => env!("CARGO_PKG_VERSION"),
};

fn main() -> ExitCode {
    meshctl::main(VERSION)
}
