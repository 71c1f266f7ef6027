//! A deployer takes nothing from another team, also later or after the deployer is gone.

use std::fs;

use anyhow::{Context as _, Result, ensure};

use super::user::User;
use crate::{
    cases::{containers::push, group},
    cluster::{Cluster, SOON, WHOAMI, eventually},
};

group!("neighbours": a_waiting_task_takes_no_host_port, aliases_mislead_no_other_stack,
    a_link_leads_out_of_no_granted_directory, a_removed_task_is_named_while_it_stops,
    a_rule_blocks_no_other_release, a_confinement_binds_running_services);

const CREATE: &str = "service create --detach --constraint node.hostname==w1 --restart-delay 1s";
const IN_SHOP: &str = "--label com.docker.stack.namespace=shop";
const IDLE: &str = "--stop-signal SIGKILL busybox sleep 1d";

fn deployer<'a>(c: &'a Cluster, flags: &str) -> Result<User<'a>> {
    push(c, "busybox")?;
    User::create(c, "dora", &format!("--role deployer --stack shop {flags}"))
}

fn shows(c: &Cluster, line: &str, words: &str) -> Result<()> {
    eventually(&format!("`{line}` to show {words:?}"), SOON, || {
        let result = c.meshctl("m1", line)?;
        ensure!(result.stdout.contains(words), "{result:?}");
        Ok(())
    })
}

fn a_waiting_task_takes_no_host_port(c: &Cluster) -> Result<()> {
    let (user, port) = (deployer(c, "")?, "--publish mode=host,published=443,target=443");
    let listen = "--stop-signal SIGKILL busybox busybox httpd -f -p 443";
    c.docker("m1", &format!("{CREATE} --name proxy {port} {listen}"))?.ok()?;
    let first = c.wait_running("proxy", 1)?.pop().context("no task")?;
    user.docker(&format!("{CREATE} --name shop_web {IN_SHOP} {port} {listen}"))?.ok()?;
    shows(c, "service ps --no-trunc shop_web", "host-mode port already in use")?;
    c.docker("w1", &format!("kill proxy.1.{}", first.id))?.ok()?;
    eventually("the proxy's next task", SOON, || {
        ensure!(c.running("proxy")?.iter().any(|task| task.id != first.id), "it does not run");
        Ok(())
    })?;
    ensure!(c.running("shop_web")?.is_empty(), "the deployer's task has the port");
    Ok(())
}

fn aliases_mislead_no_other_stack(c: &Cluster) -> Result<()> {
    let user = deployer(c, "")?;
    user.docker(&format!("network create --driver overlay {IN_SHOP} shop_net"))?.ok()?;
    c.network("back")?;
    let aliases = "--network name=shop_net,alias=www.example.test,alias=blog_db";
    user.docker(&format!("{CREATE} --name shop_web {IN_SHOP} {aliases} {IDLE}"))?.ok()?;
    c.docker("m1", &format!("{CREATE} --name blog_db --network back {IDLE}"))?.ok()?;
    let both = "--network shop_net --network back";
    c.meshctl("m1", &format!("{CREATE} --name proxy {both} {IDLE}"))?.ok()?;
    for service in ["shop_web", "blog_db", "proxy"] {
        c.wait_running(service, 1)?;
    }
    let vip = |service, network| c.vips(service, network).map(|all| all[0].to_string());
    let (shop, blog) = (vip("shop_web", "shop_net")?, vip("blog_db", "back")?);
    let look_up = |service, name| format!("task exec {service}.1 nslookup -type=a {name}");
    shows(c, &look_up("shop_web", "www.example.test"), &shop)?;
    shows(c, &look_up("proxy", "blog_db"), &blog)?;
    let outside = look_up("proxy", "www.example.test");
    let answer = c.meshctl("m1", &outside)?;
    ensure!(!answer.stdout.contains(&shop), "{answer:?}");
    c.meshctl("m1", "user update --allow-add name=www.example.test dora")?.ok()?;
    shows(c, &outside, &shop)
}

fn a_link_leads_out_of_no_granted_directory(c: &Cluster) -> Result<()> {
    let dir = c.lab.places().state.join("granted");
    let _ = fs::remove_dir_all(&dir);
    fs::create_dir_all(dir.join("release"))?;
    let dir = dir.display();
    let user = deployer(c, &format!("--allow bind={dir} --allow bind-ro={dir}/conf"))?;
    let writable = format!("--mount type=bind,src={dir},dst=/shop");
    user.docker(&format!("{CREATE} --name shop_web {IN_SHOP} {writable} {IDLE}"))?.ok()?;
    c.wait_running("shop_web", 1)?;
    let link = |to: &str| {
        user.meshctl(&format!("task exec shop_web.1 busybox ln -sfn {to} /shop/conf"))?.ok()
    };
    link("/etc")?;
    let conf = format!("--mount type=bind,src={dir}/conf,dst=/conf,readonly");
    user.docker(&format!("{CREATE} --name shop_reader {IN_SHOP} {conf} {IDLE}"))?.ok()?;
    shows(c, "service ps --no-trunc shop_reader", "leads out of")?;
    link(&format!("{dir}/release"))?;
    c.wait_running("shop_reader", 1).map(drop)
}

