//! Tests the remote API with `docker` and `meshctl`, both run on a client machine.

use std::{
    fs,
    net::TcpStream,
    process::{Child, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use nix::sys::resource::{Resource, getrlimit, setrlimit};

use super::user::{CONTEXT, User};
use crate::{
    cases::{containers::push, group},
    cluster::{Cluster, SOON, eventually, list, run},
};

group!("remote": a_deployer_works_on_its_own_stack_alone, streams_end_with_the_users_rights,
    only_a_users_certificate_opens_the_port, a_key_stays_with_its_user,
    idle_connections_lock_nobody_out, both_clients_work_through_ssh;
    long: a_certificate_expires_unless_meshctl_renews_it, a_bundle_survives_two_rotations,
    a_manager_that_is_cut_off_ends_its_sessions);

const PORT: u16 = 2376;
/// The daemon promises to close a connection within a second after its user loses access. Allow
/// another second for the client to exit on a busy machine.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
const STACK: &str = "services: {web: {image: busybox, init: true, command: sleep 1000}}";
const EVENTS: &str = "events --since 1h";

/// A streaming command, such as `events`, which runs until its API connection is closed.
struct Stream(Child);

impl Stream {
    /// Starts a command, and waits for its first output.
    fn start(user: &User<'_>, program: &str, line: &str) -> Result<Self> {
        let output = format!("{}/{program}.out", user.home);
        let mut command = user.command(program, line);
        command.stdin(Stdio::null()).stdout(fs::File::create(&output)?).stderr(Stdio::null());
        let mut open = Self(command.spawn()?);
        eventually(line, SOON, || {
            ensure!(fs::metadata(&output)?.len() > 0, "no output");
            Ok(())
        })?;
        ensure!(open.0.try_wait()?.is_none(), "`{line}` ended by itself");
        Ok(open)
    }

    fn ends_within(mut self, time: Duration) -> Result<()> {
        eventually("the stream's end", time, || {
            self.0.try_wait()?.map(drop).context("the stream is still open")
        })
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        let _ = (self.0.kill(), self.0.wait());
    }
}

fn a_deployer_works_on_its_own_stack_alone(c: &Cluster) -> Result<()> {
    push(c, "busybox")?;
    let ann = User::create(c, "ann", "--role deployer --stack bakery")?;
    let bob = User::create(c, "bob", "--role deployer --stack diary")?;
    let deploy = |user: &User<'_>, stack: &str| {
        user.run("docker", &format!("stack deploy --detach -c - {stack}"), STACK)
    };
    deploy(&ann, "bakery")?.ok()?;
    deploy(&bob, "diary")?.ok()?;
    ann.docker("service scale --detach bakery_web=2")?.ok()?;
    c.wait_running("bakery_web", 2)?;

    deploy(&ann, "diary")?.refused(&["diary"])?;
    ann.docker("service scale --detach diary_web=0")?.refused(&["diary"])?;
    ann.docker("service rm diary_web")?.refused(&["diary"])?;
    ann.meshctl("user rm bob")?.refused(&["admin"])?;
    c.wait_running("diary_web", 1)?;
    eventually("the deployer in the audit", SOON, || {
        let audit = c.meshctl("m2", "audit")?.ok()?;
        let has = |name| audit.lines().any(|line| line.contains("ann") && line.contains(name));
        ensure!(has("bakery_web") && has("diary_web"), "{audit}");
        Ok(())
    })
}

fn streams_end_with_the_users_rights(c: &Cluster) -> Result<()> {
    c.service("--name idle", "sleep infinity")?;
    c.wait_running("idle", 1)?;
    let ann = User::create(c, "ann", "--role admin")?;
    let hijacked = Stream::start(&ann, "meshctl", "task exec idle.1 -- tail -f /etc/passwd")?;
    c.meshctl("m2", "user update --role viewer ann")?.ok()?;
    hijacked.ends_within(CLOSE_TIMEOUT)?;

    let events = Stream::start(&ann, "docker", EVENTS)?;
    c.meshctl("m3", "user rm ann")?.ok()?;
    events.ends_within(CLOSE_TIMEOUT)?;
    // Creating a new user of the same name must not make the removed user's certificate valid
    // again.
    c.meshctl("m1", "user create ann --role admin --output -")?.ok()?;
    ann.docker("service ls")?.refused(&["belongs to no user"])?;
    ann.meshctl("service ls")?.refused(&["belongs to no user"])
}

fn only_a_users_certificate_opens_the_port(c: &Cluster) -> Result<()> {
    let ann = User::create(c, "ann", "--role admin")?;
    let home = &ann.home;
    ann.run("tar", &format!("-C {home} -xf {home}/bundle"), "")?.ok()?;
    let own = format!("{home}/tls/docker");
    let node = c.lab.places().state_dir("m2").join("identity").display().to_string();
    let foreign = rcgen::generate_simple_self_signed(["ann".to_owned()])?;
    fs::write(format!("{home}/cert.pem"), foreign.cert.pem())?;
    fs::write(format!("{home}/key.pem"), foreign.signing_key.serialize_pem())?;

    let cert_flags = |dir: &str| format!("--cert {dir}/cert.pem --key {dir}/key.pem");
    let answers = |flags: &str, url: &str| -> Result<bool> {
        let line = format!("-sS -m 10 --cacert {own}/ca.pem {flags} {url}/_ping");
        Ok(ann.run("curl", &line, "")?.status == 0)
    };
    let (m1, w1) = (c.lab.node("m1")?.address, c.lab.node("w1")?.address);
    let api = format!("https://{m1}:{PORT}");
    ensure!(answers(&(cert_flags(&own) + " --fail"), &api)?, "the user gets no answer");
    for (flags, url) in [
        (String::new(), &api),
        (cert_flags(&node), &api),
        (cert_flags(home), &api),
        (cert_flags(&own) + " --tls-max 1.2", &api),
        (String::new(), &format!("http://{m1}:{PORT}")),
        (cert_flags(&own), &format!("https://{w1}:{PORT}")),
        (cert_flags(&own) + " --insecure", &format!("https://{m1}:2377")),
    ] {
        ensure!(!answers(&flags, url)?, "{url} answers to `{flags}`");
    }
    let mut meshctl = ann.command("meshctl", &format!("-H tcp://{m1} user ls -q"));
    meshctl.env("DOCKER_CERT_PATH", &own);
    ensure!(run(meshctl, b"")?.ok()? == "ann");
    Ok(())
}

fn a_key_stays_with_its_user(c: &Cluster) -> Result<()> {
    let ann = User::unknown(c, "ann")?;
    let [key, other, csr, bundle] =
        ["key", "other", "csr", "bundle"].map(|name| format!("{}/{name}", ann.home));
    fs::write(&csr, ann.meshctl(&format!("user request {key}"))?.ok()?)?;
    ann.meshctl(&format!("user request {other}"))?.ok()?;
    let create = |flags: &str| {
        c.meshctl("m2", &format!("user create ann --role viewer -o {bundle} {flags}"))
    };
    create(&format!("--csr {key}"))?.refused(&["private key"])?;
    create("--csr /dev/null")?.refused(&["empty"])?;
    create(concat!("--csr ", env!("CARGO_MANIFEST_DIR"), "/Cargo.toml"))?
        .refused(&["signing request"])?;
    create("--cert-expiry 2161h")?.refused(&["90 days"])?;
    create(&format!("--csr {csr}"))?.ok()?;

    let import = |flags: &str| ann.meshctl(&format!("user import {flags} {CONTEXT} {bundle}"));
    import("")?.refused(&["--key"])?;
    import(&format!("--key {other}"))?.refused(&["does not belong"])?;
    import(&format!("--key {key}"))?.ok()?;
    let list = format!("--context {CONTEXT} node ls");
    ann.docker(&list)?.ok()?;
    ann.meshctl(&list)?.ok()?;
    c.meshctl("m1", "user issue --revoke --output - ann")?.ok()?;
    ann.meshctl(&list)?.refused(&["revoked"])
}

fn idle_connections_lock_nobody_out(c: &Cluster) -> Result<()> {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard)?;
    let ann = User::create(c, "ann", "--role viewer")?;
    let m1 = c.lab.node("m1")?.address;
    let connect = || (0..1000).map(|_| Ok(TcpStream::connect((m1, PORT))?)).collect();
    let _idle: Vec<TcpStream> = c.lab.inside("client", connect)?;
    ann.docker("node ls")?.ok()?;
    c.meshctl("m1", "node ls")?.ok().map(drop)
}

