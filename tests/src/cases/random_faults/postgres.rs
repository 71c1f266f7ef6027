//! A client that writes numbered rows to PostgreSQL. It speaks the protocol itself, because a
//! `psql` for each row would take the processor from the cluster.

use std::{
    collections::BTreeSet,
    io::{BufReader, Read as _, Write as _},
    net::TcpStream,
    sync::atomic::{AtomicU64, Ordering},
    thread,
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use mesh_lab::Lab;

use crate::{background::Background, dialer::Dialer};

const TIMEOUT: Duration = Duration::from_secs(5);
const ROW_PAUSE: Duration = Duration::from_millis(250);
/// The protocol's version 3.0, and the user.
const STARTUP: &[u8] = b"\0\x03\0\0user\0postgres\0\0";
const MESSAGE_MAX: usize = 1 << 16;

/// No number is tried twice, because a write without an answer may have been committed.
static NEXT_ROW: AtomicU64 = AtomicU64::new(1);

/// A row that a server has committed.
pub(super) struct Receipt {
    pub(super) row: u64,
    pub(super) node: String,
}

/// Writes rows until it is stopped, and connects again after each failure. It fails if a server
/// lacks one of the `acknowledged` rows, and otherwise returns them with the new ones.
pub(super) fn keep_writing(
    path: Dialer,
    mut acknowledged: BTreeSet<u64>,
) -> Background<BTreeSet<u64>> {
    Background::start(move |stop| {
        let mut kept: Option<Session> = None;

        while !stop.load(Ordering::Relaxed) {
            // Only a new connection can lead to another server.
            if kept.is_none()
                && let Ok(mut session) = Session::open(&path)
                && let Ok(served) = session.rows()
            {
                check_rows(&served, &acknowledged)?;
                kept = Some(session);
            }

            if let Some(mut session) = kept.take()
                && let Ok(receipt) = session.write_row()
            {
                acknowledged.insert(receipt.row);
                kept = Some(session);
            }
            thread::sleep(ROW_PAUSE);
        }
        Ok(acknowledged)
    })
}

pub(super) fn check_rows(served: &BTreeSet<u64>, acknowledged: &BTreeSet<u64>) -> Result<()> {
    let lost = Vec::from_iter(acknowledged.difference(served));
    ensure!(
        lost.is_empty(),
        "the database answers without {} of {} acknowledged rows, first {:?}",
        lost.len(),
        acknowledged.len(),
        &lost[..lost.len().min(10)]
    );
    Ok(())
}

/// A connection to a server that asks for no password, and has its node's name as `cluster_name`.
pub(super) struct Session(BufReader<TcpStream>);

impl Session {
    /// Connects, and creates the table if the server has started on an empty volume.
    pub(super) fn open(path: &Dialer) -> Result<Self> {
        let connect = || Ok(TcpStream::connect_timeout(&path.to, TIMEOUT)?);
        let stream = Lab::inside_netns(&path.from, connect)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.set_write_timeout(Some(TIMEOUT))?;

        let mut session = Self(BufReader::new(stream));
        session.exchange(b"", STARTUP)?;
        session.query("create table if not exists entries (id bigint primary key)")?;
        Ok(session)
    }

    pub(super) fn write_row(&mut self) -> Result<Receipt> {
        let row = NEXT_ROW.fetch_add(1, Ordering::Relaxed);
        let insert =
            format!("insert into entries values ({row}) returning current_setting('cluster_name')");

        let node = self.query(&insert)?.pop().context("the insert returned nothing")?;
        Ok(Receipt { row, node })
    }

    pub(super) fn rows(&mut self) -> Result<BTreeSet<u64>> {
        let rows = self.query("select id from entries")?;
        rows.iter().map(|row| row.parse::<u64>().context("a row's number")).collect()
    }

    /// Runs a statement whose result has at most one column.
    fn query(&mut self, sql: &str) -> Result<Vec<String>> {
        self.exchange(b"Q", format!("{sql}\0").as_bytes())
    }

    /// Sends a message, and reads until the server is ready again, which is after the commit.
    fn exchange(&mut self, kind: &[u8], body: &[u8]) -> Result<Vec<String>> {
        let length = u32::try_from(body.len() + 4)?.to_be_bytes();
        self.0.get_mut().write_all(&[kind, length.as_slice(), body].concat())?;

        let mut values = Vec::new();
        loop {
            match self.receive()? {
                (b'Z', _) => return Ok(values),
                (b'E', error) => bail!("{}", String::from_utf8_lossy(&error).replace('\0', " ")),
                (b'D', row) => {
                    // The number of columns and the value's length come first.
                    let value = row.get(6..).context("a row without a column")?;
                    values.push(String::from_utf8_lossy(value).into_owned());
                }
                _ => {}
            }
        }
    }

    fn receive(&mut self) -> Result<(u8, Vec<u8>)> {
        let mut header = [0_u8; 5];
        self.0.read_exact(&mut header).context("read from the database")?;
        let [kind, length @ ..] = header;
        let length = usize::try_from(u32::from_be_bytes(length))?;
        ensure!((4..MESSAGE_MAX).contains(&length), "a message of {length} bytes");

        let mut body = vec![0; length - 4];
        self.0.read_exact(&mut body).context("read from the database")?;
        Ok((kind, body))
    }
}
