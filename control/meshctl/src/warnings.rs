//! Fetches and prints the daemon's warnings.

use std::collections::BTreeSet;

use anyhow::Result;
use mesh_api::Warning;

use crate::{
    client::{Client, escape},
    output::warning,
};

/// Fetches all warnings, or only those that affect `service`.
pub(crate) async fn read(client: &Client, service: Option<&str>) -> Result<Vec<Warning>> {
    let query = service.map(|id| format!("?service={}", escape(id))).unwrap_or_default();
    client.get(&format!("/mesh/warnings{query}")).await
}

/// Warns if the subnet of a new cluster's ingress network overlaps another subnet. The cluster
/// already exists at this point, so a failed request is not an error.
pub(crate) async fn print_ingress_overlap(client: &Client) {
    let warnings: Vec<Warning> =
        client.get("/mesh/warnings?network=ingress").await.unwrap_or_default();
    print(warnings.into_iter().filter(|it| it.kind == "subnet_overlap").map(|it| it.text));
}

/// Warns if a task of the service has started without its data, or has cut connections. The
/// command has had its effect at this point, so a failed request is not an error.
pub(crate) async fn print_side_effects(client: &Client, service: &str) {
    const KINDS: [&str; 2] = ["volume_copies", "cut_connections"];

    let Ok(warnings) = read(client, Some(service)).await else { return };

    let effects = warnings.into_iter().filter(|warning| KINDS.contains(&warning.kind.as_str()));
    print(effects.map(|warning| warning.text));
}

/// Prints each warning once. Warnings go to standard error, so they do not disturb scripts that
/// read a table.
pub(crate) fn print(texts: impl IntoIterator<Item = String>) {
    Printer::default().print(texts);
}

/// Prints each warning once, for a command that gets them in several responses.
#[derive(Debug, Default)]
pub(crate) struct Printer {
    printed: BTreeSet<String>,
}

impl Printer {
    pub(crate) fn print(&mut self, texts: impl IntoIterator<Item = String>) {
        texts.into_iter().filter(|text| self.printed.insert(text.clone())).for_each(warning);
    }
}
