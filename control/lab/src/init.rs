//! The init process of a lab's simulated machine. It creates the machine's namespaces, sets up its
//! files and mounts, and keeps them alive. On the machine named `client`, it also runs the servers
//! that simulate the internet.

use std::{
    fs,
    io::{Write, stdout},
    path::Path,
    thread,
};

use anyhow::{Context, Result};
use mesh_types::error_chain;
use nix::{
    mount::{MsFlags, mount},
    sched::{CloneFlags, unshare},
    unistd::sethostname,
};

use crate::{
    host::{self, BPFFS, Places},
    links,
    machine::join_cgroup,
    outside::Outside,
    record::Record,
    tools,
    topology::{CLIENT, CLIENT6, LabName, Member, Role},
};

/// Runs as the init of machine `name`, and returns only with an error. Prints `ready` once the
/// namespaces are set up, or else the error in one line.
///
/// # Errors
/// When the machine cannot be set up.
pub fn run_init(lab: &LabName, name: &str) -> Result<()> {
    let outside = match set_up(lab, name) {
        Ok(outside) => outside,
        Err(e) => {
            println!("{}", error_chain(&e));
            return Err(e);
        }
    };
    println!("ready");
    stdout().flush().context("report that the machine is ready")?;
    match outside {
        Some(outside) => outside.serve(),
        None => loop {
            thread::park();
        },
    }
}

fn set_up(lab: &LabName, name: &str) -> Result<Option<Outside>> {
    let places = Places::of(lab)?;
    // Join the machine's cgroup first. `lab down` kills the processes in it, so it finds this one
    // even if `lab up` dies midway.
    join_cgroup(&places.system_cgroup(name))?;
    let record = Record::read(&places)?;
    let members = record.members();
    let machine = members.iter().find(|m| m.name == name).context("not a machine of this lab")?;
    unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWUTS)
        .context("create namespaces")?;
    sethostname(name).context("set the host name")?;
    set_sysctls(machine.role)?;
    set_files(&places, machine, &record)?;
    remount_sys()?;
    (machine.role == Role::Client).then(Outside::bind).transpose()
}

/// Sets a machine's network sysctls.
///
/// Duplicate address detection is turned off: a lab has no duplicates, and it would delay each IPv6
/// address by a second. Forwarding is enabled only on the router, whatever the host's own setting
/// is.
fn set_sysctls(role: Role) -> Result<()> {
    let mut settings = vec![
        ("ipv6/conf/all/accept_dad", "0"),
        ("ipv6/conf/default/accept_dad", "0"),
        ("ipv6/conf/default/accept_ra", "0"),
        ("ipv4/ip_forward", "0"),
    ];
    if role == Role::Router {
        settings.extend([("ipv4/ip_forward", "1"), ("ipv6/conf/all/forwarding", "1")]);
        settings.extend(links::SWITCH_SYSCTLS);
    }
    tools::sysctls(&settings)
}

/// Gives the machine its own `/etc/hostname`, `hosts` and `resolv.conf`.
fn set_files(places: &Places, machine: &Member, record: &Record) -> Result<()> {
    let none = None::<&str>;
    // With slave propagation, this machine's mounts stay invisible to the host, but the host's
    // unmounts still reach the machine. Otherwise its copy of `/run/netns` would keep other labs'
    // namespaces alive.
    mount(none, "/", none, MsFlags::MS_SLAVE | MsFlags::MS_REC, none)
        .context("isolate mounts from the host's")?;
    let servers = record.topology.families.select((CLIENT, CLIENT6)).take(1);
    let files = [
        ("/etc/hostname", format!("{}\n", machine.name)),
        ("/etc/hosts", hosts(record)),
        ("/etc/resolv.conf", servers.map(|server| format!("nameserver {server}\n")).collect()),
    ];
    for (target, text) in files {
        let base = target.trim_start_matches("/etc/");
        let source = places.machine_file(&machine.name, base);
        fs::write(&source, text).with_context(|| format!("write {}", source.display()))?;
        if !Path::new(target).exists() {
            continue;
        }
        mount(Some(&source), target, none, MsFlags::MS_BIND, none)
            .with_context(|| format!("mount {} over {target}", source.display()))?;
    }
    Ok(())
}

fn hosts(record: &Record) -> String {
    let mut hosts = "127.0.0.1 localhost\n::1 localhost ip6-localhost ip6-loopback\n".to_owned();
    for Member { name, address, address6, .. } in record.members() {
        for address in record.topology.families.select((address, address6)) {
            hosts.push_str(&format!("{address} {name}\n"));
        }
    }
    hosts
}

/// Rewrites every machine's hosts file. It writes in place, because the files are bind-mounted.
pub(crate) fn update_hosts(places: &Places, record: &Record) -> Result<()> {
    for member in record.members() {
        let path = places.machine_file(&member.name, "hosts");
        if path.exists() {
            fs::write(&path, hosts(record)).with_context(|| format!("write {}", path.display()))?;
        }
    }
    Ok(())
}

/// Mounts a fresh sysfs, so that `/sys` shows this machine's interfaces. The host's cgroup, bpffs
/// and securityfs mounts stay visible below it.
fn remount_sys() -> Result<()> {
    let none = None::<&str>;
    let cgroup = host::cgroup_root()?;
    let preserved: Vec<_> = ["/sys/fs/cgroup", BPFFS, "/sys/kernel/security"]
        .map(Path::new)
        .into_iter()
        .chain((!cgroup.starts_with("/sys/fs/cgroup")).then_some(cgroup.as_path()))
        .filter(|path| path.starts_with("/sys") && path.exists())
        .map(|path| Ok((path, fs::File::open(path)?)))
        .collect::<std::io::Result<_>>()
        .context("open the mounts below /sys")?;
    mount(Some("sysfs"), "/sys", Some("sysfs"), MsFlags::empty(), none).context("mount sysfs")?;
    for (path, file) in preserved {
        use std::os::fd::AsRawFd;
        let source = format!("/proc/self/fd/{}", file.as_raw_fd());
        let flags = MsFlags::MS_BIND | MsFlags::MS_REC;
        mount(Some(source.as_str()), path, none, flags, none)
            .with_context(|| format!("restore the mount {}", path.display()))?;
    }
    Ok(())
}
