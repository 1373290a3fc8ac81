//! Ends the absence of patterns: of local ones when their time is up, and of any on request.
//!
//! A request travels as a short-lived reserved key in its sender's map. A topic would do too, but
//! every service would then warn of the messages that it may have missed on other topics.

use std::time::{Duration, Instant};

use grapevine_cluster::{Error, Value};

use crate::actions::absence::{Absence, Ending};
use crate::client::advertisement::{EXTENSION, KEY, PATTERNS};
use crate::pattern::Pattern;
use crate::runtime::Runtime;
use crate::seneca::random_name;
use crate::sync;

/// What follows the name of the service's own key, and comes before the ID of a request.
const INFIX: &str = "/retire/";
/// For this long, a request still reaches a member that was cut off.
const REQUEST_TTL: Duration = Duration::from_secs(60);
/// A pattern that is still on offer after this many absence times (an hour) is protected again,
/// because the release that was to drop it may have been canceled.
const RELEASE_TIME: u32 = 12;
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// The result of [`review`].
#[derive(Default)]
pub(crate) struct Review {
    /// Whether the actions have to be published again.
    pub(crate) has_changed: bool,
    pub(crate) next_deadline: Option<Instant>,
}

/// Asks every member to retire a pattern. Returns whether it is offered or absent.
pub(crate) fn request(runtime: &Runtime, pattern: &Pattern) -> Result<bool, Error> {
    runtime.wait_joined(JOIN_TIMEOUT)?;
    let name = format!("{EXTENSION}{INFIX}{}", random_name());
    let key = runtime.node.extension(&name).filter(|_| !runtime.is_closed());
    let is_offered_elsewhere = runtime.directory.knows(pattern);
    key.ok_or(Error::Stopped)?.set_with_ttl(pattern.to_string(), Some(REQUEST_TTL))?;
    Ok(retire(runtime, pattern) || is_offered_elsewhere)
}

/// Returns the pattern that an entry of another member asks to retire, if it does.
pub(crate) fn requested_by(key: &str, value: &Value) -> Option<Pattern> {
    let is_request = key.strip_prefix(KEY)?.starts_with(INFIX);
    is_request.then(|| value.decode().ok())?
}

/// Ends the absence of a pattern here, and keeps the local action with that pattern from becoming
/// absent. Returns whether there is such an action. The caller has to publish the actions again.
pub(crate) fn retire(runtime: &Runtime, pattern: &Pattern) -> bool {
    runtime.directory.retire(pattern);
    let mut is_local = false;
    for (own, action) in runtime.actions.all() {
        if own != *pattern && !runtime.offered_as(&own).contains(pattern) {
            continue;
        }
        is_local = true;
        action.set_retiring_until(Some(sync::now() + RELEASE_TIME * runtime.config.absence_time));
        if action.group().is_some_and(|group| group.take_absence().is_some()) {
            Ending::Retired.log(&[own]);
        }
    }
    remove_unused(runtime);
    runtime.review_absences_soon();
    is_local
}

/// Ends the local absences and retirements whose time is up, and the earliest absences beyond the
/// limit.
pub(crate) fn review(runtime: &Runtime) -> Review {
    if runtime.is_stopping() {
        // Whatever has just been withdrawn was part of the stop.
        let has_changed = runtime.turn_into_stops(Absence::is_withdrawal);
        return Review { has_changed, next_deadline: None };
    }
    let now = sync::now();
    let is_draining = is_draining(runtime);
    let mut has_changed = false;
    let mut deadlines = Vec::new();
    let mut ended = Vec::new();
    let mut absent = Vec::new();
    for (pattern, action) in runtime.actions.all() {
        if action.retiring_until().is_some_and(|until| until <= now) {
            action.set_retiring_until(None);
            has_changed = true;
        }
        deadlines.extend(action.retiring_until());
        let Some(group) = action.group() else { continue };
        if let Some(absence) = group.take_ended_absence(now, is_draining) {
            ended.push((
                if absence.is_withdrawal() { Ending::Withdrawn } else { Ending::TimedOut },
                pattern,
            ));
        } else if let Some(absence) = group.absence() {
            absent.push((absence.until, pattern, group.clone()));
        }
    }
    absent.sort_by_key(|(until, ..)| *until);
    for (_, pattern, group) in absent.drain(..absent.len().saturating_sub(PATTERNS)) {
        let is_stop = group.take_absence().is_some_and(|it| !it.is_withdrawal());
        ended.push((if is_stop { Ending::Evicted } else { Ending::Withdrawn }, pattern));
    }
    remove_unused(runtime);
    // It changes nothing for a pattern that another member offers.
    let matters = |pattern: &Pattern| !runtime.directory.knows(pattern);
    for ending in [Ending::TimedOut, Ending::Evicted] {
        let patterns = ended.iter().filter(|(it, pattern)| *it == ending && matters(pattern));
        ending.log(&Vec::from_iter(patterns.map(|(_, pattern)| pattern.clone())));
    }
    deadlines.extend(absent.first().map(|(until, ..)| *until));
    let next_deadline = deadlines.into_iter().min();
    Review { has_changed: has_changed || !ended.is_empty(), next_deadline }
}

/// Whether an inbox has yet to answer a call for a pattern that it has withdrawn.
fn is_draining(runtime: &Runtime) -> bool {
    runtime.inboxes().iter().any(|inbox| {
        let calls = inbox.contexts();
        let groups = runtime.groups.lock();
        let is_served = |pattern| groups.get(pattern).is_some_and(|it| it.is_served_by(inbox));
        !calls.iter().all(|call| is_served(call.pattern()))
    })
}

fn remove_unused(runtime: &Runtime) {
    // An inbox must not join a group whose action is gone.
    let mut groups = runtime.groups.lock();
    for pattern in runtime.actions.remove_unused() {
        groups.remove(&pattern);
    }
}
