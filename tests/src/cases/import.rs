//! `meshctl import swarm`, from a real Docker Swarm of two nodes with PostgreSQL.

use std::{
    collections::BTreeSet,
    fs,
    io::{BufRead as _, BufReader},
    process::Stdio,
};

use anyhow::{Context as _, Result, bail, ensure};

use super::{
    containers::{push, push_as},
    docker_coexistence::Engine,
    group, join,
};
use crate::cluster::{Cluster, CommandResult, SOON, binaries, eventually, run};

group!("import": every_row_arrives_although_each_step_is_killed);

const STACKS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/stacks");
const ADD: &str = "insert into rows select generate_series(1, 1000)";

struct Swarm<'a> {
    c: &'a Cluster,
    m1: Engine,
    w1: Engine,
}

impl<'a> Swarm<'a> {
    fn start(c: &'a Cluster) -> Result<Self> {
        let (m1, w1) = (Engine::start(c, "m1")?, Engine::start(c, "w1")?);
        push(c, "busybox")?;
        m1.load("busybox").and(w1.load("busybox")).and(w1.load("postgres"))?;
        m1.run_cli("swarm init --advertise-addr 192.0.2.11")?.ok()?;
        let token = m1.run_cli("swarm join-token -q worker")?.ok()?;
        w1.run_cli(&format!("swarm join --token {token} 192.0.2.11"))?.ok()?;
        let create = "service create -d --no-resolve-image --stop-signal KILL";
        let fill = "--mount dst=/empty --constraint node.role==manager own:1 sleep 1d";
        for line in [
            "node update --label-add disk=fast w1".to_owned(),
            "tag busybox own:1".to_owned(),
            format!("stack deploy -d --resolve-image never -c {STACKS}/ledger.yml ledger"),
            format!("{create} --name loose {fill}"),
            format!("secret create --template-driver golang form {STACKS}/password.txt"),
            format!("{create} --name odd --replicas 0 --secret form --log-driver splunk busybox"),
        ] {
            m1.run_cli(&line)?.ok()?;
        }
        Ok(Self { c, m1, w1 })
    }

    fn line(&self, flags: &str) -> String {
        format!("import swarm --from {} --from-node w1={} {flags}", self.m1.url(), self.w1.url())
    }

    fn import(&self, flags: &str) -> Result<CommandResult> {
        self.c.meshctl("m1", &self.line(flags))
    }

    /// Kills the import whenever it reports something new, and runs it again, until it ends.
    fn import_with_kills(&self, flags: &str) -> Result<()> {
        let mut seen = BTreeSet::new();
        loop {
            let mut command = self.c.host_command(binaries()?, "m1");
            command.args(self.line(flags).split_whitespace()).stdout(Stdio::null());
            let mut child = command.stderr(Stdio::piped()).spawn()?;
            let mut lines = BufReader::new(child.stderr.take().context("no pipe")?).lines();
            let is_new =
                lines.any(|it| it.is_ok_and(|it| seen.insert(it.replace(char::is_numeric, ""))));
            if is_new {
                child.kill()?;
            }
            let status = child.wait()?;
            ensure!(!seen.iter().any(|line| line.starts_with("error")), "{flags}: {seen:#?}");
            if !is_new {
                ensure!(status.success() && seen.len() > 4, "{flags}: {status} after {seen:#?}");
                return Ok(());
            }
        }
    }

    /// Runs a statement in the Swarm's database.
    fn there(&self, sql: &str) -> Result<String> {
        eventually("the Swarm's database", 2 * SOON, || {
            let container = self.w1.run_cli("ps -q --filter name=ledger_db")?.ok()?;
            let mut docker = std::process::Command::new("docker");
            docker.args(["-H", &self.w1.url(), "exec", &container]);
            docker.args(["psql", "-h", "/tmp", "-U", "postgres", "-qtAc", sql]);
            run(docker, b"")?.ok()
        })
    }

