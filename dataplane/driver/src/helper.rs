//! The processes that let encrypted packets flow while the program itself restarts.

use std::{env, process, thread};

/// Runs a helper and never returns, if this process was started as one. Otherwise it does nothing.
///
/// A node starts its own executable again: as `PROGRAM vtep --dir DIRECTORY` for the packet
/// process, or as `PROGRAM hold` to keep a socket open while the kernel encrypts. Call this before
/// parsing arguments or starting threads.
pub fn run_helper() {
    let arguments: Vec<_> = env::args_os().skip(1).collect();

    match &arguments[..] {
        [verb, flag, dir] if verb == "vtep" && flag == "--dir" => {
            if let Err(error) = mesh_vtep::process::run(dir.as_ref()) {
                eprintln!("the packet process has failed: {error}");
                process::exit(1);
            }
            process::exit(0);
        }
        [verb] if verb == "hold" => loop {
            thread::park();
        },
        _ => {}
    }
}
