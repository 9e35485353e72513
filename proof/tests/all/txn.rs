//! Tests of the transaction checker. Each anomaly in the catalogue is found and named correctly,
//! and valid histories show none. A second checker (the `adya` crate) agrees on these and on random
//! histories.

use corering_proof::txn::cross_check::{Verdict, strictly_serializable};
use corering_proof::txn::{Action, AnomalyKind, Outcome, Txn, check, check_serializable};
use proptest::prelude::*;

fn txn(invoked: u64, at: u64, actions: Vec<Action>) -> Txn {
    Txn { client: 0, actions, invoked, outcome: Outcome::Committed { at } }
}

/// A transaction that is concurrent with all others.
fn concurrent(actions: Vec<Action>) -> Txn {
    txn(1, 100, actions)
}

fn append(key: u64, value: i64) -> Action {
    Action::Append { key, value }
}

fn list(key: u64, values: &[i64]) -> Action {
    Action::ReadList { key, values: values.to_vec() }
}

fn write(key: u64, value: i64) -> Action {
    Action::Write { key, value }
}

fn read(key: u64, value: i64) -> Action {
    Action::Read { key, value: Some(value) }
}

fn empty(key: u64) -> Action {
    Action::Read { key, value: None }
}

struct AnomalyCase {
    name: &'static str,
    kind: AnomalyKind,
    /// It is an anomaly only in real time.
    real_time: bool,
    history: Vec<Txn>,
}

fn bad(name: &'static str, kind: AnomalyKind, history: Vec<Txn>) -> AnomalyCase {
    AnomalyCase { name, kind, real_time: false, history }
}

fn real_time_case(name: &'static str, kind: AnomalyKind, history: Vec<Txn>) -> AnomalyCase {
    AnomalyCase { name, kind, real_time: true, history }
}

fn aborted(actions: Vec<Action>) -> Txn {
    Txn { client: 0, actions, invoked: 1, outcome: Outcome::Aborted }
}

fn unknown(invoked: u64, actions: Vec<Action>) -> Txn {
    Txn { client: 0, actions, invoked, outcome: Outcome::Unknown }
}

