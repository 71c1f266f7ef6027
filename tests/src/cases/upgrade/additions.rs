//! What a cluster runs in addition to the [workload](super::workload): standalone containers, local
//! networks, users, network policy and IPv6. The last release's `meshctl` creates them, except for
//! the containers, which `docker` asks of that release's daemon.
//!
//! Each closed path leads to a server that an open path reaches too, so a server that is gone does
//! not pass for a closed path.

use std::{
    fs,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, bail, ensure};
use mesh_lab::topology::CLIENT6;
use serde_json::Value;

use super::{
    cli::Cli,
    connections::are_open,
    daemons::WORKER,
    snapshot::{Fields, Snapshot},
    users::Users,
    workload::{PAGE, SITE},
};
use crate::{
    cases::restart::netns,
    cluster::{Cluster, SOON, eventually, field},
    dialer::Dialer,
    released::Release,
};

/// The published port of the service `vault`. Its rules admit the lab's client only over IPv6.
const VAULT_PORT: u16 = 8082;
/// The ports of the container `site`: on all addresses of the worker, and on 127.0.0.1 alone.
const SITE_PORT: u16 = 8090;
const LOOPBACK_PORT: u16 = 8091;

const CONTAINERS: &str = "site peer outsider parked";
const USER_FIELDS: &Fields = &[("/mesh/users", &["/CreatedAt", "/Name", "/Spec", "/Certificates"])];
/// The fields of a container that an upgrade must not change. They show a restart too.
const CONTAINER_FIELDS: &[&str] = &[
    "/Config",
    "/HostConfig",
    "/Mounts",
    "/NetworkSettings",
    "/RestartCount",
    "/State/Pid",
    "/State/StartedAt",
    "/State/Status",
];
/// The containers and local networks, as the worker's API shows them.
const LOCAL_FIELDS: &Fields = &[
    ("/containers/site/json", CONTAINER_FIELDS),
    ("/containers/peer/json", CONTAINER_FIELDS),
    ("/containers/outsider/json", CONTAINER_FIELDS),
    ("/containers/parked/json", CONTAINER_FIELDS),
    ("/networks/front", &["/Labels", "/IPAM", "/EnableIPv6", "/Containers"]),
    ("/networks/bridge", &["/IPAM", "/Containers"]),
];

/// The containers and the service `vault` are on the worker, and the clients of `vault` on m1 and
/// m2, so that each version calls the other during an upgrade.
pub(super) struct Additions<'a> {
    c: &'a Cluster,
    old: Cli<'a>,
    users: Users<'a>,
    before: [Snapshot; 2],
    /// Paths on which a server answers with [`PAGE`].
    pub(super) open: Vec<Dialer>,
    /// Paths that a rule, a network's boundary or a port's address closes.
    pub(super) closed: Vec<Dialer>,
}

impl<'a> Additions<'a> {
    /// Creates the objects. The workload must exist.
    pub(super) fn create(c: &'a Cluster) -> Result<Self> {
        let old = Cli::released(c, Release::LAST)?;
        create_services(&old)?;
        create_containers(c, &old)?;
        let users = Users::create(c, &old)?;
        let (open, closed) = paths(c)?;
        let before = [
            Snapshot::take(c, USER_FIELDS, |_, _| true)?,
            Snapshot::take_on(c, WORKER, LOCAL_FIELDS, |_, _| true)?,
        ];
        let additions = Self { c, old, users, before, open, closed };
        additions.work().context("before the upgrade")?;
        Ok(additions)
    }

    /// Checks that the objects are unchanged, that new connections and names work, and that the
    /// users have their rights. It changes nothing.
    pub(super) fn work(&self) -> Result<()> {
        self.before.iter().try_for_each(|snapshot| snapshot.is_preserved(self.c))?;
        are_open(&self.open)?;
        eventually("the containers to resolve names", SOON, || {
            for (flag, name) in [("-4", "site"), ("-6", "site"), ("-4", "vault"), ("-6", "vault")] {
                let page = docker(self.c, &format!("exec site curl {flag} -sSm2 http://{name}/"))?;
                ensure!(page == PAGE, "{name} answers {page:?}");
            }
            Ok(())
        })?;
        self.users.have_their_rights(&self.old)
    }

    /// Checks that the upgraded cluster can change the objects. Then removes the containers, which
    /// the cleanup after a case does not do.
    pub(super) fn change_and_remove(self) -> Result<()> {
        let (c, new) = (self.c, Cli::current(self.c));
        self.users.have_their_rights(&new)?;
        self.users.one_is_removed(&new)?;

        // The stopped container has kept its files, its volume and its output.
        docker(c, "start --attach parked")?;
        let output = docker(c, "logs parked")?;
        ensure!(output.lines().eq(["1 1", "2 2"]), "parked has printed {output:?}");
        // A new container joins the old network, which the old containers still hold.
        let page = docker(c, "run --rm --network front busybox wget -qO- http://site/")?;
        ensure!(page == PAGE, "site answers a new container with {page:?}");
        c.docker(WORKER, "network rm front")?.refused(&["front"])?;

        // Without the rules, the same paths are open. So it was the rules that closed them.
        new.ok("m1", "service update --detach --label-rm mesh.allow-from vault")?;
        new.ok("m1", "service update --detach --label-rm mesh.allow-to stranger")?;
        are_open(&denied_by_rules(c)?)?;

        docker(c, &format!("rm --force {CONTAINERS}"))?;
        new.ok(WORKER, "network rm front").map(drop)
    }
}

fn docker(c: &Cluster, line: &str) -> Result<String> {
    c.docker(WORKER, line)?.ok()
}

