//! The workloads: small programs that run inside a task's or host's namespace, print one JSON
//! object, and end. Client and server are pinned by the caller (`--cpu`).
//!
//! - *udp*: a 64-byte payload by `sendmmsg(32)` over 8 flows; counted where it is received.
//! - *rr*: a 1-byte TCP ping-pong; percentiles of the round trip.
//! - *bulk*: one or more TCP streams, optionally with a fixed window.
//! - *download*, *upload*: a given number of bytes, on one new connection.
//! - *responses*: responses of a given size, on open connections.
//! - *conn*: connect, 1 byte, 1 byte back, reset; 64 at a time.
#![allow(unsafe_code, reason = "sendmmsg, recvmmsg and SO_LINGER are system calls of libc")]

mod conn;
mod cpu;
mod responses;
mod transfer;

use std::{
    ffi::OsString,
    io::{Read, Write},
    net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    os::fd::AsRawFd,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand};
use mesh_harness::cluster::any_socket;
use nix::{
    sched::{CpuSet, sched_setaffinity},
    sys::socket::{setsockopt, sockopt},
    unistd::Pid,
};
use serde_json::{Value, json};

pub(crate) use cpu::Stopwatch;

/// One workload.
#[derive(Debug, Args)]
pub(crate) struct Work {
    /// Run on this CPU alone.
    #[arg(long)]
    cpu: Option<usize>,
    #[command(subcommand)]
    kind: Kind,
}

#[derive(Debug, Subcommand)]
enum Kind {
    /// Runs the servers of all workloads until killed: `rr` on --port, `bulk` on port + 1, `conn`
    /// on port + 2, `udp` on port + 3, `download` and `upload` on port + 5, and `responses` on
    /// port + 6.
    Serve {
        #[arg(long)]
        bind: IpAddr,
        #[arg(long, default_value_t = 7000)]
        port: u16,
        /// The TCP receive window of the `bulk` workload's connections, in bytes.
        #[arg(long)]
        window: Option<usize>,
    },
    /// Sends UDP datagrams and asks the server how many arrived.
    Udp {
        #[arg(long)]
        to: IpAddr,
        #[arg(long, default_value_t = 7000)]
        port: u16,
        #[arg(long, default_value_t = 2.0)]
        secs: f64,
    },
    /// Measures the round trip of a 1-byte request and response over TCP.
    Rr {
        #[arg(long)]
        to: IpAddr,
        #[arg(long, default_value_t = 7000)]
        port: u16,
        #[arg(long, default_value_t = 2.0)]
        secs: f64,
    },
    /// Measures TCP throughput.
    Bulk {
        #[arg(long)]
        to: IpAddr,
        #[arg(long, default_value_t = 7000)]
        port: u16,
        #[arg(long, default_value_t = 2.0)]
        secs: f64,
        #[arg(long, default_value_t = 1)]
        streams: usize,
        #[arg(long)]
        window: Option<usize>,
    },
    /// Times one download on a new connection.
    Download {
        #[arg(long)]
        to: IpAddr,
        /// The exact port to connect to. Unlike `udp` and `bulk`, this workload adds no offset to
        /// it.
        #[arg(long, default_value_t = DOWNLOAD_PORT)]
        port: u16,
        #[arg(long)]
        bytes: u64,
    },
    /// Times one upload on a new connection.
    Upload {
        #[arg(long)]
        to: IpAddr,
        /// The exact port to connect to.
        #[arg(long, default_value_t = DOWNLOAD_PORT)]
        port: u16,
        #[arg(long)]
        bytes: u64,
    },
    /// Measures the rate and the CPU time of responses of one size.
    Responses {
        #[arg(long)]
        to: IpAddr,
        #[arg(long, default_value_t = 7000)]
        port: u16,
        #[arg(long, default_value_t = 2.0)]
        secs: f64,
        #[arg(long)]
        bytes: u32,
        #[arg(long, default_value_t = 1)]
        connections: u64,
    },
    /// Measures new connections per second.
    Conn {
        #[arg(long)]
        to: IpAddr,
        /// The exact port to connect to. Unlike `udp` and `bulk`, this workload adds no offset to
        /// it.
        #[arg(long, default_value_t = CONN_PORT)]
        port: u16,
        #[arg(long, default_value_t = 2.0)]
        secs: f64,
    },
}

