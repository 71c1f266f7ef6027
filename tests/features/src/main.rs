//! Never built: a package needs a target. See `Cargo.toml` for its purpose.

fn main() {}
