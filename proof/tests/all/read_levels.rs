//! Histories at the boundary of each read level.

use corering_proof::read_levels::Action::{self, Increment, Read};
use corering_proof::read_levels::Level::{Any, Own, Since, Stale, Strong};
use corering_proof::read_levels::{CounterCall, check_levels};

fn call(client: u64, action: Action, invoked: u64, value: u64) -> CounterCall {
    CounterCall { client, action, invoked, returned: Some((invoked + 10, value)) }
}

const UNKNOWN: CounterCall = CounterCall { client: 9, action: Increment, invoked: 0, returned: None };

#[test]
fn each_level_may_miss_a_write_only_within_its_bound() {
    let may_miss = |client, level, invoked| {
        assert_eq!(check_levels(&[call(0, Increment, 0, 1), call(client, Read(level), invoked, 1)]), Ok(()));
        check_levels(&[call(0, Increment, 0, 1), call(client, Read(level), invoked, 0)]).is_ok()
    };
    assert!(may_miss(1, Strong, 10) && !may_miss(1, Strong, 11));
    assert!(may_miss(1, Stale(0), 10) && !may_miss(1, Stale(0), 11));
    assert!(may_miss(1, Stale(5), 15) && !may_miss(1, Stale(5), 16));
    assert!(may_miss(1, Own, 99) && !may_miss(0, Own, 10));
    assert!(may_miss(0, Since(0), 99) && !may_miss(1, Since(1), 5));
    assert!(may_miss(0, Any, 99));
}

#[test]
fn a_read_binds_later_reads_unless_it_is_eventual() {
    let may_go_back =
        |first, second| check_levels(&[UNKNOWN, call(0, Read(first), 0, 1), call(0, Read(second), 20, 0)]);
    assert!(may_go_back(Stale(0), Strong).is_err() && may_go_back(Own, Own).is_err());
    assert!(may_go_back(Any, Strong).is_ok() && may_go_back(Strong, Any).is_ok());
}

#[test]
fn no_level_may_see_a_value_that_was_not_committed() {
    assert!(check_levels(&[call(0, Read(Any), 0, 1)]).is_err());
    assert!(check_levels(&[UNKNOWN, call(0, Read(Any), 0, 1), call(1, Increment, 20, 1)]).is_err());
    assert!(check_levels(&[call(0, Increment, 0, 1), call(1, Increment, 0, 1)]).is_err());
}
