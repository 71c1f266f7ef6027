//! Tests that the tracing variant of the BPF programs passes the verifier, reports packets, and is
//! removed again.

use std::time::Duration;

use mesh_linux::{Engine, Sender};
use mesh_net_types::trace::{Action, Filter, Kind, Probe, ProbeResult, Transport};

use crate::{
    host::{eventually, ping},
    node::{Node, endpoint},
};

/// Runs a reconciliation round that switches between the normal and the tracing BPF programs, and
/// asserts that the switch is not counted as a repair.
async fn swap(engine: &mut Engine) {
    assert!(engine.is_swapping());
    let report = engine.round().await;
    assert!(report.is_converged() && !report.applied.is_empty(), "{report:#?}");
    assert_eq!((report.healed, engine.is_swapping()), (0, false));
    assert_eq!(engine.round().await.applied, [""; 0]);
}

#[test]
fn traced_programs_report_while_they_are_asked_to() {
    Node::new("trace").inside(async |net| {
        let mut engine = net.engine();
        let (a, b) = (net.task("a"), net.task("b"));
        engine.set_records(net.records());
        engine.attach(&a, &[net.eth0(1)]).await.unwrap();
        engine.attach(&b, &[net.eth0(3)]).await.unwrap();
        let (traced, mut tap) = engine.load_traced()().unwrap();
        engine.set_traced(Some(traced)).unwrap();
        swap(&mut engine).await;

        let end = |text: &str| text.parse().unwrap();
        let (transport, to) = (Transport::Echo, end("10.0.0.3:0"));
        let probe = Probe { from: Some(endpoint(1)), transport, to, size: Some(333) };
        let inside = engine.namespace_of(endpoint(1)).unwrap();
        let mut sender = inside.run(|| Sender::open(probe, 77)).unwrap();
        let flows = [(end("0.0.0.0:77"), end("0.0.0.0:0")); 2];
        let filter = Filter { transport, flows, arp: None };
        tap.set_filter(&filter, Duration::from_secs(600)).unwrap();
        sender.send();
        eventually("the reply", || sender.outcome() == Some(ProbeResult::Answer));
        let (seen, overflowed) = tap.take().unwrap();
        let kinds: Vec<_> =
            seen.iter().map(|seen| (seen.before.kind, seen.before.length)).collect();
        assert_eq!((kinds, overflowed), (vec![(Kind::Echo, 333), (Kind::EchoReply, 333)], false));
        assert_eq!((seen[0].action, seen[0].link.as_str()), (Action::Redirect, "mv0000000001"));
        assert_eq!(seen[0].counted, ["to_local"]);

        // After the filter's deadline the tracing programs must stop reporting, even if they are
        // still attached.
        let all = Filter { flows: [(end("0.0.0.0:0"), end("0.0.0.0:0")); 2], ..filter };
        tap.set_filter(&all, Duration::ZERO).unwrap();
        ping(&net.name("a"), "10.0.0.3");
        assert_eq!(tap.take().unwrap().0, []);

        // An IPv6 wildcard filter must not match IPv4 packets.
        let all6 = Filter { flows: [(end("[::]:0"), end("[::]:0")); 2], ..filter };
        tap.set_filter(&all6, Duration::from_secs(600)).unwrap();
        ping(&net.name("a"), "10.0.0.3");
        assert_eq!(tap.take().unwrap().0, []);

        // A ping to `::1` goes through the BPF program on `lo`, so the IPv6 filter must report it.
        let probe = Probe { from: None, to: end("[::1]:0"), ..probe };
        let mut sender = Sender::open(probe, 78).unwrap();
        sender.send();
        eventually("the reply over IPv6", || sender.outcome() == Some(ProbeResult::Answer));
        let seen = tap.take().unwrap().0;
        let echo = seen.first().map(|it| (it.before.kind, it.before.src, it.before.length));
        assert_eq!(echo, Some((Kind::Echo, end("[::1]:78"), 333)), "{seen:#?}");

        tap.set_filter(&all, Duration::from_secs(600)).unwrap();
        engine.set_traced(None).unwrap();
        swap(&mut engine).await;
        ping(&net.name("a"), "10.0.0.3");
        assert_eq!(tap.take().unwrap().0, []);
        drop(inside);
        assert!(engine.teardown().await.is_converged());
    });
}
