//! The store's content as a value: which image has which names, layers and blobs. This is the
//! source of truth, and files that it does not list are leftovers.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::{Digest, Platform, Reference};

/// Everything that is persisted across restarts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct State {
    /// The directory number for the next unpacked layer. Numbers are never reused.
    pub(super) next_tree: u64,
    /// Unpacked layers, by the digest of their tar archive.
    pub(super) trees: BTreeMap<Digest, Tree>,
    /// Images, by id.
    pub(super) images: BTreeMap<Digest, Record>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Tree {
    /// The name of its directory.
    pub(super) number: u64,
    /// The total size of its files.
    pub(super) bytes: u64,
    /// The directories that contain files of the layer, but have no entry in its tar archive. They
    /// inherit their metadata from the layers below, which differ from image to image.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) implied: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) platform: Platform,
    /// The digests of the layers' uncompressed archives, lowest first.
    pub(super) diff_ids: Vec<Digest>,
    /// An extra top layer that restores the owners and modes of directories.
    ///
    /// A layer's tar archive may contain a file but no entry for its parent directory. Unpacking
    /// then creates that directory with a default owner and mode, which in overlayfs would hide the
    /// real ones from a lower layer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) top: Option<Digest>,
    /// The manifests, the configuration and the compressed layers, as received.
    pub(super) blobs: BTreeSet<Digest>,
    /// The blob that is the image's manifest.
    #[serde(default)]
    pub(super) manifest: Option<Digest>,
    pub(super) repo_tags: BTreeSet<Reference>,
    pub(super) repo_digests: BTreeSet<Reference>,
    /// When the image was last used, or when it was added if it was never used.
    pub(super) used: Timestamp,
    /// Whether a user explicitly wanted the image, which exempts it from garbage collection.
    #[serde(default, rename = "by_hand")]
    pub(super) is_pinned: bool,
}

impl Record {
    /// All its layers, the lowest first.
    pub(super) fn trees(&self) -> impl Iterator<Item = &Digest> {
        self.diff_ids.iter().chain(&self.top)
    }
}

/// One thing that the removal of an image did. A removal returns these in the order in which they
/// happened.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Removed {
    /// The image is no longer known by this name.
    Untagged(Reference),
    /// The image is gone.
    Deleted(Digest),
}

/// Why an image cannot be removed. The messages are Docker's.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum RemoveError {
    /// The image does not exist.
    #[error("No such image: {0}")]
    NotFound(String),
    /// The image was given by id, but has names in several repositories.
    #[error(
        "conflict: unable to delete {} (must be forced) - image is referenced in multiple \
         repositories", .0.short()
    )]
    Named(Digest),
    /// The image is in use, but the removal may be forced: whatever uses the image has stopped, or
    /// only a name would be removed.
    #[error(
        "conflict: unable to delete {} (must be forced) - image is being used by {holder}",
        .id.short()
    )]
    Used {
        /// The image.
        id: Digest,
        /// Who uses the image, such as `container web.1`.
        holder: String,
    },
    /// A running container or an operation uses the image.
    #[error(
        "conflict: unable to delete {} (cannot be forced) - image is being used by {holder}",
        .id.short()
    )]
    Held {
        /// The image.
        id: Digest,
        /// Who uses the image, such as `container web.1`.
        holder: String,
    },
}

impl State {
    /// Looks up an image by one of its names, its id, or a unique prefix of its id.
    pub(super) fn find(&self, name: &str) -> Option<Digest> {
        self.by_name(name).map(|(id, _)| id).or_else(|| self.by_id(name))
    }

    fn by_name(&self, name: &str) -> Option<(Digest, Reference)> {
        // `sha256:…` is a valid tag too, which must not hide the image with that id.
        if name.starts_with("sha256:") && self.by_id(name).is_some() {
            return None;
        }

        let reference: Reference = name.parse().ok()?;
        Some((self.get(&reference)?, reference))
    }

    fn by_id(&self, name: &str) -> Option<Digest> {
        let start = name.strip_prefix("sha256:").unwrap_or(name);
        let mut found = self.images.keys().filter(|id| id.hex().starts_with(start));
        match (found.next(), found.next()) {
            (Some(id), None) if !start.is_empty() => Some(*id),
            _ => None,
        }
    }

    /// Looks up an image by reference. A digest may refer to a manifest list, and then selects the
    /// image that suits this machine best.
    pub(super) fn get(&self, reference: &Reference) -> Option<Digest> {
        let images = self.images.iter();
        let Some(digest) = reference.digest() else {
            return images.into_iter().find(|(_, r)| r.repo_tags.contains(reference)).map(first);
        };
        let (name, native) = (reference.at(digest), Platform::of_this_machine());
        let named = images.filter(|(_, record)| record.repo_digests.contains(&name));
        let fit = |record: &Record| native.fit(&record.platform).unwrap_or(usize::MAX);
        named.min_by_key(|(_, record)| fit(record)).map(first)
    }

