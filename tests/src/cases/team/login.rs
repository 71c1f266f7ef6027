//! Tests `meshctl user login` against a real OpenID Connect provider.

use std::{
    fs,
    io::{self, BufRead as _, BufReader},
    process::Stdio,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use serde_json::json;

use super::{
    provider::Provider,
    user::{CONTEXT, User},
};
use crate::{
    cases::{containers::push, group},
    cluster::{Cluster, CommandResult, SOON, eventually, list},
};

group!("login": a_person_deploys_until_removed_and_expired, only_a_valid_token_works_and_only_once,
    logins_follow_their_mapping, outages_refuse_only_new_logins, a_client_may_need_basic_auth,
    only_the_invited_reach_the_provider, the_port_has_one_route_and_a_rate_limit);

const STACK: &str = "services: {web: {image: busybox, init: true, command: sleep 1000}}";

/// A cluster whose deployer `bakers` stands for the group `/bakery`, to which ann belongs.
struct Company<'a> {
    c: &'a Cluster,
    provider: Provider<'a>,
    /// The Docker configuration in which people log in.
    laptop: User<'a>,
    invitation: String,
}

impl<'a> Company<'a> {
    fn new(c: &'a Cluster) -> Result<Self> {
        let provider = Provider::start(c, &json!({"ann": ["/bakery", "/all"], "bob": ["/all"]}))?;
        provider.configure("")?.ok()?;
        let invitation = c.meshctl("m1", "user provider inspect --format {{.Invitation}}")?.ok()?;

        let laptop = User::unknown(c, "bakers")?;
        c.meshctl("m1", "user create bakers --role deployer --group /bakery")?.ok()?;
        Ok(Self { c, provider, laptop, invitation })
    }

    fn via(&self, manager: &str) -> Result<String> {
        let address = self.c.lab.node(manager)?.address;
        let dir = &self.provider.dir;
        Ok(format!("--addr {address} --ca {dir}/cluster.pem --invitation {}", self.invitation))
    }

    /// Logs in with the device flow. A refusal is an error with the output of `meshctl`.
    fn log_in(&self, person: &str, flags: &str) -> Result<()> {
        let mut command = self.laptop.command("meshctl", &format!("user login {flags} {CONTEXT}"));
        let mut child = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
        let mut stderr = BufReader::new(child.stderr.take().context("no pipe")?);

        let mut prompt = String::new();
        stderr.read_line(&mut prompt)?;
        if let Some((_, code)) = prompt.trim().split_once("confirm the code ") {
            self.provider.confirm(person, code)?;
        }

        let rest = io::read_to_string(stderr)?;
        ensure!(child.wait()?.success(), "{prompt}{rest}");
        Ok(())
    }

    fn is_refused(&self, person: &str, flags: &str, words: &str) -> Result<()> {
        let output = self.log_in(person, flags).err().context("the login succeeded")?.to_string();
        ensure!(output.contains(words), "{output}");
        Ok(())
    }

    fn present(&self, manager: &str, token: &str) -> Result<CommandResult> {
        let line = format!("user login {} --token-file - {CONTEXT}", self.via(manager)?);
        self.laptop.run("meshctl", &line, token)
    }

    fn run(&self, program: &str, line: &str) -> Result<CommandResult> {
        self.laptop.run(program, &format!("--context {CONTEXT} {line}"), "")
    }

    fn deploy(&self) -> Result<CommandResult> {
        let line = format!("--context {CONTEXT} stack deploy --detach -c - bakery");
        self.laptop.run("docker", &line, STACK)
    }

    fn is_logged_out(&self) -> Result<()> {
        self.run("docker", "service ls")?.refused(&["log in again"])
    }
}

