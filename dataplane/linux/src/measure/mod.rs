//! Sends and receives [test traffic](mesh_net_types::measure) with ordinary sockets, so that it
//! takes the same path as any program's. It runs on threads of its own, and so starves no async
//! runtime.
//!
//! A TCP client first sends the run's id and the size of its messages, and the server confirms with
//! one byte. The server then answers each message with one byte, or none if the size is 0. A
//! datagram begins with the run's id, and is echoed.

mod client;
mod machine;
mod server;
mod sys;

pub use client::Client;
pub use machine::{cpu_times, nic};
pub use server::Server;

/// The size of one read or write of a bulk transfer. It exceeds the largest GSO packet.
const CHUNK: usize = 128 << 10;
/// The payload of a small datagram, in bytes.
const DATAGRAM: usize = 64;

#[cfg(test)]
mod tests {
    use std::{io, net::TcpListener, sync::atomic::AtomicBool, time::Duration};

    use mesh_net_types::measure::{Fault, Load};

    use super::*;

    fn client<'a>(server: &Server, run: u64, stop: &'a AtomicBool) -> Client<'a> {
        let duration = Duration::from_millis(50);
        Client { run, to: server.address(), duration, is_probe: false, stop }
    }

    #[test]
    fn each_load_is_measured() -> io::Result<()> {
        let (server, stop) = (Server::start(7, ([127, 0, 0, 1], 0).into(), true)?, false.into());
        let client = Client { duration: Duration::from_secs(5), ..client(&server, 7, &stop) };
        let exchanged = client.send(Load::Exchange { segments: 2, rounds: 3 }).unwrap();
        assert!(exchanged.count == 3 && exchanged.mss > 0, "{exchanged:?}");
        assert!(exchanged.segments >= 3 && !exchanged.round_trip.is_zero(), "{exchanged:?}");
        let client = Client { duration: Duration::from_millis(200), ..client };
        assert!(client.send(Load::Bulk(2)).unwrap().count > 1000);
        assert!(client.send(Load::Datagrams).unwrap().count > 0);
        Ok(())
    }

    #[test]
    fn a_server_answers_only_its_run_and_frees_its_port() -> io::Result<()> {
        let (server, stop) = (Server::start(7, ([127, 0, 0, 1], 0).into(), true)?, false.into());
        let stranger = client(&server, 8, &stop);
        assert!(matches!(stranger.send(Load::Bulk(1)), Err(Fault::Failed(_))));
        assert_eq!(stranger.send(Load::Datagrams), Err(Fault::Silent));
        drop(server);
        TcpListener::bind(stranger.to).map(drop)
    }
}
