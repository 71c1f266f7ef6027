//! Manages our nftables tables through the `nft` program.
//!
//! `nft` prints a table in a form that differs between versions. So a table counts as unchanged if
//! its listing equals the listing taken right after we set it. The table is only listed when the
//! namespace's ruleset generation (`NFT_MSG_GETGEN`) has changed, which every modification causes.

mod backup;

use std::{collections::BTreeSet, io, path::Path, process::Output};

use mesh_dataplane::{Desired, Family, Key, egress::base_chains, nft::table_of};
use mesh_files::stall::{Operation, Pending};

pub(crate) use self::backup::Backup;
use crate::{
    conntrack::attribute,
    error::OpError,
    netlink::{Request, Socket, attrs, ignore_missing},
    program,
};

const GETTABLE: u16 = 10 << 8 | 1;
const NFTA_TABLE_NAME: u16 = 1;
const NFTA_TABLE_HANDLE: u16 = 4;
const DELRULE: u16 = 10 << 8 | 8;
const NFTA_RULE_TABLE: u16 = 1;
const NFTA_RULE_CHAIN: u16 = 2;
const BATCH_BEGIN: u16 = 16;
const BATCH_END: u16 = 17;
/// The `nfgenmsg` of a batch for nftables.
const BATCH_HEADER: [u8; 4] = [0, 0, 0, 10];
const GETGEN: u16 = 10 << 8 | 16;
const NFTA_GEN_ID: u16 = 1;

/// Our nftables tables, one for IPv4 and one for IPv6.
#[derive(Debug)]
pub(crate) struct NftTables {
    v4: Nft,
    v6: Nft,
}

impl NftTables {
    pub(crate) fn open(pin_dir: &Path) -> io::Result<Self> {
        let open = |family| Nft::with_backup(pin_dir, table_of(family));
        Ok(Self { v4: open(Family::V4)?, v6: open(Family::V6)? })
    }

    /// Whether a table that we have set is no longer as we left it.
    pub(crate) fn is_damaged(&mut self) -> bool {
        self.v4.is_damaged() || self.v6.is_damaged()
    }

    /// Whether the last attempt to set a table has succeeded.
    pub(crate) fn is_set(&self, family: Family) -> bool {
        match family {
            Family::V4 => self.v4.set.is_some(),
            Family::V6 => self.v6.set.is_some(),
        }
    }

    /// Whether a table is missing, and will likely be accepted. One that `nft` refuses is missing
    /// in each round.
    pub(crate) fn is_about_to_appear(&mut self, family: Family) -> bool {
        let table = self.table(family);
        !table.has_failed && table.is_absent()
    }

    /// The families for which `nft` has refused the last change.
    pub(crate) fn failed(&mut self) -> BTreeSet<Family> {
        Family::ALL.into_iter().filter(|family| self.table(*family).has_failed).collect()
    }

    /// Like [`Nft::observe`], but the round goes on if `nft` cannot list the table. One that we
    /// have set then counts as unchanged, because a failed attempt to set it would end connections.
    pub(crate) fn observe(&mut self, family: Family) -> Option<String> {
        let table = self.table(family);
        table.list_error = None;

        let error = match table.observe() {
            Ok(observed) => return observed,
            Err(error) => error,
        };
        let Some((body, _)) = table.set.clone() else { return Some(String::new()) };

        table.note_list_error(&error);
        Some(body)
    }

    /// Why a table was last taken for unchanged without a listing.
    pub(crate) fn list_error(&self) -> Option<&str> {
        self.v4.list_error.as_deref().or(self.v6.list_error.as_deref())
    }

    /// Like [`Nft::set`]. A refused change leaves the old table, whose rules for outgoing addresses
    /// may choose a wrong source or port by now, so those are removed.
    pub(crate) fn set(&mut self, family: Family, body: Option<&str>) -> Result<(), OpError> {
        let table = self.table(family);
        let Err(refusal) = table.set(body) else { return Ok(()) };

        if table.has_failed {
            for chain in base_chains() {
                if let Err(error) = table.flush_chain(chain) {
                    return Err(OpError::Nft(format!("{refusal}; cannot empty {chain}: {error}")));
                }
            }
        }
        Err(refusal)
    }

