//! The messages that the agent's event loop receives, and their queue.
//!
//! Senders never wait, although the loop does while the disk stalls. Instead, a long queue merges
//! the inputs that can repeat without end. The others each end a step, or have a waiting caller.

use std::{
    collections::{BTreeSet, VecDeque},
    mem::discriminant,
    sync::{Arc, Weak},
};

use mesh_types::{TaskId, task::TaskSet};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use crate::core::{Managers, Outcome};

/// From this length on, the queue merges inputs.
const UNMERGED_MAX: usize = 256;

pub(crate) enum Input {
    Assign(TaskSet),
    AssignLocal(TaskSet),
    Join,
    Leave,
    /// Erases the cluster's removed tasks from the state file. The channel is signalled when that
    /// is done.
    Purge(oneshot::Sender<()>),
    /// The machine is shutting down. The channel is signalled when every task has stopped.
    ShutDown(oneshot::Sender<()>),
    Outcome(TaskId, Outcome),
    Managers(Managers),
}

impl Input {
    /// Whether this input only tells a later state of what `older` tells.
    fn replaces(&self, older: &Self) -> bool {
        match (self, older) {
            (Self::Managers(_), Self::Managers(_)) => true,
            (Self::Outcome(task, new), Self::Outcome(other, old)) => {
                let is_progress = matches!(new, Outcome::Fetching(_) | Outcome::Waiting(_));
                is_progress && task == other && discriminant(new) == discriminant(old)
            }
            _ => false,
        }
    }
}

type Queue = Mutex<VecDeque<Input>>;

pub(crate) fn channel() -> (Sender, Receiver) {
    let queue = Arc::default();
    let (ring, bell) = mpsc::channel(1);
    (Sender { queue: Arc::downgrade(&queue), bell: ring }, Receiver { queue, bell })
}

/// The event loop ends when the last of these is dropped.
#[derive(Clone)]
pub(crate) struct Sender {
    queue: Weak<Queue>,
    bell: mpsc::Sender<()>,
}

impl Sender {
    /// Returns whether the event loop still runs.
    pub(crate) fn send(&self, input: Input) -> bool {
        let Some(queue) = self.queue.upgrade() else { return false };
        push(&mut queue.lock(), input);
        let _ = self.bell.try_send(());
        true
    }

    pub(crate) fn downgrade(&self) -> WeakSender {
        WeakSender { queue: Weak::clone(&self.queue), bell: self.bell.downgrade() }
    }
}

#[derive(Clone)]
pub(crate) struct WeakSender {
    queue: Weak<Queue>,
    bell: mpsc::WeakSender<()>,
}

impl WeakSender {
    pub(crate) fn upgrade(&self) -> Option<Sender> {
        Some(Sender { queue: Weak::clone(&self.queue), bell: self.bell.upgrade()? })
    }
}

pub(crate) struct Receiver {
    queue: Arc<Queue>,
    bell: mpsc::Receiver<()>,
}

impl Receiver {
    /// Returns `None` once all senders are gone. Cancelling it loses no input.
    pub(crate) async fn recv(&mut self) -> Option<Input> {
        loop {
            if let Some(input) = self.try_recv() {
                return Some(input);
            }
            self.bell.recv().await?;
        }
    }

    pub(crate) fn try_recv(&self) -> Option<Input> {
        self.queue.lock().pop_front()
    }
}

fn push(queue: &mut VecDeque<Input>, input: Input) {
    if queue.len() < UNMERGED_MAX {
        return queue.push_back(input);
    }
    queue.retain(|older| !input.replaces(older));

    // A set means something else on the other side of these inputs.
    let last = queue.iter_mut().rfind(|older| {
        matches!(older, Input::Join | Input::Leave | Input::ShutDown(_))
            || discriminant(&**older) == discriminant(&input)
    });
    match (last, input) {
        (Some(Input::Assign(older)), Input::Assign(newer)) => merge(older, newer),
        // The agent removes the files of a container only if it has heard of the container.
        (Some(Input::AssignLocal(older)), Input::AssignLocal(newer))
            if newer.gone.as_ref().is_some_and(BTreeSet::is_empty) =>
        {
            merge(older, newer);
        }
        (_, input) => queue.push_back(input),
    }
}

/// Changes `older` so that it leads to the same tasks as both sets in turn.
fn merge(older: &mut TaskSet, newer: TaskSet) {
    let Some(gone) = &newer.gone else {
        *older = newer;
        return;
    };

    let mut named = gone | &newer.ended;
    named.extend(newer.assigned.iter().map(|task| task.id));
    older.assigned.retain(|task| !named.contains(&task.id));
    older.ended.retain(|task| !named.contains(task));

    if let Some(all_gone) = &mut older.gone {
        all_gone.retain(|task| !named.contains(task));
        all_gone.extend(gone);
    }
    older.assigned.extend(newer.assigned);
    older.ended.extend(newer.ended);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stalled_loop_finds_a_short_queue_that_lacks_nothing() {
        let (sender, receiver) = channel();
        let task = TaskId::from_bits;
        for number in 1..=500 {
            let ended = [task(number)].into();
            let gone = Some([task(number - 1)].into());
            sender.send(Input::Assign(TaskSet { assigned: Vec::new(), ended, gone }));
            sender.send(Input::Managers(Managers::Lost));
            sender.send(Input::Outcome(task(0), Outcome::Fetching(number.to_string())));
        }
        sender.send(Input::Outcome(task(0), Outcome::Done));
        sender.send(Input::Leave);
        sender.send(Input::Assign(TaskSet::default()));

        let inputs = Vec::from_iter(std::iter::from_fn(|| receiver.try_recv()));
        let [earlier @ .., Input::Outcome(_, Outcome::Done), Input::Leave, Input::Assign(_)] =
            &inputs[..]
        else {
            panic!("the last inputs were merged");
        };
        assert!(earlier.len() <= UNMERGED_MAX);

        let mut kept = BTreeSet::from([task(0)]);
        for input in earlier {
            if let Input::Assign(TaskSet { ended, gone: Some(gone), .. }) = input {
                kept = &(&kept - gone) | ended;
            }
        }
        assert_eq!(kept, BTreeSet::from([task(500)]));
    }
}
