//! Holds the table of calls against what other releases rely on.

use super::*;
use crate::{
    Policy,
    messages::{LeaveRequest, ManagersRequest, StatsRequest},
};

/// Each call's path, its limit in bytes, and who may make it. A change of a line changes the
/// protocol, or somebody's rights.
const AGREED: &str = "\
AntiEntropy /antientropy 8388608 Node RecordedNode
Attachments /attachments 1048576 Node Stored
Audit /audit 16384 Manager RecordedManager
Connections /connections 4096 Manager RecordedManager
Doctor /doctor 1048576 Manager RecordedManager
Exec /exec 1048576 Manager RecordedManager
Groups /groups 131072 Node RecordedNode
Image /image 131072 Node RecordedNode
ImageFacts /image/facts 4096 Manager RecordedManager
ImagePermit /image/permit 4096 Node Stored
Join /join 1048576 Joiner None
Keys /keys 4096 Node RecordedNode
Leave /leave 1048576 Node Stored
Link /link 4096 Node RecordedNode
Loads /loads 4096 Manager RecordedManager
Logs /logs 1048576 Manager RecordedManager
Managers /managers 1024 Node RecordedNode
Neighbour /neighbour 1024 Node RecordedNode
Outgoing /outgoing 16384 Node RecordedNode
OutgoingTask /outgoing/task 1024 Node RecordedNode
Paths /paths 1048576 Manager RecordedManager
Raft(Append) /raft/append 16777216 Manager Voice
Raft(ChangeVoters) /raft/change-voters 16777216 Manager Voice
Raft(PreVote) /raft/pre-vote 16777216 Manager Voice
Raft(Propose) /raft/propose 16777216 Manager Voice
Raft(ReadIndex) /raft/read-index 16777216 Manager Voice
Raft(Snapshot) /raft/snapshot 1073741824 Manager Voice
Raft(TransferLeader) /raft/transfer-leader 16777216 Manager Voice
Raft(Vote) /raft/vote 16777216 Manager Voice
Recovery /recovery 1048576 Manager RecordedManager
Renew /renew 1048576 Node Stored
Report /report 4194304 Node Stored
RoutedCopy /routed/copy 131072 Node RecordedNode
RoutedCover /routed/cover 16384 Node RecordedNode
RoutedResets /routed/resets 262144 Node RecordedNode
Secrets /payloads 4096 Node Stored
Session /session 1048576 Node Stored
Stats /stats 1048576 Manager RecordedManager
TakeOver /take-over 16384 Node RecordedNode
TaskApi /task-api 131072 Node Stored
TaskSocket /task-socket 2097152 Manager RecordedManager
Trace /trace 16384 Manager RecordedManager
Traffic /traffic 4096 Manager RecordedManager
Tunnel(Accept) /tunnel/accept 0 Node Stored
Tunnel(Listen) /tunnel/listen 0 Node Stored
Tunnel(Open) /tunnel/open 0 Node Stored
Usage /usage 1048576 Manager RecordedManager
Volume /volume 4096 Manager RecordedManager
VolumeFetch /volume/fetch 0 Node RecordedNode
VolumeRecords /volume/records 1048576 Node Stored
VolumeWork /volume/work 0 Manager RecordedManager
";

#[test]
fn paths_limits_and_callers_stay_as_agreed() {
    let mut declared = Vec::new();
    for route in all_routes() {
        let Policy { caller, standing } = route.policy();
        declared.push(format!("{route:?} {route} {} {caller:?} {standing:?}", route.body_limit()));
    }
    declared.sort();

    assert_eq!(declared, AGREED.lines().collect::<Vec<_>>());
}

#[test]
fn every_route_round_trips_through_its_path() {
    for route in all_routes() {
        assert_eq!(Route::parse(&route.path()), Some(route));
    }
    for path in
        ["/", "/raft/", "/raft/erase", "/joins", "/JOIN", "/session/", "/tunnel/", "/raft/open", ""]
    {
        assert_eq!(Route::parse(path), None, "{path}");
    }
}

#[test]
fn requests_without_fields_are_sent_as_nil() {
    let nil = [0xc0];
    assert_eq!(rmp_serde::to_vec_named(&LeaveRequest::default()).unwrap(), nil);
    assert_eq!(rmp_serde::to_vec_named(&ManagersRequest::default()).unwrap(), nil);
    assert_eq!(rmp_serde::to_vec_named(&StatsRequest(None)).unwrap(), nil);
}
