//! Turns the host's IPv6 forwarding on and off, without changing how the host treats its links.
//!
//! `all/forwarding` alone decides whether the kernel forwards. A link's own `forwarding` decides
//! whether the host behaves as a router there, and so ignores router advertisements. Writing these
//! sysctls has side effects (net/ipv6/addrconf.c, `addrconf_fixup_forwarding`):
//!
//! - Any value other than 0, for any link, deletes the routes learnt from advertisements on every
//!   link whose `accept_ra` is not 2. So we first set `accept_ra` to 2 on the links that accept
//!   advertisements.
//! - Writing `all/forwarding` overwrites `forwarding` for every link and for `default`, so we
//!   restore their values. Every link then accepts advertisements as before, and so do links that
//!   appear later.
//!
//! `accept_ra` is restored last, so no link loses its routes if the daemon dies halfway.

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
};

use mesh_dataplane::{Forwarding6, HostIpv6, object::endpoint_of};

use crate::{
    netlink::{NetlinkError, Socket},
    rtnl::{self, Link},
    sysctl::{has_plain_name, sysctl_path},
};

/// The value that we write to enable forwarding. It is unusual, so it marks the setting as ours. We
/// avoid 2, which had a special meaning in old kernels, and which some hosts still set.
const OURS: u32 = 3;
/// The value of `accept_ra` that accepts advertisements in spite of forwarding.
const ACCEPT_RA_ALWAYS: u32 = 2;
const CONF: &str = "net/ipv6/conf";

/// Whether the kernel has IPv6. It may still be disabled on the host's links.
#[must_use]
pub fn has_ipv6() -> bool {
    sysctl_path("net/ipv6").exists()
}

/// Which of the sysctls `all/forwarding` and `lo/forwarding` have a value that passes `test`, or
/// `None` if the kernel has no IPv6.
fn settings_with(
    socket: &mut Socket,
    links: &[Link],
    test: fn(u32) -> bool,
) -> Result<Option<BTreeSet<Forwarding6>>, NetlinkError> {
    let Some(all) = rtnl::ipv6_forwarding(socket)? else { return Ok(None) };
    let lo = links.iter().find(|link| link.is_loopback());
    let lo = lo.and_then(|link| link.setting("ipv6", "forwarding")).unwrap_or(0);
    let values = [(Forwarding6::All, all), (Forwarding6::Loopback, lo)].into_iter();
    Ok(Some(values.filter(|(_, value)| test(*value)).map(|(setting, _)| setting).collect()))
}

/// Which of the sysctls `all/forwarding` and `lo/forwarding` we enabled ourselves. `links` lists
/// the interfaces in the socket's namespace.
pub(crate) fn ours(
    socket: &mut Socket,
    links: &[Link],
) -> Result<BTreeSet<Forwarding6>, NetlinkError> {
    Ok(settings_with(socket, links, |value| value == OURS)?.unwrap_or_default())
}

/// Reads the IPv6 forwarding settings that the host enabled itself, ignoring ours. Returns `None`
/// if the kernel has no IPv6.
pub(crate) fn of_host(
    socket: &mut Socket,
    links: &[Link],
    entrances: BTreeSet<u32>,
) -> Result<Option<HostIpv6>, NetlinkError> {
    let names = |test: fn(&Link) -> bool| -> BTreeSet<String> {
        let found = links.iter().filter(|link| has_plain_name(link) && test(link));
        found.map(|link| link.name.clone()).collect()
    };
    Ok(settings_with(socket, links, is_enabled_by_host)?.map(|forwarding| HostIpv6 {
        forwarding,
        forced: names(|link| link.setting("ipv6", "force_forwarding").is_some_and(|on| on != 0)),
        bridges: names(|link| link.kind == "bridge"),
        entrances,
        lacks_nat: false,
    }))
}

/// Whether this value of a `forwarding` sysctl means that someone other than us enabled it.
fn is_enabled_by_host(forwarding: u32) -> bool {
    forwarding != 0 && forwarding != OURS
}

/// The IPv6 sysctls of a link, or of `default`, saved before we change forwarding.
#[derive(Debug)]
struct SavedSettings {
    directory: PathBuf,
    forwarding: u32,
    accept_ra: u32,
    /// The per-interface sysctl `force_forwarding` (Linux 6.17 and later). It is saved because
    /// turning `all/forwarding` off clears it.
    force_forwarding: u32,
}

impl SavedSettings {
    fn read(directory: PathBuf) -> io::Result<Self> {
        Ok(Self {
            forwarding: read(&directory, "forwarding")?,
            accept_ra: read(&directory, "accept_ra")?,
            force_forwarding: read(&directory, "force_forwarding")?,
            directory,
        })
    }

