//! Network policy, from labels to real connections. The labs have the nodes `m1`, `w1` and `w2`.
//! The kernel tests of `mesh-linux` cover single packets.

mod adoption;
mod labels;
mod names;
mod peers;
pub mod ports;
mod restarts;
mod steps;

pub(super) use self::steps::{are_denied, become_allowed, become_denied};
use self::{
    adoption::suggested_rules_are_audited_and_enforced,
    labels::{mistakes_are_refused_or_flagged, rules_do_not_cut_the_cluster},
    names::a_name_is_allowed_without_the_daemon,
    peers::{a_first_packet_is_filtered, a_network_closes_its_members, rules_follow_services},
    restarts::a_failed_write_opens_nothing,
};
use super::group;

group!("policy": mistakes_are_refused_or_flagged, rules_do_not_cut_the_cluster,
    a_name_is_allowed_without_the_daemon, a_failed_write_opens_nothing;
    tunnel: suggested_rules_are_audited_and_enforced, rules_follow_services,
    a_first_packet_is_filtered, a_network_closes_its_members);