    /// Looks up the stored image that suits `platform` best among those with the reference `name`.
    /// `name` must include a digest.
    pub(super) fn built_for(&self, name: &Reference, platform: &Platform) -> Option<Digest> {
        let named = self.images.iter().filter(|(_, record)| record.repo_digests.contains(name));
        let fitting = named.filter_map(|(id, record)| Some((platform.fit(&record.platform)?, *id)));
        fitting.min().map(|(_, id)| id)
    }

    /// Gives the image a tag, and removes that tag from any other image.
    pub(super) fn tag(&mut self, id: Digest, tag: &Reference) {
        for record in self.images.values_mut() {
            record.repo_tags.remove(tag);
        }
        if let Some(record) = self.images.get_mut(&id) {
            record.repo_tags.insert(tag.clone());
        }
    }

    /// Removes a name from an image. If that was its last name, removes the image too. `holder`
    /// returns a container or operation that uses an image, if there is one.
    ///
    /// As in Docker, removing the last name of an image in use requires `force`. If a container
    /// still runs the image, the image then stays, without a name. If all its containers have
    /// stopped, it is removed.
    pub(super) fn remove(
        &mut self,
        name: &str,
        force: bool,
        holder: impl Fn(Digest) -> Option<Holder>,
    ) -> Result<Vec<Removed>, RemoveError> {
        let by_name = self.by_name(name);
        let id = by_name.as_ref().map(|(id, _)| *id).or_else(|| self.by_id(name));
        let display_name =
            || name.parse::<Reference>().map_or(name.to_owned(), |name| name.to_string());
        let not_found = || RemoveError::NotFound(display_name());
        let record = id.and_then(|id| self.images.get_mut(&id));
        let (Some(id), Some(record)) = (id, record) else { return Err(not_found()) };

        let named = by_name.is_some();
        let mut names: BTreeSet<_> =
            record.repo_tags.union(&record.repo_digests).cloned().collect();
        if let Some((_, reference)) = by_name {
            let name = reference.digest().map_or(reference.clone(), |digest| reference.at(digest));
            // When an image loses its last tag in a repository, also remove its `repository@digest`
            // names there.
            let repository = reference.familiar_name();
            let tagged = record
                .repo_tags
                .iter()
                .any(|tag| *tag != name && tag.familiar_name() == repository);
            names.retain(|n| *n == name || (!tagged && n.familiar_name() == repository));
        } else {
            let repositories: BTreeSet<_> = names.iter().map(Reference::familiar_name).collect();
            if repositories.len() > 1 && !force {
                return Err(RemoveError::Named(id));
            }
        }
        let last = names.len() == record.repo_tags.len() + record.repo_digests.len();
        let holder = holder(id).filter(|_| last);
        let runs = holder.as_ref().is_some_and(|holder| !holder.ended);
        match holder.map(|holder| holder.name) {
            Some(holder) if runs && !named => return Err(RemoveError::Held { id, holder }),
            Some(holder) if !force => return Err(RemoveError::Used { id, holder }),
            _ => {}
        }
        record.repo_tags.retain(|tag| !names.contains(tag));
        record.repo_digests.retain(|digest| !names.contains(digest));
        let mut removed: Vec<_> = names.into_iter().map(Removed::Untagged).collect();
        if last && !runs {
            self.images.remove(&id);
            removed.push(Removed::Deleted(id));
        }
        Ok(removed)
    }

    /// Removes the unpacked layers that belong to no image, except those for which `held` is true.
    /// Returns their directory numbers.
    pub(super) fn sweep(&mut self, held: impl Fn(Digest) -> bool) -> Vec<u64> {
        let used: BTreeSet<_> = self.images.values().flat_map(Record::trees).collect();
        let unused = |diff_id: &Digest| !used.contains(diff_id) && !held(*diff_id);
        let swept: Vec<_> = self.trees.keys().filter(|id| unused(id)).copied().collect();
        swept.iter().filter_map(|id| self.trees.remove(id)).map(|tree| tree.number).collect()
    }

    /// The blobs of all images.
    pub(super) fn blobs(&self) -> BTreeSet<Digest> {
        self.images.values().flat_map(|image| image.blobs.iter().copied()).collect()
    }
}

fn first((id, _): (&Digest, &Record)) -> Digest {
    *id
}

