//! Measures new connections per second, with one epoll loop at each end.

use std::{
    collections::HashMap,
    io::ErrorKind,
    os::fd::{AsFd, OwnedFd, RawFd},
};

use nix::sys::{
    epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout},
    socket::{
        AddressFamily, MsgFlags, SockFlag, SockType, SockaddrStorage, connect, recv, send, socket,
    },
};

use super::*;

/// Accepts connections, echoes one byte on each, and waits for the client to close it.
pub(super) fn serve(listener: &TcpListener) {
    if let Err(error) = serve_loop(listener) {
        eprintln!("connection server: {error:#}");
    }
}

fn serve_loop(listener: &TcpListener) -> Result<()> {
    listener.set_nonblocking(true)?;
    let epoll = Epoll::new(EpollCreateFlags::empty())?;
    epoll.add(listener.as_fd(), EpollEvent::new(EpollFlags::EPOLLIN, 0))?;
    let mut streams: HashMap<RawFd, TcpStream> = HashMap::new();
    let mut events = [EpollEvent::empty(); 256];
    loop {
        let n = epoll.wait(&mut events, EpollTimeout::NONE)?;
        for event in &events[..n] {
            if event.data() == 0 {
                while let Ok((stream, _)) = listener.accept() {
                    stream.set_nonblocking(true)?;
                    let fd = stream.as_raw_fd();
                    epoll.add(&stream, EpollEvent::new(EpollFlags::EPOLLIN, fd as u64))?;
                    streams.insert(fd, stream);
                }
                continue;
            }
            let fd = event.data() as RawFd;
            let Some(stream) = streams.get_mut(&fd) else { continue };
            let mut byte = [0u8; 1];
            let alive = match stream.read(&mut byte) {
                Ok(1) => stream.write(&byte).is_ok(),
                Err(error) if error.kind() == ErrorKind::WouldBlock => true,
                _ => false,
            };
            if !alive {
                streams.remove(&fd);
            }
        }
    }
}

struct Slot {
    fd: OwnedFd,
    begun: Instant,
    sent: bool,
}

fn open(to: SocketAddr, epoll: &Epoll, index: usize) -> Result<Slot> {
    let family = if to.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    let fd = socket(family, SockType::Stream, SockFlag::SOCK_NONBLOCK, None)?;
    // Close by reset: no TIME_WAIT, so that ports do not run out.
    let linger = libc::linger { l_onoff: 1, l_linger: 0 };
    setsockopt(&fd, sockopt::Linger, &linger)?;
    match connect(fd.as_raw_fd(), &SockaddrStorage::from(to)) {
        Ok(()) | Err(nix::errno::Errno::EINPROGRESS) => {}
        Err(error) => return Err(error).with_context(|| format!("connecting to {to}")),
    }
    epoll.add(&fd, EpollEvent::new(EpollFlags::EPOLLOUT, index as u64))?;
    Ok(Slot { fd, begun: Instant::now(), sent: false })
}

/// Keeps `slots` connections in flight. A connection without an answer within 3 s is *stalled*.
/// Stalls are counted separately, since a balancer that loses one direction of a flow causes a
/// stall and not an error.
pub(super) fn run(to: SocketAddr, time: Duration, slots: usize) -> Result<Value> {
    const STALL: Duration = Duration::from_secs(3);
    let epoll = Epoll::new(EpollCreateFlags::empty())?;
    let mut open_slots = (0..slots).map(|i| open(to, &epoll, i)).collect::<Result<Vec<_>>>()?;
    let (mut done, mut errors, mut stalled) = (0u64, 0u64, 0u64);
    let mut times = Vec::with_capacity(1 << 18);
    let mut events = [EpollEvent::empty(); 128];
    let stopwatch = Stopwatch::start()?;
    let start = Instant::now();
    while start.elapsed() < time {
        let n = epoll.wait(&mut events, EpollTimeout::from(100u16))?;
        for event in &events[..n] {
            let index = event.data() as usize;
            let slot = &mut open_slots[index];
            if !slot.sent {
                if send(slot.fd.as_raw_fd(), b"x", MsgFlags::MSG_NOSIGNAL).is_ok() {
                    slot.sent = true;
                    let mut event = EpollEvent::new(EpollFlags::EPOLLIN, index as u64);
                    epoll.modify(&slot.fd, &mut event)?;
                    continue;
                }
                errors += 1;
            } else {
                let mut byte = [0u8; 1];
                match recv(slot.fd.as_raw_fd(), &mut byte, MsgFlags::empty()) {
                    Ok(1) => {
                        done += 1;
                        times.push(slot.begun.elapsed().as_nanos() as u64);
                    }
                    _ => errors += 1,
                }
            }
            open_slots[index] = open(to, &epoll, index)?;
        }
        for (index, slot) in open_slots.iter_mut().enumerate() {
            if slot.begun.elapsed() > STALL {
                stalled += 1;
                *slot = open(to, &epoll, index)?;
            }
        }
    }
    let spent = stopwatch.read()?;
    // A short run ends before any connection can reach the `STALL` timeout. So a connection that
    // has been open for more than half the run also counts as stalled.
    stalled += open_slots.iter().filter(|slot| slot.begun.elapsed() > time / 2).count() as u64;
    times.sort_unstable();
    let at =
        |q: f64| times.get(((times.len().max(1) - 1) as f64 * q) as usize).map(|t| *t as f64 / 1e6);
    Ok(json!({
        "per_s": done as f64 / spent.secs,
        "cpu_us": spent.cpu_secs * 1e6 / done as f64,
        "errors": errors,
        "stalled": stalled,
        "p50_ms": at(0.5),
        "p99_ms": at(0.99),
    }))
}
