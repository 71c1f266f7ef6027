//! The packet process. It receives its configuration and descriptors over its control socket, and
//! keeps running whether or not meshd is alive.

use std::{
    fs, io,
    os::{
        fd::{AsFd, AsRawFd, OwnedFd},
        unix::fs::PermissionsExt as _,
    },
    panic,
    path::Path,
    sync::{Arc, mpsc::Receiver},
    thread,
};

use mesh_esp::{Endpoint, Tables, tables::EndpointChange};
use nix::sys::socket::{
    AddressFamily, Backlog, SockFlag, SockType, UnixAddr, accept4, bind, listen, socket,
};
use parking_lot::{Condvar, Mutex};

use crate::{
    bpf::{
        Maps,
        writer::{Programs, Readers as _, Writer},
    },
    control::{Reply, Request, Setup, pack, receive, send, unpack},
    lookup::Lookup,
    rx,
    shared::{Event, Shared},
    source_ports,
    state::State,
    timers, tx,
};

/// The name of the control socket in the process's directory.
pub(crate) const SOCKET: &str = "control.sock";

/// Runs the packet process with its control socket in `dir`. The process exits when its TAP is
/// removed.
///
/// # Errors
/// Fails if the process cannot listen on the control socket, or cannot serve a connection.
pub fn run(dir: &Path) -> io::Result<()> {
    // A thread that panics would leave its queue unread. So a panic ends the whole process, and
    // meshd starts a new one.
    let default_hook = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        default_hook(panic);
        std::process::exit(1);
    }));
    let path = dir.join(SOCKET);
    let _ = fs::remove_file(&path);
    let listener = socket(AddressFamily::Unix, SockType::SeqPacket, SockFlag::SOCK_CLOEXEC, None)?;
    bind(listener.as_raw_fd(), &UnixAddr::new(&path)?)?;
    fs::set_permissions(&path, fs::Permissions::from_mode(0o600))?;
    listen(&listener, Backlog::new(8)?)?;
    let process = Arc::new(Process::default());
    let eraser = Arc::clone(&process);
    thread::Builder::new().name("eraser".into()).spawn(move || eraser.erase_retired_keys())?;
    loop {
        let connection = match accept4(&listener, SockFlag::SOCK_CLOEXEC) {
            Ok(connection) => connection,
            Err(nix::errno::Errno::EINTR | nix::errno::Errno::ECONNABORTED) => continue,
            Err(error) => return Err(error.into()),
        };
        let process = Arc::clone(&process);
        thread::Builder::new().name("control".into()).spawn(move || {
            if let Err(error) = process.serve(&connection)
                && error.kind() != io::ErrorKind::UnexpectedEof
            {
                tracing::warn!(%error, "a control connection broke");
            }

            if let Some(work) = process.work.lock().as_ref() {
                work.shared.daemon_left();
            }
        })?;
    }
}

/// The configuration and resources that meshd passed with `Request::Adopt`.
struct Work {
    setup: Setup,
    shared: Arc<Shared>,
    tables: Option<Tables>,
    taps: Arc<Vec<OwnedFd>>,
    sockets: Arc<Vec<OwnedFd>>,
    writer: Option<Writer>,
}

impl Work {
    /// Applies the peers, keys and endpoints, first to the BPF maps and then to the packet threads.
    ///
    /// If meshd has sent no tables yet, any map entries are leftovers of an earlier packet process
    /// whose state is lost, so they are all taken out of use.
    fn apply(&mut self) {
        let Self { shared, writer, tables, .. } = self;
        if let Some(writer) = writer {
            writer.apply(tables.as_ref().map_or(&[], |tables| &tables.peers), &shared.state);
        }
        self.publish();
    }

    fn publish(&self) {
        let Self { shared, writer, tables: Some(tables), .. } = self else { return };
        let maps = writer.as_ref().map(Writer::maps);
        shared.publish(Lookup::new(tables, &shared.lookup(), &shared.state, maps));
    }

    fn install(&mut self, fds: &[OwnedFd]) -> io::Result<()> {
        self.tables = Some(unpack(fds.first().ok_or_else(no_tables)?)?);
        self.apply();
        Ok(())
    }

