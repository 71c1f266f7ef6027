//! Protects against declaring a healthy member dead. The method is adapted to foca from Lifeguard
//! (Dadgar, Phillips, Currey, 2017).
//!
//! foca declares a suspect dead if its timer expires before a higher incarnation arrives. Under
//! packet loss that is too early, because a healthy member's refutation may be lost. So this module
//! holds the timer back. It declares a suspect dead only if all of these hold for a whole suspicion
//! timeout (a window):
//! - The suspect answered none of the many queries that this node sent to it.
//! - No other authentic message came from the suspect.
//! - This node was healthy itself: it was not stalled, and it received messages from other members.
//!
//! If this node hears from no member for several windows, it declares the suspect dead anyway.

use std::{collections::BTreeMap, time::Duration};

use foca::{Incarnation, Timer};
use mesh_types::NodeNumber;

use crate::member::Member;

/// If this node hears from no member at all, the fault may be its own. It then waits this many
/// extra suspicion timeouts before it declares a suspect dead.
const MAX_ISOLATED_WINDOWS: u8 = 3;

/// One member that this node suspects.
#[derive(Debug)]
pub(crate) struct Suspicion {
    pub(crate) member: Member,
    pub(crate) incarnation: Incarnation,
    /// foca's timer. Returning it to foca declares the member dead.
    timer: Timer<Member>,
    /// How long the suspect must stay silent to be declared dead. A distant suspect gets longer.
    window: Duration,
    since: Duration,
    next_ask: Duration,
    deadline: Duration,
    isolated_windows: u8,
}

/// What to do about a suspect now.
#[derive(Debug)]
pub(crate) enum Verdict {
    /// Ask the suspect whether it is alive.
    Ask { suspect: Member, incarnation: Incarnation },
    /// The suspect is dead: return this timer to foca.
    Dead(Timer<Member>),
}

/// All members that this node suspects, by number.
#[derive(Debug)]
pub(crate) struct Suspicions {
    window: Duration,
    ask_every: Duration,
    open: BTreeMap<NodeNumber, Suspicion>,
}

/// What this node knows about the other members when it decides whether a suspect is dead.
pub(crate) struct Evidence<'a> {
    /// When the last authentic message came from each member.
    pub(crate) last_received: &'a BTreeMap<NodeNumber, Duration>,
    /// The active members.
    pub(crate) active: &'a [NodeNumber],
}

impl Suspicions {
    pub(crate) fn new(window: Duration, ask_every: Duration) -> Self {
        Self { window, ask_every, open: BTreeMap::new() }
    }

    /// Starts a suspicion, and holds back the foca timer that would declare the suspect dead. foca
    /// schedules such a timer for each failed probe, so further timers for the same member and
    /// incarnation are ignored until the suspicion ends.
    pub(crate) fn open(&mut self, now: Duration, timer: Timer<Member>, distance: Duration) {
        let Timer::ChangeSuspectToDown { member_id: member, incarnation, .. } = timer else {
            return;
        };
        let is_duplicate = |s: &Suspicion| s.member == member && s.incarnation == incarnation;
        if self.open.get(&member.number).is_some_and(is_duplicate) {
            return;
        }
        let window = self.window + distance;
        let deadline = now + window;
        self.open.insert(
            member.number,
            Suspicion {
                member,
                incarnation,
                timer,
                window,
                since: now,
                next_ask: now,
                deadline,
                isolated_windows: 0,
            },
        );
    }

    /// Drops the suspicions for which `is_current` returns false.
    pub(crate) fn retain(&mut self, is_current: impl Fn(&Suspicion) -> bool) {
        self.open.retain(|_, suspicion| is_current(suspicion));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    pub(crate) fn next_timer(&self) -> Option<Duration> {
        self.open.values().map(|s| s.next_ask.min(s.deadline)).min()
    }

    /// Restarts the timeout of every suspicion. Call this after a stall of this node, because the
    /// silence of other members during a stall proves nothing.
    pub(crate) fn restart(&mut self, now: Duration) {
        for suspicion in self.open.values_mut() {
            suspicion.since = now;
            suspicion.next_ask = now;
            suspicion.deadline = now + suspicion.window;
        }
    }

    /// Returns the actions that are due at `now`.
    pub(crate) fn evaluate(&mut self, now: Duration, evidence: &Evidence<'_>) -> Vec<Verdict> {
        let mut verdicts = Vec::new();
        let mut dead = Vec::new();
        for (&number, suspicion) in &mut self.open {
            if now >= suspicion.deadline {
                let received =
                    evidence.last_received.get(&number).is_some_and(|at| *at > suspicion.since);
                let isolated = evidence.is_isolated(number, now.saturating_sub(suspicion.window));
                let wait_longer = isolated && suspicion.isolated_windows < MAX_ISOLATED_WINDOWS;
                if !received && !wait_longer {
                    dead.push(number);
                    continue;
                }
                suspicion.isolated_windows += u8::from(!received);
                suspicion.since = now;
                suspicion.deadline = now + suspicion.window;
            }
            if now >= suspicion.next_ask {
                suspicion.next_ask = now + self.ask_every;
                verdicts.push(Verdict::Ask {
                    suspect: suspicion.member,
                    incarnation: suspicion.incarnation,
                });
            }
        }
        verdicts.extend(
            dead.into_iter()
                .filter_map(|number| self.open.remove(&number))
                .map(|suspicion| Verdict::Dead(suspicion.timer)),
        );
        verdicts
    }
}

impl Evidence<'_> {
    /// Whether this node has heard from none of the members other than `suspect` since `since`. The
    /// fault is then probably its own. Always false in a cluster of two nodes, which has no such
    /// members.
    fn is_isolated(&self, suspect: NodeNumber, since: Duration) -> bool {
        let mut others = self.active.iter().filter(|number| **number != suspect).peekable();
        others.peek().is_some()
            && others.all(|number| self.last_received.get(number).is_none_or(|at| *at < since))
    }
}
