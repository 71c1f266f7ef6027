//! Tracks whether this node can use the BPF path, and explains why it is not used for a given peer.
//! On that path the BPF programs encrypt packets themselves, and leave only bulk traffic to the
//! packet process.

use std::{
    io,
    os::fd::OwnedFd,
    sync::{Arc, OnceLock},
};

use mesh_esp::{
    Route, Suite,
    keys::{BackendKind, BpfAbility},
};
use mesh_linux::{BpfPath, Engine};
use mesh_net_types::path::BpfState;
use tokio::sync::watch;

use crate::{Config, channel::update};

/// Why a node that wants the BPF path cannot use it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Refusal {
    /// The kernel refused the BPF programs that encrypt, for this reason.
    Programs(String),
    /// The BPF encryption maps could not be passed to the packet process, for this reason.
    Maps(String),
}

/// This node's end of the BPF path.
#[derive(Debug)]
pub(crate) struct Local {
    enabled: bool,
    ipv6: bool,
    /// Whether the BPF programs could encrypt when they were first loaded.
    loaded: BpfPath,
    /// Whether the BPF programs can encrypt. Each reconciliation of the data plane updates this,
    /// because some programs are loaded only on first use, and the kernel may reject them. It is
    /// `None` until the first reconciliation has attached this daemon's programs.
    pub(super) attached: watch::Sender<Option<BpfPath>>,
    /// The BPF maps of peers and of inbound SAs, if the BPF programs were loaded with their
    /// encryption code.
    maps: Option<(OwnedFd, OwnedFd)>,
    /// Why the BPF encryption maps could not be passed to the packet process.
    maps_error: OnceLock<String>,
}

impl Local {
    pub(crate) fn new(config: &Config, engine: &Engine) -> Self {
        Self {
            enabled: config.engine.encrypt_in_bpf,
            ipv6: config.engine.vtep.is_ipv6(),
            loaded: engine.bpf_path(),
            attached: watch::Sender::new(None),
            maps: engine.esp_maps(),
            maps_error: OnceLock::new(),
        }
    }

    /// Calls `send` with duplicate descriptors of the BPF encryption maps, if those are loaded. A
    /// failure only turns encryption in BPF off, because the packet process can carry all traffic
    /// without the maps.
    pub(super) fn hand_over(&self, send: impl FnOnce((OwnedFd, OwnedFd)) -> io::Result<()>) {
        let Some((peers, inbound)) = &self.maps else { return };
        let result = peers.try_clone().and_then(|peers| send((peers, inbound.try_clone()?)));
        if let Err(error) = result {
            tracing::warn!(%error, "the packet process did not get the maps of the BPF path");
            let _ = self.maps_error.set(error.to_string());
        }
    }

    /// Returns why the BPF encryption programs or their maps cannot be used, or `None` if nothing
    /// failed.
    pub(super) fn refusal(&self) -> Option<Refusal> {
        match self.attached.borrow().as_ref().unwrap_or(&self.loaded) {
            BpfPath::Refused(why) => Some(Refusal::Programs(why.clone())),
            BpfPath::On if self.maps.is_none() => {
                Some(Refusal::Maps("meshd has too many open files".to_owned()))
            }
            BpfPath::On => self.maps_error.get().cloned().map(Refusal::Maps),
            BpfPath::Off => None,
        }
    }

    /// Whether this node can send on the BPF path at all, or else why not.
    pub(super) fn state(&self, backend: BackendKind) -> BpfState {
        if backend == BackendKind::Kernel {
            BpfState::KernelBackend
        } else if !self.enabled {
            BpfState::Off
        } else if self.ipv6 {
            BpfState::Ipv6
        } else if self.maps.is_none() || self.refusal().is_some() {
            BpfState::Refused
        } else {
            BpfState::On
        }
    }

    /// Whether this node can send and receive with BPF SAs, the SAs that only BPF programs encrypt
    /// with. Peers are told this during key negotiation.
    ///
    /// The kernel backend (XFRM) can receive with a BPF SA as with any other SA. The packet process
    /// can do so only if it has the BPF maps, which hold the SA's replay window.
    fn ability(&self, backend: BackendKind) -> BpfAbility {
        let sends = self.state(backend) == BpfState::On;
        let by_kernel = backend == BackendKind::Kernel && self.enabled && !self.ipv6;
        BpfAbility { sends, receives: sends || by_kernel }
    }

    /// Watches whether this node can send and receive on BPF SAs ([`Self::ability`]).
    ///
    /// That can change, because some BPF programs are loaded only on first use, and the kernel may
    /// reject them. A background task updates the channel until the last receiver is dropped.
    pub(super) fn watch_ability(
        self: Arc<Self>,
        backend: BackendKind,
    ) -> watch::Receiver<Option<BpfAbility>> {
        let mut attached = self.attached.subscribe();
        let (sender, receiver) = watch::channel(Some(self.ability(backend)));
        tokio::spawn(async move {
            loop {
                tokio::select! {
                    Ok(()) = attached.changed() => {
                        update(&sender, Some(self.ability(backend)));
                    }
                    () = sender.closed() => return,
                }
            }
        });
        receiver
    }
}

