//! The TCP server: sends one line of JSON, then echoes all input.

use std::io;

use tokio::{
    io::AsyncWriteExt,
    net::{TcpListener, TcpStream},
};

use super::Shared;

pub(super) async fn serve(listener: TcpListener, mut shared: Shared) {
    loop {
        let (stream, shared_by_conn) = tokio::select! {
            // Serve the clients that have already connected before shutting down.
            biased;
            accepted = accept(&listener) => (accepted, shared.clone()),
            () = shared.stop_requested() => return,
        };
        tokio::spawn(async move {
            // Ignore errors: a client that disconnects either has its response or does not want it.
            let _ = echo(stream, shared_by_conn).await;
        });
    }
}

/// Accepts the next connection. When file descriptors run out, sleeps instead of spinning.
pub(super) async fn accept(listener: &TcpListener) -> TcpStream {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                let _ = stream.set_nodelay(true);
                return stream;
            }
            Err(error) => {
                let exhausted =
                    matches!(error.raw_os_error(), Some(nix::libc::EMFILE | nix::libc::ENFILE));
                if exhausted {
                    tokio::time::sleep(std::time::Duration::from_millis(50)).await;
                }
            }
        }
    }
}

async fn echo(mut stream: TcpStream, mut shared: Shared) -> io::Result<()> {
    let answer = shared.identity.answer(stream.peer_addr()?, stream.local_addr()?, "tcp");
    stream.write_all(&answer).await?;
    let (mut reader, mut writer) = stream.split();
    tokio::select! {
        copied = tokio::io::copy(&mut reader, &mut writer) => {
            copied?;
        }
        () = shared.stop_requested() => {}
    }
    writer.shutdown().await
}
