//! Finds and counts this node's containers.

use std::sync::Arc;

use mesh_local::Status;

use crate::{
    error::ApiError,
    node_api::containers::{Container, Containers},
    shared::Shared,
};

/// All containers of this node.
pub(crate) async fn all(node_api: &Shared) -> Result<Vec<Container>, ApiError> {
    let Some(containers) = node_api.containers() else { return Ok(Vec::new()) };
    containers.list().await
}

/// Returns three container counts: total, running and paused.
pub(crate) async fn count(node_api: &Shared) -> (usize, usize, usize) {
    let all = all(node_api).await.unwrap_or_default();
    let count = |state| all.iter().filter(|container| container.state() == state).count();
    (all.len(), count(Status::Running), count(Status::Paused))
}

/// Finds a container by its id, by its name with or without a leading slash, or by a prefix of its
/// id.
pub(crate) async fn find(
    node_api: &Shared,
    needle: &str,
) -> Result<(Arc<dyn Containers>, Container), ApiError> {
    let missing = || ApiError::not_found(format!("No such container: {needle}"));
    let containers = node_api.containers().ok_or_else(missing)?;
    let all = containers.candidates(needle.strip_prefix('/').unwrap_or(needle)).await?;
    let ids: Vec<_> =
        all.iter().map(|c| (c.task().container_id(), c.assignment.name.clone())).collect();
    let index = pick(&ids, needle)?.ok_or_else(missing)?;
    let found = all.into_iter().nth(index).ok_or_else(missing)?;
    Ok((containers, found))
}

/// Returns the index of the (id, name) pair that `needle` refers to.
pub(super) fn pick(known: &[(String, String)], needle: &str) -> Result<Option<usize>, ApiError> {
    let name = needle.strip_prefix('/').unwrap_or(needle);
    // A full id takes precedence over a name, because a user may give one container another's id as
    // its name.
    let named = known.iter().position(|(id, _)| id == needle);
    let named = named.or_else(|| known.iter().position(|(_, candidate)| candidate == name));
    if named.is_some() || needle.is_empty() {
        return Ok(named);
    }
    let mut prefixed = (0..known.len()).filter(|at| known[*at].0.starts_with(needle));
    match (prefixed.next(), prefixed.next()) {
        (_, Some(_)) => {
            Err(ApiError::bad_request(format!("multiple IDs found with provided prefix: {needle}")))
        }
        (found, None) => Ok(found),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn containers_are_found_as_users_name_them() {
        let known = [("ab12", "web.1.x"), ("ab34", "web.2.y"), ("cd56", "ab1")];
        let known = known.map(|(id, name)| (id.to_owned(), name.to_owned()));
        let find = |needle| pick(&known, needle).map_err(|error| error.message);
        assert_eq!(find("web.2.y"), Ok(Some(1)));
        assert_eq!(find("/web.2.y"), Ok(Some(1)));
        assert_eq!(find("ab3"), Ok(Some(1)));
        assert_eq!(find("ab1"), Ok(Some(2)), "a name comes before a prefix");
        assert_eq!(find("ab").unwrap_err(), "multiple IDs found with provided prefix: ab");
        assert_eq!((find(""), find("/"), find("web")), (Ok(None), Ok(None), Ok(None)));
    }
}
