//! Tests that a restart keeps the programs if nothing has changed, and only then.

use std::{fs, path::PathBuf};

use mesh_linux::{Engine, EngineConfig};

use crate::{
    host::{ping, sh},
    node::Node,
};

fn config(net: &Node) -> EngineConfig {
    EngineConfig { encrypt_in_bpf: false, ..net.config() }
}

/// Returns the new engine, and the programs that its first round has replaced.
async fn restart(net: &Node, old: Engine, config: EngineConfig) -> (Engine, Vec<String>) {
    let leases = old.leases().to_vec();
    drop(old);

    let mut engine = Engine::open(config).unwrap();
    engine.restore(leases);
    engine.set_records(net.records());
    let mut report = engine.round().await;
    assert!(report.is_converged(), "{:?}", report.failures);

    report.applied.retain(|op| op.starts_with("change program"));
    (engine, report.applied)
}

async fn start(net: &Node) -> Engine {
    restart(net, Engine::open(config(net)).unwrap(), config(net)).await.0
}

/// The only pin of a kept program or map.
fn pin(net: &Node, name: &str) -> PathBuf {
    let found = sh(&format!("ls {}/v5/programs/*/{name}-*", net.pins.display()));
    assert_eq!(found.lines().count(), 1, "{found}");
    found.trim().into()
}

#[test]
fn a_program_that_is_loaded_later_joins_the_kept_ones() {
    Node::new("kept").inside(async |net| {
        let (mut engine, replaced) = restart(net, start(net).await, config(net)).await;
        assert_eq!(replaced, [""; 0]);

        let fragments = pin(net, "FRAGMENTS");
        fs::remove_dir_all(net.pins.join("v5/programs")).unwrap();
        engine.attach(&net.task("a"), &[net.eth0(1)]).await.unwrap();
        engine.attach(&net.task("b"), &[net.eth0(3)]).await.unwrap();
        assert_eq!(pin(net, "FRAGMENTS"), fragments);

        let (engine, replaced) = restart(net, engine, config(net)).await;
        assert_eq!(replaced, [""; 0]);
        ping(&net.name("a"), "10.0.0.3");
        assert!(engine.teardown().await.is_converged());
        net.assert_clean();
    });
}

#[test]
fn what_is_foreign_or_outdated_is_replaced() {
    Node::new("unkept").inside(async |net| {
        let has_all = |replaced: &[String]| replaced.iter().any(|op| op.contains("from_uplink"));
        let engine = start(net).await;

        fs::rename(pin(net, "bind4"), pin(net, "to_uplink")).unwrap();
        let (engine, replaced) = restart(net, engine, config(net)).await;
        assert!(replaced.iter().any(|op| op.contains("to_uplink")), "{replaced:?}");
        assert!(!has_all(&replaced), "{replaced:?}");

        fs::rename(pin(net, "SILENT"), pin(net, "FRAGMENTS")).unwrap();
        let (engine, replaced) = restart(net, engine, config(net)).await;
        assert!(has_all(&replaced), "a foreign map: {replaced:?}");

        fs::remove_file(net.pins.join("v2/maps/NODES")).unwrap();
        let (engine, replaced) = restart(net, engine, config(net)).await;
        assert!(has_all(&replaced), "a lost map: {replaced:?}");

        let mut other = config(net);
        other.maps.services *= 2;
        let (_engine, replaced) = restart(net, engine, other).await;
        assert!(has_all(&replaced), "another setting: {replaced:?}");
        pin(net, "from_uplink");
    });
}
