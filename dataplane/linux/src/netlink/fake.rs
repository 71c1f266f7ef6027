//! Stands in for the kernel in unit tests, at the other end of a socket pair.

use std::os::unix::net::UnixDatagram;

use super::{HEADER, RECEIVE_BUFFER, Request, Socket, split_message};

/// A request as the kernel receives it: its type, flags and body.
pub(crate) type Sent = (u16, u16, Vec<u8>);

/// Runs `call` with a fake netlink socket, which answers the first request with `replies`. Each
/// reply is a message type and a body. Returns the call's result and the request that it sent.
pub(crate) fn exchange<T>(
    replies: &[(u16, Vec<u8>)],
    call: impl FnOnce(&mut Socket) -> T,
) -> (T, Sent) {
    let (ours, kernel) = UnixDatagram::pair().unwrap();
    // A missing message must fail the test instead of blocking it.
    ours.set_nonblocking(true).unwrap();
    kernel.set_nonblocking(true).unwrap();
    let mut datagram = Vec::new();
    for (kind, body) in replies {
        datagram.extend_from_slice(Request::new(*kind, 0, body).finish(1, 0));
    }
    kernel.send(&datagram).unwrap();
    let mut socket = Socket { fd: ours.into(), sequence: 0, buffer: vec![0; RECEIVE_BUFFER] };
    let result = call(&mut socket);
    let mut request = vec![0; RECEIVE_BUFFER];
    let length = kernel.recv(&mut request).unwrap();
    let (kind, flags, _, body, _) = split_message(&request[..length]).unwrap();
    assert_eq!(HEADER + body.len(), length);
    (result, (kind, flags, body.to_vec()))
}

/// Encodes an attribute, with its padding.
pub(crate) fn attr(kind: u16, value: &[u8]) -> Vec<u8> {
    Request::new(0, 0, &[]).attr(kind, value).body().to_vec()
}