    /// Runs a statement in mesh's database, through its VIP and with the imported password.
    fn here(&self, sql: &str) -> Result<String> {
        let psql = "PGPASSWORD=$(busybox cat /run/secrets/password) psql -h db -U postgres -qtAc";
        eventually("mesh's database", SOON, || {
            self.c.in_task("ledger_db.1", &["sh", "-c", &format!("{psql} '{sql}'")])?.ok()
        })
    }

    /// Runs a verb of Docker's CLI on the Swarm's container for a slot of `parts`.
    fn on_part(&self, slot: u32, verb: &str, arguments: &str) -> Result<String> {
        eventually("the Swarm's replica", SOON, || {
            for engine in [&self.m1, &self.w1] {
                let container =
                    engine.run_cli(&format!("ps -q --filter name=parts.{slot}"))?.ok()?;
                if !container.is_empty() {
                    return engine.run_cli(&format!("{verb} {container} {arguments}"))?.ok();
                }
            }
            bail!("parts.{slot} does not run")
        })
    }

    fn start_mesh_beside(&self) -> Result<()> {
        let (c, init) = (self.c, "swarm init --advertise-addr 192.0.2.11");
        let taken =
            ["2377/tcp by dockerd", "7946/tcp by dockerd", "gossip_port", "--data-path-port"];
        c.meshctl("m1", init)?.refused(&taken)?;
        c.lab.restart_daemon_with("m1", &["--gossip-port", "7947"])?;
        c.meshctl("m1", &format!("{init} --listen-addr 0.0.0.0:2378 --data-path-port 4791"))?
            .ok()?;
        let token = c.meshctl("m1", "swarm join-token -q worker")?.ok()?;
        let join = format!("swarm join --token {token} 192.0.2.11:2378");
        c.lab.restart_daemon_with("w1", &["--gossip-port", "7948"])?;
        c.meshctl("w1", &join)?.refused(&["gossip_port = 7947"])?;
        c.lab.restart_daemon_with("w1", &["--gossip-port", "7947"])?;
        c.meshctl("w1", &join)?.ok()?;
        c.wait_node("m1", "w1", "Ready")
    }
}

fn every_row_arrives_although_each_step_is_killed(c: &Cluster) -> Result<()> {
    join::leave_all(c)?;
    ["m1", "w1"].iter().try_for_each(|node| c.lab.restart_daemon_with(node, &[]))?;
    let (swarm, count) = (Swarm::start(c)?, "select count(*) from rows");
    swarm.there(&format!("create table rows (n int); {ADD}"))?;
    swarm.start_mesh_beside()?;

    let plan = swarm.import("--dry-run")?;
    let missing = Vec::from_iter(plan.stdout.lines().filter(|row| row.starts_with("missing")));
    ensure!(
        matches!(missing[..], [a, b] if a.contains("template") && b.contains("splunk")),
        "{plan:?}"
    );
    ensure!(plan.stdout.contains("--leave-anonymous-volumes"), "{plan:?}");
    swarm.m1.run_cli("service rm odd")?.ok()?;
    swarm.m1.run_cli("secret rm form")?.ok()?;
    swarm.import("")?.refused(&["--yes"])?;
    swarm.import_with_kills("--yes")?;
    let names = swarm.m1.run_cli("service ls --format {{.Name}}")?.ok()?;
    ensure!(names == "ledger_db\nledger_web\nloose", "the Swarm has {names}");
    ensure!(c.tasks("ledger_db")?.is_empty() && c.running("ledger_web")?.is_empty());

    swarm.import_with_kills("--cut-over ledger")?;
    ensure!(swarm.here(&format!("{ADD}; {count}"))? == "2000");
    let page = fs::read_to_string(format!("{STACKS}/shop.conf"))?;
    for url in ["http://192.0.2.11:8180/", "http://192.0.2.21:8180/"] {
        let served =
            eventually("the port", SOON, || c.on("client", &["curl", "-sSm1", url])?.ok())?;
        ensure!(served == page.trim(), "{url} serves {served}");
    }
    let dropped = c.counter("w1", "node_port")?;
    c.in_task("ledger_db.1", &["busybox", "nc", "-w1", "192.0.2.11", "7947"])?;
    ensure!(c.counter("w1", "node_port")? > dropped, "a task reaches the gossip port");

    swarm.import("--undo ledger")?.refused(&["ledger_rows", "--copy-back", "stopped nothing"])?;
    swarm.import_with_kills("--undo ledger --copy-back")?;
    ensure!(swarm.there(&format!("{ADD}; {count}"))? == "3000");
    let again = swarm.import("--cut-over ledger")?;
    ensure!(again.stderr.contains("It was down for") && swarm.here(count)? == "3000", "{again:?}");

    let deployed = c.docker("m1", &format!("stack deploy -d -c {STACKS}/ledger.yml ledger"))?;
    let shown = c.meshctl("m1", "service inspect --pretty ledger_db")?.ok()?;
    ensure!(deployed.status == 0 && shown.contains("node.hostname==w1"), "{deployed:?}: {shown}");

    swarm.here(ADD)?;
    swarm.import("--undo ledger --discard")?.ok()?;
    ensure!(swarm.there(count)? == "3000");

    swarm.import("--cut-over loose")?.refused(&["/empty", "--leave-anonymous-volumes"])?;
    let volumes = swarm.m1.run_cli("volume ls -q")?.ok()?;
    swarm.import("--cut-over loose --leave-anonymous-volumes")?.ok()?;
    c.wait_running("loose", 1)?;
    an_undo_checks_before_it_stops(&swarm)?;
    ensure!(swarm.m1.run_cli("volume ls -q")?.ok()?.contains(&volumes), "a volume was deleted");

    an_imported_image_serves_until_its_tag_is_released(c)?;

    start_parts(&swarm)?;
    the_plan_names_what_stays_behind(&swarm)?;
    a_failed_copy_is_not_taken_for_a_move(&swarm)?;
    each_slot_keeps_its_data(&swarm)?;
    join::leave_all(c)
}