fn list_cases() -> Vec<AnomalyCase> {
    vec![
        bad(
            "dirty write",
            AnomalyKind::G0,
            vec![
                concurrent(vec![append(1, 1), append(2, 1)]),
                concurrent(vec![append(1, 2), append(2, 2)]),
                concurrent(vec![list(1, &[1, 2]), list(2, &[2, 1])]),
            ],
        ),
        bad("read of aborted", AnomalyKind::G1a, vec![aborted(vec![append(1, 1)]), concurrent(vec![list(1, &[1])])]),
        bad(
            "dirty read",
            AnomalyKind::G1b,
            vec![
                concurrent(vec![append(1, 1), append(1, 2)]),
                concurrent(vec![list(1, &[1])]),
                concurrent(vec![list(1, &[1, 2])]),
            ],
        ),
        bad(
            "cyclic information flow",
            AnomalyKind::G1c,
            vec![concurrent(vec![append(1, 1), list(2, &[2])]), concurrent(vec![append(2, 2), list(1, &[1])])],
        ),
        bad(
            "read skew",
            AnomalyKind::GSingle,
            vec![
                concurrent(vec![append(1, 1), append(2, 1)]),
                concurrent(vec![list(1, &[]), list(2, &[1])]),
                concurrent(vec![list(1, &[1])]),
            ],
        ),
        bad(
            "lost update",
            AnomalyKind::LostUpdate,
            vec![
                concurrent(vec![list(1, &[]), append(1, 1)]),
                concurrent(vec![list(1, &[]), append(1, 2)]),
                concurrent(vec![list(1, &[1, 2])]),
            ],
        ),
        bad(
            "write skew",
            AnomalyKind::G2,
            vec![
                concurrent(vec![list(1, &[]), list(2, &[]), append(1, 1)]),
                concurrent(vec![list(1, &[]), list(2, &[]), append(2, 1)]),
                concurrent(vec![list(1, &[1]), list(2, &[1])]),
            ],
        ),
        bad(
            "write skew that no read observes",
            AnomalyKind::G2,
            vec![
                concurrent(vec![list(1, &[]), list(2, &[]), append(1, 1)]),
                concurrent(vec![list(1, &[]), list(2, &[]), append(2, 1)]),
            ],
        ),
        bad(
            "long fork",
            AnomalyKind::G2,
            vec![
                concurrent(vec![append(1, 1)]),
                concurrent(vec![append(2, 1)]),
                concurrent(vec![list(1, &[1]), list(2, &[])]),
                concurrent(vec![list(1, &[]), list(2, &[1])]),
            ],
        ),
        bad(
            "non-repeatable read",
            AnomalyKind::Internal,
            vec![concurrent(vec![append(1, 1)]), concurrent(vec![list(1, &[]), list(1, &[1])])],
        ),
        bad("own write not read", AnomalyKind::Internal, vec![concurrent(vec![append(1, 1), list(1, &[])])]),
        bad(
            "applied twice",
            AnomalyKind::Duplicate,
            vec![concurrent(vec![append(1, 1)]), concurrent(vec![list(1, &[1, 1])])],
        ),
        bad(
            "out of thin air",
            AnomalyKind::ThinAir,
            vec![concurrent(vec![append(1, 1)]), concurrent(vec![list(1, &[9])])],
        ),
        bad(
            "two orders of one list",
            AnomalyKind::Incompatible,
            vec![
                concurrent(vec![append(1, 1)]),
                concurrent(vec![append(1, 2)]),
                concurrent(vec![list(1, &[1, 2])]),
                concurrent(vec![list(1, &[2])]),
            ],
        ),
        bad(
            "half of a transaction whose outcome is unknown",
            AnomalyKind::GSingle,
            vec![unknown(1, vec![append(1, 1), append(2, 1)]), concurrent(vec![list(1, &[1]), list(2, &[])])],
        ),
        real_time_case(
            "stale read",
            AnomalyKind::GSingle,
            vec![txn(1, 2, vec![append(1, 1)]), txn(3, 4, vec![list(1, &[])]), txn(5, 6, vec![list(1, &[1])])],
        ),
        real_time_case(
            "lost write",
            AnomalyKind::GSingle,
            vec![txn(1, 2, vec![append(1, 1)]), txn(3, 4, vec![list(1, &[])])],
        ),
        real_time_case(
            "a write of unknown outcome that was observed and then lost",
            AnomalyKind::GSingle,
            vec![unknown(1, vec![append(1, 1)]), txn(3, 4, vec![list(1, &[1])]), txn(5, 6, vec![list(1, &[])])],
        ),
        real_time_case(
            "writes ordered against real time",
            AnomalyKind::G0,
            vec![txn(1, 2, vec![append(1, 1)]), txn(3, 4, vec![append(1, 2)]), txn(5, 6, vec![list(1, &[2, 1])])],
        ),
        real_time_case(
            "a read of a future write",
            AnomalyKind::G1c,
            vec![txn(1, 2, vec![list(1, &[1])]), txn(3, 4, vec![append(1, 1)])],
        ),
    ]
}