/// A container, task or operation that uses an image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Holder {
    pub(super) name: String,
    /// Whether the container or task has stopped. The image can then be removed by force.
    pub(super) ended: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reference(text: &str) -> Reference {
        text.parse().unwrap()
    }

    fn record(platform: &str, tags: &[&str], digests: &[&str]) -> Record {
        let digest = |name: &&str| reference(name).at(Digest::of(b"list"));
        Record {
            platform: platform.parse().unwrap(),
            diff_ids: vec![Digest::of(platform.as_bytes())],
            top: None,
            blobs: BTreeSet::new(),
            repo_tags: tags.iter().map(|tag| reference(tag)).collect(),
            repo_digests: digests.iter().map(digest).collect(),
            used: Timestamp::UNIX_EPOCH,
            manifest: None,
            is_pinned: false,
        }
    }

    fn state(images: Vec<(&[u8], Record)>) -> State {
        let images = images.into_iter().map(|(id, record)| (Digest::of(id), record)).collect();
        State { images, ..State::default() }
    }

    fn no_holder(_: Digest) -> Option<Holder> {
        None
    }

    #[test]
    fn an_image_has_many_names() {
        let id = Digest::of(b"a");
        let state = state(vec![(b"a", record("linux/amd64", &["nginx:1"], &["nginx"]))]);
        let pinned = format!("nginx:9@{}", Digest::of(b"list"));
        for name in ["nginx:1", "docker.io/nginx:1", &pinned, &id.to_string(), &id.hex()[..4]] {
            assert_eq!(state.find(name), Some(id), "{name}");
        }
        for name in ["nginx", "", "sha256:", "zz"] {
            assert_eq!(state.find(name), None, "{name}");
        }
    }

    #[test]
    fn a_manifest_list_resolves_to_this_platform() {
        let native = Platform::of_this_machine().to_string();
        let other = if native == "linux/s390x" { "linux/amd64" } else { "linux/s390x" };
        for ids in [[b"a", b"b"], [b"b", b"a"]] {
            let state = state(vec![
                (ids[0], record(&native, &[], &["nginx"])),
                (ids[1], record(other, &[], &["nginx"])),
            ]);
            let name = reference("nginx").at(Digest::of(b"list"));
            assert_eq!(state.get(&name), Some(Digest::of(ids[0])));
        }
    }

    #[test]
    fn a_tag_moves() {
        let mut state = state(vec![
            (b"a", record("linux/amd64", &["a"], &[])),
            (b"b", record("linux/amd64", &[], &[])),
        ]);
        state.tag(Digest::of(b"b"), &reference("a"));
        assert_eq!(state.find("a"), Some(Digest::of(b"b")));
        assert!(state.images[&Digest::of(b"a")].repo_tags.is_empty());
    }

    #[test]
    fn an_image_is_removed_with_its_last_name() {
        let id = Digest::of(b"a");
        let full = state(vec![(b"a", record("linux/amd64", &["n:1", "n:2"], &["n"]))]);
        let mut state = full.clone();
        let untagged = |name: &str| Removed::Untagged(reference(name));
        assert_eq!(state.remove("n:1", false, no_holder), Ok(vec![untagged("n:1")]));
        let digest = Removed::Untagged(reference("n").at(Digest::of(b"list")));
        let rest = [untagged("n:2"), digest, Removed::Deleted(id)];
        let removed = state.remove("n:2", false, no_holder).unwrap();
        assert!(
            removed.len() == 3 && rest.iter().all(|step| removed.contains(step)),
            "{removed:?}"
        );
        assert_eq!(state.images.len(), 0);
        let error = state.remove("n:2", true, no_holder).unwrap_err();
        assert_eq!(error.to_string(), "No such image: n:2");

        let mut state = full;
        assert_eq!(state.remove(&id.short(), false, no_holder).unwrap().len(), 4);
    }

    #[test]
    fn a_holder_blocks_the_removal_of_an_image() {
        let id = Digest::of(b"a");
        let full = state(vec![(b"a", record("linux/amd64", &["n:1", "n:2"], &[]))]);
        let user = |ended| move |_| Some(Holder { name: "task web.1".to_owned(), ended });
        for (name, ended, expected) in [
            ("n:2", false, "(must be forced) - image is being used by task web.1"),
            ("n:2", true, "(must be forced) - image is being used by task web.1"),
            (&id.hex(), false, "(cannot be forced) - image is being used by task web.1"),
            (&id.hex(), true, "(must be forced) - image is being used by task web.1"),
        ] {
            let mut state = full.clone();
            assert!(state.remove("n:1", false, user(ended)).is_ok());
            let error = state.remove(name, false, user(ended)).unwrap_err().to_string();
            assert!(error.ends_with(expected), "{name}, {ended}: {error}");
            assert_eq!(state.find("n:2"), Some(id));
            let forced = state.remove(name, true, user(ended));
            assert_eq!(forced.is_err(), expected.starts_with("(cannot"), "{name}, {ended}");
            // An image that a running container uses may lose its name, but is not deleted.
            assert_eq!(state.images.contains_key(&id), !ended, "{name}");
        }
    }

    #[test]
    fn removing_an_id_with_several_names_needs_force() {
        let mut state = state(vec![(b"a", record("linux/amd64", &["a", "b"], &[]))]);
        let id = Digest::of(b"a");
        assert_eq!(state.remove(&id.hex(), false, no_holder), Err(RemoveError::Named(id)));
        assert_eq!(state.remove(&id.hex(), true, no_holder).unwrap().len(), 3);
    }

    #[test]
    fn only_trees_that_nobody_needs_are_swept() {
        let mut state = state(vec![(b"a", record("linux/amd64", &["a"], &[]))]);
        let ids = [Digest::of(b"linux/amd64"), Digest::of(b"held"), Digest::of(b"left")];
        for (number, id) in (0..).zip(ids) {
            state.trees.insert(id, Tree { number, bytes: 1, implied: Vec::new() });
        }
        assert_eq!(state.sweep(|id| id == ids[1]), [2]);
        assert_eq!(state.sweep(|_| false), [1]);
        assert_eq!(state.trees.len(), 1);
    }
}
