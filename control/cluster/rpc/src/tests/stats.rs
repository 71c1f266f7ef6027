//! Tests the two forms of a request for stats, which share one route.

use super::*;
use crate::messages::StatsRequest;

#[tokio::test(flavor = "multi_thread")]
async fn a_request_for_stats_may_name_a_revision() {
    let cluster = Cluster::new(1);
    let (server, _) = listen(&cluster.node(1, Role::Manager)).await;
    let (caller, to) = (client(&cluster.node(2, Role::Manager)), server.address());
    for since in [None, Some(Revision::MIN)] {
        let answer = caller.ask(to, Expect::Manager, &StatsRequest(since), TIMEOUT).await.unwrap();
        assert_eq!(answer.applied, since);
    }
    // This is the request of releases 1 to 3.
    let answer: StatsResponse =
        caller.call(to, Expect::Manager, Route::Stats, &(), TIMEOUT).await.unwrap();
    assert_eq!(answer.applied, None);
}