/// Creates the dual-stack overlay `six` with the server `vault`. Its rules admit `friend`, but not
/// `stranger`, whose own rule allows nothing but `vault`.
fn create_services(old: &Cli<'_>) -> Result<()> {
    old.ok("m1", "network create --driver overlay --attachable --ipv6 six")?;
    let create = "service create --detach --network six";
    let vault = format!(
        "--name vault --constraint node.hostname=={WORKER} --publish {VAULT_PORT}:80 \
         --config source=site,target=/etc/nginx/conf.d/default.conf \
         --allow-from friend:80,container=site:80,[{CLIENT6}]:80"
    );
    old.ok("m1", &format!("{create} {vault} nginx"))?;
    let client = "--runtime process --mode global --constraint node.role==manager \
                  --constraint node.hostname!=m3";
    for name in ["friend", "stranger --allow-to vault"] {
        old.ok("m1", &format!("{create} {client} --name {name} -- sleep infinity"))?;
    }
    Ok(())
}

/// Creates the dual-stack local network `front` with the server `site` and its client `peer`.
/// `site` is on the overlay too. `outsider` is on another local network, and `parked` has ended.
fn create_containers(c: &Cluster, old: &Cli<'_>) -> Result<()> {
    old.ok(WORKER, "network create --driver bridge --ipv6 --label tier=front front")?;
    let config = c.lab.places().state.join("site.conf");
    fs::write(&config, SITE).with_context(|| format!("write {}", config.display()))?;
    let site = format!(
        "--name site --network front --restart unless-stopped -p {SITE_PORT}:80 \
         -p 127.0.0.1:{LOOPBACK_PORT}:80 -v {}:/etc/nginx/conf.d/default.conf:ro",
        config.display()
    );
    docker(c, &format!("run --detach {site} nginx"))?;
    docker(c, "network connect six site")?;
    docker(c, "run --detach --name peer --network front busybox sleep 1d")?;
    docker(c, "run --detach --name outsider busybox sleep 1d")?;
    // Each start prints how many starts its own files and its volume have seen.
    let count = "echo >> /starts; echo >> /data/starts; \
                 echo $(busybox wc -l < /starts) $(busybox wc -l < /data/starts)";
    let parked = ["run", "--name", "parked", "-v", "parked:/data", "busybox", "sh", "-c", count];
    c.client("docker", WORKER, &parked)?.ok().map(drop)
}

/// Lists the open paths and the closed ones.
fn paths(c: &Cluster) -> Result<(Vec<Dialer>, Vec<Dialer>)> {
    let worker = c.lab.node(WORKER)?;
    let [v4, v6] = both_families(c.lab.addresses(&worker))?;
    let local_site = site_addresses(c, "front")?;
    let mut open = vec![
        Dialer::outside(c, v6, VAULT_PORT),
        Dialer::outside(c, v4, SITE_PORT),
        Dialer::outside(c, v6, SITE_PORT),
        Dialer::on(c, WORKER, Ipv4Addr::LOCALHOST, LOOPBACK_PORT),
    ];
    open.extend(to_the_overlays_servers(c, "friend")?);
    open.extend(http(&container_netns(c, "site")?, vault_addresses(c)?));
    open.extend(http(&container_netns(c, "peer")?, local_site));
    let mut closed = denied_by_rules(c)?;
    closed.extend([v4, v6].map(|address| Dialer::outside(c, address, LOOPBACK_PORT)));
    closed.extend(http(&container_netns(c, "outsider")?, local_site));
    Ok((open, closed))
}

fn denied_by_rules(c: &Cluster) -> Result<Vec<Dialer>> {
    let mut paths = to_the_overlays_servers(c, "stranger")?;
    for node in ["m1", WORKER] {
        paths.push(Dialer::outside(c, c.lab.node(node)?.address, VAULT_PORT));
    }
    Ok(paths)
}

/// The paths from both tasks of `service` to `vault` and `site`, in both families.
fn to_the_overlays_servers(c: &Cluster, service: &str) -> Result<Vec<Dialer>> {
    let servers = [vault_addresses(c)?, site_addresses(c, "six")?];
    let mut paths = Vec::new();
    for task in c.wait_running(service, 2)? {
        let from = netns(c, &task)?;
        paths.extend(servers.iter().flat_map(|addresses| http(&from, *addresses)));
    }
    Ok(paths)
}

fn http(from: &Path, addresses: [IpAddr; 2]) -> [Dialer; 2] {
    addresses.map(|address| Dialer { from: from.to_owned(), to: SocketAddr::new(address, 80) })
}

fn both_families(addresses: Vec<IpAddr>) -> Result<[IpAddr; 2]> {
    match addresses[..] {
        [v4 @ IpAddr::V4(_), v6 @ IpAddr::V6(_)] => Ok([v4, v6]),
        _ => bail!("{addresses:?} is not one address of each family"),
    }
}

fn vault_addresses(c: &Cluster) -> Result<[IpAddr; 2]> {
    both_families(c.vips("vault", "six")?)
}

fn site_addresses(c: &Cluster, network: &str) -> Result<[IpAddr; 2]> {
    let endpoint = &inspect(c, "site")?["NetworkSettings"]["Networks"][network];
    let address = |name| field(endpoint, name)?.parse().with_context(|| format!("{endpoint}"));
    Ok([address("IPAddress")?, address("GlobalIPv6Address")?])
}

fn container_netns(c: &Cluster, name: &str) -> Result<PathBuf> {
    Ok(format!("/proc/{}/ns/net", inspect(c, name)?["State"]["Pid"]).into())
}

fn inspect(c: &Cluster, container: &str) -> Result<Value> {
    c.lab.call(WORKER, "GET", &format!("/containers/{container}/json"), None)
}