    fn change(&mut self, changes: Vec<EndpointChange>) -> io::Result<()> {
        Endpoint::apply(&mut self.tables.as_mut().ok_or_else(no_tables)?.endpoints, changes);
        self.publish();
        Ok(())
    }

    fn change_peers(&mut self, changes: Vec<EndpointChange>, fds: &[OwnedFd]) -> io::Result<()> {
        let changed = unpack(fds.first().ok_or_else(no_tables)?)?;
        let tables = self.tables.as_mut().ok_or_else(no_tables)?;

        tables.peers = crate::update::merged(&tables.peers, &changed.peers);
        Endpoint::apply(&mut tables.endpoints, changes);
        self.apply();
        Ok(())
    }

    /// Switches to the BPF maps in these descriptors, or stops using maps if `fds` is empty. meshd
    /// erases the previous maps.
    fn use_maps(&mut self, fds: Vec<OwnedFd>) -> io::Result<()> {
        let maps = Maps::received(fds.into_iter())?;
        self.writer = maps.map(|maps| Writer::new(Arc::new(maps), Programs));
        self.apply();
        Ok(())
    }
}

fn no_tables() -> io::Error {
    io::Error::other("the tables are missing")
}

#[derive(Default)]
struct Process {
    /// Locked for the whole of each control request. So the lock's holder never sees a
    /// half-finished update, in which some packet threads still use the previous configuration.
    work: Mutex<Option<Work>>,
    /// Wakes the thread that erases old keys from the BPF maps. It is signalled after each control
    /// request, since a request may take keys out of use.
    changed: Condvar,
}

impl Process {
    /// Erases the BPF map entries of keys that were taken out of use, in an endless loop.
    ///
    /// A running BPF program may still read such an entry, so this first waits for an RCU grace
    /// period. It waits on its own thread and without the `work` lock, so neither packets nor
    /// control requests are delayed.
    fn erase_retired_keys(&self) {
        fn writer(work: &mut Option<Work>) -> Option<&mut Writer> {
            work.as_mut()?.writer.as_mut()
        }
        let mut work = self.work.lock();
        loop {
            let due = writer(&mut work).and_then(|it| Some((it.retired()?, Arc::clone(it.maps()))));
            let Some((batch, maps)) = due else {
                self.changed.wait(&mut work);
                continue;
            };
            drop(work);
            Programs.wait();
            work = self.work.lock();
            // Erase nothing if the maps were replaced during the wait, because `batch` refers to
            // the old maps.
            if let Some(writer) = writer(&mut work).filter(|it| Arc::ptr_eq(it.maps(), &maps)) {
                writer.erase(batch);
            }
        }
    }

    fn serve(&self, connection: &OwnedFd) -> io::Result<()> {
        let idle = || io::Error::other("the packet process is not configured");
        loop {
            let (request, fds) = receive::<Request>(connection)?;
            let mut work = self.work.lock();
            if let Some(work) = work.as_ref() {
                work.shared.daemon_called();
            }

            let reply = match request {
                Request::Hello => {
                    let setup = work.as_ref().map(|work| Setup {
                        tables: work.tables.is_some(),
                        maps: work.writer.is_some(),
                        ..work.setup.clone()
                    });
                    let state = work.as_ref().map(|work| work.shared.state.fd());
                    let tables = work.iter().find_map(|work| work.tables.as_ref());
                    let tables = tables.map(pack).transpose()?;
                    let mut fds = Vec::new();
                    if let (Some(work), Some(state)) = (work.as_ref(), &state) {
                        fds.push(state.as_fd());
                        fds.extend(tables.iter().map(AsFd::as_fd));
                        fds.extend(work.taps.iter().chain(work.sockets.iter()).map(AsFd::as_fd));
                    }
                    send(connection, &Reply::Hello(setup), &fds)?;
                    continue;
                }
                Request::Maps => {
                    let writer = work.iter().flat_map(|work| &work.writer);
                    let fds: Vec<_> = writer.flat_map(|writer| writer.maps().fds()).collect();
                    send(connection, &Reply::Done, &fds)?;
                    continue;
                }
                Request::Ping => {
                    send(connection, &Reply::Done, &[])?;
                    continue;
                }
                Request::Adopt(_) if work.is_some() => {
                    Err(io::Error::other("the packet process is already configured"))
                }
                Request::Adopt(setup) => adopt(setup, fds).map(|new| *work = Some(new)),
                Request::Install => work.as_mut().ok_or_else(idle).and_then(|it| it.install(&fds)),
                Request::Endpoints(changes) => {
                    work.as_mut().ok_or_else(idle).and_then(|it| it.change(changes))
                }
                Request::Peers(changes) => {
                    work.as_mut().ok_or_else(idle).and_then(|work| work.change_peers(changes, &fds))
                }
                Request::UseMaps => work.as_mut().ok_or_else(idle).and_then(|it| it.use_maps(fds)),
            };
            drop(work);
            self.changed.notify_one();
            let reply = reply.map_or_else(|e| Reply::Failed(e.to_string()), |()| Reply::Done);
            send(connection, &reply, &[])?;
        }
    }
}

