//! Published ports and the host's own programs: who has which port, and who is told so.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
};

use mesh_dataplane::{
    Answers, Desired, Key, MapId, PortKey, PublishedPort, SlotKey, Underlay, Value,
};
use mesh_types::net::Protocol;

use super::Engine;
use crate::{bpf::Bpf, codec, error::Missing, reserved::Kept, sockets, underlay::PublishOn};

impl Engine {
    /// Who has published ports on this host. Keep it: an engine that starts must be given it
    /// ([`Engine::restore_ports`]) before its first round, which else gives those whose program is
    /// away to the mesh, and those of the mesh to whoever came while the host started.
    pub fn ports(&self) -> impl Iterator<Item = &PublishedPort> {
        self.ports.iter()
    }

    /// What [`Engine::ports`] said in an earlier daemon, and where they answered then.
    pub fn restore_ports(&mut self, kept: impl IntoIterator<Item = PublishedPort>, on: &PublishOn) {
        self.ports.restore(kept);
        if *on != self.config.publish_on {
            self.ports.look_again();
        }
    }

    /// Why programs that come later are not told that a published port is in use, if so.
    #[must_use]
    pub fn unguarded(&self) -> Option<&str> {
        self.unguarded.as_deref()
    }

    /// Why programs that ask for any port may be given a published one, if so.
    #[must_use]
    pub fn unreserved(&self) -> Option<&str> {
        self.unreserved.as_deref()
    }

    /// Why it is not known whether programs had new published ports first, if so. Those may not
    /// answer here until it is.
    #[must_use]
    pub fn unseen(&self) -> Option<&str> {
        self.unseen.as_deref()
    }

    /// A look for programs that wait where the mesh answers and hear of nobody: they came while
    /// nobody could tell them, before the first daemon of the host say. For any thread of this
    /// namespace.
    pub fn look_for_unheard(&mut self) -> impl FnOnce() -> Vec<Missing> + Send + use<> {
        // Of UDP it is not to be seen who waits and who asks.
        let ours = |port: &&PublishedPort| {
            port.protocol == Protocol::Tcp && port.answers != Answers::Nowhere
        };
        let ours = self.ports.iter().filter(ours).map(|port| ((port.protocol, port.port), ()));
        let ours: BTreeMap<PortKey, ()> = ours.collect();
        let addresses = self.underlay().map(|underlay| underlay.addresses);
        move || {
            // Without the node's addresses it is not known what a program hears.
            let programs = addresses.ok().and_then(|at| sockets::programs_at(&ours, &at).ok());
            let unheard = programs.into_iter().flatten();
            let unheard = unheard.filter(|(_, (left, _))| *left == Answers::Nowhere);
            let said = |((protocol, port), (_, program))| Missing {
                what: format!(
                    "{program} waits at port {port}/{protocol}, which is published: who calls it \
                     reaches the service"
                ),
                remedy: format!("give {program} another port, or publish another one"),
            };
            unheard.map(said).collect()
        }
    }

    /// Looks up who has the ports of which that is not known for sure. Whether one changed hands.
    pub(super) fn look_at_ports(&mut self, underlay: &Underlay) -> bool {
        self.unseen = None;
        if self.ports.unsure().is_empty() {
            return false;
        }
        let programs = sockets::programs_at(self.ports.unsure(), &underlay.addresses);
        // Who binds a port that the maps have is told that it is in use.
        match programs.and_then(|programs| Ok((programs, answered(&self.bpf)?))) {
            Ok((programs, told)) => self.ports.settle(programs, &told),
            Err(error) => {
                self.unseen = Some(error.to_string());
                false
            }
        }
    }

    /// Has the kernel give no port at which the mesh answers to who asks for any.
    pub(super) fn reserve_ports(&mut self, desired: &Arc<Desired>) -> Kept {
        if !self.last.as_ref().is_some_and(|last| Arc::ptr_eq(last, desired)) {
            let keys = desired.services.iter().flat_map(|service| &service.keys);
            let ports = keys.filter_map(|(key, target)| match key {
                SlotKey::Published(_, port) if target.answers != Answers::Nowhere => Some(*port),
                _ => None,
            });
            self.reserved.publish(ports.collect());
        }
        let kept = self.reserved.keep();
        self.unreserved = match &kept {
            Err(error) => Some(error.to_string()),
            Ok(_) if self.reserved.is_short() => Some(
                "the host needs the rest of net.ipv4.ip_local_port_range itself: publish fewer \
                 ports of that, or make it wider"
                    .to_owned(),
            ),
            Ok(_) => None,
        };
        kept.unwrap_or(Kept::Good)
    }
}

/// The published ports that the programs answer by what is pinned.
pub(super) fn answered(bpf: &Bpf) -> io::Result<BTreeSet<PortKey>> {
    let (none, mut ours) = (codec::LinkTable::default(), BTreeSet::new());
    bpf.map(MapId::Published).each(|key, value| {
        if let (Key::Published(protocol, port), Value::Published { answers, .. }) =
            codec::decode(MapId::Published, key, value, &none)
            && answers != Answers::Nowhere
        {
            ours.insert((protocol, port));
        }
    })?;
    Ok(ours)
}
