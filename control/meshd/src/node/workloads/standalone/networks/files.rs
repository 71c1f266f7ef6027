//! The local networks on disk: one file for each network that a user created.
//!
//! Each file has a copy beside it, since its containers would be cut off without the network. The
//! file alone says whether the network exists, because a stored network may lack its copy, and a
//! removed one may have left it. All functions block.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use mesh_executor::persist::write_atomic;
use mesh_local::networks::Network;
use mesh_types::NetworkId;

use crate::node::base::damaged::{self, read_json};

/// The directory of the networks' files. It is created with the first network.
pub(crate) struct Files(pub(crate) PathBuf);

fn copy_of(path: &Path) -> PathBuf {
    path.with_extension("copy")
}

impl Files {
    fn path(&self, id: NetworkId) -> PathBuf {
        self.0.join(format!("{id}.json"))
    }

    /// Reads all networks, and restores each file or copy that is damaged from the other.
    pub(crate) fn load(&self) -> Vec<Network> {
        let load = |path: PathBuf| {
            let (network, to_restore) = match (read_json(&path), read_json(&copy_of(&path))) {
                (Ok(network), Ok(copy)) if network == copy => return Some(network),
                (Ok(network), _) => (network, copy_of(&path)),
                (Err(error), Ok(copy)) => {
                    tracing::warn!(path = %path.display(), %error, "using a network's copy");
                    (copy, path)
                }
                (Err(error), Err(_)) => {
                    damaged::report(&path, &error, "its containers have no network");
                    return None;
                }
            };
            // The next start tries again.
            if let Err(error) = write(&to_restore, &network) {
                tracing::warn!(path = %to_restore.display(), %error, "cannot write a network");
            }
            Some(network)
        };
        damaged::json_files(&self.0).filter_map(load).collect()
    }

    /// The warning about a network that could not be loaded, if there is one.
    pub(super) fn damage(&self) -> Option<String> {
        damaged::all().into_iter().find(|(path, _)| path.starts_with(&self.0)).map(|(_, it)| it)
    }

    /// Persists a new network. If that fails, no file is left behind.
    pub(super) fn create(&self, network: &Network) -> io::Result<()> {
        if !self.0.is_dir() {
            fs::create_dir_all(&self.0)?;
            self.0.parent().map_or(Ok(()), |parent| File::open(parent)?.sync_all())?;
        }
        let path = self.path(network.id);
        let written = write(&copy_of(&path), network).and_then(|()| write(&path, network));
        written.inspect_err(|_| drop(self.remove(network.id)))
    }

    /// Deletes a network's files. That survives a power cut only after [`Self::sync`].
    pub(super) fn remove(&self, id: NetworkId) -> io::Result<()> {
        let _ = fs::remove_file(copy_of(&self.path(id)));
        match fs::remove_file(self.path(id)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        File::open(&self.0)?.sync_all()
    }
}

fn write(path: &Path, network: &Network) -> io::Result<()> {
    write_atomic(path, &serde_json::to_vec(network)?)
}