fn adopt(setup: Setup, fds: Vec<OwnedFd>) -> io::Result<Work> {
    let missing = || io::Error::other("descriptors are missing");
    if fds.len() != 1 + usize::from(setup.tables) + 2 * (setup.queues + usize::from(setup.maps)) {
        return Err(missing());
    }
    let mut fds = fds.into_iter();
    let state = State::open(fds.next().ok_or_else(missing)?)?;
    let tables = if setup.tables { fds.next().as_ref().map(unpack).transpose()? } else { None };
    let taps: Arc<Vec<OwnedFd>> = Arc::new(fds.by_ref().take(setup.queues).collect());
    let sockets: Arc<Vec<OwnedFd>> = Arc::new(fds.by_ref().take(setup.queues).collect());
    let (shared, events) = Shared::new(state, setup.local.port(), source_ports::open(&setup));
    let mut work = Work { setup, shared: Arc::new(shared), tables, taps, sockets, writer: None };
    work.use_maps(fds.collect())?;
    let Work { setup, shared, taps, sockets, .. } = &work;
    for queue in 0..setup.queues {
        let spawn_worker =
            |name: String, work: fn(&Shared, &OwnedFd, &OwnedFd, usize) -> io::Error, n| {
                let (shared, taps, sockets) =
                    (Arc::clone(shared), Arc::clone(taps), Arc::clone(sockets));
                thread::Builder::new().name(name.clone()).spawn(move || {
                    if let (Some(tap), Some(socket)) = (taps.get(queue), sockets.get(queue)) {
                        exit(&name, &work(&shared, tap, socket, n));
                    }
                })
            };
        spawn_worker(format!("tx-{queue}"), tx::run, queue)?;
        spawn_worker(format!("rx-{queue}"), rx::run, setup.queues + queue)?;
    }
    spawn_timers(&work, events)?;
    Ok(work)
}

/// Starts the timer thread. If that thread later opens a second source port (`SparePort`), it also
/// starts a thread that receives on that port.
fn spawn_timers(work: &Work, events: Receiver<Event>) -> io::Result<()> {
    let (shared, taps, sockets) =
        (Arc::clone(&work.shared), Arc::clone(&work.taps), Arc::clone(&work.sockets));
    let (local, worker) = (work.setup.local, 2 * work.setup.queues);
    let timers = move || {
        let (Some(tap), Some(socket)) = (taps.first(), sockets.first()) else { return };
        let shared = &*shared;
        thread::scope(|scope| {
            let error = timers::run(shared, &events, (socket, local), worker, |spare| {
                let receive = move || exit("rx-spare", &rx::run(shared, tap, spare, worker + 1));
                thread::Builder::new().name("rx-spare".into()).spawn_scoped(scope, receive)?;
                Ok(())
            });
            exit("timers", &error);
        });
    };
    thread::Builder::new().name("timers".into()).spawn(timers).map(drop)
}

/// Ends the packet process because one of its threads has failed. meshd then starts a new process.
fn exit(name: &str, error: &io::Error) {
    tracing::error!(%error, "thread {name} failed, so the packet process exits");
    std::process::exit(1);
}
