//! Finds and writes the kernel's settings below `/proc/sys`.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use crate::{forwarding6::has_ipv6, rtnl::Link};

pub(crate) fn sysctl_path(path: &str) -> PathBuf {
    Path::new("/proc/sys").join(path)
}

/// Writes a sysctl in the calling thread's namespace. A missing IPv6 sysctl is not an error if the
/// kernel has no IPv6, since there is then nothing to turn off.
pub(crate) fn write_sysctl(path: &str, value: &str) -> io::Result<()> {
    match fs::write(sysctl_path(path), value) {
        Err(error)
            if error.kind() == io::ErrorKind::NotFound
                && path.starts_with("net/ipv6")
                && !has_ipv6() =>
        {
            Ok(())
        }
        other => other,
    }
}

/// Whether a link's name is free of characters that are special in nftables rules. In practice,
/// every name is.
pub(crate) fn has_plain_name(link: &Link) -> bool {
    !link.name.contains(['"', '\\', '*'])
}