fn register_cases() -> Vec<AnomalyCase> {
    vec![
        bad("read of aborted", AnomalyKind::G1a, vec![aborted(vec![write(1, 1)]), concurrent(vec![read(1, 1)])]),
        bad(
            "dirty read",
            AnomalyKind::G1b,
            vec![concurrent(vec![write(1, 1), write(1, 2)]), concurrent(vec![read(1, 1)])],
        ),
        bad(
            "cyclic information flow",
            AnomalyKind::G1c,
            vec![concurrent(vec![write(1, 1), read(2, 2)]), concurrent(vec![write(2, 2), read(1, 1)])],
        ),
        bad(
            "lost update",
            AnomalyKind::LostUpdate,
            vec![concurrent(vec![empty(1), write(1, 1)]), concurrent(vec![empty(1), write(1, 2)])],
        ),
        bad(
            "read skew",
            AnomalyKind::GSingle,
            vec![concurrent(vec![write(1, 1), write(2, 1)]), concurrent(vec![empty(1), read(2, 1)])],
        ),
        bad(
            "write skew",
            AnomalyKind::G2,
            vec![concurrent(vec![empty(1), empty(2), write(1, 1)]), concurrent(vec![empty(1), empty(2), write(2, 1)])],
        ),
        bad(
            "long fork",
            AnomalyKind::G2,
            vec![
                concurrent(vec![write(1, 1)]),
                concurrent(vec![write(2, 1)]),
                concurrent(vec![read(1, 1), empty(2)]),
                concurrent(vec![empty(1), read(2, 1)]),
            ],
        ),
        bad(
            "non-repeatable read",
            AnomalyKind::Internal,
            vec![concurrent(vec![write(1, 1)]), concurrent(vec![empty(1), read(1, 1)])],
        ),
        bad("out of thin air", AnomalyKind::ThinAir, vec![concurrent(vec![read(1, 9)])]),
        real_time_case(
            "stale read",
            AnomalyKind::GSingle,
            vec![txn(1, 2, vec![write(1, 1)]), txn(3, 4, vec![write(1, 2)]), txn(5, 6, vec![read(1, 1)])],
        ),
        real_time_case(
            "lost write",
            AnomalyKind::GSingle,
            vec![txn(1, 2, vec![write(1, 1)]), txn(3, 4, vec![empty(1)])],
        ),
        real_time_case(
            "a read that goes back",
            AnomalyKind::GSingle,
            vec![
                txn(1, 20, vec![write(1, 1)]),
                txn(1, 20, vec![write(1, 2)]),
                txn(2, 3, vec![read(1, 1)]),
                txn(4, 5, vec![read(1, 2)]),
                txn(6, 7, vec![read(1, 1)]),
            ],
        ),
        real_time_case(
            "a write of unknown outcome that was observed and then lost",
            AnomalyKind::GSingle,
            vec![unknown(1, vec![write(1, 1)]), txn(3, 4, vec![read(1, 1)]), txn(5, 6, vec![empty(1)])],
        ),
    ]
}

#[test]
fn every_anomaly_is_found_under_its_name() {
    for AnomalyCase { name, kind, real_time, history } in list_cases().into_iter().chain(register_cases()) {
        let found = check(&history);
        let named = |a: &&corering_proof::txn::Anomaly| a.kind == kind && a.real_time == real_time;
        assert!(found.iter().any(|a| named(&a)), "{name}: {found:?}");
        // Without real time, the real-time anomalies disappear and the others remain.
        assert_eq!(check_serializable(&history).is_empty(), real_time, "{name}");
    }
}

/// The cases that the second checker misses: it assumes that an unknown value was written before
/// the history started.
const MISSED_BY_SECOND_CHECKER: [&str; 2] = ["out of thin air", "out of thin air"];

#[test]
fn the_second_checker_rejects_them_too() {
    let all = list_cases().into_iter().chain(register_cases());
    let passed: Vec<_> = all
        .filter(|bad| !matches!(strictly_serializable(&bad.history), Verdict::Invalid(_)))
        .map(|bad| bad.name)
        .collect();
    assert_eq!(passed, MISSED_BY_SECOND_CHECKER);
}

#[test]
fn valid_histories_have_no_anomalies() {
    let good = [
        vec![],
        vec![
            concurrent(vec![append(1, 1), list(1, &[1])]),
            concurrent(vec![list(1, &[1]), append(1, 2), list(1, &[1, 2])]),
        ],
        // An indeterminate transaction that did not commit, and one that did.
        vec![unknown(1, vec![append(1, 1)]), txn(3, 4, vec![list(1, &[])])],
        vec![unknown(1, vec![append(1, 1)]), txn(3, 4, vec![list(1, &[])]), txn(5, 6, vec![list(1, &[1])])],
        // The reads of an aborted transaction are not checked.
        vec![aborted(vec![list(1, &[7]), append(1, 1)]), txn(3, 4, vec![list(1, &[])])],
        vec![txn(1, 9, vec![append(1, 1)]), txn(2, 3, vec![list(1, &[])]), txn(4, 5, vec![list(1, &[1])])],
        vec![txn(1, 2, vec![write(1, 1)]), txn(3, 4, vec![read(1, 1), write(1, 2)]), txn(5, 6, vec![read(1, 2)])],
        vec![txn(1, 9, vec![write(1, 1)]), txn(1, 9, vec![write(1, 2)]), txn(10, 11, vec![read(1, 1)])],
        vec![unknown(1, vec![write(1, 1)]), txn(3, 4, vec![empty(1)]), txn(5, 6, vec![read(1, 1)])],
    ];
    for history in good {
        let found = check(&history);
        assert!(found.is_empty(), "{history:?}: {found:?}");
    }
}

