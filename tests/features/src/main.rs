//! This file is never built. It exists because Cargo requires every package to have a target.
//! `Cargo.toml` explains what the package is for.

fn main() {}
