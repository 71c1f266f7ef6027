//! Where this node is reached: the addresses that it has since it joined. A worker that gets others
//! (from DHCP, say) goes on with those, as managers find it by what it says. Managers keep theirs:
//! it is how all others find them.

use std::{
    collections::BTreeSet,
    fs,
    net::{IpAddr, UdpSocket},
    sync::{Arc, Weak},
    time::Duration,
};

use anyhow::{Result, anyhow, bail};
use mesh_control::model::Role;
use tokio::{net::TcpStream, time::timeout};

use super::{
    bootstrap,
    member::Member,
    persist::{self, Settings},
};
use crate::{options::Options, rpc::messages::ManagerAddress};

/// An address that is gone for longer does not come back soon. Until then it may be that of a link
/// that is still coming up.
pub(super) const PATIENCE: Duration = Duration::from_secs(6);
/// Between looks at the node's own addresses.
const LOOK: Duration = Duration::from_secs(3);
/// How long a manager may take to answer.
const ANSWER: Duration = Duration::from_secs(2);

/// This machine's addresses; none if the kernel does not tell.
fn own() -> BTreeSet<IpAddr> {
    let all = bootstrap::host_addresses().unwrap_or_default();
    all.into_iter().map(|(_, ip)| ip).collect()
}

/// Whether an address surely is this machine's: without the list of all, which is long where many
/// tasks run.
fn is_here(ip: IpAddr) -> bool {
    let family = if ip.is_ipv4() { "ipv4" } else { "ipv6" };
    // Else the kernel lets programs bind any.
    let honest = fs::read_to_string(format!("/proc/sys/net/{family}/ip_nonlocal_bind"));
    honest.is_ok_and(|value| value.trim() == "0") && UdpSocket::bind((ip, 0)).is_ok()
}

/// Those of the node's that this machine does not have now.
fn gone(settings: &Settings, own: &BTreeSet<IpAddr>) -> BTreeSet<IpAddr> {
    [settings.address.ip(), settings.vtep].into_iter().filter(|ip| !own.contains(ip)).collect()
}

/// The settings with addresses that this machine has. Where they are not what the node joined with,
/// a manager was reached from the new one.
///
/// # Errors
/// An address is gone, and no other can take its place (yet).
pub(super) async fn current(
    options: &Options,
    role: Role,
    settings: Settings,
    waited: Duration,
) -> Result<Settings> {
    let own = own();
    let gone = gone(&settings, &own);
    let Some(missing) = gone.first() else { return Ok(settings) };
    if role == Role::Manager {
        bail!(
            "no link of this machine has the address {missing}. A manager keeps the address that it \
             joined with, for the others to find it: give it back, or `swarm leave --force`, `node \
             rm --force` it on another manager, and join again. If this is a restored copy \
             and the other managers are gone, run `swarm init --force-new-cluster`"
        );
    }
    if waited < PATIENCE {
        bail!("no link of this machine has the address {missing} yet");
    }
    let from = reached_from(&settings.managers).await;
    let new = replaced(options, &settings, &own, from).ok_or_else(|| {
        anyhow!(
            "no link of this machine has the address {missing}, and no manager is reached from \
             another one that could take its place"
        )
    })?;
    tracing::warn!(
        address = %new.address.ip(),
        "this node has another address than the one that it joined with, {missing}: it goes on with \
         this one"
    );
    Ok(new)
}

/// With other addresses in the place of those that are gone: the ones that the configuration names,
/// else the one that managers are reached `from`.
fn replaced(
    options: &Options,
    settings: &Settings,
    own: &BTreeSet<IpAddr>,
    from: Option<IpAddr>,
) -> Option<Settings> {
    let (old, vtep) = (settings.address.ip(), settings.vtep);
    let there = |ip: IpAddr| own.contains(&ip).then_some(ip);
    let new = match there(old) {
        Some(same) => same,
        None => there(options.advertise_addr.or(from)?)?,
    };
    let new_vtep = match there(vtep) {
        Some(same) => same,
        None if vtep == old && options.data_path_addr.is_none() => new,
        None => there(options.data_path_addr?)?,
    };
    // The cluster's tunnels are of one family.
    let alike = new_vtep.is_ipv4() == vtep.is_ipv4() && new.is_ipv4() == old.is_ipv4();
    let mut settings = settings.clone();
    settings.address.set_ip(new);
    settings.vtep = new_vtep;
    settings.listen = settings.listen.map(|listen| there(listen).unwrap_or(new));
    alike.then_some(settings)
}

