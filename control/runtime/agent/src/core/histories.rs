//! Tests the agent's core with random sequences of events, in which steps may fail and the daemon
//! may exit at any time.

use super::*;

/// The actual state of one task on the simulated node.
#[derive(Debug, Default, Clone)]
struct SimulatedTask {
    fetched: bool,
    /// The task holds its image, so the image cannot be removed.
    held: bool,
    files: bool,
    created: bool,
    running: bool,
    ended: Option<Exit>,
    attached: bool,
    starts: u32,
    detach_failed: bool,
}

#[derive(Debug, Default)]
struct World {
    real: BTreeMap<TaskId, SimulatedTask>,
    pending: Vec<Action>,
    reported: BTreeMap<TaskId, TaskState>,
    forgotten: BTreeSet<TaskId>,
    core: Core,
    now: u64,
}

#[derive(Debug, Clone)]
enum Op {
    Assign(Vec<(u8, u8)>),
    /// Runs a pending step, which succeeds or fails.
    RunStep(usize, bool),
    /// A running task exits by itself.
    Exit(u8, i32),
    Restart,
}

impl World {
    fn collect(&mut self) {
        while let Some(action) = self.core.poll_action() {
            let is_concurrent = |step: &Step| matches!(step, Step::Watch | Step::Check(_));
            if !is_concurrent(&action.step) {
                let clash =
                    self.pending.iter().any(|p| p.task == action.task && !is_concurrent(&p.step));
                assert!(!clash, "two steps at once: {action:?} in {:?}", self.pending);
            }
            self.pending.push(action);
        }
        for TaskView { assignment, status, .. } in self.core.assigned_tasks() {
            let last = self.reported.entry(assignment.id).or_default();
            assert!(status.state >= *last, "went back from {last:?} to {status:?}");
            *last = status.state;
            assert!(status.state.is_final() || !status.message.is_empty(), "{status:?}");
            let real = self.real.entry(assignment.id).or_default();
            if status.state.is_final() {
                assert!(!real.running && !real.created, "final, but the process exists: {real:?}");
                assert!(
                    !real.attached || real.detach_failed,
                    "final, but still attached: {real:?}"
                );
            }
        }
    }

    fn run_pending(&mut self, index: usize, succeeds: bool) {
        let is_ready = |action: &Action, real: &BTreeMap<TaskId, SimulatedTask>| {
            let ended = real.get(&action.task).is_some_and(|real| real.ended.is_some());
            action.step != Step::Watch || ended
        };
        let ready: Vec<usize> =
            (0..self.pending.len()).filter(|at| is_ready(&self.pending[*at], &self.real)).collect();
        if ready.is_empty() {
            return;
        }
        let action = self.pending.remove(ready[index % ready.len()]);
        let real = self.real.entry(action.task).or_default();
        let outcome = if let Step::Check(check) = &action.step {
            let result = HealthResult {
                start_ms: 0,
                end_ms: 0,
                exit_code: i32::from(!succeeds),
                output: String::new(),
            };
            let (after, took) = (action.after, Duration::ZERO);
            Outcome::Checked(Box::new(CheckReport { pid: check.pid, after, took, result }))
        } else if succeeds || action.step == Step::Watch {
            real.run_step(&action.step)
        } else {
            real.detach_failed |= action.step == Step::Detach;
            // Even a failed fetch may leave the task holding its image: it may have pulled the
            // image, and then failed to set up the volumes.
            real.held |= matches!(action.step, Step::Fetch(_));
            if action.step == Step::Start {
                // The shim records the failed start and exits.
                let SimulatedTask { fetched, held, attached, starts, .. } = *real;
                let left =
                    SimulatedTask { fetched, held, attached, starts, ..SimulatedTask::default() };
                *real = SimulatedTask { files: true, ..left };
            }
            Outcome::Failed("no".into())
        };
        self.core.handle_outcome(self.now, action.task, outcome);
    }

    fn restart(&mut self) {
        // Drop the steps in progress. In reality they might still complete, but other random
        // histories cover that case by restarting just after the step.
        self.pending.clear();
        // After a restart, a task holds a reference to its image only if its files are found.
        self.real.values_mut().for_each(|real| real.held = real.found().is_some());
        let found = self.real.iter().filter_map(|(id, real)| Some((*id, real.found()?))).collect();
        self.core = Core::restore(self.now, self.core.all_persisted(), found);
    }

    fn run(&mut self, op: Op) {
        self.now += 1;
        match op {
            Op::Assign(set) => {
                let desired =
                    [TaskState::Ready, TaskState::Running, TaskState::Shutdown, TaskState::Remove];
                let set: BTreeMap<u8, u8> = set.into_iter().collect();
                let set = set.iter().map(|(id, want)| {
                    let want = desired[usize::from(*want) % desired.len()];
                    let mut task = task(u128::from(*id), want);
                    if id % 4 >= 2 {
                        task.spec.runtime = Runtime::Oci;
                    }
                    // Give half of the tasks a port and a drain time. Simulated tasks never listen,
                    // so the agent never finds that port open.
                    if id % 2 == 1 {
                        task.ports = vec![(Protocol::Tcp, 80)];
                        task.drain = Duration::from_secs(1);
                    }
                    task
                });
                let set: Vec<TaskAssignment> = set
                    // Managers never reassign a task that they have forgotten.
                    .filter(|t| !self.forgotten.contains(&t.id))
                    .collect();
                let assigned: BTreeSet<TaskId> = set.iter().map(|t| t.id).collect();
                let known = self.reported.keys().copied();
                self.forgotten.extend(known.filter(|id| !assigned.contains(id)));
                self.core.handle_full_set(self.now, set, &BTreeSet::new());
            }
            Op::RunStep(index, succeeds) => self.run_pending(index, succeeds),
            Op::Exit(id, code) => {
                let real = self.real.entry(TaskId::from_bits(u128::from(id))).or_default();
                if real.running {
                    real.end(code);
                }
            }
            Op::Restart => self.restart(),
        }
        self.collect();
    }
}

