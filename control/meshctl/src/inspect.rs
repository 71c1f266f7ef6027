//! Fetches the objects that an `inspect` command names.

use anyhow::Result;
use serde_json::Value;

use crate::{
    client::{Client, escape},
    output::print_error,
};

/// Fetches each named object, even after a failure. Returns the objects that were found, and the
/// last error. Earlier errors are printed.
pub(crate) async fn inspect_all(
    client: &Client,
    names: &[String],
    path: impl Fn(&str) -> String,
) -> (Vec<Value>, Result<()>) {
    let mut found = Vec::new();
    let mut failed: Result<()> = Ok(());
    for name in names {
        match client.get(&path(&escape(name))).await {
            Ok(object) => found.push(object),
            Err(err) => {
                if let Err(earlier) = std::mem::replace(&mut failed, Err(err)) {
                    print_error(&earlier);
                }
            }
        }
    }
    (found, failed)
}