/// As the first process of its container, `sleep` ignores SIGTERM.
fn a_removed_task_is_named_while_it_stops(c: &Cluster) -> Result<()> {
    let user = deployer(c, "")?;
    let slow = "--stop-grace-period 87600h busybox sleep 1d";
    user.docker(&format!("{CREATE} --name shop_web {IN_SHOP} {slow}"))?.ok()?;
    let name =
        format!("shop_web.1.{}", c.wait_running("shop_web", 1)?.pop().context("no task")?.id);
    user.docker("service rm shop_web")?.ok()?;
    let checked = shows(c, "status", &name).and_then(|()| {
        eventually("the node to shorten the stop", SOON, || {
            let timeout =
                c.docker("w1", &format!("inspect -f {{{{.Config.StopTimeout}}}} {name}"))?;
            ensure!(timeout.stdout.trim() == "590", "{timeout:?}");
            Ok(())
        })
    });
    c.docker("w1", &format!("kill {name}"))?.ok()?;
    checked?;

    eventually("the advised kill to end the warning", SOON, || {
        let status = c.meshctl("m1", "status")?.ok()?;
        ensure!(!status.contains(&name), "{status}");
        Ok(())
    })
}

fn a_rule_blocks_no_other_release(c: &Cluster) -> Result<()> {
    let (shop, blog) = (deployer(c, "")?, User::create(c, "ed", "--role deployer --stack blog")?);
    let rule = "--label mesh.allow-from=label=com.docker.stack.image";
    shop.docker(&format!("{CREATE} --name shop_db {IN_SHOP} {rule} --replicas 0 {IDLE}"))?.ok()?;
    let labels = "--label com.docker.stack.namespace=blog --label com.docker.stack.image=busybox";
    blog.docker(&format!("{CREATE} --name blog_web {labels} --replicas 0 {IDLE}"))?.ok()?;
    blog.docker("service update -d --label-add com.docker.stack.image=next blog_web")?
        .ok()
        .map(drop)
}

fn a_confinement_binds_running_services(c: &Cluster) -> Result<()> {
    let user = deployer(c, "--allow network=shared")?;
    c.network("shared")?;
    c.service("--name db --network shared", WHOAMI)?;
    let web = format!("--name shop_web {IN_SHOP} --network shared --replicas 2 {IDLE}");
    user.docker(&format!("service create --detach --restart-delay 0s {web}"))?.ok()?;
    let reaches_db = |expected: bool| {
        eventually(&format!("a call to pass or fail: {expected}"), SOON, || {
            let call = c.meshctl("m1", "task exec shop_web.1 busybox timeout 1 wget -qO- db")?;
            let is_denied = call.status != 0 && !call.stderr.contains("rror");
            ensure!(if expected { call.status == 0 } else { is_denied }, "{call:?}");
            Ok(())
        })
    };
    reaches_db(true)?;
    let confine = |flags: &str| c.meshctl("m1", &format!("user confine {flags} dora"))?.ok();
    confine("--constraint-add node.role==worker --limit-tasks 3 --allow-to outside:443")?;
    eventually("the tasks to leave the managers", SOON, || {
        let tasks = c.wait_running("shop_web", 2)?;
        ensure!(tasks.iter().all(|task| task.node == "w1"), "{tasks:?}");
        Ok(())
    })?;
    reaches_db(false)?;
    user.meshctl("user confine --limit-tasks 0 dora")?.refused(&["admin"])?;
    for flag in ["--replicas 4", "--label-add mesh.policy=audit", "--label-add mesh.allow-to=db"] {
        user.docker(&format!("service update -d {flag} shop_web"))?.refused(&["confinement"])?;
    }
    let own = user.meshctl("user confine")?.ok()?;
    ensure!(own.contains("3 (2 in use)") && own.contains("node.role"), "{own}");
    let why = user.meshctl("policy check shop_web db:80")?.stdout;
    ensure!(why.contains("user confine --allow-to"), "{why}");
    confine("--allow-to db:80")?;
    reaches_db(true)
}