/// The address that this machine speaks to managers from, if one answers.
async fn reached_from(managers: &[ManagerAddress]) -> Option<IpAddr> {
    for manager in managers {
        let connected = timeout(ANSWER, TcpStream::connect(manager.address)).await;
        let from = connected.ok().and_then(Result::ok).and_then(|stream| stream.local_addr().ok());
        if let Some(from) = from {
            return Some(from.ip());
        }
    }
    None
}

/// Returns once a worker's address is gone and another one could take its place, with what to say:
/// all that listens at the old one has to start anew. `None`: the member is gone.
pub(super) async fn lost(member: Weak<Member>) -> Option<String> {
    let mut since = Duration::ZERO;
    loop {
        tokio::time::sleep(LOOK).await;
        let member = member.upgrade()?;
        let settings = Arc::clone(&member.settings.borrow());
        let both = [settings.address.ip(), settings.vtep];
        if member.identity().role == Role::Manager || both.into_iter().all(is_here) {
            since = Duration::ZERO;
            continue;
        }
        let own = own();
        if gone(&settings, &own).is_empty() {
            since = Duration::ZERO;
            continue;
        }
        since += LOOK;
        if since < PATIENCE {
            continue;
        }
        let from = reached_from(&settings.managers).await;
        if let Some(new) = replaced(&member.options, &settings, &own, from) {
            // Else the next start would wait for the old one to come back.
            if let Err(error) = persist::save_settings(&member.options.state_dir, &new) {
                tracing::warn!(%error, "this node's new address is not kept");
            }
            let (old, new) = (settings.address.ip(), new.address.ip());
            return Some(format!("this node's address changed from {old} to {new}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;
    use serde_json::json;

    use super::*;

    #[derive(clap::Parser)]
    struct Given {
        #[command(flatten)]
        options: Options,
    }

    fn options(given: &[&str]) -> Options {
        Given::parse_from([&["meshd"][..], given].concat()).options
    }

    fn settings(address: &str, vtep: &str) -> Settings {
        let settings = json!({
            "address": format!("{address}:2377"), "vtep": vtep, "data_path_port": 4789,
            "gossip_key": vec![0; 32], "managers": [],
        });
        serde_json::from_value(settings).unwrap()
    }

    /// The node's addresses, what the machine has, from where managers are reached, and what comes
    /// of it.
    type Case =
        (&'static [&'static str], [&'static str; 2], &'static str, Option<[&'static str; 2]>);

    #[test]
    fn another_address_takes_the_place_of_one_that_is_gone() {
        let ip = |text: &str| -> IpAddr { text.parse().unwrap() };
        let all = ["192.0.2.99", "203.0.113.5", "2001:db8::9"];
        let cases: &[Case] = &[
            (&[], ["192.0.2.21", "192.0.2.21"], "192.0.2.99", Some(["192.0.2.99", "192.0.2.99"])),
            (&[], ["192.0.2.21", "203.0.113.5"], "192.0.2.99", Some(["192.0.2.99", "203.0.113.5"])),
            // Nobody said which other one its tunnels could end at.
            (&[], ["192.0.2.99", "203.0.113.6"], "192.0.2.99", None),
            (
                &["--data-path-addr", "203.0.113.5"],
                ["192.0.2.99", "203.0.113.6"],
                "192.0.2.99",
                Some(["192.0.2.99", "203.0.113.5"]),
            ),
            // What the operator named is waited for.
            (&["--advertise-addr", "192.0.2.21"], ["192.0.2.21", "192.0.2.21"], "192.0.2.99", None),
            (&[], ["192.0.2.21", "192.0.2.21"], "2001:db8::9", None),
        ];
        for (given, [address, vtep], from, expected) in cases {
            let old = settings(address, vtep);
            let own = all.map(ip).into();
            let new = replaced(&options(given), &old, &own, Some(ip(from)));
            let new = new.map(|new| [new.address.ip(), new.vtep]);
            assert_eq!(new, expected.map(|new| new.map(ip)), "{given:?} {address} {vtep}");
        }
    }
}
