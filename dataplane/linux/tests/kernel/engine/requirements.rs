//! Tests what the engine asks of a machine, and what it can do without.

use mesh_linux::{Engine, EngineConfig, preflight, untested_kernel};

use super::{assert_converged, run};
use crate::host::{count, ping, sh};

/// Kernels before 6.6 lack tcx, so the BPF programs are attached as clsact filters. A restart must
/// replace each filter rather than add a second one, and a deleted filter must be restored.
#[test]
fn clsact_filters_work_without_tcx() {
    run("clsact", async |net| {
        net.clsact = true;
        let (a, b) = (net.task("a"), net.task("b"));
        let mut engine = net.engine();
        assert!(!engine.features().tcx);
        engine.set_records(net.records());
        engine.attach(&a, &[net.eth0(1), net.gw0(2)]).await.unwrap();
        engine.attach(&b, &[net.eth0(3)]).await.unwrap();
        let leases = engine.leases().to_vec();
        drop(engine);
        let mut engine = net.engine();
        engine.restore(leases);
        engine.set_records(net.records());
        assert_converged(&engine.round().await);
        let report = engine.round().await;
        assert!(report.applied.is_empty(), "not stable: {:#?}", report.applied);
        assert_eq!(count("tc filter show dev mv0000000001 ingress", "from_task"), 1);
        sh("tc qdisc del dev mv0000000001 clsact");
        let report = engine.round().await;
        assert_eq!(report.healed, 1, "{:#?}", report.applied);
        ping(&net.name("a"), "10.0.0.3");
        assert_converged(&engine.teardown().await);
        net.assert_clean();
    });
}

/// If the pin directory is not on a bpffs, `Engine::open` must fail with the remedy, and must not
/// create the directory.
#[test]
fn a_missing_bpffs_is_reported() {
    run("missing", async |net| {
        let directory = std::env::temp_dir().join(net.name("pins"));
        let config = EngineConfig { pin_dir: directory.clone(), ..net.config() };
        let error = Engine::open(config).unwrap_err().to_string();
        assert!(error.contains("a bpffs at") && error.contains("mount -t bpf"), "{error}");
        assert!(!directory.exists());
    });
}

/// Distributions backport features, and keep the old version number.
#[test]
#[allow(unsafe_code, reason = "personality(2)")]
fn a_kernel_is_not_refused_for_its_number() {
    run("number", async |net| {
        // From here on, `uname` tells this thread and its children that they run on Linux 2.6.
        // SAFETY: the call takes only a number.
        unsafe { libc::personality(libc::UNAME26 as libc::c_ulong) };

        assert_eq!(preflight(&net.config().pin_dir), []);
        let warning = untested_kernel().unwrap().what;
        assert!(warning.contains("untested on Linux 2.6"), "{warning}");

        assert_converged(&net.engine().round().await);
    });
}
