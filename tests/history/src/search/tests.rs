//! Tests the linearizability checker on histories that are known to be valid or invalid, and on
//! many random ones.

use super::*;
use crate::SeededRng;

use Action::{Read, Swap, Write};

fn op(called: u64, answered: u64, action: Action<u32>) -> Operation<u32> {
    Operation { called, answered: Some(answered), action }
}

fn lost(called: u64, action: Action<u32>) -> Operation<u32> {
    Operation { called, answered: None, action }
}

#[test]
fn good_histories() {
    let cases: [(&str, Vec<Operation<u32>>); 9] = [
        ("nothing", vec![]),
        ("one after the other", vec![op(0, 1, Write(1)), op(2, 3, Read(1)), op(4, 5, Write(2))]),
        (
            "a read concurrent with a write sees either value",
            vec![op(0, 9, Write(1)), op(1, 2, Read(0)), op(3, 4, Read(1))],
        ),
        (
            "a lost write is seen late",
            vec![lost(0, Write(1)), op(1, 2, Read(0)), op(5, 6, Read(1))],
        ),
        ("a lost write is never seen", vec![lost(0, Write(1)), op(1, 2, Read(0))]),
        (
            "a lost write between two others",
            vec![lost(0, Write(7)), op(1, 2, Write(1)), op(3, 4, Read(7)), op(5, 6, Write(2))],
        ),
        (
            "concurrent writes in either order",
            vec![op(0, 5, Write(1)), op(1, 4, Write(2)), op(6, 7, Read(1)), op(8, 9, Read(1))],
        ),
        (
            "swaps follow each other",
            vec![
                op(0, 9, Swap { from: 1, to: 2 }),
                op(1, 8, Swap { from: 0, to: 1 }),
                op(10, 11, Read(2)),
            ],
        ),
        (
            "a lost swap that another depends on",
            vec![lost(0, Swap { from: 0, to: 1 }), op(3, 4, Swap { from: 1, to: 2 })],
        ),
    ];
    for (name, history) in cases {
        assert_eq!(check(0, &history), Ok(()), "{name}");
    }
}

#[test]
fn bad_histories() {
    let cases: [(&str, Vec<Operation<u32>>); 9] = [
        ("a stale read", vec![op(0, 1, Write(1)), op(2, 3, Read(0))]),
        (
            "an acknowledged write is lost",
            vec![op(0, 1, Write(1)), op(2, 3, Write(2)), op(4, 5, Read(1))],
        ),
        ("back in time", vec![op(0, 9, Write(1)), op(1, 2, Read(1)), op(3, 4, Read(0))]),
        ("out of nowhere", vec![op(0, 1, Read(5))]),
        ("seen before it was called", vec![op(0, 1, Read(1)), op(2, 3, Write(1))]),
        ("a lost write is seen before it was called", vec![op(0, 1, Read(1)), lost(2, Write(1))]),
        (
            "two swaps of one value",
            vec![op(0, 9, Swap { from: 0, to: 1 }), op(1, 8, Swap { from: 0, to: 2 })],
        ),
        (
            "a lost write takes effect once",
            vec![
                lost(0, Write(7)),
                op(1, 2, Read(7)),
                op(3, 4, Write(1)),
                op(5, 6, Read(1)),
                op(7, 8, Read(7)),
            ],
        ),
        (
            "readers do not agree on the order",
            vec![
                op(0, 20, Write(1)),
                op(1, 21, Write(2)),
                op(2, 3, Read(1)),
                op(4, 5, Read(2)),
                op(6, 7, Read(1)),
            ],
        ),
    ];
    for (name, history) in cases {
        let message = check(0, &history).expect_err(name).to_string();
        assert!(message.contains("no order explains"), "{name}: {message}");
    }
}

#[test]
fn the_message_shows_where_it_fails() {
    let history = [op(0, 1, Write(1)), op(2, 3, Write(2)), op(4, 5, Read(1)), op(6, 7, Read(2))];
    assert_eq!(
        check(0, &history).unwrap_err().to_string(),
        "no order explains the history: after 2 of 4 operations the register holds 2, and none of \
         these can come next:\n  Read(1), called at 4, answered 5"
    );
}

/// Generates a linearizable history. The operations take effect one after another, and each gets a
/// random call time before its effect and a response time after it. Some responses are lost.
fn random(rng: &mut SeededRng, count: u32) -> Vec<Operation<u32>> {
    let mut value = 0;
    let mut history = Vec::new();
    for number in 1..=count {
        let moment = u64::from(number) * 100;
        let (called, answered) = (moment - rng.below(400).min(moment), moment + rng.below(400));
        let written = number;
        let action = match rng.below(4) {
            0 => Write(written),
            1 => Swap { from: value, to: written },
            _ => Read(value),
        };
        let lost = rng.below(10) == 0 && !matches!(action, Read(_));
        if !lost || rng.below(2) == 0 {
            value = step(&value, &action).unwrap_or(value);
        }
        let answered = (!lost).then_some(answered);
        history.push(Operation { called, answered, action });
    }
    history
}

#[test]
fn random_histories_pass_and_stale_reads_fail() {
    for seed in 0..60 {
        let mut rng = SeededRng::new(seed);
        let mut history = random(&mut rng, 120);
        assert_eq!(check(0, &history), Ok(()), "seed {seed}");
        // Append a write, and then a read that returns an older value. The checker must reject that
        // stale read.
        let last = history.iter().rev().find_map(|operation| match operation.action {
            Read(value) => Some(value),
            _ => None,
        });
        let stale = last.unwrap_or_default();
        history.push(op(100_000, 100_001, Write(1_000)));
        history.push(op(100_002, 100_003, Read(stale)));
        // The stale read is legal if an unanswered operation wrote that value, because such a write
        // may take effect last.
        let writes_stale = |o: &Operation<u32>| match o.action {
            Write(written) | Swap { to: written, .. } => written == stale,
            Read(_) => false,
        };
        if !history.iter().any(|o| o.answered.is_none() && writes_stale(o)) {
            assert!(check(0, &history).is_err(), "seed {seed}");
        }
    }
}