/// The ports of the workloads `conn` and `download` on a server that uses the default base port.
pub(crate) const CONN_PORT: u16 = 7002;
pub(crate) const DOWNLOAD_PORT: u16 = 7005;

const UDP_PAYLOAD: usize = 64;
const BATCH: usize = 32;
const FLOWS: usize = 8;
const CHUNK: usize = 128 * 1024;
const SLOTS: usize = 64;

pub(crate) fn run(work: Work) -> Result<()> {
    if let Some(cpu) = work.cpu {
        let mut set = CpuSet::new();
        set.set(cpu)?;
        sched_setaffinity(Pid::from_raw(0), &set).context("pinning to a CPU")?;
    }
    let result = match work.kind {
        Kind::Serve { bind, port, window } => return serve(bind, port, window),
        Kind::Udp { to, port, secs } => udp(to, port, Duration::from_secs_f64(secs))?,
        Kind::Rr { to, port, secs } => rr(to, port, Duration::from_secs_f64(secs))?,
        Kind::Bulk { to, port, secs, streams, window } => {
            bulk(to, port, Duration::from_secs_f64(secs), streams, window)?
        }
        Kind::Download { to, port, bytes } => transfer::download((to, port).into(), bytes)?,
        Kind::Upload { to, port, bytes } => transfer::upload((to, port).into(), bytes)?,
        Kind::Responses { to, port, secs, bytes, connections } => responses::run(
            (to, port + 6).into(),
            Duration::from_secs_f64(secs),
            bytes,
            connections,
        )?,
        Kind::Conn { to, port, secs } => {
            conn::run(SocketAddr::new(to, port), Duration::from_secs_f64(secs), SLOTS)?
        }
    };
    println!("{result}");
    Ok(())
}

fn serve(bind: IpAddr, port: u16, window: Option<usize>) -> Result<()> {
    let rr = TcpListener::bind((bind, port)).with_context(|| format!("binding {bind}:{port}"))?;
    let sink = TcpListener::bind((bind, port + 1))?;
    if let Some(window) = window {
        setsockopt(&sink, sockopt::RcvBuf, &(window / 2))?;
    }
    let conns = TcpListener::bind((bind, port + 2))?;
    // SAFETY: listen(2) on a listening socket only changes its backlog; the fd is ours.
    unsafe { libc::listen(conns.as_raw_fd(), 4096) };
    let udp = UdpSocket::bind((bind, port + 3))?;
    setsockopt(&udp, sockopt::RcvBufForce, &(8 << 20))?;
    let counts = UdpSocket::bind((bind, port + 4))?;
    let downloads = TcpListener::bind((bind, port + 5))?;
    let requests = TcpListener::bind((bind, port + 6))?;
    let received = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&received);
    std::thread::spawn(move || count_datagrams(&udp, &counter));
    std::thread::spawn(move || answer_counts(&counts, &received));
    std::thread::spawn(move || {
        for stream in sink.incoming().flatten() {
            std::thread::spawn(move || drain(&stream));
        }
    });
    std::thread::spawn(move || {
        for stream in downloads.incoming().flatten() {
            std::thread::spawn(move || transfer::serve(stream));
        }
    });
    std::thread::spawn(move || conn::serve(&conns));
    std::thread::spawn(move || {
        if let Err(error) = responses::serve(&requests) {
            eprintln!("response server: {error:#}");
        }
    });
    println!("{{\"ready\":true}}");
    std::io::stdout().flush()?;
    for stream in rr.incoming().flatten() {
        std::thread::spawn(move || echo_bytes(stream));
    }
    Ok(())
}

