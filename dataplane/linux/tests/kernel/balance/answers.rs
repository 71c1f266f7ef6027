//! Checks which segments count as a connection's request and as its answer.

use std::collections::BTreeSet;

use mesh_ebpf_core::wire::{TCP_ACK, TCP_FIN, TCP_SYN};
use mesh_linux::Engine;
use mesh_net_types::load::Outcomes;

use super::{Entrance, Run};

/// The segments after the SYN-ACK, and the requests, answers and errors that they count as. `>` is
/// from the client and `<` from the server, and a final `.` sets FIN.
const DIALOGUES: [(&str, [u64; 3]); 9] = [
    (">|>.|<.", [0, 0, 0]),
    (">|>.|<HTTP/1.1 500", [0, 0, 0]),
    (">|>GET|>GET|<", [1, 0, 0]),
    (">|>GET|<.", [1, 0, 0]),
    (">|>GET|<|<HTTP/1.1 404|>GET|<HTTP/1.1 500", [1, 1, 0]),
    (">GET|<HTTP/1.0 503|<HTTP/1.0 503", [1, 1, 1]),
    (">|>GET.|<HTTP/1.1 500.", [1, 1, 1]),
    (">|>PUT|<HTTP/1.1 100|>body|<HTTP/1.1 500", [1, 1, 1]),
    (">|<220|>HELO|<250", [1, 1, 0]),
];

/// Holds each dialogue through a VIP and a published port, with a local and a remote backend.
pub(super) fn are_counted_on_every_path(engine: &mut Engine, run: &mut Run) {
    for (dialogue, expected) in DIALOGUES {
        let mut paths = BTreeSet::new();
        while paths.len() < 4 {
            run.begin(engine);
            let flow = run.flows.pop().unwrap();
            let is_watched = flow.tcp && !matches!(flow.entrance, Entrance::Ipvs(_));
            if !is_watched || !paths.insert((flow.entrance == Entrance::Vip, flow.is_local())) {
                continue;
            }

            let before = counted(engine);
            flow.send_reply(engine, TCP_SYN | TCP_ACK);
            for segment in dialogue.split('|') {
                let flags = if segment.ends_with('.') { TCP_ACK | TCP_FIN } else { TCP_ACK };
                let data = segment.trim_matches(['<', '>', '.']).as_bytes();
                if segment.starts_with('>') {
                    flow.send_request_with(engine, flags, data);
                } else {
                    flow.send_reply_with(engine, flags, data);
                }
            }

            let new = counted(engine).since(before).answers;
            assert_eq!([new.requests, new.answered(), new.errors], expected, "{dialogue} {flow:?}");
            assert_eq!(new.delays_ns > 0, new.answered() > 0, "{dialogue} {flow:?}");
        }
    }
}

fn counted(engine: &mut Engine) -> Outcomes {
    engine.poll_outcomes().unwrap();
    engine.ejector().backends().values().map(|backend| backend.outcomes).sum()
}
