//! Searches for a linearization: a sequential order of a history's operations that is consistent
//! with their timing and results.

use std::{
    collections::HashSet,
    fmt::{self, Debug},
    hash::Hash,
};

use crate::{Action, Operation};

/// The most states that the search visits before it gives up. That takes a few seconds and a few
/// hundred megabytes.
const VISITED_MAX: usize = 4_000_000;
/// The most operations that an error message shows.
const SHOWN_MAX: usize = 40;

/// Why a history is rejected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Unexplained {
    /// The history is not linearizable. The text shows the operations at which the search failed.
    Impossible(String),
    /// Too many orders are possible to try all of them: record shorter histories or fewer clients.
    GaveUp,
}

impl fmt::Display for Unexplained {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Impossible(message) => f.write_str(message),
            Self::GaveUp => {
                write!(f, "undecided after {VISITED_MAX} steps: the history is too long")
            }
        }
    }
}

impl std::error::Error for Unexplained {}

/// Checks that `operations` are linearizable on a register that starts with the value `initial`.
///
/// # Errors
/// [`Unexplained`].
pub fn check<V: Clone + Eq + Hash + Debug>(
    initial: V,
    operations: &[Operation<V>],
) -> Result<(), Unexplained> {
    let mut relevant: Vec<&Operation<V>> =
        operations.iter().filter(|operation| is_relevant(operation, operations)).collect();
    relevant.sort_by_key(|operation| operation.called);
    Search::new(initial, &relevant).run()
}

/// Whether the search must consider an operation. An operation that got no response may never have
/// happened. So it is skipped, unless another operation saw the value that it wrote.
fn is_relevant<V: Eq>(operation: &Operation<V>, all: &[Operation<V>]) -> bool {
    let (Action::Write(written) | Action::Swap { to: written, .. }) = &operation.action else {
        return operation.answered.is_some();
    };
    operation.answered.is_some()
        || all.iter().any(|other| match &other.action {
            Action::Read(seen) | Action::Swap { from: seen, .. } => seen == written,
            Action::Write(_) => false,
        })
}

/// Returns the register's value after an action, or `None` if the action is impossible on `value`.
fn step<V: Clone + Eq>(value: &V, action: &Action<V>) -> Option<V> {
    match action {
        Action::Read(seen) => (seen == value).then(|| value.clone()),
        Action::Write(written) => Some(written.clone()),
        Action::Swap { from, to } => (from == value).then(|| to.clone()),
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Event {
    Call(usize),
    Answer(usize),
}

/// A bit set of the operations that the search has linearized so far.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Placed(Vec<u64>);

impl Placed {
    fn set(&mut self, operation: usize, placed: bool) {
        let bit = 1 << (operation % 64);
        if placed {
            self.0[operation / 64] |= bit;
        } else {
            self.0[operation / 64] &= !bit;
        }
    }

    fn has(&self, operation: usize) -> bool {
        self.0[operation / 64] & (1 << (operation % 64)) != 0
    }
}

/// The state of the search for a linearization. The calls and responses of the remaining operations
/// form a linked list in time order. An operation may be linearized next if its call precedes the
/// first response in that list.
struct Search<'a, V> {
    operations: &'a [&'a Operation<V>],
    events: Vec<Event>,
    /// The position of each operation's response in `events`.
    answer_of: Vec<Option<usize>>,
    /// The linked list of remaining events: for each index in `events`, the index of the next. One
    /// extra index is the list's sentinel.
    next: Vec<usize>,
    previous: Vec<usize>,
    placed: Placed,
    value: V,
}