/// Reads until the end of the stream or an error, and returns the number of bytes.
fn drain(mut stream: &TcpStream) -> u64 {
    let (mut buffer, mut total) = (vec![0u8; CHUNK], 0);
    while let Ok(n @ 1..) = stream.read(&mut buffer) {
        total += n as u64;
    }
    total
}

/// Selects CUBIC, Linux's standard congestion control, whatever this machine's default is. Other
/// algorithms pace their packets with timers, which would affect the results.
fn use_cubic(stream: &TcpStream) -> Result<()> {
    Ok(setsockopt(stream, sockopt::TcpCongestion, &OsString::from("cubic"))?)
}

fn echo_bytes(mut stream: TcpStream) {
    let _ = stream.set_nodelay(true);
    let mut byte = [0u8; 1];
    while stream.read_exact(&mut byte).is_ok() && stream.write_all(&byte).is_ok() {}
}

/// Counts datagrams with `recvmmsg`, without inspecting them.
fn count_datagrams(socket: &UdpSocket, counter: &AtomicU64) {
    let mut buffers = vec![[0u8; 128]; BATCH];
    let mut iovecs: Vec<libc::iovec> = buffers
        .iter_mut()
        .map(|b| libc::iovec { iov_base: b.as_mut_ptr().cast(), iov_len: b.len() })
        .collect();
    // SAFETY: mmsghdr is plain data for which all zeroes is a valid value.
    let mut headers: Vec<libc::mmsghdr> =
        (0..BATCH).map(|_| unsafe { std::mem::zeroed() }).collect();
    for (header, iov) in headers.iter_mut().zip(iovecs.iter_mut()) {
        header.msg_hdr.msg_iov = iov;
        header.msg_hdr.msg_iovlen = 1;
    }
    loop {
        // SAFETY: headers point at iovecs, iovecs at buffers; all three outlive the call.
        let n = unsafe {
            libc::recvmmsg(
                socket.as_raw_fd(),
                headers.as_mut_ptr(),
                BATCH as u32,
                libc::MSG_WAITFORONE,
                std::ptr::null_mut(),
            )
        };
        if n < 0 {
            return;
        }
        counter.fetch_add(n as u64, Ordering::Relaxed);
    }
}

fn answer_counts(socket: &UdpSocket, counter: &AtomicU64) {
    let mut buffer = [0u8; 8];
    while let Ok((_, from)) = socket.recv_from(&mut buffer) {
        let _ = socket.send_to(&counter.load(Ordering::Relaxed).to_be_bytes(), from);
    }
}

/// Asks the server how many datagrams it has counted, and retries if the query is lost.
fn ask_count(socket: &UdpSocket) -> Result<u64> {
    let mut answer = [0u8; 8];
    for _ in 0..50 {
        socket.send(b"count")?;
        if socket.recv(&mut answer).is_ok() {
            return Ok(u64::from_be_bytes(answer));
        }
    }
    anyhow::bail!("the server did not answer how many datagrams it received")
}