fn an_undo_checks_before_it_stops(swarm: &Swarm<'_>) -> Result<()> {
    let c = swarm.c;
    c.in_task("loose.1", &["sh", "-c", "echo new >/empty/word"])?.ok()?;

    swarm.m1.run_cli("rmi -f own:1")?.ok()?;
    swarm.import("--undo loose")?.refused(&["own:1", "stopped nothing"])?;
    swarm.m1.run_cli("tag busybox own:1")?.ok()?;
    swarm.import("--undo loose")?.refused(&["/empty", "stopped nothing"])?;
    swarm.import("--undo loose --leave-anonymous-volumes")?.ok()?;

    c.meshctl("m1", "service rm loose")?.ok()?;
    let keeper = c.docker("m1", "ps -aq --filter name=mesh-import-keeps")?.ok()?;
    let read =
        format!("run --rm --net none --volumes-from {keeper} busybox busybox cat /empty/word");
    ensure!(c.docker("m1", &read)?.ok()? == "new");
    c.docker("m1", &format!("rm {keeper}"))?.ok()?;
    Ok(())
}

/// No registry had `own:1` at the cut-over, and only m1 has the copy.
fn an_imported_image_serves_until_its_tag_is_released(c: &Cluster) -> Result<()> {
    let create = "service create -d --name later --stop-signal KILL \
                  --constraint node.hostname==w1 own:1 sleep 1d";
    c.meshctl("m1", create)?.ok()?;
    c.wait_running("later", 1)?;

    let inspect = "service inspect -f {{.Spec.TaskTemplate.ContainerSpec.Image}} later";
    let copy = c.docker("m1", inspect)?.ok()?;
    let update = || -> Result<String> {
        c.docker("m1", "service update -d --image own:1 later")?.ok()?;
        c.docker("m1", inspect)?.ok()
    };
    ensure!(update()? == copy, "the service has lost its only image");

    push_as(c, "busybox", "own:1")?;
    let release = update()?;
    ensure!(release != copy && release.contains('@'), "the service runs {release}");
    c.meshctl("m1", "service rm later")?.ok().map(drop)
}

