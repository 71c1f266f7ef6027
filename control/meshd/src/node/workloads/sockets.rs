//! Opens sockets in the network namespaces of this node's tasks, for `meshctl forward` and
//! `meshctl capture`. The manager that calls has checked the user's rights.

mod capture;
mod connect;
mod namespace;

use anyhow::anyhow;
use mesh_agent::AgentHandle;
use mesh_linux::PacketSocket;
use mesh_types::{error_chain, task_socket::SocketRequest};

use self::namespace::Namespace;
use crate::rpc::{
    frames::{FrameReader, FrameWriter},
    messages::{ExecInput, ExecOutput},
};

/// Serves one socket until it ends or the caller disconnects.
pub(crate) async fn serve(
    agent: AgentHandle,
    request: SocketRequest,
    input: FrameReader<ExecInput>,
    output: FrameWriter<ExecOutput>,
) {
    let work = async {
        match request {
            SocketRequest::Connect { task, port } => {
                connect::run(Namespace::of(&agent, task), port, input, &output).await
            }
            SocketRequest::Capture { task, port, host, snap_length } => {
                let open = move || PacketSocket::capture(port, host);
                capture::run(Namespace::of(&agent, task), open, snap_length, input, &output).await
            }
            _ => Err(anyhow!("this node does not know that kind of socket")),
        }
    };

    let result = tokio::select! {
        result = work => result,
        () = output.closed() => return,
    };
    let last = match result {
        Ok(()) => ExecOutput::Exit(0),
        Err(error) => ExecOutput::Failed(error_chain(&error)),
    };
    let _ = output.send(&last).await;
}
