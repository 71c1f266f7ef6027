//! The receiving end of test traffic.

use std::{
    io::{self, Read as _, Write as _},
    net::{SocketAddr, TcpListener, TcpStream, UdpSocket},
    os::fd::AsRawFd as _,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use mesh_net_types::measure::FLOWS;
use nix::{
    errno::Errno,
    sys::socket::{MsgFlags, Shutdown, SockaddrStorage, recvfrom, sendto, shutdown},
};

use super::{CHUNK, DATAGRAM};

/// How long a connection may be idle. Afterwards its thread ends, even if the client is gone.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);
/// The maximum number of open connections. Those of the previous test may still be closing.
const CONNECTIONS_MAX: usize = 4 * FLOWS as usize;
/// How many free TCP ports are tried to find one that is also free for UDP.
const BIND_ATTEMPTS: usize = 8;

/// A test server. It stops when it is dropped.
#[derive(Debug)]
pub struct Server {
    address: SocketAddr,
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    run: [u8; 8],
    tcp: TcpListener,
    udp: Option<UdpSocket>,
    is_stopped: AtomicBool,
}

impl Server {
    /// Starts a server for `run` in the calling thread's namespace. With `echo`, it also answers
    /// datagrams at the same port.
    ///
    /// # Errors
    /// The address cannot be bound, or a thread cannot be started.
    pub fn start(run: u64, at: SocketAddr, echo: bool) -> io::Result<Self> {
        let bind = || {
            let tcp = TcpListener::bind(at)?;
            let udp = echo.then(|| UdpSocket::bind(tcp.local_addr()?)).transpose()?;
            io::Result::Ok((tcp, udp))
        };
        let (tcp, udp) = (1..BIND_ATTEMPTS).find_map(|_| bind().ok()).map_or_else(bind, Ok)?;
        let address = tcp.local_addr()?;
        let shared = Shared { run: run.to_be_bytes(), tcp, udp, is_stopped: false.into() };
        let server = Self { address, shared: Arc::new(shared) };
        spawn(&server.shared, |shared| accept(&shared))?;
        for _ in 0..if echo { FLOWS } else { 0 } {
            spawn(&server.shared, |shared| shared.echo())?;
        }
        Ok(server)
    }

    /// The address at which it listens.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.shared.is_stopped.store(true, Ordering::SeqCst);
        // A shutdown wakes the threads that wait on a socket. For a UDP socket without a peer it
        // returns an error, but wakes them all the same.
        let _ = shutdown(self.shared.tcp.as_raw_fd(), Shutdown::Both);
        if let Some(udp) = &self.shared.udp {
            let _ = shutdown(udp.as_raw_fd(), Shutdown::Both);
        }
    }
}

fn spawn(
    shared: &Arc<Shared>,
    work: impl FnOnce(Arc<Shared>) + Send + 'static,
) -> io::Result<thread::JoinHandle<()>> {
    let shared = Arc::clone(shared);
    thread::Builder::new().name("measure".to_owned()).spawn(move || work(shared))
}

fn accept(shared: &Arc<Shared>) {
    let mut open: Vec<thread::JoinHandle<()>> = Vec::new();
    while shared.is_running() {
        let Ok((stream, _)) = shared.tcp.accept() else {
            // The server has stopped, or the cause will pass, as a lack of descriptors does.
            thread::sleep(Duration::from_millis(10));
            continue;
        };
        open.retain(|thread| !thread.is_finished());
        if open.len() < CONNECTIONS_MAX {
            // An error ends only this connection, and its client reports that.
            open.extend(spawn(shared, move |shared| drop(shared.serve(stream))));
        }
    }
}

impl Shared {
    fn is_running(&self) -> bool {
        !self.is_stopped.load(Ordering::SeqCst)
    }

    fn serve(&self, mut stream: TcpStream) -> io::Result<()> {
        stream.set_read_timeout(Some(IDLE_TIMEOUT))?;
        stream.set_write_timeout(Some(IDLE_TIMEOUT))?;
        stream.set_nodelay(true)?;
        let (mut run, mut size) = ([0; 8], [0; 4]);
        stream.read_exact(&mut run)?;
        if run != self.run {
            return Ok(());
        }
        stream.read_exact(&mut size)?;
        stream.write_all(&[0])?;
        let size = u32::from_be_bytes(size) as usize;
        let (mut buffer, mut pending) = (vec![0; CHUNK], 0);
        while self.is_running() {
            match stream.read(&mut buffer)? {
                0 => break,
                length if size > 0 => pending += length,
                _ => {}
            }
            if size > 0 && pending >= size {
                pending = 0;
                stream.write_all(&[0])?;
            }
        }
        Ok(())
    }

    fn echo(&self) {
        let Some(socket) = &self.udp else { return };
        let mut datagram = [0; DATAGRAM];
        while self.is_running() {
            // This uses nix, because the empty result after a shutdown has no sender's address.
            let fd = socket.as_raw_fd();
            match recvfrom::<SockaddrStorage>(fd, &mut datagram) {
                Ok((DATAGRAM, Some(from))) if datagram.starts_with(&self.run) => {
                    let _ = sendto(fd, &datagram, &from, MsgFlags::empty());
                }
                Ok(_) | Err(Errno::EINTR) => {}
                Err(_) => break,
            }
        }
    }
}
