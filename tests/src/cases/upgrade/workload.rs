//! The workload that a cluster runs while it is upgraded. It has one object of each kind, all
//! created by the last release's `meshctl` and CNI plugin.

use std::{
    collections::BTreeSet,
    net::{Ipv4Addr, TcpStream},
    path::Path,
};

use anyhow::{Context, Result, ensure};
use mesh_lab::{Lab, registry};
use serde_json::{Value, json};

use super::{
    cli::Cli,
    daemons::WORKER,
    ports::Port,
    snapshot::{Fields, Snapshot},
};
use crate::{
    cases::{
        cni::{Container, address, attached, check_success, plugin},
        containers::push,
    },
    cluster::{Cluster, SOON, eventually, field},
    prober::{Probe, Prober},
    released::{self, Release},
};

/// How many connections per second the load generator opens during an upgrade. The rate is low
/// because other labs run on the machine at the same time.
pub(super) const RATE: u32 = 100;

/// The published port of `shop_web`.
pub(super) const WEB_PORT: u16 = 8080;
/// The stack's two published ports, and their target port 80, which must stay closed on the nodes.
pub(super) const PORTS: &[Port] =
    &[Port::Everywhere(WEB_PORT), Port::Only(WORKER, 8081), Port::Nowhere(80)];

const STACK: &str = include_str!("stack.yml");
const PASSWORD: &str = "hunter2\n";
/// The nginx configuration of `shop_web`. It keeps connections alive for longer than a case takes.
pub(super) const SITE: &str = r#"server {
    listen 80; listen [::]:80;
    keepalive_timeout 1h; keepalive_requests 1000000; return 200 "from the config\n";
}"#;
/// What `shop_web` answers.
pub(super) const PAGE: &str = "from the config";

pub(super) const FIELDS: &Fields = &[
    ("/swarm", &["/CreatedAt", "/Spec", "/JoinTokens", "/TLSInfo", "/DefaultAddrPool"]),
    ("/nodes", &["/CreatedAt", "/Spec", "/Status/State", "/Status/Addr"]),
    ("/networks", &["/Name", "/Labels", "/IPAM", "/Options", "/Attachable", "/Containers"]),
    ("/secrets", &["/Version", "/CreatedAt", "/Spec"]),
    ("/configs", &["/Version", "/CreatedAt", "/Spec"]),
    ("/services", &["/CreatedAt", "/Spec", "/PreviousSpec", "/Endpoint"]),
    ("/tasks", &["/NodeID", "/Slot", "/Spec", "/DesiredState", "/Status", "/NetworksAttachments"]),
];

/// The objects that the earlier release created, and `guest`, a container that is attached through
/// CNI.
pub(super) struct Workload<'a> {
    c: &'a Cluster,
    /// The `meshctl` of the earlier release.
    pub(super) old: Cli<'a>,
    guest: Container<'a>,
    /// The result of the CNI `ADD` call that attached `guest`.
    attachment: Value,
}

impl<'a> Workload<'a> {
    /// Creates the stack, the jobs and the other objects, and waits until the tasks run. `active`
    /// is the number of nodes that accept tasks, each of which runs one task of `shop_web`.
    pub(super) fn create(c: &'a Cluster, active: usize) -> Result<Self> {
        let old = Cli::released(c, Release::LAST)?;
        registry::start(&c.lab)?;
        ["busybox", "nginx"].into_iter().try_for_each(|image| push(c, image))?;
        old.ok("m1", &format!("node update --label-add zone=a {WORKER}"))?;
        old.ok("m1", "network create --driver overlay --attachable --label tier=front app")?;
        old.run("m1", "secret create --label owner=shop password -", &[], PASSWORD)?.ok()?;
        old.run("m1", "config create site -", &[], SITE)?.ok()?;
        deploy(&old)?;
        let job = format!(
            "service create --detach --mode replicated-job --constraint node.hostname=={WORKER}"
        );
        old.ok("m1", &format!("{job} --name once busybox true"))?;
        old.ok("m1", &format!("{job} --name yearly --label mesh.schedule=@yearly busybox true"))?;
        let often = ["--label", "mesh.schedule=*/3 * * * * *", "busybox", "true"];
        old.run("m1", &format!("{job} --name often --secret password"), &often, "")?.ok()?;
        let mut guest = Container::new(c, WORKER, "guest")?;
        guest.plugin = released::program(Release::LAST, "mesh-cni")?;
        let attachment = guest.add(&Value::Null, &[])?;
        old.ok("m1", "wait service --timeout 60s shop_web shop_store once")?;
        c.wait_running("shop_web", active)?;
        let workload = Self { c, old, guest, attachment };
        workload.serves()?;
        Ok(workload)
    }

    /// Takes a snapshot of the API objects that `include` selects. The tasks of the job named
    /// `often` are always left out, because they keep changing.
    pub(super) fn snapshot(&self, include: impl Fn(&str, &Value) -> bool) -> Result<Snapshot> {
        let often = field(&self.c.api("GET", "/services/often")?, "ID")?;
        Snapshot::take(self.c, FIELDS, |path, it| it["ServiceID"] != *often && include(path, it))
    }

    /// Begins to query the worker's resolver.
    pub(super) fn lookups(&self) -> Result<Prober> {
        Prober::start(Path::new(&self.guest.netns()), Probe::Lookup("shop_web".into()))
    }