    /// Whether the link accepts router advertisements, and would lose the routes learnt from them
    /// when we enable forwarding.
    fn needs_protection(&self) -> bool {
        !is_enabled_by_host(self.forwarding) && ![0, ACCEPT_RA_ALWAYS].contains(&self.accept_ra)
    }

    /// Undoes what a write to `all/forwarding` did to this link.
    fn restore_forwarding(&self) -> io::Result<()> {
        // We enable forwarding by writing the unusual value `OURS`, and the kernel copies it from
        // `all` to every interface. Only `lo` should keep it. If another interface already had it,
        // an earlier daemon died before undoing the copy, so reset it to 0.
        let is_preserved = is_enabled_by_host(self.forwarding) || self.directory.ends_with("lo");
        let forwarding = if is_preserved { self.forwarding } else { 0 };
        for (name, value) in
            [("forwarding", forwarding), ("force_forwarding", self.force_forwarding)]
        {
            if read(&self.directory, name)? != value {
                write(&self.directory, name, value)?;
            }
        }
        Ok(())
    }
}

/// Turns an IPv6 forwarding sysctl on or off in the calling thread's namespace. Does nothing if
/// someone other than us has enabled it.
pub(crate) fn set(setting: Forwarding6, on: bool) -> io::Result<()> {
    let directory = sysctl_path(CONF).join(setting.name());
    let (now, value) = (read(&directory, "forwarding")?, if on { OURS } else { 0 });
    if now == value || is_enabled_by_host(now) {
        return Ok(());
    }
    let links = foreign_links()?;
    let protected = || links.iter().filter(|link| link.needs_protection());
    protected().try_for_each(|link| write(&link.directory, "accept_ra", ACCEPT_RA_ALWAYS))?;
    write(&directory, "forwarding", value)?;
    if setting == Forwarding6::All {
        links.iter().try_for_each(SavedSettings::restore_forwarding)?;
    }
    protected().try_for_each(|link| write(&link.directory, "accept_ra", link.accept_ra))
}

/// Reads the IPv6 sysctls of `default` and of every interface except tasks' veths, sorted in the
/// order in which to restore them. `lo` comes first, because the BPF programs' route look-ups
/// depend on its setting. `default` is next, because a new interface would inherit it.
fn foreign_links() -> io::Result<Vec<SavedSettings>> {
    let mut links = Vec::new();
    for entry in fs::read_dir(sysctl_path(CONF))? {
        let entry = entry?;
        let name = entry.file_name();
        if name != "all" && name.to_str().and_then(endpoint_of).is_none() {
            links.push(SavedSettings::read(entry.path())?);
        }
    }
    links.sort_by_key(|link| ["lo", "default"].map(|name| !link.directory.ends_with(name)));
    Ok(links)
}

/// Reads a setting. It counts as 0 if this kernel lacks it, or if its link has just disappeared.
fn read(directory: &Path, name: &str) -> io::Result<u32> {
    match fs::read_to_string(directory.join(name)) {
        Ok(text) => text.trim_end().parse().map(i32::cast_unsigned).map_err(io::Error::other),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
        Err(error) => Err(error),
    }
}

/// Writes a setting, unless its link has just disappeared.
fn write(directory: &Path, name: &str, value: u32) -> io::Result<()> {
    match fs::write(directory.join(name), value.cast_signed().to_string()) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::netns;

    /// Needs root, like the tests in `tests/kernel`.
    #[test]
    fn links_keep_their_own_settings() {
        if !has_ipv6() {
            return;
        }
        let test = || {
            let mut socket = Socket::route()?;
            rtnl::add_veth_here(&mut socket, "host0", "router0").unwrap();
            let conf = |link: &str| sysctl_path(CONF).join(link);
            write(&conf("all"), "forwarding", 0)?;
            write(&conf("router0"), "forwarding", 1)?;
            let names = ["all", "lo", "default", "host0", "router0"];
            let values = |name: &str| names.map(|link| read(&conf(link), name).unwrap());
            let accept_ra = values("accept_ra");
            for (setting, on, forwarding) in [
                (Forwarding6::All, true, [OURS, 0, 0, 0, 1]),
                (Forwarding6::Loopback, true, [OURS, OURS, 0, 0, 1]),
                (Forwarding6::All, false, [0, OURS, 0, 0, 1]),
                (Forwarding6::Loopback, false, [0, 0, 0, 0, 1]),
            ] {
                set(setting, on)?;
                assert_eq!((values("forwarding"), values("accept_ra")), (forwarding, accept_ra));
                let links = rtnl::links(&mut socket).unwrap();
                assert_eq!(ours(&mut socket, &links).unwrap().contains(&setting), on);
            }
            write(&conf("all"), "forwarding", 1)?;
            set(Forwarding6::All, false)?;
            assert_eq!(values("forwarding"), [1; 5], "the host's own setting stays");
            Ok(())
        };
        netns::scratch(test).unwrap();
    }
}
