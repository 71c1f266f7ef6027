//! What the managers know of the cluster's volumes, and the plans for operations on them.
//!
//! Every operation takes the same steps. A `plan_*` function checks it and builds its
//! [lock](crate::model::VolumeLock). The manager takes that lock, waits until
//! [its tasks](crate::store::Store::tasks_stopped_by) have ended, lets the nodes do the work, and
//! commits the lock.

pub(crate) mod constraints;
mod copies;
mod passed_over;
mod plan;
#[cfg(test)]
mod tests;
mod unrecorded;

pub(crate) use self::passed_over::PassedOver;
pub use self::{
    copies::{Keep, VolumeCopy, copies, kept_volumes, unrecorded_user},
    plan::{
        MovePlan, empty_targets, home_nodes, move_targets, plan_backup, plan_choice,
        plan_default_restore, plan_move, plan_restore, removed_holder, stranded_readers,
    },
    unrecorded::Unrecorded,
};
