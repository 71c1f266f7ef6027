//! A TCP client and server that do a fixed amount of work, one request at a time. A request begins
//! with its own length and that of the response.

use std::{
    io::{Read, Write},
    net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream},
    thread,
    time::Duration,
};

use anyhow::{Context, Result};
use nix::sys::socket::{setsockopt, sockopt};

use super::clock::busy_during;

/// The server's port, which a lab publishes.
pub(super) const PORT: u16 = crate::work::CONN_PORT;
const HEADER: u32 = 8;
const MESSAGE_MAX: u32 = 1 << 20;
const TIMEOUT: Duration = Duration::from_secs(5);
/// The samples that are discarded, because TCP's windows still grow.
const WARM_UP: usize = 3;
/// The most exchanges in a sample. Samples are short, so that the daemons' timers miss most.
const EXCHANGES_MAX: u32 = 16;

/// What is counted.
#[derive(Debug, Clone, Copy)]
pub(super) enum Load {
    /// A response of this many bytes, on an open connection.
    Download(u32),
    /// A request of this many bytes, on an open connection.
    Upload(u32),
    /// A handshake, a request, a response of one byte, and a reset.
    Connection,
}

impl Load {
    /// Returns the instructions for one exchange in each sample.
    pub(super) fn count(self, server: SocketAddr, samples: u16) -> Result<Vec<u64>> {
        let mut exchange = match self {
            Self::Download(bytes) => Exchange::new(HEADER, bytes),
            Self::Upload(bytes) => Exchange::new(bytes, 1),
            Self::Connection => Exchange::new(HEADER, 1),
        };

        match self {
            Self::Download(bytes) | Self::Upload(bytes) => {
                let stream = connect(server)?;
                let repeats = (MESSAGE_MAX / bytes).clamp(1, EXCHANGES_MAX);
                sample(samples, repeats, || exchange.run(&stream))
            }
            Self::Connection => sample(samples, EXCHANGES_MAX, || exchange.run(&connect(server)?)),
        }
    }
}

fn sample(samples: u16, repeats: u32, mut work: impl FnMut() -> Result<()>) -> Result<Vec<u64>> {
    let mut counts = Vec::new();
    for _ in 0..WARM_UP + usize::from(samples) {
        let busy = busy_during(|| (0..repeats).try_for_each(|_| work()))?;
        counts.push(u64::try_from((busy / repeats).as_nanos())?);
    }
    Ok(counts.split_off(WARM_UP))
}

/// Checks that the server answers.
pub(super) fn probe(server: SocketAddr) -> Result<()> {
    Exchange::new(HEADER, 1).run(&connect(server)?)
}

/// A request, and room for its response.
struct Exchange {
    request: Vec<u8>,
    response: Vec<u8>,
}

impl Exchange {
    fn new(request_bytes: u32, response_bytes: u32) -> Self {
        let mut request = [request_bytes.to_be_bytes(), response_bytes.to_be_bytes()].concat();
        request.resize(request_bytes as usize, b'x');
        Self { request, response: vec![0; response_bytes as usize] }
    }

    fn run(&mut self, mut stream: &TcpStream) -> Result<()> {
        stream.write_all(&self.request).context("sending a request")?;
        stream.read_exact(&mut self.response).context("receiving a response")
    }
}

fn connect(server: SocketAddr) -> Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&server, TIMEOUT)
        .with_context(|| format!("connecting to {server}"))?;

    configure(&stream)?;
    setsockopt(&stream, sockopt::Linger, &libc::linger { l_onoff: 1, l_linger: 0 })?;
    Ok(stream)
}

fn configure(stream: &TcpStream) -> Result<()> {
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    Ok(stream.set_write_timeout(Some(TIMEOUT))?)
}

/// Serves one connection after the other in this thread's namespace, until the process ends.
pub(super) fn start_server() -> Result<()> {
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT)).context("listening")?;

    thread::spawn(move || {
        let mut buffer = vec![b'x'; MESSAGE_MAX as usize];
        while let Ok((stream, _)) = listener.accept() {
            if configure(&stream).is_ok() {
                while respond(&stream, &mut buffer).is_some() {}
            }
        }
    });
    Ok(())
}

/// Answers one request. Every connection ends by a reset, and the client reports any other failure.
/// So this builds no error, whose backtrace would be counted.
fn respond(mut stream: &TcpStream, buffer: &mut [u8]) -> Option<()> {
    let mut header = [[0; 4]; 2];
    stream.read_exact(header.as_flattened_mut()).ok()?;

    let [request_bytes, response_bytes] = header.map(u32::from_be_bytes);
    let body_bytes = request_bytes.checked_sub(HEADER)?;
    stream.read_exact(buffer.get_mut(..body_bytes as usize)?).ok()?;

    stream.write_all(buffer.get(..response_bytes as usize)?).ok()
}