fn a_person_deploys_until_removed_and_expired(c: &Cluster) -> Result<()> {
    push(c, "busybox")?;
    let mut company = Company::new(c)?;
    let namesake = User::create(c, "ann", "--role admin")?;
    c.meshctl("m1", "user confine --limit-tasks 2 bakers")?.ok()?;

    company.is_refused("bob", &company.via("m2")?, "none of your groups")?;
    company.log_in("ann", &company.via("m2")?)?;
    company.deploy()?.ok()?;
    c.wait_running("bakery_web", 1)?;
    company.run("docker", "service scale --detach bakery_web=3")?.refused(&["confinement"])?;
    company
        .run("docker", "service update --detach --publish-add 2374:80 bakery_web")?
        .refused(&["port=2374"])?;
    company.run("meshctl", "user ls")?.refused(&["admin"])?;
    company.run("meshctl", "user renew")?.refused(&["never renewed"])?;

    let audit = c.meshctl("m1", "audit --user oidc:ann --format json bakery_web")?.ok()?;
    ensure!(audit.contains("service create") && audit.contains("id-ann"), "{audit}");

    c.meshctl("m1", "user logout ann")?.ok()?;
    company.is_logged_out()?;

    let withdrawn = company.provider.token(&json!({}))?;
    company.provider.restart_with_new_keys()?;
    company.present("m2", &withdrawn)?.refused(&["current keys"])?;
    company.provider.configure("--cert-expiry 12s")?.ok()?;
    company.log_in("ann", "")?;
    company.deploy()?.ok()?;

    let before = c.api("GET", "/mesh/users/bakers")?;
    company.provider.set_people(&json!({}))?;
    // Any other certificate would be renewed by these commands.
    eventually("the expiry", 2 * SOON, || {
        company.run("meshctl", "service ls")?.refused(&["log in again"])
    })?;
    company.deploy()?.refused(&["login has expired", "log in again"])?;
    company.is_refused("ann", "", "access_denied")?;

    eventually("the login to leave the store", SOON, || {
        ensure!(list(&c.api("GET", "/mesh/logins")?).is_empty());
        Ok(())
    })?;
    let after = c.api("GET", "/mesh/users/bakers")?;
    ensure!(after == before && after["OwnedStacks"] == json!(["bakery"]), "{after}");
    namesake.docker("service ps bakery_web")?.ok().map(drop)
}

fn only_a_valid_token_works_and_only_once(c: &Cluster) -> Result<()> {
    let company = Company::new(c)?;
    let invalid = [
        (json!({"iss": "https://other.invalid"}), "another issuer"),
        (json!({"aud": "other"}), "another audience"),
        (json!({"alg": "HS256"}), "shared secret"),
        (json!({"alg": "none"}), "unknown algorithm"),
        (json!({"exp": 1}), "expired"),
        (json!({"iat": 1}), "too old"),
        (json!({"nbf": u32::MAX}), "not valid yet"),
        (json!({"teams": null}), "no claim"),
    ];
    for (changes, words) in &invalid {
        company.present("m1", &company.provider.token(changes)?)?.refused(&[*words])?;
    }

    let mut token = String::new();
    for alg in ["RS256", "PS256", "ES256"] {
        token = company.provider.token(&json!({"alg": alg}))?;
        let other = company.provider.token(&json!({"alg": alg}))?;
        let (signed, _) = token.rsplit_once('.').context("no token")?;
        let (_, signature) = other.rsplit_once('.').context("no token")?;

        company.present("m2", &format!("{signed}.{signature}"))?.refused(&["not signed"])?;
        company.present("m2", &token)?.ok()?;
    }

    let named = company.provider.token(&json!({"name": "Ann Baker"}))?;
    company.present("m2", &named)?.ok()?;
    ensure!(c.meshctl("m1", "user logins")?.ok()?.contains("Ann Baker"));

    let audit = c.meshctl("m1", "audit --action login --result refused --format json")?.ok()?;
    ensure!(invalid.iter().all(|(_, words)| audit.contains(*words)), "{audit}");

    for manager in ["m1", "m2", "m3"] {
        c.lab.restart_daemon_with(manager, &[])?;
        let mut was_accepted = false;
        eventually("the refusal", 2 * SOON, || {
            let result = company.present(manager, &token)?;
            was_accepted |= result.stdout.contains(CONTEXT);
            result.refused(&["already used"])
        })?;
        ensure!(!was_accepted, "{manager} accepted a used token");
    }
    eventually("the login", SOON, || company.run("docker", "service ls")?.ok().map(drop))
}