fn both_clients_work_through_ssh(c: &Cluster) -> Result<()> {
    let ann = User::unknown(c, "ann")?;
    let path = ann.path_with_ssh()?;
    let url = format!("ssh://ann@m2.invalid{}", c.lab.places().socket("m2").display());
    for program in ["docker".into(), c.lab.meshctl().to_owned()] {
        let mut command = c.host_command(program, "m1");
        command.env("PATH", &path);
        command.args(["-H", &url, "info", "--format", "{{.Name}}"]);
        let name = run(command, b"")?.ok()?;
        ensure!(name == "m2", "{name} answered");
    }
    Ok(())
}

fn a_certificate_expires_unless_meshctl_renews_it(c: &Cluster) -> Result<()> {
    c.network("app")?;
    let ann = User::create(c, "ann", "--role viewer --cert-expiry 16s")?;
    let bob = User::create(c, "bob", "--role viewer --cert-expiry 16s")?;
    let events = Stream::start(&bob, "docker", EVENTS)?;
    eventually("the expiry", 2 * SOON, || {
        ann.meshctl("version")?.ok()?;
        bob.docker("service ls")?.refused(&["expired", "user issue bob"])
    })?;
    events.ends_within(CLOSE_TIMEOUT)?;
    ann.docker("service ls")?.ok().map(drop)
}

fn a_bundle_survives_two_rotations(c: &Cluster) -> Result<()> {
    let ann = User::create(c, "ann", "--role admin")?;
    for _ in 0..2 {
        ann.meshctl("swarm ca --rotate")?.ok()?;
        ann.docker("node ls")?.ok()?;
    }
    for _ in 0..2 {
        ann.meshctl("user renew")?.ok()?;
    }
    let output = c.api("GET", "/mesh/users/ann")?;
    ensure!(list(&output["Certificates"]).len() == 2, "not one renewal: {output}");
    ann.docker("node ls")?.ok().map(drop)
}

fn a_manager_that_is_cut_off_ends_its_sessions(c: &Cluster) -> Result<()> {
    c.network("app")?;
    let m3 = c.lab.node("m3")?.address;
    let ann = User::create(c, "ann", &format!("--role viewer --addr {m3}"))?;
    let events = Stream::start(&ann, "docker", EVENTS)?;
    let nodes = c.lab.nodes().into_iter().map(|node| node.name);
    let (cut, rest): (Vec<_>, Vec<_>) = nodes.partition(|name| name == "m3");
    c.lab.partition(&[cut, rest], false)?;
    let result = events.ends_within(SOON).and_then(|()| ann.meshctl("info")?.refused(&["leader"]));
    c.lab.heal()?;
    result?;
    eventually("m3 to serve again", SOON, || ann.docker("node ls")?.ok().map(drop))
}
