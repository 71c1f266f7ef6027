//! Programs of this host that wait at ports, as `/proc` shows them. Looked up for published ports
//! that are new on this node, and now and then for those of programs that hear of nobody.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, SocketAddr},
    path::Path,
    thread,
    time::Duration,
};

use mesh_dataplane::{Answers, PortKey, Programs, ports::left_by};
use mesh_types::net::Protocol;
use procfs::{
    ProcError, current_system_info,
    net::{TcpNetEntries, TcpState, UdpNetEntries, UdpState},
    prelude::FromReadSI,
    process::{FDTarget, all_processes},
};

/// Those of the calling thread's namespace.
const TABLES: &str = "/proc/thread-self/net";
/// Who only asks by UDP, from a port of the kernel's choice, has its answer by then.
const MOMENT: Duration = Duration::from_millis(100);
/// A socket of no process: of WireGuard, say, or of a file server.
const KERNEL: &str = "the kernel";

/// The programs that take what comes to some of these ports of the calling thread's namespace, and
/// what they leave. `addresses` are the node's, and whether published ports answer there.
///
/// # Errors
/// The kernel does not say who waits.
pub(crate) fn programs_at<T>(
    ports: &BTreeMap<PortKey, T>,
    addresses: &BTreeMap<IpAddr, bool>,
) -> io::Result<Programs> {
    if ports.is_empty() {
        return Ok(Programs::new());
    }
    let look = || -> io::Result<BTreeSet<(PortKey, Answers, u64)>> {
        let all = waiting(Path::new(TABLES))?.into_iter();
        let here = all.filter(|(port, ..)| ports.contains_key(port));
        let all = here.map(|(port, at, inode)| (port, left_by(at, addresses), inode));
        Ok(all.filter(|(_, left, _)| *left != Answers::Everywhere).collect())
    };
    let mut found = look()?;
    if found.iter().any(|((protocol, _), ..)| *protocol == Protocol::Udp) {
        thread::sleep(MOMENT);
        let still = look()?;
        found.retain(|socket| socket.0.0 == Protocol::Tcp || still.contains(socket));
    }
    if found.is_empty() {
        return Ok(Programs::new());
    }
    let names = names(&found.iter().map(|(.., inode)| *inode).collect());
    let mut programs = Programs::new();
    // Of several at a port the first one leaves least.
    for (port, left, inode) in found {
        let name = || names.get(&inode).map_or(KERNEL, String::as_str).to_owned();
        programs.entry(port).or_insert_with(|| (left, name()));
    }
    Ok(programs)
}

/// Where programs of the calling thread's namespace take whoever comes.
///
/// # Errors
/// The kernel does not say.
pub fn listeners() -> io::Result<Vec<(Protocol, SocketAddr)>> {
    let all = waiting(Path::new(TABLES))?.into_iter();
    Ok(all.map(|((protocol, port), at, _)| (protocol, SocketAddr::new(at, port))).collect())
}

/// Sockets that take whoever comes: port, address, inode.
fn waiting(tables: &Path) -> io::Result<Vec<(PortKey, IpAddr, u64)>> {
    let mut found = Vec::new();
    let mut add = |protocol, at: SocketAddr, inode| {
        found.push(((protocol, at.port()), at.ip(), inode));
    };
    for version in ["", "6"] {
        let tcp: Option<TcpNetEntries> = read(tables, "tcp", version)?;
        for entry in tcp.into_iter().flat_map(|entries| entries.0) {
            if entry.state == TcpState::Listen {
                add(Protocol::Tcp, entry.local_address, entry.inode);
            }
        }
        let udp: Option<UdpNetEntries> = read(tables, "udp", version)?;
        for entry in udp.into_iter().flat_map(|entries| entries.0) {
            // One that has a peer hears that alone.
            if entry.state == UdpState::Close {
                add(Protocol::Udp, entry.local_address, entry.inode);
            }
        }
    }
    Ok(found)
}

/// A table of sockets. Without IPv6 its tables are not there.
fn read<T: FromReadSI>(tables: &Path, protocol: &str, version: &str) -> io::Result<Option<T>> {
    let path = tables.join(format!("{protocol}{version}"));
    match T::from_file(&path, current_system_info()) {
        Ok(table) => Ok(Some(table)),
        Err(ProcError::NotFound(_)) if version == "6" => Ok(None),
        Err(error) => Err(io::Error::other(format!("cannot read {}: {error}", path.display()))),
    }
}

/// The programs that hold sockets.
fn names(sockets: &BTreeSet<u64>) -> BTreeMap<u64, String> {
    let mut found = BTreeMap::new();
    let mut processes: Vec<_> = all_processes().into_iter().flatten().flatten().collect();
    // What init holds for others is theirs once they run.
    processes.sort_by_key(|process| process.pid == 1);
    for process in processes {
        // It may end meanwhile.
        for fd in process.fd().into_iter().flatten().flatten() {
            if let FDTarget::Socket(inode) = fd.target
                && sockets.contains(&inode)
                && let Ok(stat) = process.stat()
            {
                found.entry(inode).or_insert(stat.comm);
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const HEADER: &str = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when \
                          retrnsmt   uid  timeout inode\n";

    #[test]
    fn a_table_that_cannot_be_read_is_not_an_empty_one() {
        let dir = std::env::temp_dir().join(format!("mesh-sockets-{}", std::process::id()));
        fs::create_dir_all(&dir).unwrap();
        let sshd = "   0: 00000000:0016 00000000:0000 0A 00000000:00000000 00:00000000 00000000 \
                    0        0 4711 1 0000000000000000 100 0 0 10 0\n";
        fs::write(dir.join("tcp"), format!("{HEADER}{sshd}")).unwrap();
        assert!(waiting(&dir).unwrap_err().to_string().contains("udp"));
        fs::write(dir.join("udp"), HEADER).unwrap();
        let found = ((Protocol::Tcp, 22), "0.0.0.0".parse().unwrap(), 4711);
        assert_eq!(waiting(&dir).unwrap(), [found], "there is no IPv6");
        fs::write(dir.join("tcp6"), format!("{HEADER}half a line")).unwrap();
        assert!(waiting(&dir).unwrap_err().to_string().contains("tcp6"));
        fs::remove_dir_all(&dir).unwrap();
    }
}
