//! The expectations follow "Failover" and "While workers restart" in CALLS.md.

use std::collections::BTreeSet;
use std::sync::LazyLock;
use std::time::Duration;

use grapevine_cluster::Node;

use super::*;
use crate::client::connection::Common;
use crate::error::{Failure, Miss, Reason};
use crate::net::budget::MemoryBudget;
use crate::net::encryption::Keys;

/// A provider can't exist without these, although these tests never connect to one.
static COMMON: LazyLock<Arc<Common>> = LazyLock::new(|| {
    Arc::new(Common {
        config: Default::default(),
        budget: MemoryBudget::new(0),
        unsent: MemoryBudget::new(0),
        keys: Keys::of(&Node::builder().bind("127.0.0.1:0").start().unwrap()),
        counters: Arc::default(),
        closed: false.into(),
        to_members: Default::default(),
    })
});

fn pattern(text: &str) -> Pattern {
    text.parse().unwrap()
}

fn stop(text: &str, addr: Option<&str>) -> Stop {
    let provider = addr.map(|addr| Arc::new(Provider::new(addr, None, &COMMON)));
    Stop { pattern: pattern(text), provider }
}

fn remote() -> Stop {
    stop("cmd:a", Some("a:1"))
}

fn refusal(code: &'static str) -> ActError {
    Failure::new(code, "no").not_run().into_error()
}

fn overloaded() -> ActError {
    ActError::Overloaded { addr: "a:1".to_owned() }
}

fn not_found() -> ActError {
    ActError::NotFound { message: "no".to_owned(), miss: None }
}

fn absent() -> ActError {
    Miss::new(pattern("cmd:a,b:1"), Reason::NotAtMember).into_error("no".to_owned())
}

/// An error after which the action may have run.
fn gave_up() -> ActError {
    Failure::new("gave_up", "no").into_error()
}

fn broken(may_have_run: bool) -> Setback {
    Setback::Broken { problem: "reset".to_owned(), may_have_run }
}

fn unreachable() -> Setback {
    Setback::Unreachable("refused".to_owned())
}

fn after(setbacks: impl IntoIterator<Item = Setback>) -> History {
    let mut history = History::default();
    for setback in setbacks {
        history.note(&remote(), setback, Instant::now());
    }
    history
}

fn mark_of(history: &History, stop: &Stop) -> Option<Mark> {
    history.mark(&stop.pattern, stop.provider.as_ref())
}

fn has_left(history: &History, stop: &Stop) -> bool {
    history.has_left(&stop.pattern, stop.provider.as_ref())
}

#[test]
fn setbacks_decide_whether_a_provider_gets_the_call_again() {
    let joining = || Setback::Joining(refusal("not_joined"));
    let lost = || Setback::WorkerLost(gave_up());
    let reconnects = |count| Vec::from_iter((0..count).map(|_| Setback::Reconnect));
    let rows = [
        (vec![joining()], Some(Mark::Joining)),
        (vec![joining(), joining()], Some(Mark::Excluded)),
        (vec![broken(false)], Some(Mark::Broken)),
        (vec![joining(), broken(false)], Some(Mark::Broken)),
        (vec![broken(false), broken(false)], Some(Mark::Excluded)),
        (vec![unreachable()], Some(Mark::Excluded)),
        (vec![lost()], None),
        (vec![lost(), lost()], Some(Mark::Excluded)),
        (vec![Setback::Refused(refusal("busy"))], Some(Mark::Excluded)),
        (vec![Setback::Refused(overloaded())], Some(Mark::Postponed)),
        (vec![Setback::Refused(refusal(code::WITHDRAWN))], Some(Mark::Postponed)),
        (vec![Setback::Refused(ActError::vacant())], Some(Mark::Awaited)),
        (reconnects(RECONNECTIONS), None),
        (reconnects(RECONNECTIONS + 1), Some(Mark::Broken)),
        (reconnects(RECONNECTIONS + 2), Some(Mark::Excluded)),
    ];
    for (number, (setbacks, expected)) in rows.into_iter().enumerate() {
        assert!(mark_of(&after(setbacks), &remote()) == expected, "row {number}");
    }
}

#[test]
fn setback_only_concerns_one_pattern_at_one_provider() {
    let stops = [remote(), stop("cmd:a", Some("b:1")), stop("cmd:a", None), stop("cmd:b", None)];
    let mut history = History::default();
    for (noted, stop) in stops.iter().enumerate() {
        history.note(stop, Setback::Refused(not_found()), Instant::now());
        for (index, other) in stops.iter().enumerate() {
            assert_eq!(mark_of(&history, other).is_some(), index <= noted);
            assert_eq!(has_left(&history, other), index <= noted);
        }
    }
    let mut history = History::default();
    history.note(&stops[2], unreachable(), Instant::now());
    assert!(mark_of(&history, &remote()).is_none());
    assert!(history.has(&pattern("cmd:a"), Mark::Excluded));
    assert!(!history.has(&pattern("cmd:a"), Mark::Broken));
    assert!(!history.has(&pattern("cmd:b"), Mark::Excluded));
}