fn logins_follow_their_mapping(c: &Cluster) -> Result<()> {
    let company = Company::new(c)?;
    let _staff = User::unknown(c, "staff")?;
    c.meshctl("m1", "user create staff --role viewer --group /all")?.ok()?;
    c.meshctl("m1", "user issue --output - staff")?.refused(&["user login"])?;
    let acting = || company.run("meshctl", "user inspect --format {{.Name}}")?.ok();

    company.is_refused("bob", &format!("{} --as bakers", company.via("m3")?), "--as: staff")?;
    company.log_in("ann", &company.via("m3")?)?;
    ensure!(acting()? == "bakers");

    c.meshctl("m1", "user update --role viewer bakers")?.ok()?;
    company.deploy()?.refused(&["deployer"])?;
    company.is_refused("ann", "", "--as: bakers, staff")?;
    c.meshctl("m1", "user rm bakers")?.ok()?;
    company.is_logged_out()?;

    // The laptop trusts only the former root, and no certificate from that root is valid.
    c.meshctl("m1", "swarm ca --rotate")?.ok()?;
    company.log_in("ann", "--as staff")?;
    ensure!(acting()? == "staff");

    c.meshctl("m1", "user provider rm")?.ok()?;
    company.is_logged_out()?;
    company.is_refused("ann", "", "no login provider")
}

fn a_client_may_need_basic_auth(c: &Cluster) -> Result<()> {
    let company = Company::new(c)?;
    fs::write(format!("{}/basic", company.provider.dir), "")?;

    company.provider.configure("")?.ok()?;
    company.log_in("ann", &company.via("m2")?)
}

fn outages_refuse_only_new_logins(c: &Cluster) -> Result<()> {
    let mut company = Company::new(c)?;
    let local = User::create(c, "carl", "--role admin")?;
    let dir = company.provider.dir.clone();

    company.provider.configure("--client-id other")?.refused(&["invalid_client"])?;
    company.provider.configure(&format!("--ca {dir}/cluster.pem"))?.refused(&["certificate"])?;
    let shown = local.meshctl("user provider inspect")?.ok()?;
    ensure!(shown.contains("teams") && !shown.contains("a secret"), "{shown}");

    fs::write(format!("{dir}/slow"), "")?;
    let started = Instant::now();
    company.log_in("ann", &company.via("m1")?)?;
    ensure!(started.elapsed() > Duration::from_secs(7), "slow_down was ignored");

    let token = company.provider.token(&json!({}))?;
    c.lab.partition(&[vec!["m3".to_owned()], vec!["m1".to_owned(), "m2".to_owned()]], false)?;
    let cut_off = company.present("m3", &token);
    c.lab.heal()?;
    cut_off?.refused(&["leader"])?;
    eventually("a quorum", 2 * SOON, || company.present("m1", &token)?.ok())?;

    fs::write(format!("{dir}/hung"), "")?;
    company.is_refused("ann", "", "no answer within")?;
    company.provider.stop();
    company.is_refused("ann", "", "cannot use the login provider")?;

    local.docker("node ls")?.ok()?;
    company.run("docker", "service ls")?.ok().map(drop)
}

fn only_the_invited_reach_the_provider(c: &Cluster) -> Result<()> {
    let company = Company::new(c)?;
    let urls = format!("https://{}:2374/mesh/login?n=[1-25]", c.lab.node("m2")?.address);

    for step in [r#"{"Step": "start"}"#, r#"{"Step": "poll", "DeviceCode": "a"}"#] {
        let curl = ["curl", "-sS", "--insecure", "--noproxy", "*", "-d", step, &urls];
        let answers = c.on("client", &curl)?.ok()?;
        ensure!(answers.matches("--invitation").count() == 25, "{answers}");
    }
    company.log_in("ann", &company.via("m2")?)?;

    let audit = c.meshctl("m2", "audit --action login --format json")?.ok()?;
    let audited = audit.lines().filter(|record| record.contains("--invitation")).count();
    ensure!((1..10).contains(&audited), "{audit}");

    company.provider.configure("--invitation short")?.refused(&["16 to 128"])?;
    company.provider.configure("--invitation another-long-invitation")?.ok()?;
    company.run("docker", "service ls")?.ok()?;
    company.is_refused("ann", "", "--invitation")?;
    company.log_in("ann", "--invitation another-long-invitation")
}

fn the_port_has_one_route_and_a_rate_limit(c: &Cluster) -> Result<()> {
    let urls = format!("https://{}:2374/services?n=[1-150]", c.lab.node("m3")?.address);
    let answers = c.on("client", &["curl", "-sS", "--insecure", "--noproxy", "*", &urls])?.ok()?;

    let limited = answers.matches("too many requests").count();
    let unknown = answers.matches("serves only").count();
    ensure!(limited > 20 && limited + unknown == 150, "{answers}");

    let audit = c.meshctl("m3", "audit --action login --format json")?.ok()?;
    ensure!((1..10).contains(&audit.matches("too many requests").count()), "{audit}");
    Ok(())
}
