//! The thread that takes failed peers out of the balancing, whatever the driver is waiting for.

use std::{collections::BTreeSet, io, sync::Arc, thread};

use mesh_linux::{Withdrawals, Withdrawn};
use mesh_net_types::{NodeNumber, record::RecordSet};
use tokio::sync::watch;

type Nodes = watch::Receiver<BTreeSet<NodeNumber>>;

/// Starts the thread. The result changes whenever a round should replace its patches, and the
/// thread ends when that is dropped.
pub(super) fn start(
    withdrawals: Withdrawals,
    records: watch::Receiver<Arc<RecordSet>>,
    mut clear: Nodes,
    mut encrypted: Nodes,
) -> io::Result<watch::Receiver<()>> {
    let (patched, receiver) = watch::channel(());
    let mut known = read(&clear, &encrypted);

    let follow = async move {
        loop {
            tokio::select! {
                Ok(()) = clear.changed() => {}
                Ok(()) = encrypted.changed() => {}
                () = patched.closed() => return,
            }

            let current = read(&clear, &encrypted);
            let failed = current.without(&known);
            known = current;

            let records = Arc::clone(&records.borrow());
            match withdrawals.add(&records, &failed) {
                Ok(false) => continue,
                Ok(true) => {}
                Err(error) => tracing::warn!(%error, "a failed peer stays until the next round"),
            }
            patched.send_replace(());
        }
    };

    // The runtime is only lent to the thread, and need not run: nothing above has a timer.
    let runtime = tokio::runtime::Handle::current();
    thread::Builder::new().name("withdrawals".into()).spawn(move || runtime.block_on(follow))?;
    Ok(receiver)
}

pub(super) fn read(clear: &Nodes, encrypted: &Nodes) -> Withdrawn {
    let clear = clear.borrow().clone();
    let encrypted = encrypted.borrow().clone();
    Withdrawn { clear, encrypted }
}