impl<'a, V: Clone + Eq + Hash + Debug> Search<'a, V> {
    fn new(initial: V, operations: &'a [&'a Operation<V>]) -> Self {
        let mut timed = Vec::new();
        for (index, operation) in operations.iter().enumerate() {
            timed.push((operation.called, Event::Call(index)));
            timed.extend(operation.answered.map(|position| (position, Event::Answer(index))));
        }
        timed.sort_by_key(|(position, _)| *position);
        let events: Vec<Event> = timed.into_iter().map(|(_, event)| event).collect();
        let mut answer_of = vec![None; operations.len()];
        for (position, event) in events.iter().enumerate() {
            if let Event::Answer(operation) = event {
                answer_of[*operation] = Some(position);
            }
        }
        let slots = events.len() + 1;
        Self {
            operations,
            answer_of,
            next: (0..slots).map(|position| (position + 1) % slots).collect(),
            previous: (0..slots).map(|position| (position + slots - 1) % slots).collect(),
            placed: Placed(vec![0; operations.len().div_ceil(64)]),
            value: initial,
            events,
        }
    }

    fn head(&self) -> usize {
        self.events.len()
    }

    fn unlink(&mut self, position: usize) {
        let (previous, next) = (self.previous[position], self.next[position]);
        self.next[previous] = next;
        self.previous[next] = previous;
    }

    /// Puts an event back into the list. Calls must come in the reverse order of the
    /// [`Self::unlink`] calls that they undo.
    fn relink(&mut self, position: usize) {
        let (previous, next) = (self.previous[position], self.next[position]);
        self.next[previous] = position;
        self.previous[next] = position;
    }

    fn run(mut self) -> Result<(), Unexplained> {
        let mut required = self.answer_of.iter().flatten().count();
        // The backtracking stack. For each linearized operation, it holds the position of its call
        // and the register's previous value.
        let mut path: Vec<(usize, V)> = Vec::new();
        let mut visited: HashSet<(Placed, V)> = HashSet::new();
        let mut furthest: (usize, Placed, V, usize) =
            (0, self.placed.clone(), self.value.clone(), self.next[self.head()]);
        let mut position = self.next[self.head()];
        while required > 0 {
            match self.events[position] {
                Event::Call(operation) => {
                    let after = step(&self.value, &self.operations[operation].action);
                    self.placed.set(operation, true);
                    let new = after.filter(|v| visited.insert((self.placed.clone(), v.clone())));
                    let Some(after) = new else {
                        self.placed.set(operation, false);
                        position = self.next[position];
                        continue;
                    };
                    if visited.len() > VISITED_MAX {
                        return Err(Unexplained::GaveUp);
                    }
                    path.push((position, std::mem::replace(&mut self.value, after)));
                    self.unlink(position);
                    if let Some(answer) = self.answer_of[operation] {
                        self.unlink(answer);
                        required -= 1;
                    }
                    position = self.next[self.head()];
                }
                Event::Answer(_) => {
                    if path.len() > furthest.0 || furthest.0 == 0 {
                        furthest = (path.len(), self.placed.clone(), self.value.clone(), position);
                    }
                    let Some((call, before)) = path.pop() else {
                        return Err(Unexplained::Impossible(self.describe_failure(&furthest)));
                    };
                    let Event::Call(operation) = self.events[call] else { continue };
                    self.value = before;
                    self.placed.set(operation, false);
                    if let Some(answer) = self.answer_of[operation] {
                        self.relink(answer);
                        required += 1;
                    }
                    self.relink(call);
                    position = self.next[call];
                }
            }
        }
        Ok(())
    }

    /// Builds the error message from the longest partial linearization, and lists the operations
    /// that could not follow it.
    fn describe_failure(&self, furthest: &(usize, Placed, V, usize)) -> String {
        let (count, placed, value, stuck) = furthest;
        let mut message = format!(
            "no order explains the history: after {count} of {} operations the register holds \
             {value:?}, and none of these can come next:",
            self.operations.len()
        );
        let called_before = |operation: &usize| {
            self.events[..=*stuck].contains(&Event::Call(*operation)) && !placed.has(*operation)
        };
        let open: Vec<usize> = (0..self.operations.len()).filter(called_before).collect();
        for operation in open.iter().take(SHOWN_MAX) {
            let Operation { called, answered, action } = self.operations[*operation];
            let answered =
                answered.map_or_else(|| "never".to_owned(), |position| position.to_string());
            message += &format!("\n  {action:?}, called at {called}, answered {answered}");
        }
        if open.len() > SHOWN_MAX {
            message += &format!("\n  and {} more", open.len() - SHOWN_MAX);
        }
        message
    }
}

#[cfg(test)]
mod tests;
