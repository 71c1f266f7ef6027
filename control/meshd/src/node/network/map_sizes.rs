//! Chooses the sizes of the BPF maps.
//!
//! They follow the machine's memory, but only on a node that began that way. A node of an earlier
//! release has had the full sizes, and may rely on them.

use std::{fs, io, path::Path};

use mesh_linux::MapSizes;

use crate::{node::base::memory_bytes, options::Options};

/// The file in the state directory that says that the maps follow the memory.
const FOLLOW_MEMORY: &str = "small-maps";

fn for_this_machine() -> MapSizes {
    memory_bytes().map_or_else(MapSizes::default, MapSizes::for_memory)
}

/// Call this at the daemon's start, before anything else writes to the state directory.
pub(crate) fn note_first_start(state_dir: &Path) -> io::Result<()> {
    note(state_dir, for_this_machine())
}

fn note(state_dir: &Path, machine: MapSizes) -> io::Result<()> {
    let was_used = ["identity", "tasks", "images"].iter().any(|it| state_dir.join(it).exists());
    if was_used || machine == MapSizes::default() {
        return Ok(());
    }
    fs::write(state_dir.join(FOLLOW_MEMORY), "")
}

pub(super) fn of(options: &Options) -> MapSizes {
    let follows = !options.full_size_maps && options.state_dir.join(FOLLOW_MEMORY).exists();
    let sizes = if follows { for_this_machine() } else { MapSizes::default() };
    match options.conntrack_entries {
        0 => sizes,
        flows => MapSizes { flows, ..sizes },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_node_gets_small_maps() {
        for (is_upgraded, mib, follows) in
            [(false, 470, true), (true, 470, false), (false, 3800, false)]
        {
            let dir = tempfile::tempdir().unwrap();
            fs::create_dir(dir.path().join(if is_upgraded { "tasks" } else { "lost+found" }))
                .unwrap();
            note(dir.path(), MapSizes::for_memory(mib << 20)).unwrap();
            assert_eq!(dir.path().join(FOLLOW_MEMORY).exists(), follows);
        }
    }
}
