//! Handles the loss of an address that this node joined with.
//!
//! If the same interface gets a new address (from DHCP, say), a worker switches to it and reports
//! it to the managers. If the interface has no address, the worker waits rather than use another
//! interface: the operator may have chosen this one because it is private.
//!
//! Managers keep their advertised addresses, because all other nodes find them there. The exception
//! is the only node of a cluster. Behind NAT only the private addresses are tracked here, and a
//! manager may change those too.

use std::{
    collections::BTreeSet,
    net::IpAddr,
    sync::{Arc, Weak},
    time::Duration,
};

use anyhow::{Result, anyhow, bail};
use mesh_control::{model::Role, warnings::private_only::is_private};
use mesh_driver::timer::sleep_aligned;
use mesh_executor::persist::{may_block, stall::wait_for_writers};
use mesh_types::record::RecordSet;
use tokio::{net::TcpStream, time::timeout};

use super::member::Member;
use crate::{
    identity::Lock,
    node::{
        base::{
            persist::{self, Settings},
            unsaved::latest_records,
        },
        network::advertise::{self, is_local},
    },
    options::Options,
};

/// How long to wait for a missing address before replacing it. Its interface may still be coming
/// up.
pub(super) const GRACE_PERIOD: Duration = Duration::from_secs(6);
/// The interval between polls of the node's own addresses.
const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// How long a manager may take to answer.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// IP addresses, each with the name of its interface.
type LinkAddresses = BTreeSet<(String, IpAddr)>;

/// Returns this machine's addresses, or none if they cannot be listed.
fn local_addresses() -> LinkAddresses {
    advertise::host_addresses().unwrap_or_default()
}

fn link_of(own: &LinkAddresses, ip: IpAddr) -> Option<&String> {
    own.iter().find(|(_, address)| *address == ip).map(|(link, _)| link)
}

/// Records in `settings.links` which interface has each of the node's addresses. A lost address can
/// then be replaced by another on the same interface.
pub(super) fn with_links(settings: Settings) -> Settings {
    on_links(settings, &local_addresses())
}

fn on_links(mut settings: Settings, own: &LinkAddresses) -> Settings {
    let all = [settings.local_address(), settings.local_vtep()].into_iter().chain(settings.listen);
    let link = |ip| Some((ip, link_of(own, ip).or(settings.links.get(&ip))?.clone()));
    settings.links = all.filter_map(link).collect();
    settings
}

/// Returns the values of the daemon's `--advertise-addr` and `--data-path-addr` that differ from
/// the addresses with which the node joined. The join overruled these values, so they must not
/// serve as replacements if the node later loses an address.
pub(super) fn overruled(options: &Options, address: IpAddr, vtep: IpAddr) -> BTreeSet<IpAddr> {
    let both = [(options.advertise_addr, address), (options.data_path_addr, vtep)];
    both.into_iter()
        .filter_map(|(configured, actual)| configured.filter(|configured| *configured != actual))
        .collect()
}

/// Returns the node's advertised and data path addresses that this machine no longer has.
fn missing_addresses(settings: &Settings, own: &LinkAddresses) -> BTreeSet<IpAddr> {
    let both = [settings.local_address(), settings.local_vtep()];
    both.into_iter().filter(|ip| !ip.is_loopback() && link_of(own, *ip).is_none()).collect()
}

/// Whether this node is a manager that advertises one of the `missing` addresses. It cannot replace
/// that address, because all other nodes contact it there.
fn is_irreplaceable(role: Role, settings: &Settings, missing: &BTreeSet<IpAddr>) -> bool {
    let advertised = [settings.address.ip(), settings.vtep];
    role == Role::Manager && advertised.iter().any(|ip| missing.contains(ip))
}

/// What a node must do about its addresses before it resumes its membership.
pub(crate) enum Resume {
    /// It continues with these settings.
    With(Settings),
    /// It is the only node of its cluster, and recovers the cluster at these settings' addresses.
    Recovering(Settings),
}

/// Whether a manager may move without asking anybody, since no other node looks for it. With other
/// nodes, only the operator knows that this machine is not a copy of their manager.
fn is_alone(settings: &Settings, records: &RecordSet) -> bool {
    settings.nat.is_none() && settings.managers.len() == 1 && records.nodes.len() == 1
}

