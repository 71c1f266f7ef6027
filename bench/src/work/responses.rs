//! Measures responses of one size on open connections, with one epoll loop at each end.
//!
//! A request is the size of its response. Each connection has one request under way.

use std::{
    collections::HashMap,
    io::{Read as _, Write as _},
    net::{SocketAddr, TcpListener, TcpStream},
    os::fd::AsRawFd as _,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};
use serde_json::{Value, json};

use super::{CHUNK, Stopwatch, use_cubic};

/// The event of the listening socket. That of a connection is its descriptor.
const LISTENER: u64 = u64::MAX;
/// The first responses are not measured, because TCP is in slow start.
const WARM_UP: Duration = Duration::from_millis(25);
const TIMEOUT_MS: u16 = 5000;

pub(super) fn serve(listener: &TcpListener) -> Result<()> {
    let epoll = Epoll::new(EpollCreateFlags::empty())?;
    epoll.add(listener, EpollEvent::new(EpollFlags::EPOLLIN, LISTENER))?;

    let body = vec![b'x'; CHUNK];
    let mut streams = HashMap::new();
    let mut events = [EpollEvent::empty(); 64];
    loop {
        let count = epoll.wait(&mut events, EpollTimeout::NONE)?;
        for key in events[..count].iter().map(EpollEvent::data) {
            if key == LISTENER {
                let (stream, _) = listener.accept()?;
                let descriptor = stream.as_raw_fd() as u64;
                register(&epoll, &stream, descriptor)?;
                streams.insert(descriptor, stream);
            } else if streams.get(&key).is_some_and(|stream| respond(stream, &body).is_err()) {
                streams.remove(&key);
            }
        }
    }
}

fn register(epoll: &Epoll, stream: &TcpStream, key: u64) -> Result<()> {
    use_cubic(stream)?;
    stream.set_nodelay(true)?;
    Ok(epoll.add(stream, EpollEvent::new(EpollFlags::EPOLLIN, key))?)
}

fn respond(mut stream: &TcpStream, body: &[u8]) -> Result<()> {
    let mut request = [0; 4];
    stream.read_exact(&mut request)?;

    let response = body.get(..u32::from_be_bytes(request) as usize).context("too large")?;
    Ok(stream.write_all(response)?)
}

pub(super) fn run(to: SocketAddr, time: Duration, bytes: u32, connections: u64) -> Result<Value> {
    let epoll = Epoll::new(EpollCreateFlags::empty())?;
    let mut streams = Vec::new();
    for key in 0..connections {
        let stream = TcpStream::connect(to).with_context(|| format!("connecting to {to}"))?;
        register(&epoll, &stream, key)?;
        streams.push(stream);
    }
    exchange(&epoll, &mut streams, bytes, WARM_UP)?;

    let stopwatch = Stopwatch::start()?;
    let responses = f64::from(exchange(&epoll, &mut streams, bytes, time)?);
    let spent = stopwatch.read()?;
    Ok(json!({ "per_s": responses / spent.secs, "cpu_us": spent.cpu_secs * 1e6 / responses }))
}

/// Sends requests for this long, waits for the last responses, and returns the number of all.
fn exchange(epoll: &Epoll, streams: &mut [TcpStream], bytes: u32, time: Duration) -> Result<u32> {
    let end = Instant::now() + time;
    let request = bytes.to_be_bytes();
    for stream in streams.iter_mut() {
        stream.write_all(&request)?;
    }

    let mut buffer = vec![0; bytes as usize];
    let mut received = vec![0; streams.len()];
    let mut events = [EpollEvent::empty(); 64];
    let mut under_way = streams.len();
    let mut responses = 0;
    while under_way > 0 {
        let count = epoll.wait(&mut events, EpollTimeout::from(TIMEOUT_MS))?;
        ensure!(count > 0, "no response within {TIMEOUT_MS} ms");

        for at in events[..count].iter().map(|event| event.data() as usize) {
            let length = streams[at].read(&mut buffer)?;
            ensure!(length > 0, "the server closed a connection");
            received[at] += length;
            if received[at] < buffer.len() {
                continue;
            }

            received[at] = 0;
            responses += 1;
            if Instant::now() < end {
                streams[at].write_all(&request)?;
            } else {
                under_way -= 1;
            }
        }
    }
    Ok(responses)
}
