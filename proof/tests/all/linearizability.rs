//! Tests of the linearizability checker. Known invalid histories of one key are rejected and valid
//! ones accepted. Random histories of a correct register are accepted until a result is changed to
//! one that no order explains.

use corering_proof::history::{Call, Completion, History};
use corering_proof::linearizability::{check, check_within};
use corering_proof::register::{Condition, Op, Ret};
use proptest::prelude::*;

/// A call that ran from `invoked` to `at`.
fn call(client: u32, op: Op, invoked: u64, at: u64, ret: Ret) -> Call<Op, Ret> {
    Call { client, key: 1, op, invoked, completion: Completion::Returned { at, ret } }
}

fn indeterminate(client: u32, op: Op, invoked: u64) -> Call<Op, Ret> {
    Call { client, key: 1, op, invoked, completion: Completion::Unknown }
}

const NOTHING: Ret = Ret::Value(None);

fn value(value: i64) -> Ret {
    Ret::Value(Some(value))
}

type Named = (&'static str, History<Op, Ret>);

fn bad() -> Vec<Named> {
    use Op::*;
    vec![
        (
            "a stale read",
            vec![call(0, Put(1), 1, 2, Ret::Done), call(0, Put(2), 3, 4, Ret::Done), call(1, Get, 5, 6, value(1))],
        ),
        ("a lost write", vec![call(0, Put(1), 1, 2, Ret::Done), call(1, Get, 3, 4, NOTHING)]),
        ("a value that was never written", vec![call(0, Put(1), 1, 2, Ret::Done), call(1, Get, 1, 4, value(7))]),
        ("a read of a future write", vec![call(1, Get, 1, 2, value(1)), call(0, Put(1), 3, 4, Ret::Done)]),
        (
            "two reads that see two writes in opposite orders",
            vec![
                call(0, Put(1), 1, 20, Ret::Done),
                call(1, Put(2), 1, 20, Ret::Done),
                call(2, Get, 2, 3, value(1)),
                call(2, Get, 4, 5, value(2)),
                call(3, Get, 6, 7, value(1)),
            ],
        ),
        (
            "a read that goes back",
            vec![
                call(0, Put(1), 1, 2, Ret::Done),
                call(0, Put(2), 3, 20, Ret::Done),
                call(1, Get, 4, 5, value(2)),
                call(2, Get, 6, 7, value(1)),
            ],
        ),
        (
            "a lost increment",
            vec![
                call(0, Incr(1), 1, 5, Ret::Sum(1)),
                call(1, Incr(1), 2, 6, Ret::Sum(1)),
                call(2, Get, 7, 8, value(1)),
            ],
        ),
        ("an increment applied twice", vec![call(0, Incr(1), 1, 2, Ret::Sum(1)), call(1, Get, 3, 4, value(2))]),
        (
            "an indeterminate increment applied twice",
            vec![indeterminate(0, Incr(1), 1), call(1, Get, 3, 4, value(1)), call(1, Get, 5, 6, value(2))],
        ),
        (
            "an indeterminate write that was observed and then lost",
            vec![indeterminate(0, Put(1), 1), call(1, Get, 3, 4, value(1)), call(1, Get, 5, 6, NOTHING)],
        ),
        (
            "an acknowledged write lost after an indeterminate one",
            vec![call(0, Put(1), 1, 2, Ret::Done), indeterminate(1, Put(2), 3), call(0, Get, 4, 5, NOTHING)],
        ),
        (
            "an indeterminate write that reappears after it was overwritten",
            vec![
                indeterminate(0, Put(1), 1),
                call(1, Get, 2, 3, value(1)),
                call(1, Put(2), 4, 5, Ret::Done),
                call(1, Get, 6, 7, value(1)),
            ],
        ),
        (
            "an indeterminate write that took effect before its invocation",
            vec![call(1, Get, 1, 2, value(1)), indeterminate(0, Put(1), 3)],
        ),
        (
            "a deleted value that reappears",
            vec![
                call(0, Put(1), 1, 2, Ret::Done),
                call(0, Delete, 3, 4, Ret::Existed(true)),
                call(1, Get, 5, 6, value(1)),
            ],
        ),
        (
            "a delete that misses an existing key",
            vec![call(0, Put(1), 1, 2, Ret::Done), call(1, Delete, 3, 4, Ret::Existed(false))],
        ),
        (
            "two successful puts if absent",
            vec![
                call(0, PutIf(Condition::Absent, 1), 1, 5, Ret::Applied(true)),
                call(1, PutIf(Condition::Absent, 2), 2, 6, Ret::Applied(true)),
            ],
        ),
        (
            "two successful compare-and-sets of one value",
            vec![
                call(0, Put(1), 1, 2, Ret::Done),
                call(0, PutIf(Condition::Equal(1), 2), 3, 6, Ret::Applied(true)),
                call(1, PutIf(Condition::Equal(1), 3), 4, 7, Ret::Applied(true)),
            ],
        ),
        (
            "a rejected write that took effect",
            vec![
                call(0, Put(1), 1, 2, Ret::Done),
                call(0, PutIf(Condition::Absent, 2), 3, 4, Ret::Applied(false)),
                call(1, Get, 5, 6, value(2)),
            ],
        ),
        (
            "a successful put if present on an absent key",
            vec![call(0, PutIf(Condition::Present, 2), 3, 4, Ret::Applied(true))],
        ),
        ("a result of the wrong type", vec![call(0, Put(1), 1, 2, NOTHING)]),
    ]
}

fn good() -> Vec<Named> {
    use Op::*;
    vec![
        ("an empty history", vec![]),
        (
            "a read concurrent with a write sees either value",
            vec![
                call(0, Put(1), 1, 2, Ret::Done),
                call(0, Put(2), 3, 10, Ret::Done),
                call(1, Get, 4, 5, value(1)),
                call(1, Get, 6, 7, value(2)),
            ],
        ),
        (
            "an indeterminate write is observed much later",
            vec![
                indeterminate(0, Put(1), 1),
                call(1, Put(2), 2, 3, Ret::Done),
                call(1, Get, 4, 5, value(2)),
                call(1, Get, 6, 7, value(1)),
            ],
        ),
        ("an indeterminate write is never observed", vec![indeterminate(0, Put(1), 1), call(1, Get, 4, 5, NOTHING)]),
        (
            "an indeterminate delete explains a missing value",
            vec![call(0, Put(1), 1, 2, Ret::Done), indeterminate(1, Delete, 1), call(0, Get, 4, 5, NOTHING)],
        ),
        (
            "an indeterminate read adds no constraint",
            vec![indeterminate(1, Get, 0), call(0, Put(1), 1, 2, Ret::Done), call(0, Get, 4, 5, value(1))],
        ),
        ("events with equal times are concurrent", vec![call(0, Put(1), 1, 3, Ret::Done), call(1, Get, 3, 4, NOTHING)]),
        (
            "increments in any order",
            vec![
                call(0, Incr(1), 1, 9, Ret::Sum(6)),
                call(1, Incr(5), 1, 9, Ret::Sum(5)),
                indeterminate(2, Incr(100), 1),
                call(3, Get, 10, 11, value(6)),
                call(3, Get, 12, 13, value(106)),
            ],
        ),
        (
            "a compare-and-set fails because of an indeterminate write",
            vec![
                call(0, Put(1), 1, 2, Ret::Done),
                indeterminate(1, Put(2), 1),
                call(0, PutIf(Condition::Equal(1), 3), 5, 6, Ret::Applied(false)),
                call(0, Get, 7, 8, value(2)),
            ],
        ),
    ]
}

#[test]
fn every_invalid_history_is_rejected() {
    for (name, history) in bad() {
        let violation = check(history).err().unwrap_or_else(|| panic!("{name} was accepted"));
        assert!(!violation.undecided, "{name}");
    }
}

#[test]
fn every_valid_history_is_accepted() {
    for (name, history) in good() {
        let calls = history.len();
        let accepted = check(history).unwrap_or_else(|violation| panic!("{name}: {violation}"));
        assert_eq!(accepted.calls, calls, "{name}");
    }
}

#[test]
fn keys_do_not_explain_each_other() {
    let mut history = vec![call(0, Op::Put(1), 1, 2, Ret::Done), call(0, Op::Get, 3, 4, value(1))];
    history.push(Call { key: 2, ..call(0, Op::Get, 5, 6, value(1)) });
    assert_eq!(check(history).unwrap_err().key, 2);
}

#[test]
fn an_exhausted_search_is_undecided() {
    let mut history: History<Op, Ret> = (0..12).map(|n| indeterminate(n, Op::Put(i64::from(n)), 1)).collect();
    history.push(call(20, Op::Get, 2, 3, value(99)));
    let violation = check_within(history.clone(), 50).unwrap_err();
    assert!(violation.undecided && violation.to_string().contains("could not be decided"), "{violation}");
}

/// A generated call on a correct register. It takes effect at a distinct time between its
/// invocation and its completion.
#[derive(Clone, Debug)]
struct GeneratedCall {
    client: u32,
    op: Op,
    before: u64,
    after: u64,
    replied: bool,
    /// Whether a call without a reply took effect.
    done: bool,
}

fn generated_calls() -> impl Strategy<Value = Vec<GeneratedCall>> {
    let op = prop_oneof![
        4 => Just(Op::Get),
        3 => (1..6i64).prop_map(Op::Put),
        2 => Just(Op::Delete),
        1 => (1..6i64).prop_map(|v| Op::PutIf(Condition::Absent, v)),
        1 => (1..6i64).prop_map(|v| Op::PutIf(Condition::Present, v)),
        1 => (1..6i64, 1..6i64).prop_map(|(w, v)| Op::PutIf(Condition::Equal(w), v)),
        2 => (1..3i64).prop_map(Op::Incr),
    ];
    let one = (op, 0..60u64, 0..60u64, prop::bool::weighted(0.9), any::<bool>())
        .prop_map(|(op, before, after, replied, done)| GeneratedCall { client: 0, op, before, after, replied, done });
    prop::collection::vec(one, 1..60)
}

/// Applies the calls in list order, ten time units apart.
fn to_history(generated: &[GeneratedCall]) -> History<Op, Ret> {
    let mut state = None;
    let mut history = Vec::new();
    for (n, generated) in generated.iter().enumerate() {
        let at = 1_000 + 10 * n as u64;
        let invoked = at - generated.before;
        let end = if generated.replied || generated.done {
            let (after, ret) = generated.op.apply(state);
            state = after;
            if generated.replied { Completion::Returned { at: at + generated.after, ret } } else { Completion::Unknown }
        } else {
            Completion::Unknown
        };
        history.push(Call { client: generated.client + n as u32, key: 1, op: generated.op, invoked, completion: end });
    }
    history
}

/// Tries every order. Only for small histories.
fn brute_force(history: &[Call<Op, Ret>], left: u32, state: Option<i64>) -> bool {
    let is_left = |n: &usize| left & 1 << n != 0;
    let completed_at = |n: usize| match history[n].completion {
        Completion::Returned { at, .. } => at,
        Completion::Unknown => u64::MAX,
    };
    let here: Vec<usize> = (0..history.len()).filter(is_left).collect();
    if here.iter().all(|n| history[*n].completion == Completion::Unknown) {
        return true;
    }
    let first = here.iter().map(|n| completed_at(*n)).min().unwrap_or(u64::MAX);
    here.iter().filter(|n| history[**n].invoked <= first).any(|n| {
        let (after, ret) = history[*n].op.apply(state);
        let fits = match &history[*n].completion {
            Completion::Returned { ret: returned, .. } => *returned == ret,
            Completion::Unknown => true,
        };
        fits && brute_force(history, left & !(1 << n), after)
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 256, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn histories_of_a_correct_register_are_accepted(made in generated_calls()) {
        let history = to_history(&made);
        if let Err(violation) = check(history) {
            panic!("{violation}");
        }
    }

    /// Changes a result to a sum or value that no order of these calls can produce.
    #[test]
    fn an_impossible_result_is_rejected(made in generated_calls(), at in any::<prop::sample::Index>()) {
        let mut history = to_history(&made);
        let n = at.index(history.len());
        let Completion::Returned { at, ret } = &mut history[n].completion else { return Ok(()) };
        let at = *at;
        *ret = match *ret {
            Ret::Value(_) => Ret::Value(Some(-1)),
            Ret::Sum(_) => Ret::Sum(-1),
            Ret::Done | Ret::Existed(_) | Ret::Applied(_) => return Ok(()),
        };
        prop_assert!(matches!(check(history), Err(violation) if !violation.undecided), "changed at {}", at);
    }

    /// After any result is changed, the verdict matches that of brute force.
    #[test]
    fn the_verdict_matches_brute_force(
        made in prop::collection::vec(generated_calls(), 1..2).prop_map(|mut all| { let mut one = all.remove(0); one.truncate(7); one }),
        at in any::<prop::sample::Index>(),
        other in 0..6i64,
    ) {
        let mut history = to_history(&made);
        let n = at.index(history.len());
        if let Completion::Returned { ret, .. } = &mut history[n].completion {
            *ret = match *ret {
                Ret::Value(_) => Ret::Value((other > 0).then_some(other)),
                Ret::Sum(sum) => Ret::Sum(sum + other - 2),
                Ret::Existed(existed) => Ret::Existed(!existed),
                Ret::Applied(taken) => Ret::Applied(!taken),
                Ret::Done => Ret::Done,
            };
        }
        let expected = brute_force(&history, (1 << history.len()) - 1, None);
        prop_assert_eq!(check(history).is_ok(), expected);
    }
}
