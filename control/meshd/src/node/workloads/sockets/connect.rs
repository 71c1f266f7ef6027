//! Connects to a task's port from inside the task, and relays the connection.

use std::{
    io::{self, ErrorKind},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::OnceLock,
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use mesh_types::task_socket::SocketNotice;
use nix::{
    ifaddrs::getifaddrs,
    libc::linger,
    sys::socket::{setsockopt, sockopt::Linger},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{
        TcpSocket, TcpStream,
        tcp::{ReadHalf, WriteHalf},
    },
    time::{sleep, timeout},
};

use super::namespace::Namespace;
use crate::rpc::{
    frames::{FrameReader, FrameWriter},
    messages::{ExecInput, ExecOutput},
};

const CHUNK: usize = 32 << 10;
const ADDRESSES_MAX: usize = 32;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// A client's departure cannot be seen behind input that the task does not read.
const WRITE_TIMEOUT: Duration = Duration::from_secs(600);
/// How long the kernel may take to deliver more of what an ended task has written.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) async fn run(
    mut namespace: Namespace,
    port: u16,
    input: FrameReader<ExecInput>,
    output: &FrameWriter<ExecOutput>,
) -> Result<()> {
    let sockets = namespace.enter(socket_for_each_address).await?;
    let Ok(dialled) = timeout(CONNECT_TIMEOUT, dial(sockets, port)).await else {
        bail!("port {port} accepted no connection within {CONNECT_TIMEOUT:?}");
    };

    // Even if this daemon is killed, the task must not take cut-off input for the whole.
    let mut stream = dialled?;
    stream.set_zero_linger()?;
    stream.set_nodelay(true)?;

    let notice = serde_json::to_vec(&SocketNotice::Connected)?;
    output.send(&ExecOutput::Stderr(notice.into())).await?;

    let (reader, writer) = stream.split();
    let write_error = OnceLock::new();
    let mut inward = std::pin::pin!(to_task(input, writer, &write_error));
    let mut outward = std::pin::pin!(from_task(reader, output, &namespace, &write_error));
    tokio::select! {
        result = &mut inward => {
            result?;
            outward.await?;
        }
        result = &mut outward => {
            result?;
            tokio::select! {
                result = inward => result?,
                () = namespace.abandoned() => bail!("the task has ended"),
            }
        }
    }

    ensure!(write_error.get().is_none(), "the task closed the connection before it had read all");
    Ok(())
}

/// Lists the loopback addresses first. No address comes from the client.
fn socket_for_each_address() -> io::Result<Vec<(TcpSocket, IpAddr)>> {
    let mut addresses = Vec::<IpAddr>::new();
    for address in getifaddrs()?.filter_map(|link| link.address) {
        if let Some(ipv4) = address.as_sockaddr_in() {
            addresses.push(ipv4.ip().into());
        } else if let Some(ipv6) = address.as_sockaddr_in6()
            && !ipv6.ip().is_unicast_link_local()
        {
            addresses.push(ipv6.ip().into());
        }
    }
    addresses.sort_by_key(|ip| (*ip != Ipv4Addr::LOCALHOST, *ip != Ipv6Addr::LOCALHOST));
    addresses.truncate(ADDRESSES_MAX);

    let mut sockets = Vec::new();
    for address in addresses {
        let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() };
        sockets.push((socket?, address));
    }
    Ok(sockets)
}

async fn dial(sockets: Vec<(TcpSocket, IpAddr)>, port: u16) -> Result<TcpStream> {
    let mut failure = None;
    for (socket, address) in sockets {
        let target = SocketAddr::new(address, port);
        match socket.connect(target).await {
            // A socket that is given the target as its own port connects to itself.
            Ok(stream) if stream.local_addr()? == target => stream.set_zero_linger()?,
            Ok(stream) => return Ok(stream),
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => {}
            Err(error) => failure = Some((target, error)),
        }
    }

    match failure {
        Some((target, error)) => bail!("cannot connect to {target}: {error}"),
        None => bail!("nothing listens on TCP port {port}"),
    }
}

/// A failed write is only noted, since the task's last output may explain it.
async fn to_task(
    mut input: FrameReader<ExecInput>,
    mut writer: WriteHalf<'_>,
    write_error: &OnceLock<ErrorKind>,
) -> Result<()> {
    loop {
        let bytes = match input.next().await? {
            Some(ExecInput::Stdin(bytes)) => bytes,
            Some(ExecInput::StdinEnd) => break,
            _ => bail!("the client has disconnected"),
        };

        let written = timeout(WRITE_TIMEOUT, writer.write_all(&bytes)).await.ok();
        if let Err(error) = written.context("the task has stopped reading")? {
            let _ = write_error.set(error.kind());
            return Ok(());
        }
    }

    // The input is whole, so closing the socket must no longer discard its end.
    let stream: &TcpStream = writer.as_ref();
    setsockopt(stream, Linger, &linger { l_onoff: 0, l_linger: 0 })?;
    // This fails only after a reset, which the reader reports.
    let _ = writer.shutdown().await;
    Ok(())
}

async fn from_task(
    mut reader: ReadHalf<'_>,
    output: &FrameWriter<ExecOutput>,
    namespace: &Namespace,
    write_error: &OnceLock<ErrorKind>,
) -> Result<()> {
    let mut buffer = vec![0; CHUNK];
    loop {
        let drained = async {
            namespace.abandoned().await;
            sleep(DRAIN_TIMEOUT).await;
        };
        let length = tokio::select! {
            biased;
            read = reader.read(&mut buffer) => read.context("the task broke the connection")?,
            () = drained => bail!("the task has ended"),
        };

        // The kernel reports a reset once. If a write got it, a read looks like a clean end.
        let was_reset = write_error.get().is_some_and(|kind| *kind != ErrorKind::BrokenPipe);
        ensure!(length > 0 || !was_reset, "the task broke the connection");

        output.send(&ExecOutput::Stdout(Bytes::copy_from_slice(&buffer[..length]))).await?;
        if length == 0 {
            return Ok(());
        }
    }
}