    /// Connects from the CNI-attached container to the VIP of `shop_web`.
    pub(super) fn connect_to_vip(&self) -> Result<TcpStream> {
        let vip: Ipv4Addr = self.guest.resolve("shop_web")?.parse().context("the VIP")?;
        let connect = || Ok(TcpStream::connect_timeout(&(vip, 80).into(), SOON)?);
        Lab::inside_netns(Path::new(&self.guest.netns()), connect)
    }

    /// Checks that the tasks have their files, and that they and the CNI-attached container reach
    /// each other by name.
    pub(super) fn serves(&self) -> Result<()> {
        eventually("the tasks and the guest to serve", SOON, || {
            let files = self.old.sh("shop_store.1", "cat /run/secrets/password /data/starts")?;
            ensure!(files == PASSWORD.repeat(2).trim(), "the secret and the volume: {files:?}");
            let vip = self.guest.resolve("shop_web")?;
            let page = self.guest.run(&format!("curl -sS --max-time 2 http://{vip}/"))?.ok()?;
            ensure!(page == PAGE, "shop_web answers {page:?}");
            for task in self.c.running("shop_web")? {
                self.old.sh(&task.id, "curl -sSf --max-time 2 http://guest/")?;
            }
            Ok(())
        })
    }

    /// Checks that the upgraded cluster can use the objects that the earlier release created. It
    /// replaces the tasks of `shop_store`.
    pub(super) fn check_usable(&mut self) -> Result<()> {
        self.serves()?;
        self.jobs_follow_their_schedules()?;
        self.a_new_task_gets_the_secret_and_the_volume()?;
        self.the_attachment_is_checked_and_renewed()
    }

    fn jobs_follow_their_schedules(&self) -> Result<()> {
        let earlier = task_ids(self.c, "often")?;
        eventually("the frequent job to run again", SOON, || {
            let tasks = self.c.tasks("often")?;
            let has_run =
                tasks.iter().any(|it| it.state == "complete" && !earlier.contains(&it.id));
            ensure!(has_run, "{tasks:?}");
            Ok(())
        })?;
        let runs = [self.c.tasks("once")?.len(), self.c.tasks("yearly")?.len()];
        ensure!(runs == [1, 0], "the jobs `once` and `yearly` have {runs:?} tasks");
        Ok(())
    }

    fn a_new_task_gets_the_secret_and_the_volume(&self) -> Result<()> {
        let logs = self.old.ok("m1", "service logs --raw shop_store")?;
        ensure!(logs == "started", "the output from before the upgrade is {logs:?}");
        self.old.run(WORKER, "volume rm shop_rows", &[], "")?.refused(&["in use"])?;
        self.old.run("m1", "secret rm password", &[], "")?.refused(&["shop_store"])?;
        let before = task_ids(self.c, "shop_store")?;
        self.old.ok("m1", "service update --detach --force shop_store")?;
        self.c.wait_replaced("shop_store", 1, &before, SOON)?;
        eventually("the new task to append its secret", SOON, || {
            let starts = self.old.sh("shop_store.1", "cat /data/starts")?;
            ensure!(starts == PASSWORD.repeat(2).trim(), "the volume has {starts:?}");
            Ok(())
        })
    }

    /// After an upgrade, container runtimes still call the old CNI plugin until `meshctl cni
    /// install` is run again. So both versions of the plugin must work.
    fn the_attachment_is_checked_and_renewed(&mut self) -> Result<()> {
        let earlier = json!({"prevResult": self.attachment});
        check_success(self.guest.call("CHECK", &earlier, &[])?)
            .context("CHECK by the old plugin")?;
        let mut late = Container::new(self.c, "m1", "late")?;
        late.plugin = std::mem::replace(&mut self.guest.plugin, plugin(self.c));
        late.add(&Value::Null, &[])?;
        late.reaches("guest", &address(&self.attachment)?)?;
        check_success(self.guest.call("CHECK", &earlier, &[])?)
            .context("CHECK by the new plugin")?;
        for container in [&self.guest, &late] {
            check_success(container.call("DEL", &Value::Null, &[])?)?;
        }
        eventually("both attachments to end", SOON, || {
            // Check only that the two CNI containers are gone. The network's list of containers
            // never becomes empty, because it includes tasks too.
            let left = attached(self.c, "app")?;
            ensure!(!left.contains(&self.guest.id) && !left.contains(&late.id), "{left:?}");
            Ok(())
        })
    }

    /// Deploys the unchanged stack file again, with the old and the new `meshctl`. No task may be
    /// replaced.
    pub(super) fn redeploying_changes_nothing(&self) -> Result<()> {
        let before = self.snapshot(|path, _| path == "/tasks")?;
        let ids = || {
            Ok::<_, anyhow::Error>([task_ids(self.c, "shop_web")?, task_ids(self.c, "shop_store")?])
        };
        let tasks = ids()?;
        for cli in [&self.old, &Cli::current(self.c)] {
            deploy(cli)?;
            cli.ok("m1", "wait service --timeout 60s shop_web shop_store")?;
        }
        ensure!(ids()? == tasks, "the stack has new tasks");
        before.is_preserved(self.c)
    }
}

fn deploy(cli: &Cli<'_>) -> Result<()> {
    cli.run("m1", "stack deploy --detach -c - shop", &[], STACK)?.ok().map(drop)
}

/// The ids of all tasks of a service, including tasks that have ended.
pub(super) fn task_ids(c: &Cluster, service: &str) -> Result<BTreeSet<String>> {
    Ok(c.tasks(service)?.into_iter().map(|task| task.id).collect())
}
