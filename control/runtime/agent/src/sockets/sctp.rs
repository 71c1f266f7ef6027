//! Reads the SCTP sockets of a network namespace from `/proc/PID/net/sctp`. The kernel's
//! `net/sctp/proc.c` defines the format.

use std::{collections::BTreeMap, io, path::Path};

use mesh_types::Protocol;

use super::{LocalEnd, Sockets, read_table};

/// The state of a listening socket, in the column `SST` of `/proc/net/sctp/eps`.
const LISTENING: &str = "10";
/// SCTP's established state, in the column `ST` of `/proc/net/sctp/assocs`. The shutdown states
/// have higher numbers.
const ESTABLISHED: u8 = 3;

impl Sockets {
    /// Adds the SCTP sockets that are listed in `net/sctp` below `process`, a process's directory
    /// in `/proc`. If those files are missing, the kernel has not loaded SCTP, so there are no such
    /// sockets.
    pub(super) fn read_sctp(&mut self, process: &Path, associations: bool) -> io::Result<()> {
        let Some(endpoints) = read_table(process, "sctp/eps")? else { return Ok(()) };
        self.add_endpoints(&endpoints);
        if associations && let Some(table) = read_table(process, "sctp/assocs")? {
            self.add_associations(&table);
        }
        Ok(())
    }

    fn add_endpoints(&mut self, table: &str) {
        for row in rows(table) {
            let [_, _, _, LISTENING, _, port, _, _, ref addresses @ ..] = row[..] else { continue };
            let Ok(port) = port.parse() else { continue };
            for address in addresses.iter().filter_map(|address| address.parse().ok()) {
                self.listen(Protocol::Sctp, LocalEnd { address, port, v6only: false });
            }
        }
    }

    fn add_associations(&mut self, table: &str) {
        // Deduplicate by id, since an association has one row for each address of its peer.
        let mut ports = BTreeMap::new();
        for row in rows(table) {
            let [_, _, _, _, state, _, id, _, _, _, _, port, peer, ..] = row[..] else { continue };
            if let (Ok(ESTABLISHED..), Ok(port)) = (state.parse::<u8>(), port.parse::<u16>()) {
                ports.insert(id, (Protocol::Sctp, port, peer.parse().unwrap_or(0_u16)));
            }
        }
        self.associations.extend(ports.values().map(|(_, port, _)| *port));
        self.port_pairs.extend(ports.into_values());
    }
}

/// The columns of each row below the heading.
fn rows(table: &str) -> impl Iterator<Item = Vec<&str>> {
    table.lines().skip(1).map(|line| line.split_ascii_whitespace().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listeners_and_their_associations_are_counted() {
        let endpoints = " ENDPT     SOCK   STY SST HBKT LPORT   UID INODE LADDRS
5e1f 9a01 2   10  28   3868      0 21001 0.0.0.0
5e2f 9a02 2   1   28   3868      0 21002 10.0.0.5
5e3f 9a03 0   10  29   2905      0 21003 fd00:0000:0000:0000:0000:0000:0000:0005
5e4f 9a04 0   10  30   9000      0 21004 127.0.0.1
5e5f 9a05 2   7   31   9001      0 21005 0.0.0.0
";
        let associations = " ASSOC SOCK STY SST ST HBKT ASSOC-ID TX_QUEUE RX_QUEUE UID INODE LPORT
7c01 9a02 2 1 3 0 4 0 0 0 21002 3868 40001 *10.0.0.5 <-> *10.0.0.6 10.0.1.6 7500 10 10
7c01 9a02 2 1 3 0 4 0 0 0 21002 3868 40001 *10.0.0.5 <-> *10.0.0.6 10.0.1.6 7500 10 10
7c02 9a06 2 1 3 0 5 0 0 0 21006 40002 3868 *10.0.0.5 <-> *10.0.0.7 7500 10 10
7c03 9a01 2 10 0 0 6 0 0 0 21001 3868 40003 *10.0.0.5 <-> *10.0.0.8 7500 10 10
nonsense
";
        let mut sockets = Sockets::default();
        sockets.add_endpoints(endpoints);
        sockets.add_associations(associations);
        assert_eq!(sockets.listening, [(Protocol::Sctp, 2905), (Protocol::Sctp, 3868)].into());
        assert_eq!(sockets.ipv6_only, [(Protocol::Sctp, 2905)].into());
        assert_eq!(sockets.associations, [3868, 40_002]);
        sockets.connections.push(3868);
        assert_eq!(sockets.open(), 1, "only the association that a client opened counts");
    }
}
