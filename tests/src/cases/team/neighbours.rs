//! A deployer takes nothing from another team, also later or after the deployer is gone.

use std::fs;

use anyhow::{Context as _, Result, ensure};

use super::user::User;
use crate::{
    cases::{containers::push, group},
    cluster::{Cluster, SOON, eventually},
};

group!("neighbours": a_waiting_task_takes_no_host_port, aliases_mislead_no_other_stack,
    a_link_leads_out_of_no_granted_directory, a_removed_task_is_named_while_it_stops);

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
    checked
}
