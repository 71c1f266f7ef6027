//! Encodes a long list in steps, because writes wait while the store is read.
//!
//! The last step selects the objects anew, and converts those that have changed meanwhile. So the
//! list has the objects of one revision, each in its version of that revision.

use std::collections::BTreeMap;

use axum::{
    http::header::CONTENT_TYPE,
    response::{IntoResponse as _, Response},
};
use mesh_control::store::Store;
use mesh_types::Revision;
use serde::Serialize;

use crate::{
    error::ApiError,
    shared::{Shared, read},
};

/// How many objects are converted in one read of the store.
const STEP: usize = 256;

/// An object's id and version.
type Key<Id> = (Id, Revision);

/// Responds with the JSON array of the objects that `select` names.
pub(crate) fn respond<Id: Copy + Ord, T: Serialize>(
    node_api: &Shared,
    select: impl Fn(&Store) -> Result<Vec<Key<Id>>, ApiError>,
    convert: impl Fn(&Store, Id) -> Option<T>,
) -> Result<Response, ApiError> {
    let convert_all = |store: &Store, keys: &[Key<Id>]| -> Vec<(Key<Id>, T)> {
        keys.iter().filter_map(|key| Some((*key, convert(store, key.0)?))).collect()
    };

    let mut encoded = BTreeMap::new();
    let early = read(node_api, &select)??;
    if early.len() > STEP {
        for keys in early.chunks(STEP) {
            encode(read(node_api, |store| convert_all(store, keys))?, &mut encoded)?;
        }
    }

    let (listed, changed) = read(node_api, |store| {
        let listed = select(store)?;
        let mut changed = listed.clone();
        changed.retain(|key| !encoded.contains_key(key));
        Ok::<_, ApiError>((listed, convert_all(store, &changed)))
    })??;
    encode(changed, &mut encoded)?;

    let length: usize = encoded.values().map(|object| object.len() + 1).sum();
    let mut json = Vec::with_capacity(length + 2);
    json.push(b'[');
    for (index, object) in listed.iter().filter_map(|key| encoded.remove(key)).enumerate() {
        if index > 0 {
            json.push(b',');
        }
        json.extend_from_slice(&object);
    }
    json.push(b']');

    Ok(([(CONTENT_TYPE, "application/json")], json).into_response())
}

fn encode<K: Ord, T: Serialize>(
    objects: Vec<(K, T)>,
    encoded: &mut BTreeMap<K, Box<[u8]>>,
) -> Result<(), ApiError> {
    for (key, object) in objects {
        let json = serde_json::to_vec(&object);
        let json = json.map_err(|error| ApiError::internal(error.to_string()))?;
        encoded.insert(key, json.into_boxed_slice());
    }
    Ok(())
}