    /// No plan removes a table that is absent, so its backup would stay.
    pub(crate) fn remove_unwanted_backups(&mut self, desired: &Desired) {
        for family in Family::ALL {
            if !desired.objects.contains_key(&Key::Nft(family)) {
                self.table(family).remove_backup();
            }
        }
    }

    pub(crate) fn table(&mut self, family: Family) -> &mut Nft {
        match family {
            Family::V4 => &mut self.v4,
            Family::V6 => &mut self.v6,
        }
    }
}

/// One of our nftables tables. All calls must come from the network namespace in which it was
/// opened, because the `nft` program acts on its caller's namespace.
#[derive(Debug)]
pub(crate) struct Nft {
    /// The table's family and name.
    table: (&'static str, &'static str),
    socket: Socket,
    /// The table's body as we last passed it to `nft`, and the listing that `nft` printed right
    /// afterwards.
    set: Option<(String, String)>,
    /// The ruleset generation at which the table was last found unchanged. While the generation
    /// stays the same, the table need not be listed again.
    verified_at: Option<u32>,
    /// Whether `nft` has refused the last change.
    has_failed: bool,
    list_error: Option<String>,
    backup: Option<Backup>,
}

impl Nft {
    pub(crate) fn open(table: (&'static str, &'static str)) -> io::Result<Self> {
        let socket = Socket::open(libc::NETLINK_NETFILTER)?;
        Ok(Self {
            table,
            socket,
            set: None,
            verified_at: None,
            has_failed: false,
            list_error: None,
            backup: None,
        })
    }

    /// Opens a table that [`keep_tables`](crate::keep_tables) restores.
    pub(crate) fn with_backup(
        pin_dir: &Path,
        table: (&'static str, &'static str),
    ) -> io::Result<Self> {
        Ok(Self { backup: Some(Backup::new(pin_dir, table)), ..Self::open(table)? })
    }

    /// Keeps a table that is absent from being restored.
    pub(crate) fn remove_backup(&self) {
        if let Some(backup) = &self.backup {
            backup.remove();
        }
    }

    /// Returns a number that changes whenever any table in the namespace does.
    pub(crate) fn generation(&mut self) -> Option<u32> {
        let reply = self.socket.get(Request::new(GETGEN, 0, &[0; 4])).ok()??;
        let (_, id) = attrs(reply.body.get(4..)?).find(|(kind, _)| *kind == NFTA_GEN_ID)?;
        Some(u32::from_be_bytes(id.try_into().ok()?))
    }

    fn note_list_error(&mut self, error: &OpError) {
        self.list_error = Some(format!("cannot check the nft table: {error}"));
    }

    fn is_damaged(&mut self) -> bool {
        self.set.is_some() && !matches!(self.observe(), Ok(Some(body)) if !body.is_empty())
    }

    /// Returns the body that we last set, if the table is unchanged since. Returns an empty string
    /// if the table differs, and `None` if it does not exist.
    pub(crate) fn observe(&mut self) -> Result<Option<String>, OpError> {
        let generation = self.generation();
        if let (Some((body, _)), Some(now)) = (&self.set, generation)
            && self.verified_at == Some(now)
        {
            if let Some(backup) = &self.backup {
                backup.ensure(|| self.script(Some(body)));
            }
            return Ok(Some(body.clone()));
        }
        self.verified_at = None;
        if self.is_absent() {
            self.set = None;
            return Ok(None);
        }
        let Some(listing) = self.list()? else { return Ok(None) };
        match &self.set {
            Some((body, printed)) if *printed == listing => {
                self.verified_at = generation;
                Ok(Some(body.clone()))
            }
            _ => Ok(Some(String::new())),
        }
    }

    /// Asks the kernel over netlink whether the table is missing. Most nodes have no IPv6 table,
    /// and running `nft` in every reconciliation round to learn that would be slow.
    pub(crate) fn is_absent(&mut self) -> bool {
        matches!(self.handle(), Ok(None))
    }

    /// The kernel's number for the table, which it never uses again.
    pub(crate) fn handle(&mut self) -> Result<Option<u64>, OpError> {
        let (family, name) = self.table;
        let request = Request::new(GETTABLE, 0, &[family_number(family), 0, 0, 0])
            .text(NFTA_TABLE_NAME, name);

        let reply = match self.socket.get(request) {
            Err(error) if error.is(libc::ENOENT) => return Ok(None),
            other => other?,
        };
        let handle = reply.and_then(|reply| number(reply.body.get(4..)?, NFTA_TABLE_HANDLE));
        handle.map(Some).ok_or_else(|| OpError::Nft(format!("table {name} has no handle")))
    }

