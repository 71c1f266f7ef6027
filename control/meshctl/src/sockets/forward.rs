//! `meshctl forward`.

use std::{future::pending, net::Ipv4Addr, num::NonZeroU16, time::Duration};

use anyhow::{Context as _, Error, Result};
use clap::Args;
use http::{Method, StatusCode};
use mesh_api::{ForwardRequest, FrameKind};
use mesh_types::error_chain;
use nix::{
    libc::linger,
    sys::socket::{setsockopt, sockopt::Linger},
};
use serde_json::json;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{
        TcpListener, TcpStream,
        tcp::{ReadHalf, WriteHalf},
    },
    task::JoinSet,
    time::sleep,
};

use super::stream::{self, Reader, Writer};
use crate::{
    client::{Client, NO_BODY, Refused, escape},
    output::{ObjectFormat, object, print_line, warning},
};

const CHUNK: usize = 32 << 10;
/// This leaves a user some connections to the remote API for other commands.
const CONNECTIONS_MAX: usize = 200;
const CHECK_INTERVAL: Duration = Duration::from_secs(3);

/// Reach a service's TCP port from this machine, without publishing it
///
/// Listens on 127.0.0.1 until Ctrl-C. Each connection goes to a task that is ready at that moment,
/// and comes from inside that task, so network policy does not apply.
#[derive(Debug, Args)]
pub(crate) struct ForwardArgs {
    /// Print the local address as `json`, or with a Go template
    #[arg(long, value_name = "FORMAT")]
    format: Option<ObjectFormat>,
    /// The service, or one task as `SERVICE.SLOT`
    #[arg(value_name = "SERVICE")]
    service_or_task: String,
    /// The tasks' port. LOCAL is the same by default, and 0 picks a free one
    #[arg(value_name = "[LOCAL:]PORT", value_parser = ports)]
    ports: Ports,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Ports {
    local: u16,
    remote: u16,
}

fn ports(text: &str) -> Result<Ports, &'static str> {
    let (local, remote) = text.split_once(':').unwrap_or((text, text));
    match (local.parse(), remote.parse::<NonZeroU16>()) {
        (Ok(local), Ok(remote)) => Ok(Ports { local, remote: remote.get() }),
        _ => Err("use a TCP port like 5432, or a local port before it like 15432:5432"),
    }
}

pub(crate) async fn run(client: &Client, args: ForwardArgs) -> Result<()> {
    let ForwardArgs { format, service_or_task: name, ports: Ports { local, remote } } = args;
    let path = format!("/mesh/service/{}/forward", escape(&name));
    check(client, &path).await?;

    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, local)).await.with_context(|| {
        format!("cannot listen on 127.0.0.1:{local} (`0:{remote}` picks a free port)")
    })?;
    // Connections inherit this. However the process ends, no client takes a part for the whole.
    setsockopt(&listener, Linger, &linger { l_onoff: 1, l_linger: 0 })?;

    let address = listener.local_addr()?;
    if let Some(format) = format {
        let port = address.port();
        let fields = json!({"Address": address, "LocalPort": port, "Target": name, "Port": remote});
        object(&fields, &format)?;
    } else {
        print_line(format!("Forwarding {address} to port {remote} of {name}. Ctrl-C ends it."))?;
    }

    let mut request = ForwardRequest::default();
    request.port = remote;
    tokio::select! {
        error = refusal(client, &path) => Err(error),
        () = accept(client, &path, request, listener) => Ok(()),
    }
}

async fn check(client: &Client, path: &str) -> Result<()> {
    stream::answer(client.send(Method::GET, path, NO_BODY)).await.map(drop)
}

/// Returns once the user's rights or the service are gone. A daemon that is away may come back.
async fn refusal(client: &Client, path: &str) -> Error {
    const FINAL: [StatusCode; 3] =
        [StatusCode::UNAUTHORIZED, StatusCode::FORBIDDEN, StatusCode::NOT_FOUND];

    loop {
        sleep(CHECK_INTERVAL).await;

        let Err(error) = check(client, path).await else { continue };
        if error.downcast_ref::<Refused>().is_some_and(|refused| FINAL.contains(&refused.status)) {
            return error;
        }
    }
}

async fn accept(client: &Client, path: &str, request: ForwardRequest, listener: TcpListener) {
    let mut connections = JoinSet::new();
    loop {
        let (mut socket, peer) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                // The usual cause is a lack of file descriptors, so give connections time to close.
                warning(format!("cannot accept a connection: {error}"));
                sleep(Duration::from_secs(1)).await;
                continue;
            }
        };

        while connections.try_join_next().is_some() {}
        if connections.len() >= CONNECTIONS_MAX {
            warning(format!("connection from {peer}: at most {CONNECTIONS_MAX} may be open"));
            continue;
        }

        let client = client.clone();
        let path = path.to_owned();
        connections.spawn(async move {
            if let Err(error) = relay(&client, &path, request, &mut socket).await {
                warning(format!("connection from {peer}: {}", error_chain(&error)));
            }
        });
    }
}

/// A reset by the local client is no error. It drops the stream, which resets the task's side.
async fn relay(
    client: &Client,
    path: &str,
    request: ForwardRequest,
    socket: &mut TcpStream,
) -> Result<()> {
    socket.set_nodelay(true)?;
    let (reader, writer) = stream::open(client, path, &request).await?;

    let (from_client, to_client) = socket.split();
    tokio::select! {
        () = to_task(from_client, writer) => Ok(()),
        result = from_task(reader, to_client) => result,
    }
}

async fn to_task(mut from_client: ReadHalf<'_>, mut writer: Writer) {
    let mut buffer = vec![0; CHUNK];
    while let Ok(length) = from_client.read(&mut buffer).await {
        let sent = writer.send(&buffer[..length]).await;
        if sent.is_err() || length == 0 {
            // The other direction delivers the rest, and finds out how the stream ends.
            pending::<()>().await;
        }
    }
}

async fn from_task(mut reader: Reader, mut to_client: WriteHalf<'_>) -> Result<()> {
    while let Some(frame) = reader.next().await? {
        if frame.kind != FrameKind::Stdout {
            continue;
        }

        let written = if frame.payload.is_empty() {
            // The output is whole, so closing the socket must no longer discard its end.
            let socket: &TcpStream = to_client.as_ref();
            setsockopt(socket, Linger, &linger { l_onoff: 0, l_linger: 0 })?;
            to_client.shutdown().await
        } else {
            to_client.write_all(&frame.payload).await
        };
        if written.is_err() {
            break;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ports_can_be_named() {
        assert_eq!(ports("80"), Ok(Ports { local: 80, remote: 80 }));
        assert_eq!(ports("0:80"), Ok(Ports { local: 0, remote: 80 }));

        for text in ["", "0", "80:0", "65536", "53/udp", "0.0.0.0:80:80", "80:db:80"] {
            assert!(ports(text).is_err(), "{text}");
        }
    }
}
