//! Tests that an upgrade from 0.3 opens no new way to old containers and labels.

use std::fs;

use anyhow::{Result, ensure};
use mesh_lab::registry;

use super::{cli::Cli, daemons};
use crate::{
    cases::containers::push,
    cluster::{Cluster, SOON, eventually},
    released::Release,
};

const LABELS: [(&str, &str); 3] =
    [("mesh.routes", "192.168.50.0/24"), ("mesh.dns-name", "www"), ("mesh.address", "192.0.2.100")];

pub(super) fn old_containers_and_labels_stay_closed(c: &Cluster) -> Result<()> {
    let (old, node) = (Cli::released(c, Release::V0_3)?, c.lab.member("m1")?);
    daemons::start_alone(c, Release::V0_3)?;
    // The lab has started this build before the release, which made the installation a new one.
    fs::remove_file(c.lab.places().state_dir("m1").join("installed-since-0.4"))?;
    registry::start(&c.lab)?;
    push(c, "busybox")?;
    let labels: String = LABELS.map(|(key, value)| format!(" --label {key}={value}")).concat();
    old.ok("m1", "network create --driver overlay app")?;
    old.ok(
        "m1",
        &format!("service create -d --name vpn --network app -p 81:81 {labels} busybox sleep 1d"),
    )?;
    let docker = |line: &str| c.docker("m1", line)?.ok();
    let serve = |name: &str, port: u16| {
        let options = format!("--name {name} --network own --cap-add NET_ADMIN -p {port}:80");
        docker(&format!("run -d {options} --stop-signal KILL busybox busybox httpd -f -h /etc"))
    };
    docker("network create --subnet 172.29.0.0/24 own")?;
    serve("old", 8080)?;
    daemons::upgrade(c, "m1", Release::V0_3)?;
    daemons::wait_own_level(c)?;

    docker("restart old")?;
    serve("new", 8081)?;
    docker("exec old ip address add 172.29.0.77/24 dev eth0")?;
    docker("exec new ip address add 172.29.0.78/24 dev eth0")?;
    let ping = |to| docker(&format!("run --rm --network own busybox ping -c 1 -W 1 {to}"));
    eventually("the new container's address", SOON, || ping("172.29.0.78"))?;
    ensure!(ping("172.29.0.77").is_err(), "the old container has lost its source guard");
    let fetch =
        |at: String| c.on("client", &["curl", "-sSm1", &format!("http://{at}/hosts")])?.ok();
    for port in [8080, 8081] {
        eventually("an answer on IPv4", SOON, || fetch(format!("{}:{port}", node.address)))?;
        ensure!(fetch(format!("[{}]:{port}", node.address6)).is_err(), "{port} answers on IPv6");
    }

    let removed: String = LABELS.map(|(key, _)| format!(" --label-rm {key}")).concat();
    for lines in ["scale -d vpn=2".to_owned(), format!("update -d {removed} vpn\nrollback -d vpn")]
    {
        for line in lines.lines() {
            c.meshctl("m1", &format!("service {line}"))?.ok()?;
        }
        let status = c.meshctl("m1", "status")?.stdout;
        for (key, _) in LABELS {
            ensure!(status.contains(&format!("{key} is ignored")), "{key} is in effect:\n{status}");
        }
    }
    Ok(())
}