/// Returns the settings, with each address that this machine has lost replaced by one that it has
/// now. Unless the options name a new advertised address, the source address of connections to the
/// managers is used.
///
/// # Errors
/// An address is gone, and no other can replace it yet.
pub(crate) async fn current(
    options: &Options,
    role: Role,
    settings: Settings,
    waited: Duration,
) -> Result<Resume> {
    let own = local_addresses();
    let missing = missing_addresses(&settings, &own);
    let Some(first) = missing.first() else { return Ok(Resume::With(on_links(settings, &own))) };
    let must_recover = is_irreplaceable(role, &settings, &missing);
    if must_recover && !is_alone(&settings, &latest_records(options)) {
        let remedy = if settings.managers.len() > 1 {
            "If the other managers work, run `node rm --force` on one of them, then `swarm leave \
             --force` here, and join again. If they are gone for good, run `swarm init \
             --force-new-cluster`"
        } else {
            "To move the cluster to a new one, run `swarm init --force-new-cluster \
             --advertise-addr ADDRESS`, which keeps all services and nodes"
        };
        bail!(
            "no link of this machine has the address {first}. A manager keeps the address that it \
             joined with, because other nodes find it there: restore the address. {remedy}"
        );
    }
    if waited < GRACE_PERIOD {
        bail!("no link of this machine has the address {first} yet");
    }
    let from = source(&settings, &own, must_recover).await;
    let new = replace_missing(options, &settings, &own, from).ok_or_else(|| {
        let link = settings.links.get(first).map_or("its link", String::as_str);
        anyhow!(
            "no link of this machine has the address {first}, and no other on {link} can replace \
             it. To move this node to another link, set `advertise_addr` and `data_path_addr` in \
             its configuration"
        )
    })?;
    tracing::warn!(
        address = %new.local_address(),
        "this node has lost the address that it joined with, {first}: continuing with a new address"
    );
    Ok(if must_recover { Resume::Recovering(new) } else { Resume::With(new) })
}

/// Returns `settings` with a replacement for each address that this machine has lost. An address
/// configured in `options` is preferred. Otherwise the replacement must be on the same interface as
/// the lost address.
///
/// `from` is the source address of this node's connections to the managers. It is the only possible
/// replacement for the advertised address, unless `options` names a new one.
fn replace_missing(
    options: &Options,
    settings: &Settings,
    own: &LinkAddresses,
    from: Option<IpAddr>,
) -> Option<Settings> {
    let (old, vtep) = (settings.local_address(), settings.local_vtep());
    let if_local = |ip: IpAddr| link_of(own, ip).map(|_| ip);
    // Decides whether an address from the daemon's options may replace a lost one. It is ignored in
    // three cases:
    // - It is itself the lost address.
    // - The node joined with a different address despite that option.
    // - The node is behind NAT and the machine lacks the address, which is then the public one.
    let configured = |ip: Option<IpAddr>| {
        let ip = ip.filter(|ip| settings.nat.is_none() || if_local(*ip).is_some());
        ip.filter(|ip| {
            !settings.overruled.contains(ip) && !missing_addresses(settings, own).contains(ip)
        })
    };
    let on_same_link = |missing: IpAddr| on_same_link(settings, own, missing);
    let only_on_same_link = |missing: IpAddr| match on_same_link(missing)[..] {
        [only] => Some(only),
        _ => None,
    };
    let new = match (if_local(old), configured(options.advertise_addr)) {
        (Some(same), _) => same,
        (None, Some(configured)) => if_local(configured)?,
        (None, None) => from.filter(|from| on_same_link(old).contains(from))?,
    };
    let replacement = |ip: IpAddr| if ip == old { Some(new) } else { only_on_same_link(ip) };
    let new_vtep = match (if_local(vtep), configured(options.data_path_addr)) {
        (Some(same), _) => same,
        (None, Some(configured)) => if_local(configured)?,
        (None, None) => replacement(vtep)?,
    };
    let listen = match settings.listen {
        Some(listen) => Some(if_local(listen).or_else(|| replacement(listen))?),
        None => None,
    };
    // All tunnels of the cluster use one address family.
    let same_family = new_vtep.is_ipv4() == vtep.is_ipv4() && new.is_ipv4() == old.is_ipv4();
    let mut settings = settings.clone();
    settings.set_local(new, new_vtep);
    settings.listen = listen;
    same_family.then(|| on_links(settings, own))
}

/// Returns the address that would replace the advertised one. A node that `is_alone` has no manager
/// to connect to, and takes the only address of the same interface and family. It never moves from
/// a private address to a public one, where its ports would be exposed.
async fn source(settings: &Settings, own: &LinkAddresses, is_alone: bool) -> Option<IpAddr> {
    if !is_alone {
        return source_towards_managers(settings).await;
    }
    let old = settings.local_address();
    let new = match on_same_link(settings, own, old)[..] {
        [only] => Some(only),
        _ => advertise::default_address().ok(),
    };
    new.filter(|new| is_private(*new) || !is_private(old))
}