fn udp(to: IpAddr, port: u16, time: Duration) -> Result<Value> {
    let any = any_socket(to);
    let control = UdpSocket::bind(any)?;
    control.connect((to, port + 4))?;
    control.set_read_timeout(Some(Duration::from_millis(200)))?;
    let mut sockets = Vec::new();
    for _ in 0..FLOWS {
        let socket = UdpSocket::bind(any)?;
        socket.connect((to, port + 3))?;
        sockets.push(socket);
    }
    let payload = [0x5au8; UDP_PAYLOAD];
    let mut iov =
        libc::iovec { iov_base: payload.as_ptr().cast_mut().cast(), iov_len: payload.len() };
    // SAFETY: mmsghdr is plain data for which all zeroes is a valid value.
    let mut headers: Vec<libc::mmsghdr> =
        (0..BATCH).map(|_| unsafe { std::mem::zeroed() }).collect();
    for header in &mut headers {
        header.msg_hdr.msg_iov = &raw mut iov;
        header.msg_hdr.msg_iovlen = 1;
    }
    let before = ask_count(&control)?;
    let start = Instant::now();
    let mut sent = 0u64;
    while start.elapsed() < time {
        for socket in &sockets {
            // SAFETY: every header points at `iov`, which points at `payload`; both outlive the
            // call, and the kernel only reads them.
            let n = unsafe {
                libc::sendmmsg(socket.as_raw_fd(), headers.as_mut_ptr(), BATCH as u32, 0)
            };
            sent += u64::try_from(n).unwrap_or(0);
        }
    }
    let elapsed = start.elapsed().as_secs_f64();
    let received = settled_count(&control)? - before;
    Ok(json!({
        "sent_pps": sent as f64 / elapsed,
        "received_pps": received as f64 / elapsed,
    }))
}

/// Waits until the server's count of received datagrams stops changing, and returns it.
fn settled_count(control: &UdpSocket) -> Result<u64> {
    let mut last = ask_count(control)?;
    for _ in 0..100 {
        std::thread::sleep(Duration::from_millis(10));
        let now = ask_count(control)?;
        if now == last {
            return Ok(now);
        }
        last = now;
    }
    Ok(last)
}

fn rr(to: IpAddr, port: u16, time: Duration) -> Result<Value> {
    let mut stream = TcpStream::connect((to, port)).with_context(|| format!("{to}:{port}"))?;
    stream.set_nodelay(true)?;
    let mut byte = [7u8];
    let mut times = Vec::with_capacity(1 << 20);
    let start = Instant::now();
    while start.elapsed() < time {
        let begin = Instant::now();
        stream.write_all(&byte)?;
        stream.read_exact(&mut byte)?;
        times.push(begin.elapsed().as_nanos() as u64);
    }
    times.sort_unstable();
    ensure!(!times.is_empty(), "no round trip ended in time");
    let at = |q: f64| times[((times.len() - 1) as f64 * q) as usize] as f64 / 1000.0;
    Ok(
        json!({ "p50_us": at(0.5), "p99_us": at(0.99), "per_s": times.len() as f64 / time.as_secs_f64() }),
    )
}

fn bulk(
    to: IpAddr,
    port: u16,
    time: Duration,
    streams: usize,
    window: Option<usize>,
) -> Result<Value> {
    let stop = Arc::new(AtomicBool::new(false));
    let total = Arc::new(AtomicU64::new(0));
    let mut threads = Vec::new();
    for _ in 0..streams {
        let mut stream = TcpStream::connect((to, port + 1))?;
        use_cubic(&stream)?;
        if let Some(window) = window {
            setsockopt(&stream, sockopt::SndBuf, &(window / 2))?;
        }
        let (stop, total) = (Arc::clone(&stop), Arc::clone(&total));
        threads.push(std::thread::spawn(move || {
            let chunk = vec![0u8; CHUNK];
            while !stop.load(Ordering::Relaxed) && stream.write_all(&chunk).is_ok() {
                total.fetch_add(CHUNK as u64, Ordering::Relaxed);
            }
        }));
    }
    // Do not measure the first 250 ms, while TCP is in slow start.
    std::thread::sleep(Duration::from_millis(250));
    let before = total.load(Ordering::Relaxed);
    let stopwatch = Stopwatch::start()?;
    std::thread::sleep(time);
    let bytes = total.load(Ordering::Relaxed) - before;
    let spent = stopwatch.read()?;
    stop.store(true, Ordering::Relaxed);
    for thread in threads {
        let _ = thread.join();
    }
    Ok(json!({
        "gbit_s": bytes as f64 * 8.0 / spent.secs / 1e9,
        "cpu_s_per_gb": spent.cpu_secs * 1e9 / bytes as f64,
    }))
}