/// Starts a replica on each node, with a file named after its slot. The second one then crashes,
/// and stays in its restart delay.
fn start_parts(swarm: &Swarm<'_>) -> Result<()> {
    let create = "service create -d --no-resolve-image --stop-signal KILL --name parts \
                  --replicas 2 --restart-delay 1h --mount src=part-{{.Task.Slot}},dst=/part \
                  busybox sleep 1d";
    swarm.m1.run_cli(create)?.ok()?;
    for slot in 1..=2 {
        swarm.on_part(slot, "exec", &format!("busybox touch /part/{slot}"))?;
    }
    swarm.on_part(2, "kill", "")?;
    Ok(())
}

fn the_plan_names_what_stays_behind(swarm: &Swarm<'_>) -> Result<()> {
    let root = swarm.m1.run_cli("info --format {{.DockerRootDir}}")?.ok()?;
    let create = "service create -d --no-resolve-image --replicas 0";
    for line in [
        format!("{create} --name backup --mount type=bind,src={root}/volumes,dst=/v,ro busybox"),
        format!("{create} --name dump --mode replicated-job --mount src=dumps,dst=/v busybox true"),
        "volume create dumps".to_owned(),
        "volume create forgotten".to_owned(),
    ] {
        swarm.m1.run_cli(&line)?.ok()?;
    }
    swarm.w1.run_cli("create --name reader -v ledger_rows:/v:ro busybox true")?.ok()?;

    let plan = swarm.import("--dry-run")?.ok()?;
    for words in [
        ["backup", "stale"],
        ["reader", "ledger_rows"],
        ["dumps", "job dump"],
        ["forgotten", "stays behind on m1"],
        ["parts", "service logs"],
    ] {
        let has_row = plan.lines().any(|row| words.iter().all(|word| row.contains(word)));
        ensure!(has_row, "no row has {words:?}: {plan}");
    }
    Ok(())
}

fn a_failed_copy_is_not_taken_for_a_move(swarm: &Swarm<'_>) -> Result<()> {
    let c = swarm.c;
    let holder = "run -d --name holder --net none -v part-1:/1 -v part-2:/2 busybox sleep 1d";
    c.docker("m1", holder)?.ok()?;
    swarm.import("--cut-over parts")?.refused(&["holder", "stopped nothing"])?;
    c.docker("m1", "rm -f holder")?.ok()?;

    // A directory in the place of a copy's record fails its last step, which no check foresees.
    let volumes = c.docker("m1", "volume inspect -f {{.Mountpoint}} part-1 part-2")?.ok()?;
    let records = volumes.replace("/_data", "/imported.sha256");
    records.lines().try_for_each(fs::create_dir)?;
    swarm.import("--cut-over parts")?.refused(&["volume part-", "may be down"])?;
    records.lines().try_for_each(fs::remove_dir)?;

    c.docker("m1", "service scale -d parts=2")?.ok()?;
    let again = swarm.import("--cut-over parts")?;
    let has_hint = again.stdout.contains("unfinished") && again.stdout.contains("service rm parts");
    ensure!(again.status == 1 && has_hint, "{again:?}");

    c.meshctl("m1", "service rm parts")?.ok()?;
    eventually("the tasks to end", SOON, || {
        ensure!(c.docker("m1", "ps -q --filter name=parts")?.ok()?.is_empty());
        Ok(())
    })
}

fn each_slot_keeps_its_data(swarm: &Swarm<'_>) -> Result<()> {
    swarm.import("--cut-over parts")?.ok()?;
    swarm.c.wait_running("parts", 2)?;
    for slot in 1..=2 {
        let files = swarm.c.in_task(&format!("parts.{slot}"), &["busybox", "ls", "/part"])?.ok()?;
        ensure!(files == format!("{slot}"), "slot {slot} has {files:?} in mesh");
    }

    swarm.import("--undo parts")?.ok()?;
    for slot in 1..=2 {
        let files = swarm.on_part(slot, "exec", "busybox ls /part")?;
        ensure!(files == format!("{slot}"), "slot {slot} has {files:?} in the Swarm");
    }
    Ok(())
}
