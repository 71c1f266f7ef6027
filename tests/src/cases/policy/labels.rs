//! Invalid policy labels, and labels that deny all traffic.

use anyhow::{Result, ensure};
use mesh_lab::topology::CLIENT;

use super::steps::{become_denied, update};
use crate::{
    cases::{
        doctor::{check_rows, doctor},
        ipv6::from_task,
    },
    cluster::{Cluster, SOON, WHOAMI, eventually},
    dialer::Dialer,
};

const CREATE: &str = "service create --detach --no-resolve-image --replicas 0";

/// The stock CLI does not validate rules, so these errors and warnings come from the daemon.
pub(super) fn mistakes_are_refused_or_flagged(c: &Cluster) -> Result<()> {
    for (options, words) in [
        ("--label mesh.allow-from=api:http", ["api:http", "not a port"]),
        ("--label mesh.allow-to=", ["mesh.allow-to", "empty"]),
        ("--label mesh.allow-to=none --network host", ["mesh.allow-to", "network host"]),
    ] {
        c.docker("m1", &format!("{CREATE} {options} unused"))?.refused(&words)?;
    }
    c.meshctl("m1", "network create -d overlay --label mesh.policy=audit app")?
        .refused(&["mesh.policy", "deny"])?;

    let labels = "--label mesh.alow-from=none --container-label mesh.allow-to=none \
                  --label mesh.allow-to=nobody:80";
    let at_once = ["did you mean mesh.allow-from?", "set mesh.allow-to on the service"];
    for (program, name) in [("docker", "typo"), ("meshctl", "slip")] {
        let line = format!("{CREATE} --name {name} {labels} unused");
        let result = c.client(program, "m1", &Vec::from_iter(line.split_whitespace()))?;
        ensure!(
            result.status == 0 && at_once.iter().all(|it| result.stderr.contains(it)),
            "{result:?}"
        );
    }
    let status_warns = |expected: bool| {
        eventually("status to follow the labels", SOON, || {
            let status = c.meshctl("m1", "status")?.ok()?;
            let mut warnings = at_once.iter().chain(&["nobody, but there is no such service"]);
            ensure!(warnings.all(|words| status.contains(words) == expected), "{status}");
            Ok(())
        })
    };
    status_warns(true)?;
    c.meshctl("m1", "service rm slip")?.ok()?;
    let corrected = "--label-rm mesh.alow-from --container-label-rm mesh.allow-to --allow-to none";
    update(c, "typo", corrected)?;
    status_warns(false)
}

/// Every node has a task whose policy denies everything. Traffic between daemons must be
/// unaffected, which `doctor` tests with new connections. `doctor` must also not report the
/// service's blocked published port as a fault.
pub(super) fn rules_do_not_cut_the_cluster(c: &Cluster) -> Result<()> {
    c.network("--label mesh.policy=deny app")?;
    let options = "--mode global --network app -p 8080:80 --allow-from none --allow-to none";
    c.service(&format!("--name closed {options}"), WHOAMI)?;
    let mut dialers = Vec::new();
    for task in c.wait_running("closed", c.lab.nodes().len())? {
        dialers.push(from_task(c, &task, CLIENT.into(), 7)?);
        dialers.push(Dialer::outside(c, c.lab.node(&task.node)?.address, 8080));
    }
    become_denied(&dialers)?;
    for manager in ["m1", "m2", "m3"] {
        c.meshctl(manager, &format!("service update --detach --label-add by={manager} closed"))?
            .ok()?;
    }
    eventually("the doctor to find no fault", SOON, || {
        let (rows, status) = doctor(c, "m1", "")?;
        ensure!(status == 0, "{rows:#?}");
        check_rows(
            &rows,
            &[("manager ok m2 -> m3", ""), ("manager ok w2 -> m1", ""), ("path ok w1", "")],
        )
    })
}
