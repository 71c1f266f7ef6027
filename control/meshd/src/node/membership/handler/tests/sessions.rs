//! Tests sessions and reports against a manager with a real store.

use futures::future::try_join_all;
use mesh_control::stream::RecordLog;

use super::*;

const SERVICE: ServiceId = ServiceId::from_bits(7);

impl Fixture {
    fn revision(&self) -> Revision {
        self.manager.raft.read(|store| store.revision)
    }

    async fn create_service(&self) {
        self.propose(Command::CreateService { id: SERVICE, spec: Box::new(program()) }).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_gets_its_records_and_is_not_asked_about_other_writes() {
    let fixture = Fixture::start("concerns").await;
    let worker = fixture.add(2, Role::Worker).await;
    let at = fixture.server.address();
    let request = session_request();
    let mut session = worker.session(at, &request, TIMEOUT).await.unwrap();

    let delta = session.next().await.unwrap().unwrap().delta;
    let mut log = RecordLog::default();
    fixture.manager.raft.read(|store| log.update(store));
    assert!(delta.upserts.len() >= 2);
    assert_eq!(delta, log.delta(Revision::MIN, &BTreeSet::new(), &delta.scopes));

    let report = ReportRequest { acked: delta.to, ..ReportRequest::default() };
    worker.ask(at, Expect::Manager, &report, TIMEOUT).await.unwrap();
    fixture.create_service().await;
    let unrelated = fixture.revision();
    assert_eq!(fixture.manager.acks()[&NodeId::from_bits(2)], unrelated);

    fixture.add(3, Role::Worker).await;
    while session.next().await.unwrap().unwrap().is_bare() {}
    assert_eq!(fixture.manager.acks()[&NodeId::from_bits(2)], unrelated);
    fixture.stop().await;
}

#[tokio::test]
async fn reports_share_an_entry_and_a_repeated_one_takes_none() {
    let fixture = Fixture::start("batches").await;
    fixture.create_service().await;
    for number in 2..10_u64 {
        fixture.add(number, Role::Worker).await;
        let id = TaskId::from_bits(number.into());
        let create = TaskChange::Create {
            id,
            service: SERVICE,
            slot: Some(number),
            node: None,
            desired: TaskState::Running,
            start_at_ms: None,
            replaces: None,
            spec_version: None,
        };
        let assign = TaskChange::Assign { id, node: NodeId::from_bits(number.into()) };
        fixture.propose(Command::ChangeTasks(vec![create, assign])).await;
    }

    let entries_for = async |state: TaskState| {
        let before = fixture.revision();
        let reports = (2..10).map(|number| {
            let status = TaskStatus { state, ..TaskStatus::default() };
            let statuses = vec![(TaskId::from_bits(number), status)];
            fixture.manager.tasks_reported(NodeId::from_bits(number), statuses)
        });
        try_join_all(reports).await.unwrap();

        let is_stored = |store: &Store| store.tasks.values().all(|task| task.status.state == state);
        assert!(fixture.manager.raft.read(is_stored));
        fixture.revision().get() - before.get()
    };

    assert_eq!(entries_for(TaskState::Running).await, 1);
    assert_eq!(entries_for(TaskState::Running).await, 0);
    fixture.stop().await;
}

#[tokio::test]
async fn a_session_that_gets_no_turn_is_still_served() {
    let fixture = Fixture::start("turns").await;
    let worker = fixture.add(2, Role::Worker).await;
    fixture.manager.feed_turns.forget_permits(usize::MAX);

    let request = session_request();
    let mut session = worker.session(fixture.server.address(), &request, TIMEOUT).await.unwrap();
    let update = timeout(TIMEOUT, session.next()).await.expect("the node gives up");

    assert!(!update.unwrap().unwrap().delta.upserts.is_empty());
    fixture.stop().await;
}
