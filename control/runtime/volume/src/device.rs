//! Volumes that are no directory of the node: what `type`, `o` and `device` name is mounted there
//! while somebody uses the volume, as by Docker's local driver.

use std::{
    net::{IpAddr, ToSocketAddrs},
    path::Path,
};

use mesh_types::spec::Labels;
use nix::{
    errno::Errno,
    mount::{MntFlags, MsFlags, mount, umount2},
};
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};

/// What is mounted in place of a directory.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Device {
    kind: String,
    device: String,
    flags: MsFlags,
    /// Set by a call of its own.
    propagation: MsFlags,
    /// What the file system itself understands.
    data: Vec<String>,
}

/// Words of mount(8) for flags of mount(2): whether they are set or cleared.
const FLAGS: &[(&str, bool, MsFlags)] = &[
    ("defaults", true, MsFlags::empty()),
    ("ro", true, MsFlags::MS_RDONLY),
    ("rw", false, MsFlags::MS_RDONLY),
    ("nosuid", true, MsFlags::MS_NOSUID),
    ("suid", false, MsFlags::MS_NOSUID),
    ("nodev", true, MsFlags::MS_NODEV),
    ("dev", false, MsFlags::MS_NODEV),
    ("noexec", true, MsFlags::MS_NOEXEC),
    ("exec", false, MsFlags::MS_NOEXEC),
    ("sync", true, MsFlags::MS_SYNCHRONOUS),
    ("async", false, MsFlags::MS_SYNCHRONOUS),
    ("dirsync", true, MsFlags::MS_DIRSYNC),
    ("noatime", true, MsFlags::MS_NOATIME),
    ("atime", false, MsFlags::MS_NOATIME),
    ("nodiratime", true, MsFlags::MS_NODIRATIME),
    ("diratime", false, MsFlags::MS_NODIRATIME),
    ("relatime", true, MsFlags::MS_RELATIME),
    ("norelatime", false, MsFlags::MS_RELATIME),
    ("strictatime", true, MsFlags::MS_STRICTATIME),
    ("nostrictatime", false, MsFlags::MS_STRICTATIME),
    ("bind", true, MsFlags::MS_BIND),
    ("rbind", true, MsFlags::MS_BIND.union(MsFlags::MS_REC)),
];

const PROPAGATION: &[(&str, MsFlags)] = &[
    ("private", MsFlags::MS_PRIVATE),
    ("rprivate", MsFlags::MS_PRIVATE.union(MsFlags::MS_REC)),
    ("slave", MsFlags::MS_SLAVE),
    ("rslave", MsFlags::MS_SLAVE.union(MsFlags::MS_REC)),
    ("shared", MsFlags::MS_SHARED),
    ("rshared", MsFlags::MS_SHARED.union(MsFlags::MS_REC)),
];

impl Device {
    /// `None`: the volume is a directory of the node.
    pub(crate) fn parse(options: &Labels) -> Option<Self> {
        let get = |key: &str| options.get(key).filter(|value| !value.is_empty()).cloned();
        let (kind, device) = (get("type")?, get("device")?);
        let none = MsFlags::empty();
        let mut parsed = Self { kind, device, flags: none, propagation: none, data: Vec::new() };
        let words = options.get("o").map_or("", String::as_str).split(',');
        for word in words.map(str::trim).filter(|word| !word.is_empty()) {
            if let Some((_, set, flag)) = FLAGS.iter().find(|(name, ..)| *name == word) {
                parsed.flags.set(*flag, *set);
            } else if let Some((_, flag)) = PROPAGATION.iter().find(|(name, _)| *name == word) {
                parsed.propagation = *flag;
            } else {
                parsed.data.push(word.to_owned());
            }
        }
        Some(parsed)
    }

    /// Mounts it, unless something is mounted there already.
    ///
    /// # Errors
    /// Why not, and what was tried.
    pub(crate) fn mount(&self, path: &Path) -> Result<(), String> {
        if is_mounted(path) {
            return Ok(());
        }
        let Self { kind, device, flags, propagation, .. } = self;
        let data = self.resolved()?.join(",");
        let data = (!data.is_empty()).then_some(data.as_str());
        let kind = (kind != "none").then_some(kind.as_str());
        let none: Option<&str> = None;
        let mount_all = || {
            mount(Some(device.as_str()), path, kind, *flags, data)?;
            // The kernel looks at no other flag when it binds.
            let others = *flags - (MsFlags::MS_BIND | MsFlags::MS_REC);
            if flags.contains(MsFlags::MS_BIND) && !others.is_empty() {
                let flags = others | MsFlags::MS_BIND | MsFlags::MS_REMOUNT;
                mount(none, path, none, flags, none)?;
            }
            if !propagation.is_empty() {
                mount(none, path, none, *propagation, none)?;
            }
            Ok(())
        };
        mount_all().map_err(|error: Errno| {
            let _ = Self::unmount(path);
            let kind = kind.unwrap_or("none");
            format!("mount {device}, type {kind}, flags: {:#x}: {}", flags.bits(), error.desc())
        })
    }

    /// The kernel's file systems know no names of hosts.
    fn resolved(&self) -> Result<Vec<String>, String> {
        let resolve = |option: &String| {
            let host = option.strip_prefix("addr=").filter(|host| host.parse::<IpAddr>().is_err());
            let Some(host) = host else { return Ok(option.clone()) };
            let found = (host, 0).to_socket_addrs().map(|mut addresses| addresses.next());
            match found {
                Ok(Some(address)) => Ok(format!("addr={}", address.ip())),
                Ok(None) => Err(format!("the name {host} has no address")),
                Err(error) => Err(format!("cannot resolve {host}: {error}")),
            }
        };
        self.data.iter().map(resolve).collect()
    }

    /// Unmounts all that is mounted at a path. Who uses it still keeps it.
    ///
    /// # Errors
    /// The kernel's.
    pub(crate) fn unmount(path: &Path) -> nix::Result<()> {
        loop {
            if !is_mounted(path) {
                return Ok(());
            }
            umount2(path, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW)?;
        }
    }
}

/// Whether something is mounted at a path.
pub fn is_mounted(path: &Path) -> bool {
    // A server of files that is gone need not answer for that.
    let about = statx(CWD, path, AtFlags::STATX_DONT_SYNC, StatxFlags::TYPE);
    about.is_ok_and(|about| about.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn device(kind: &str, device: &str, options: &str) -> Device {
        let options = [("type", kind), ("device", device), ("o", options)];
        let options = options.map(|(key, value)| (key.to_owned(), value.to_owned()));
        Device::parse(&options.into()).unwrap()
    }

    #[test]
    fn options_are_flags_or_the_file_systems_own() {
        let nfs = device("nfs", ":/srv", "addr=10.0.0.1,ro,nfsvers=4,,rprivate");
        assert_eq!(nfs.data, ["addr=10.0.0.1", "nfsvers=4"]);
        assert_eq!(nfs.flags, MsFlags::MS_RDONLY);
        assert_eq!(nfs.propagation, MsFlags::MS_PRIVATE | MsFlags::MS_REC);
        assert_eq!(nfs.resolved().unwrap(), nfs.data);
        assert_eq!(Device::parse(&Labels::new()), None);
    }
}