#[test]
fn only_a_withdrawal_says_that_a_provider_has_left() {
    for error in [ActError::vacant(), refusal(code::WITHDRAWN), not_found(), ActError::Stopped] {
        let history = after([Setback::Refused(error.clone()), Setback::Refused(error)]);
        assert!(has_left(&history, &remote()));
        assert_eq!(history.left.len(), 1);
    }
    for setback in [Setback::Refused(overloaded()), unreachable(), broken(false)] {
        assert!(!has_left(&after([setback]), &remote()));
    }
}

#[test]
fn new_round_forgives_only_temporary_refusals() {
    for (error, stays) in [(overloaded(), false), (ActError::vacant(), false), (not_found(), true)]
    {
        let mut history = after([Setback::Refused(error)]);
        history.begin_round();
        assert_eq!(mark_of(&history, &remote()).is_some(), stays);
    }
}

#[test]
fn call_that_has_waited_also_waits_for_room_for_half_of_its_time() {
    let start = Instant::now();
    let at = |seconds| start + Duration::from_secs(seconds);
    let mut history = History::default();
    history.begin_rush(start, at(10));
    for (second, mark) in [(4, Mark::Awaited), (5, Mark::Postponed), (6, Mark::Postponed)] {
        assert!(history.note_refusal(overloaded(), at(second)) == mark, "{second}");
    }
    assert!(history.note_refusal(refusal(code::WITHDRAWN), at(1)) == Mark::Postponed);
}

#[test]
fn call_does_not_move_once_it_is_known_to_belong_to_a_better_pattern() {
    assert!(after([Setback::Refused(not_found())]).allows_move());
    assert!(!after([absent()].map(Setback::Refused)).allows_move());
    assert!(!after([absent(), absent()].map(Setback::Refused)).allows_move());
    assert!(!after([absent(), overloaded()].map(Setback::Refused)).allows_move());
}

#[test]
fn each_move_counts_once() {
    let mut history = History::default();
    let moves = ["cmd:a", "cmd:a", "cmd:b"].map(|text| history.note_move(&pattern(text)));
    assert_eq!(moves, [true, false, true]);
}

#[test]
fn final_error_is_the_most_specific_and_never_denies_a_run() {
    let refused = Setback::Refused;
    let miss = || Some(refusal("miss"));
    let rows = [
        (vec![], None, None),
        (vec![refused(not_found())], None, None),
        (vec![refused(ActError::vacant())], None, None),
        (vec![refused(absent())], miss(), Some("act_not_found")),
        (vec![unreachable()], None, Some("unreachable")),
        (vec![broken(false)], None, Some("unreachable")),
        (vec![unreachable()], miss(), Some("miss")),
        (vec![refused(not_found()), refused(overloaded())], miss(), Some("overloaded")),
        (vec![refused(overloaded()), refused(not_found())], None, Some("overloaded")),
        (vec![refused(overloaded()), broken(true)], miss(), Some("connection_lost")),
        (vec![refused(overloaded()), refused(gave_up())], None, Some("gave_up")),
        (vec![Setback::WorkerLost(gave_up()), refused(overloaded())], None, Some("gave_up")),
    ];
    for (number, (setbacks, miss, expected)) in rows.into_iter().enumerate() {
        let error = after(setbacks).conclude(miss);
        assert_eq!(error.as_ref().map(ActError::code), expected, "row {number}");
    }
}

#[test]
fn last_error_does_not_deny_an_earlier_run() {
    assert_eq!(after([broken(true)]).most_truthful(overloaded()).code(), "connection_lost");
    assert_eq!(after([broken(true)]).most_truthful(gave_up()).code(), "gave_up");
    assert_eq!(after([broken(false)]).most_truthful(overloaded()).code(), "overloaded");
}

#[test]
fn only_tries_that_have_run_nothing_are_forgotten() {
    for (may_have_run, expected) in [(false, None), (true, Some("connection_lost"))] {
        let mut history = after([Setback::Refused(overloaded()), broken(may_have_run)]);
        history.forget_refusals();
        assert_eq!(history.conclude(None).as_ref().map(ActError::code), expected);
    }
}

#[test]
fn log_tells_the_setbacks_apart() {
    let refusals = [ActError::vacant(), overloaded(), not_found(), gave_up()].map(Setback::Refused);
    let others = [Setback::WorkerLost(gave_up()), broken(true), unreachable(), Setback::Reconnect];
    let reasons = BTreeSet::from_iter(refusals.iter().chain(&others).map(Setback::reason));
    assert_eq!(reasons.len(), 8);
}