/// Returns the addresses of the same family on the interface that had the address `missing`.
fn on_same_link(settings: &Settings, own: &LinkAddresses, missing: IpAddr) -> Vec<IpAddr> {
    let on_link = own.iter().filter(|(link, _)| settings.links.get(&missing) == Some(link));
    on_link.map(|(_, ip)| *ip).filter(|ip| ip.is_ipv4() == missing.is_ipv4()).collect()
}

/// Returns the source address of a connection to a manager, if any manager accepts one.
async fn source_towards_managers(settings: &Settings) -> Option<IpAddr> {
    if settings.nat.is_some_and(|nat| !nat.outbound_only) {
        // Behind 1:1 NAT, do not rely on connecting to a manager: this node may be the only one.
        // Look up the route to this node's own public address instead. That route leads to the NAT
        // gateway, so its source address is the node's private address.
        return advertise::source_towards(settings.address.ip()).ok();
    }
    for manager in &settings.managers {
        let connected = timeout(CONNECT_TIMEOUT, TcpStream::connect(manager.address)).await;
        let from = connected.ok().and_then(Result::ok).and_then(|stream| stream.local_addr().ok());
        if let Some(from) = from {
            return Some(from.ip());
        }
    }
    None
}

/// Waits until the node has lost its address and a replacement is available. The daemon must then
/// restart, to listen on the new address.
///
/// Returns the reason for the restart, or `None` if the `Member` has been dropped.
pub(crate) async fn lost(member: Weak<Member>) -> Option<String> {
    let mut missing_for = Duration::ZERO;
    loop {
        sleep_aligned(POLL_INTERVAL).await;
        let member = member.upgrade()?;
        let settings = Arc::clone(&member.settings.borrow());
        // Peers send gossip to the public address that this daemon announced when it started. So
        // the daemon must restart if that address changes. An outbound-only node need not, because
        // it accepts no connections at its public address anyway.
        let (old, new) = (member.announced, settings.address.ip());
        if old != new && settings.nat.is_some_and(|nat| !nat.outbound_only) {
            return Some(format!("this node's public address changed from {old} to {new}"));
        }
        let (role, both) =
            (member.identity().role, [settings.local_address(), settings.local_vtep()]);
        if both.into_iter().all(is_local) {
            missing_for = Duration::ZERO;
            continue;
        }
        let own = local_addresses();
        let missing = missing_addresses(&settings, &own);
        let must_recover = is_irreplaceable(role, &settings, &missing);
        // With autolock, a restart would lock the node before it could recover.
        let can_recover =
            || is_alone(&settings, &member.records()) && member.identity().lock == Lock::Off;
        if missing.is_empty() || must_recover && !can_recover() {
            missing_for = Duration::ZERO;
            continue;
        }
        missing_for += POLL_INTERVAL;
        if missing_for < GRACE_PERIOD {
            continue;
        }
        let from = source(&settings, &own, must_recover).await;
        if let Some(new) = replace_missing(&member.options, &settings, &own, from) {
            // A late write of the settings would bring the old address back.
            may_block(wait_for_writers);

            // Persist the new address before the restart, or the next start would wait for the old
            // address to return. A recovery must change the store too, and happens at that start.
            if !must_recover
                && let Err(error) = persist::save_settings(&member.options.state_dir, &new)
            {
                let error = mesh_types::error_chain(&error);
                tracing::warn!(error, "cannot persist this node's new address");
            }
            let (old, new) = (settings.local_address(), new.local_address());
            return Some(format!("this node's address changed from {old} to {new}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;
    use mesh_types::nat::Nat;
    use serde_json::json;

    use super::*;

    #[derive(clap::Parser)]
    struct Cli {
        #[command(flatten)]
        options: Options,
    }

    fn options(args: &[&str]) -> Options {
        Cli::parse_from([&["meshd"][..], args].concat()).options
    }

    fn settings(address: &str, vtep: &str) -> Settings {
        let settings = json!({
            "address": format!("{address}:2377"), "vtep": vtep, "data_path_port": 4789,
            "gossip_key": vec![0; 32], "managers": [],
        });
        let before = [
            ("eth0", "192.0.2.21"),
            ("eth0", "192.0.2.99"),
            ("eth1", "203.0.113.5"),
            ("eth1", "203.0.113.6"),
            ("vpn", "10.8.0.2"),
        ];
        on_links(serde_json::from_value(settings).unwrap(), &machine(&before))
    }

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn machine(addresses: &[(&str, &str)]) -> LinkAddresses {
        addresses.iter().map(|(link, address)| ((*link).to_owned(), ip(address))).collect()
    }

    /// A test case: the daemon's flags, the old addresses, the source address towards the managers,
    /// and the expected new addresses. Each address pair is `[advertised, data path]`.
    type Case =
        (&'static [&'static str], [&'static str; 2], &'static str, Option<[&'static str; 2]>);

    #[test]
    fn a_missing_address_is_replaced() {
        let all = [("eth0", "192.0.2.99"), ("eth1", "203.0.113.5"), ("eth0", "2001:db8::9")];
        let cases: &[Case] = &[
            (&[], ["192.0.2.21", "192.0.2.21"], "192.0.2.99", Some(["192.0.2.99", "192.0.2.99"])),
            (&[], ["192.0.2.21", "203.0.113.5"], "192.0.2.99", Some(["192.0.2.99", "203.0.113.5"])),
            (&[], ["192.0.2.99", "203.0.113.6"], "192.0.2.99", Some(["192.0.2.99", "203.0.113.5"])),
            // The address was on an interface that is not up yet, here a VPN's. The node must wait
            // for it, even though it reaches the managers through another interface.
            (&[], ["10.8.0.2", "10.8.0.2"], "192.0.2.99", None),
            (&[], ["192.0.2.99", "10.8.0.2"], "192.0.2.99", None),
            (&[], ["192.0.2.21", "192.0.2.21"], "203.0.113.5", None),
            // The settings do not record which interface had the missing address, so nothing may
            // replace it.
            (&[], ["192.0.2.22", "192.0.2.22"], "192.0.2.99", None),
            (
                &["--data-path-addr", "203.0.113.5"],
                ["192.0.2.99", "10.8.0.2"],
                "192.0.2.99",
                Some(["192.0.2.99", "203.0.113.5"]),
            ),
            // The node has lost its address, and `--advertise-addr` names a different one that the
            // machine lacks too. The node must wait for that configured address, rather than pick a
            // replacement itself.
            (&["--advertise-addr", "192.0.2.30"], ["192.0.2.21", "192.0.2.21"], "192.0.2.99", None),
            (&["--advertise-addr", "10.8.0.2"], ["10.8.0.2", "10.8.0.2"], "192.0.2.99", None),
            (
                &["--advertise-addr", "192.0.2.21"],
                ["192.0.2.21", "192.0.2.21"],
                "192.0.2.99",
                Some(["192.0.2.99", "192.0.2.99"]),
            ),
            (&[], ["192.0.2.21", "192.0.2.21"], "2001:db8::9", None),
        ];
        for (args, [address, vtep], from, expected) in cases {
            let old = settings(address, vtep);
            let new = replace_missing(&options(args), &old, &machine(&all), Some(ip(from)));
            let new = new.map(|new| [new.address.ip(), new.vtep]);
            assert_eq!(new, expected.map(|new| new.map(ip)), "{args:?} {address} {vtep}");
        }
    }

    #[test]
    fn behind_nat_only_the_private_address_is_replaced() {
        let (public, old, new) = (ip("198.51.100.21"), ip("192.0.2.21"), ip("192.0.2.99"));
        let nat = |address| Some(Nat { address, vtep: address, outbound_only: false });
        let joined = Settings { nat: nat(old), ..settings("198.51.100.21", "198.51.100.21") };
        let joined = on_links(joined, &machine(&[("eth0", "192.0.2.21")]));
        let own = machine(&[("eth0", "192.0.2.99")]);
        assert!(!is_irreplaceable(Role::Manager, &joined, &missing_addresses(&joined, &own)));
        let configured = ["--advertise-addr", "198.51.100.21", "--data-path-addr", "198.51.100.21"];
        for args in [&[][..], &configured] {
            let moved = replace_missing(&options(args), &joined, &own, Some(new)).unwrap();
            assert_eq!((moved.address.ip(), moved.vtep, moved.nat), (public, public, nat(new)));
        }
    }

    #[test]
    fn an_address_from_the_join_command_stays_on_its_link() {
        let (public, private) = (ip("192.0.2.99"), ip("10.8.0.2"));
        let own = machine(&[("eth0", "192.0.2.99")]);
        let configured = options(&["--advertise-addr", "192.0.2.99"]);
        let overruled = overruled(&configured, private, private);
        let joined = Settings { overruled, ..settings("10.8.0.2", "10.8.0.2") };
        let joined: Settings = serde_json::from_str(&json!(joined).to_string()).unwrap();
        assert_eq!(replace_missing(&configured, &joined, &own, Some(public)), None);
        let renewed = machine(&[("eth0", "192.0.2.99"), ("vpn", "10.8.0.3")]);
        let new = replace_missing(&configured, &joined, &renewed, Some(ip("10.8.0.3"))).unwrap();
        assert_eq!(new.links, [(ip("10.8.0.3"), "vpn".to_owned())].into());

        let listens = Settings { listen: Some(private), ..settings("192.0.2.21", "192.0.2.21") };
        assert_eq!(replace_missing(&options(&[]), &listens, &own, Some(public)), None);
    }
}
