//! The filter that selects members.

use std::ffi::{c_char, c_int, c_void};

use grapevine_cluster::MemberState;
use grapevine_embed::{Filter, value_from_json};

use crate::boundary::{Problem, optional, texts};

/// The states in which members are listed.
const STATES: [MemberState; 4] =
    [MemberState::Joining, MemberState::Alive, MemberState::Failed, MemberState::Left];

#[repr(C)]
pub struct gv_filter {
    states: *const *const c_char,
    zone: *const c_char,
    with_keys: *const *const c_char,
    with_values: *const *const c_char,
    with_text: *const *const c_char,
    without_self: c_int,
    reserved: [*const c_void; 8],
}

/// # Safety
/// `given` is NULL, or points to a filter as the header describes it.
pub(crate) unsafe fn read_filter(given: *const gv_filter) -> Result<Filter, Problem> {
    let mut filter = Filter::default();
    // SAFETY: see above, for all blocks in this function.
    let Some(given) = (unsafe { given.as_ref() }) else { return Ok(filter) };
    if given.reserved.iter().any(|field| !field.is_null()) {
        let text = "the filter's `reserved` fields aren't NULL; initialize it with {0}, or upgrade \
                    the library if you use a newer condition";
        return Err(Problem::new("config", text));
    }
    for name in unsafe { texts("states", given.states) }? {
        filter.states.push(state_named(&name)?);
    }
    filter.zone = unsafe { optional("zone", given.zone) }?.map(String::from);
    for key in unsafe { texts("with_keys", given.with_keys) }? {
        filter.with_keys.push(key.into_owned());
    }
    for (key, json) in unsafe { pairs("with_values", given.with_values) }? {
        filter.with_values.insert(key, value_from_json(&json)?);
    }
    for (key, text) in unsafe { pairs("with_text", given.with_text) }? {
        filter.with_text.insert(key, text);
    }
    filter.without_self = given.without_self != 0;
    Ok(filter)
}

fn state_named(name: &str) -> Result<MemberState, Problem> {
    STATES.into_iter().find(|state| state.as_str() == name).ok_or_else(|| {
        let names = STATES.map(MemberState::as_str).join(", ");
        Problem::new("config", format!("{name:?} is not a state; the states are {names}"))
    })
}

/// Reads alternating keys and values.
///
/// # Safety
/// `list` is NULL, or a NULL-terminated array of strings.
unsafe fn pairs(name: &str, list: *const *const c_char) -> Result<Vec<(String, String)>, Problem> {
    // SAFETY: see above.
    let mut items = unsafe { texts(name, list) }?.into_iter().map(String::from);
    let mut pairs = Vec::new();
    while let Some(key) = items.next() {
        let Some(value) = items.next() else {
            return Err(Problem::new(
                "config",
                format!("the key {key:?} in `{name}` has no value"),
            ));
        };
        if pairs.iter().any(|(earlier, _)| *earlier == key) {
            let text = format!("the key {key:?} is in `{name}` twice; give each key one value");
            return Err(Problem::new("config", text));
        }
        pairs.push((key, value));
    }
    Ok(pairs)
}
