//! Where a capture is written. A file always ends with a whole block.

use std::{
    fs::{self, File},
    io::{self, ErrorKind, IsTerminal as _, Write as _},
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, bail};
use tokio::io::{AsyncWriteExt as _, Stdout};

use crate::{private_file, usage::Usage};

pub(super) enum CaptureFile {
    Named {
        path: PathBuf,
        file: File,
        length: u64,
    },
    Stdout(Stdout),
    /// The reader of standard output has had enough.
    Closed,
}

impl CaptureFile {
    pub(super) fn create(path: &Path) -> Result<Self> {
        if path == Path::new("-") {
            if io::stdout().is_terminal() {
                bail!(Usage("a capture is binary: name a file, or pipe it to a program".into()));
            }
            return Ok(Self::Stdout(tokio::io::stdout()));
        }

        match private_file::create(path) {
            Ok(file) => Ok(Self::Named { path: path.to_owned(), file, length: 0 }),
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                bail!("{} already exists: remove it, or name another file", path.display())
            }
            Err(error) => Err(error).with_context(|| format!("cannot create {}", path.display())),
        }
    }

    pub(super) async fn append(&mut self, blocks: &[u8]) -> Result<()> {
        match self {
            // This write blocks, so that no signal is acted on in the middle of it.
            Self::Named { path, file, length } => {
                if let Err(error) = file.write_all(blocks) {
                    let _ = file.set_len(*length);
                    bail!("cannot write {} beyond {length} bytes: {error}", path.display());
                }
                *length += blocks.len() as u64;
            }
            Self::Stdout(stdout) => {
                let written = print(stdout, blocks).await;
                match written {
                    Err(error) if error.kind() == ErrorKind::BrokenPipe => *self = Self::Closed,
                    other => other.context("cannot write to standard output")?,
                }
            }
            Self::Closed => {}
        }
        Ok(())
    }

    /// Makes the file durable. An empty one is no capture, and would block the next attempt.
    pub(super) fn close(self) -> Result<()> {
        let Self::Named { path, file, length } = self else { return Ok(()) };

        let closed = if length == 0 { fs::remove_file(&path) } else { file.sync_all() };
        closed.with_context(|| format!("cannot write {}", path.display()))
    }
}

async fn print(stdout: &mut Stdout, blocks: &[u8]) -> io::Result<()> {
    stdout.write_all(blocks).await?;
    stdout.flush().await
}