    /// Removes a chain's rules over netlink, which works without the `nft` program.
    fn flush_chain(&self, chain: &str) -> Result<(), OpError> {
        let (family, name) = self.table;
        let flush = Request::new(DELRULE, 0, &[family_number(family), 0, 0, 0])
            .text(NFTA_RULE_TABLE, name)
            .text(NFTA_RULE_CHAIN, chain);
        let begin = Request::new(BATCH_BEGIN, 0, &BATCH_HEADER);
        let end = Request::new(BATCH_END, 0, &BATCH_HEADER);

        let mut socket = Socket::open(libc::NETLINK_NETFILTER)?;
        ignore_missing(socket.change_all(vec![begin, flush, end]))
    }

    fn list(&self) -> Result<Option<String>, OpError> {
        let (family, name) = self.table;
        // `-s` omits the counters' values, which keep changing. `-a` adds the handles, which show
        // that a firewall has removed the table and restored a copy, with a gap in between.
        let output = nft(&["-a", "-s", "list", "table", family, name], "")?;
        if output.status.success() {
            return Ok(Some(String::from_utf8_lossy(&output.stdout).into_owned()));
        }
        if is_missing_table(&error_message(&output)) {
            return Ok(None);
        }
        Err(OpError::Nft(error_message(&output)))
    }

    fn script(&self, body: Option<&str>) -> String {
        let (family, name) = self.table;

        // Declaring the table first lets the deletion succeed even if it did not exist.
        let mut script = format!("table {family} {name}\ndelete table {family} {name}\n");
        if let Some(body) = body {
            script += &format!("table {family} {name} {{\n{body}}}\n");
        }
        script
    }

    /// Replaces the table in one transaction, or removes it if `body` is `None`.
    pub(crate) fn set(&mut self, body: Option<&str>) -> Result<(), OpError> {
        self.verified_at = None;
        self.set = None;

        let script = self.script(body);
        if let Some(backup) = &self.backup {
            backup.remove_unless(&script);
        }

        let result = run(&script);
        self.has_failed = result.is_err();
        result?;

        if let Some(body) = body {
            if let Some(backup) = &self.backup {
                backup.save(&script);
            }

            // The table works even if it cannot be listed. It is set again once that succeeds.
            let generation = self.generation();
            match self.list() {
                Ok(listing) => {
                    self.set = listing.map(|listing| (body.to_owned(), listing));
                    self.verified_at = generation;
                }
                Err(error) => {
                    self.set = Some((body.to_owned(), String::new()));
                    self.note_list_error(&error);
                }
            }
        }
        Ok(())
    }
}

/// Reads an attribute of 64 bits.
pub(crate) fn number(bytes: &[u8], kind: u16) -> Option<u64> {
    attribute(bytes, kind)?.try_into().ok().map(u64::from_be_bytes)
}

/// What netlink calls a table's family.
pub(crate) fn family_number(family: &str) -> u8 {
    let number = match family {
        "ip" => libc::NFPROTO_IPV4,
        "ip6" => libc::NFPROTO_IPV6,
        "arp" => libc::NFPROTO_ARP,
        _ => libc::NFPROTO_INET,
    };
    number as u8
}

/// Feeds a script to `nft` in the calling thread's namespace.
pub(crate) fn run(script: &str) -> Result<(), OpError> {
    let output = nft(&["-f", "-"], script)?;
    if output.status.success() { Ok(()) } else { Err(OpError::Nft(error_message(&output))) }
}

fn nft(args: &[&str], input: &str) -> io::Result<Output> {
    let _pending = Pending::begin(Operation::Program("nft"));
    program::output("nft", args, input)
}

/// Whether `nft list table` failed because there is no such table.
///
/// Decides by text: nft exits with status 1 for every error, and only its message names the errno.
fn is_missing_table(error_message: &str) -> bool {
    error_message.contains("No such file or directory")
}

fn error_message(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).trim().to_owned()
}
