//! `--address`: the flag for the label `mesh.address`.

use std::net::IpAddr;

use clap::Args;
use mesh_types::floating::ADDRESS_LABEL;

#[derive(Debug, Default, Args)]
pub(super) struct AddressArgs {
    /// Publish the ports at this floating address, which one node holds at a time, or all if it is
    /// routed. It must be in the pool of `swarm update --address-pool`. Replaces the label
    /// mesh.address (may be repeated)
    #[arg(long, value_name = "IP", value_delimiter = ',')]
    address: Vec<IpAddr>,
}

impl AddressArgs {
    /// The label that the flag sets.
    pub(super) fn label(&self) -> Option<(String, String)> {
        let all: Vec<String> = self.address.iter().map(IpAddr::to_string).collect();
        (!all.is_empty()).then(|| (ADDRESS_LABEL.to_owned(), all.join(",")))
    }
}