/// The facts that decide whether packets to one peer can be encrypted in BPF. If not, the packet
/// process or XFRM encrypts them all.
#[derive(Debug, Clone, Copy)]
pub(super) struct ToPeer {
    /// Whether this node can encrypt in BPF at all. See [`Local::state`].
    pub(super) local: BpfState,
    /// The cipher that the cluster's settings name.
    pub(super) configured_suite: Option<Suite>,
    pub(super) route: Route,
    /// Whether this node's keys for sending to the peer include an SA for the BPF programs. `None`
    /// if there are no such keys at all.
    pub(super) has_sa: Option<bool>,
    /// Whether the BPF maps currently allow the BPF programs to encrypt packets to the peer.
    pub(super) sending: bool,
    /// Whether this peer was left out of the BPF map of peers because the map is full.
    pub(super) no_room: bool,
}

impl ToPeer {
    /// Returns whether packets to this peer are encrypted in BPF, or else why not. If there are
    /// several reasons, it returns the one to fix first.
    pub(super) fn state(self) -> BpfState {
        match self {
            Self { local, .. } if local != BpfState::On => local,
            Self { sending: true, .. } => BpfState::On,
            Self { configured_suite: Some(Suite::Aes256Gcm), .. } => BpfState::AesNamed,
            Self { route: Route::Relayed, .. } => BpfState::Relayed,
            Self { has_sa: None, .. } => BpfState::NoKeys,
            Self { has_sa: Some(false), .. } => BpfState::Peer,
            Self { no_room: true, .. } => BpfState::NoRoom,
            Self { has_sa: Some(true), .. } => BpfState::Unanswered,
        }
    }
}

#[cfg(test)]
mod tests {
    use BackendKind::{Kernel, User};

    use super::*;

    fn on() -> Local {
        let fd = || OwnedFd::from(std::fs::File::open("/dev/null").unwrap());
        Local {
            enabled: true,
            ipv6: false,
            loaded: BpfPath::On,
            attached: watch::Sender::new(None),
            maps: Some((fd(), fd())),
            maps_error: OnceLock::new(),
        }
    }

    #[test]
    fn maps_that_the_process_rejects_turn_the_path_off() {
        let local = on();
        local.hand_over(|_| Ok(()));
        assert_eq!((local.state(User), local.refusal()), (BpfState::On, None));
        local.hand_over(|_| Err(io::Error::other("no memory")));
        assert_eq!(local.refusal(), Some(Refusal::Maps("no memory".into())));
        assert_eq!(local.state(User), BpfState::Refused);
        assert_eq!(local.ability(User), BpfAbility::default());
        assert!(matches!(Local { maps: None, ..on() }.refusal(), Some(Refusal::Maps(_))));
    }

    #[tokio::test]
    async fn a_late_refusal_withdraws_the_offer() {
        let local = Arc::new(on());
        let mut ability = Arc::clone(&local).watch_ability(User);
        assert_eq!(*ability.borrow(), Some(BpfAbility { sends: true, receives: true }));
        local.attached.send_replace(Some(BpfPath::Refused("too large".into())));
        let changed = tokio::time::timeout(std::time::Duration::from_secs(20), ability.changed());
        changed.await.unwrap().unwrap();
        assert_eq!(*ability.borrow(), Some(BpfAbility::default()));
    }

    #[test]
    fn a_node_offers_only_what_it_can_do() {
        let without = || Local { loaded: BpfPath::Off, maps: None, ..on() };
        let refused = Local { loaded: BpfPath::Refused("too complex".into()), ..without() };
        assert_eq!(refused.refusal(), Some(Refusal::Programs("too complex".into())));
        let refused_later = on();
        refused_later.attached.send_replace(Some(BpfPath::Refused("too large".into())));
        for (local, backend, state, sends, receives) in [
            (on(), User, BpfState::On, true, true),
            (on(), Kernel, BpfState::KernelBackend, false, true),
            (refused_later, User, BpfState::Refused, false, false),
            (refused, User, BpfState::Refused, false, false),
            (Local { ipv6: true, ..without() }, User, BpfState::Ipv6, false, false),
            (Local { enabled: false, ..without() }, User, BpfState::Off, false, false),
            (Local { enabled: false, ..without() }, Kernel, BpfState::KernelBackend, false, false),
        ] {
            assert_eq!(local.state(backend), state);
            assert_eq!(local.ability(backend), BpfAbility { sends, receives }, "{state:?}");
        }
    }

    #[test]
    fn the_reason_is_the_first_obstacle() {
        let route = Route::Learned;
        let mut path = ToPeer {
            local: BpfState::On,
            configured_suite: None,
            route,
            has_sa: Some(true),
            sending: true,
            no_room: false,
        };
        assert_eq!(path.state(), BpfState::On);
        path.sending = false;
        assert_eq!(path.state(), BpfState::Unanswered);
        path.no_room = true;
        assert_eq!(path.state(), BpfState::NoRoom);
        path.has_sa = Some(false);
        assert_eq!(path.state(), BpfState::Peer);
        path.has_sa = None;
        assert_eq!(path.state(), BpfState::NoKeys);
        path.route = Route::Relayed;
        assert_eq!(path.state(), BpfState::Relayed);
        path.configured_suite = Some(Suite::Aes256Gcm);
        assert_eq!(path.state(), BpfState::AesNamed);
        path.local = BpfState::Off;
        assert_eq!(path.state(), BpfState::Off);
    }
}
