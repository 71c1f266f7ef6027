//! Calls the operator's hooks when this node gains or loses a floating address.
//!
//! The hooks follow the election and never delay it. What was reported to them is persisted, so a
//! restart repeats only a call that has not succeeded.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    path::PathBuf,
    time::Duration,
};

use mesh_executor::persist::{
    may_block,
    stall::{SHORT_WAIT, Writer},
    write_atomic,
};
use mesh_types::error_chain;
use tokio::{sync::watch, time::timeout};

use super::call;
use crate::{
    gossip::update,
    node::{
        base::{damaged::read_json, persist::FLOATING, program},
        network::floating::{Claim, Status},
    },
    options::Options,
};

/// The subdirectory of `hooks_dir` that has these hooks.
const DIR: &str = "address.d";
const RETRY: Duration = Duration::from_secs(5);

pub(crate) struct AddressHooks {
    dir: PathBuf,
    limit: Duration,
    file: PathBuf,
    writer: Writer,
    /// The first failure of the last attempt.
    pub(crate) failure: watch::Sender<Option<String>>,
}

impl AddressHooks {
    pub(crate) fn new(options: &Options) -> Self {
        Self {
            dir: options.hooks_dir.join(DIR),
            limit: Duration::from_secs(options.hook_timeout.into()),
            file: options.state_dir.join(FLOATING),
            writer: Writer::default(),
            failure: watch::Sender::default(),
        }
    }

    pub(crate) async fn run(self, mut status: watch::Receiver<Status>) {
        // If the file is lost, the hooks merely hear of the node's addresses again.
        let links: BTreeMap<IpAddr, String> = read_json(&self.file).unwrap_or_default();
        let claim = |(address, link)| (address, Claim { link, at: None });
        let mut reported: BTreeMap<IpAddr, Claim> = links.into_iter().map(claim).collect();
        loop {
            let held = status.borrow_and_update().held.clone();
            // Held addresses go first, because their clients are waiting.
            let addresses = held.iter().flat_map(|held| held.keys().chain(reported.keys()));
            let (mut seen, mut failure) = (BTreeSet::new(), None);
            for address in Vec::from_iter(addresses.copied().filter(|it| seen.insert(*it))) {
                // An earlier call may have taken long, and a stale one would send clients astray.
                let claim = status.borrow().held.as_ref().and_then(|it| it.get(&address).cloned());
                failure = failure.or(self.report(&mut reported, address, claim).await.err());
            }
            let retry = if failure.is_some() { RETRY } else { Duration::MAX };
            update(&self.failure, failure);
            if let Ok(Err(_)) = timeout(retry, status.changed()).await {
                return;
            }
        }
    }

    /// Calls the hooks if `claim` is not what was `reported` for the address.
    async fn report(
        &self,
        reported: &mut BTreeMap<IpAddr, Claim>,
        address: IpAddr,
        claim: Option<Claim>,
    ) -> Result<(), String> {
        if claim.as_ref() == reported.get(&address) {
            return Ok(());
        }
        let before = reported.remove(&address);
        let mut result = Ok(());
        if let Some(claim) = claim {
            result = self.call("acquire", address, &claim.link).await;
            reported.extend(result.is_ok().then_some((address, claim)));
        } else if let Some(before) = &before
            && let Err(reason) = self.call("release", address, &before.link).await
        {
            // This is not retried, because it could undo what the new holder's hook has done.
            tracing::warn!(reason, "a hook failed");
        }
        if before.is_some() || result.is_ok() {
            let links = BTreeMap::from_iter(reported.iter().map(|(it, claim)| (it, &claim.link)));
            let bytes = serde_json::to_vec(&links);
            let file = self.file.clone();
            // A failure costs at most a repeated call.
            may_block(|| self.writer.run(SHORT_WAIT, move || write_atomic(&file, &bytes?)));
        }
        result
    }

    async fn call(&self, event: &str, address: IpAddr, link: &str) -> Result<(), String> {
        for hook in call::list(&self.dir).map_err(|error| error_chain(&error))? {
            let mut command = program::command(&hook);
            command.args([event, &address.to_string(), link]);
            let call = format!("hook {} at {event} of {address}", hook.display());
            call::run_command(command, &[], &call, self.limit).await.map_err(|it| it.why)?;
        }
        Ok(())
    }
}
