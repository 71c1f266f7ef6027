//! Divides the limits on sockets in tasks. One deployer may take half of each, and all deployers
//! together three quarters, so that admins always find room.

use axum::http::StatusCode;
use mesh_types::{NodeId, UserId};
use parking_lot::Mutex;

use crate::{access::Access, error::ApiError};

/// The most captures that one manager runs.
pub(super) const CAPTURES_MAX: usize = 16;

static TAKEN: Mutex<Vec<(Resource, UserId)>> = Mutex::new(Vec::new());

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Resource {
    Capture,
    CapturedTask(NodeId),
    Connection(NodeId),
}

impl Resource {
    /// The limit for all users, which the resource's owner enforces, and its name.
    fn limit(self) -> (usize, &'static str) {
        match self {
            Self::Capture => (CAPTURES_MAX, "captures"),
            Self::CapturedTask(_) => (64, "captured tasks on one node"),
            Self::Connection(_) => (240, "forwarded connections to one node"),
        }
    }
}

/// One use of a resource, until it is dropped.
pub(super) struct Share(Option<(Resource, UserId)>);

impl Share {
    pub(super) fn take(access: &Access, resource: Resource) -> Result<Self, ApiError> {
        match access.user() {
            Some(user) if !access.is_admin() => Self::of_deployer(user.id, resource),
            _ => Ok(Self(None)),
        }
    }

    fn of_deployer(user: UserId, resource: Resource) -> Result<Self, ApiError> {
        let (limit, name) = resource.limit();
        let own_max = limit / 2;
        let all_max = limit * 3 / 4;

        let mut taken = TAKEN.lock();
        let own = taken.iter().filter(|entry| **entry == (resource, user)).count();
        let all = taken.iter().filter(|entry| entry.0 == resource).count();
        if own >= own_max || all >= all_max {
            let message =
                format!("a deployer may have {own_max} {name}, and all {all_max}: end some");
            return Err(ApiError::new(StatusCode::TOO_MANY_REQUESTS, message));
        }

        taken.push((resource, user));
        Ok(Self(Some((resource, user))))
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        let mut taken = TAKEN.lock();
        if let Some(index) = taken.iter().position(|entry| Some(*entry) == self.0) {
            taken.swap_remove(index);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deployers_leave_room_for_each_other_and_for_admins() {
        let take_all = |user| {
            let take = |_| Share::of_deployer(UserId::from_bits(user), Resource::Capture).ok();
            Vec::from_iter((0..CAPTURES_MAX).filter_map(take))
        };

        let first = take_all(1);
        let second = take_all(2);
        assert_eq!([first.len(), second.len(), take_all(3).len()], [8, 4, 0]);
        assert!(Share::take(&Access::Local, Resource::Capture).is_ok());

        drop(first);
        assert_eq!(take_all(3).len(), 8);
    }
}