impl SimulatedTask {
    fn end(&mut self, code: i32) {
        self.running = false;
        self.created = false;
        self.ended = Some(exit(code));
    }

    fn found(&self) -> Option<FoundState> {
        if self.running {
            Some(FoundState::Running { netns: netns(), pid: 1 })
        } else if self.created {
            Some(FoundState::Created { netns: netns() })
        } else if let Some(exit) = &self.ended {
            Some(FoundState::Exited(exit.clone()))
        } else {
            self.files.then_some(FoundState::Lost)
        }
    }

    fn run_step(&mut self, step: &Step) -> Outcome {
        match step {
            Step::Fetch(_) => {
                (self.fetched, self.held) = (true, true);
                Outcome::Done
            }
            Step::Prepare(task) => {
                assert!(!self.running && self.starts == 0, "prepared again after it ran: {self:?}");
                assert!(self.fetched || task.spec.runtime == Runtime::Process, "not fetched");
                (self.files, self.created) = (true, true);
                let has_check = task.spec.runtime == Runtime::Oci;
                Outcome::Prepared(netns(), has_check.then(health_gate_tests::check))
            }
            Step::Attach(..) => {
                self.attached = true;
                Outcome::Done
            }
            Step::Start => {
                assert!(self.created && self.attached, "started before the attach: {self:?}");
                assert_eq!(self.starts, 0, "started twice");
                (self.created, self.running) = (false, true);
                self.starts += 1;
                Outcome::Started(1)
            }
            Step::Pause => Outcome::Done,
            Step::ReadLimit(_) => unreachable!("no task of a history has a limit"),
            Step::Close => {
                // Do not require the task to be running, since it may have exited by itself
                // meanwhile.
                assert!(self.attached, "closed while detached: {self:?}");
                Outcome::Done
            }
            Step::Poll { .. } => Outcome::Polled(Sockets::default(), Duration::from_millis(100)),
            Step::Check(_) => unreachable!("the caller chooses a check's result"),
            Step::Watch => match &self.ended {
                Some(exit) => Outcome::Ended(exit.clone()),
                None => Outcome::Lost("gone".into()),
            },
            Step::Stop { .. } => {
                if self.running {
                    self.end(143);
                }
                Outcome::Done
            }
            Step::Detach => {
                assert!(
                    !self.running && !self.created,
                    "detached while the process exists: {self:?}"
                );
                self.attached = false;
                Outcome::Done
            }
            Step::Remove => {
                assert!(!self.running, "removed while running");
                // Removing a task leaves its image on the node, so keep `fetched`.
                let Self { fetched, attached, starts, .. } = *self;
                *self = Self { fetched, attached, starts, ..Self::default() };
                Outcome::Done
            }
        }
    }
}

fn op() -> impl Strategy<Value = Op> {
    let set = proptest::collection::vec((0u8..4, 0u8..4), 0..4);
    prop_oneof![
        2 => set.prop_map(Op::Assign),
        8 => (any::<usize>(), proptest::bool::weighted(0.8))
            .prop_map(|(at, succeeds)| Op::RunStep(at, succeeds)),
        1 => (0u8..4, prop_oneof![Just(0), Just(3)]).prop_map(|(id, code)| Op::Exit(id, code)),
        1 => Just(Op::Restart),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2000, ..ProptestConfig::default() })]
    #[test]
    fn every_history_is_orderly_and_ends_clean(ops in proptest::collection::vec(op(), 0..120)) {
        let mut world = World::default();
        for op in ops {
            world.run(op);
        }
        world.run(Op::Assign(Vec::new()));
        let mut rounds = 0;
        while !world.pending.is_empty() {
            world.run(Op::RunStep(0, true));
            rounds += 1;
            prop_assert!(rounds < 1000, "steps never finish: {:?}", world.pending);
        }
        prop_assert_eq!(world.core.leaving(), 0);
        for (id, real) in world.real {
            let left = real.files || real.created || real.running || real.attached || real.held;
            prop_assert!(!left, "{} left {:?}", id, real);
        }
    }

    #[test]
    fn without_failures_every_task_reaches_its_desired_state(
        wants in proptest::collection::vec(0u8..3, 1..6)
    ) {
        let mut world = World::default();
        let set = wants.iter().enumerate().map(|(id, want)| (id as u8, *want)).collect();
        world.run(Op::Assign(set));
        for _ in 0..1000 {
            world.run(Op::RunStep(0, true));
        }
        let reached: Vec<TaskState> =
            world.core.assigned_tasks().map(|task| task.status.state).collect();
        let expected: Vec<TaskState> = wants
            .iter()
            .map(|want| usize::from(*want))
            .map(|want| [TaskState::Ready, TaskState::Running, TaskState::Shutdown][want])
            .collect();
        prop_assert_eq!(reached, expected);
    }
}
