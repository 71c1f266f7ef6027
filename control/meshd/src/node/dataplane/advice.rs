//! What the operator should look at on this machine: its firewalls, and what the engine cannot do.

use std::time::Duration;

use mesh_linux::{Engine, Missing, PublishOn, obstacles};
use tokio::{
    sync::{oneshot, watch},
    time::Instant,
};

/// The rules of the host's firewalls are looked at so often, and sooner if nftables has changed.
const FIREWALLS_EVERY: Duration = Duration::from_secs(60);
const FIREWALLS_CHANGED: Duration = Duration::from_secs(5);
/// What is said of nodes that an earlier release made.
const ONE_LINK: &str = "published ports answer on the underlay's link alone, as before this \
    node's upgrade: set `publish_on` in meshd.toml to `all`, or to links and addresses";
/// What is said where the kernel does not ask us.
const UNGUARDED: &str = "programs that bind a published port are not told that it is in use, and \
    hear of nobody there";
/// What is said where the kernel may choose a published port.
const UNRESERVED: &str = "programs that ask for any port may be given a published one, and hear of \
    nobody there";
/// What is said where it cannot be seen who has a port.
const UNSEEN: &str = "new published ports may not answer on this node, since it cannot be seen \
    whether programs have them";
/// What is said where IPVS was asked for, and does not serve.
const NO_IPVS: &str = "published ports are balanced by eBPF until IPVS can do it";

/// Looks at the machine now and then.
pub(super) struct Adviser {
    publish_on: PublishOn,
    said: watch::Sender<Vec<String>>,
    /// A look that goes on.
    running: Option<oneshot::Receiver<Vec<Missing>>>,
    /// When the last one began, and at which generation of the rules.
    last: Option<(Instant, Option<u32>)>,
    /// Why IPVS does not balance, as of the last round.
    without_ipvs: Option<String>,
}

impl Adviser {
    pub(super) fn new(publish_on: PublishOn, said: watch::Sender<Vec<String>>) -> Self {
        Self { publish_on, said, running: None, last: None, without_ipvs: None }
    }

    /// Begins a look, if one is due.
    pub(super) fn look(&mut self, engine: &mut Engine) {
        let why = engine.without_ipvs();
        if why != self.without_ipvs {
            (self.without_ipvs, self.last) = (why, None);
        }
        let rules = engine.rules_generation();
        let is_fresh = |(at, seen): (Instant, _)| {
            at.elapsed() < if seen == rules { FIREWALLS_EVERY } else { FIREWALLS_CHANGED }
        };
        if self.running.is_some() || self.last.is_some_and(is_fresh) {
            return;
        }
        self.last = Some((Instant::now(), rules));
        let ranges = engine.gateway_ranges();
        let unheard = engine.look_for_unheard();
        let (done, found) = oneshot::channel();
        // Beside the rounds: some hosts have rules by the ten thousands.
        let look = std::thread::Builder::new().name("firewalls".into()).spawn(move || {
            let _ = done.send(obstacles(&ranges).into_iter().chain(unheard()).collect());
        });
        self.running = look.is_ok().then_some(found);
    }

    /// What a look found, once it ends.
    pub(super) async fn found(&mut self) -> Vec<Missing> {
        let Some(running) = &mut self.running else { return std::future::pending().await };
        let found = running.await.unwrap_or_default();
        self.running = None;
        found
    }

    /// Says each thing once.
    pub(super) fn advise(&self, engine: &mut Engine, found: Vec<Missing>) {
        let found = found.iter().map(|Missing { what, remedy }| format!("{what}: {remedy}"));
        let one_link = self.publish_on == PublishOn::Uplink && engine.could_publish_on_more();
        let unguarded = engine.unguarded().map(|why| format!("{UNGUARDED}: {why}"));
        let unseen = engine.unseen().map(|why| format!("{UNSEEN}: {why}"));
        let own = one_link.then(|| ONE_LINK.to_owned()).into_iter();
        let unreserved = engine.unreserved().map(|why| format!("{UNRESERVED}: {why}"));
        let no_ipvs = self.without_ipvs.iter().map(|why| format!("{NO_IPVS}: {why}"));
        let own = own.chain(no_ipvs).chain(unguarded).chain(unreserved).chain(unseen);
        let advice: Vec<_> = own.chain(found).collect();
        for reason in advice.iter().filter(|what| !self.said.borrow().contains(what)) {
            tracing::warn!(reason, "this machine needs a look");
        }
        self.said.send_replace(advice);
    }
}