/// One transaction of a random history: `(writes instead of reads, key)` for each action.
#[derive(Clone, Debug)]
struct GeneratedTxn {
    actions: Vec<(bool, u64)>,
    before: u64,
    after: u64,
    /// 0: aborted; 1: unknown and applied; 2: unknown and not applied; otherwise committed.
    outcome_code: u8,
}

fn generated_txns() -> impl Strategy<Value = Vec<GeneratedTxn>> {
    let actions = prop::collection::vec((any::<bool>(), 0..3u64), 1..4);
    let one = (actions, 0..80u64, 0..80u64, 0..20u8).prop_map(|(actions, before, after, outcome_code)| GeneratedTxn {
        actions,
        before,
        after,
        outcome_code,
    });
    prop::collection::vec(one, 1..40)
}

/// Runs the transactions serially, ten time units apart, so the history is strictly serializable.
fn to_history(generated: &[GeneratedTxn], lists: bool) -> Vec<Txn> {
    let mut state: std::collections::BTreeMap<u64, Vec<i64>> = Default::default();
    let mut value = 0;
    generated
        .iter()
        .enumerate()
        .map(|(n, generated)| {
            let at = 1_000 + 10 * n as u64;
            let mut after = state.clone();
            let mut actions = Vec::new();
            for (writes, key) in &generated.actions {
                let values = after.entry(*key).or_default();
                value += i64::from(*writes);
                actions.push(match (writes, lists) {
                    (true, true) => append(*key, value),
                    (true, false) => write(*key, value),
                    (false, true) => list(*key, values),
                    (false, false) => Action::Read { key: *key, value: values.last().copied() },
                });
                if *writes {
                    values.push(value);
                }
            }
            let outcome = match generated.outcome_code {
                0 => Outcome::Aborted,
                1 | 2 => Outcome::Unknown,
                _ => Outcome::Committed { at: at + generated.after },
            };
            if generated.outcome_code != 0 && generated.outcome_code != 2 {
                state = after;
            }
            Txn { client: n as u32, actions, invoked: at - generated.before, outcome }
        })
        .collect()
}

/// Makes one list read stale by dropping its last element.
fn make_read_stale(history: &mut [Txn], at: prop::sample::Index) -> bool {
    let mut reads: Vec<&mut Action> = history
        .iter_mut()
        .filter(|txn| matches!(txn.outcome, Outcome::Committed { .. }))
        .flat_map(|txn| &mut txn.actions)
        .filter(|action| matches!(action, Action::ReadList { values, .. } if !values.is_empty()))
        .collect();
    if reads.is_empty() {
        return false;
    }
    let n = at.index(reads.len());
    if let Action::ReadList { values, .. } = &mut *reads[n] {
        values.pop();
    }
    true
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 256, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_serial_history_has_no_anomalies(made in generated_txns(), lists in any::<bool>()) {
        let history = to_history(&made, lists);
        let found = check(&history);
        prop_assert!(found.is_empty(), "{:?}", found);
        prop_assert!(!matches!(strictly_serializable(&history), Verdict::Invalid(_)));
    }

    /// A stale read may still be valid if transactions were concurrent. Both checkers must agree.
    #[test]
    fn both_checkers_agree_on_a_stale_read(made in generated_txns(), at in any::<prop::sample::Index>()) {
        let mut history = to_history(&made, true);
        if make_read_stale(&mut history, at) {
            let ours = !check(&history).is_empty();
            let other = strictly_serializable(&history);
            prop_assert_eq!(ours, matches!(other, Verdict::Invalid(_)), "ours {:?}, the other {:?}", check(&history), other);
        }
    }

    /// Without concurrency, a stale read is always an anomaly.
    #[test]
    fn a_stale_read_is_found_without_concurrency(
        made in generated_txns(),
        at in any::<prop::sample::Index>(),
    ) {
        let made: Vec<GeneratedTxn> =
            made.into_iter().map(|made| GeneratedTxn { before: 1, after: 1, outcome_code: 3, ..made }).collect();
        let mut history = to_history(&made, true);
        if make_read_stale(&mut history, at) {
            prop_assert!(!check(&history).is_empty());
        }
    }
}
