//! The member filter in the JSON form that the line protocol and the bindings share.

use std::collections::BTreeMap;

use grapevine_cluster::{Member, MemberFilter, MemberState, Node, Value};
use serde::{Deserialize, Deserializer, de};

use crate::json::value_from_text;

/// The states in which members are listed.
const STATES: [MemberState; 4] =
    [MemberState::Joining, MemberState::Alive, MemberState::Failed, MemberState::Left];

/// Selects members. A member has to meet all conditions, so the default selects every member.
///
/// In JSON every field is optional, and an unknown field is an error.
///
/// ```
/// use grapevine_cluster::Node;
/// use grapevine_embed::Filter;
///
/// let node = Node::builder().initial("role", "web").initial("port", 80).start()?;
/// let json = r#"{"states": ["alive"], "with_keys": ["port"], "with_values": {"role": "web"}}"#;
/// let filter: Filter = serde_json::from_str(json)?;
/// assert_eq!(filter.members(&node).len(), 1);
/// assert_eq!(node.owners("user/7", 1, &filter.to_member_filter()), [node.addr()]);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Filter {
    /// The member is in one of these states. An empty list allows any state.
    #[serde(deserialize_with = "states")]
    pub states: Vec<MemberState>,
    /// The member is in this zone.
    pub zone: Option<String>,
    /// The member has these keys, with any value.
    pub with_keys: Vec<String>,
    /// The member's keys have these values. They are compared as in [`MemberFilter::with_value`],
    /// so `80` equals `80.0` but not `"80"`.
    pub with_values: BTreeMap<String, Value>,
    /// The member's values match these strings when read as text; see `MemberFilter::with_text`.
    pub with_text: BTreeMap<String, String>,
    /// The member is not this node.
    pub without_self: bool,
}

impl Filter {
    /// Returns the selected members, in the order of [`Node::members`].
    pub fn members(&self, node: &Node) -> Vec<Member> {
        let mut members = node.members(self.narrow(MemberFilter::all()));
        members.retain(|member| self.allows(member.state));
        members
    }

    /// Returns the filter for [`Node::owners`] and [`Node::spread_owners`].
    ///
    /// Only live members own keys, so there are no owners if `states` leaves out `alive`. To list
    /// members, use [`Filter::members`], because a `MemberFilter` can't select several states.
    pub fn to_member_filter(&self) -> MemberFilter {
        let state = match self.states.first() {
            Some(&state) if !self.allows(MemberState::Alive) => state,
            _ => MemberState::Alive,
        };
        self.narrow(MemberFilter::in_state(state))
    }

    /// Whether it looks for members with a certain zone or keys, so that an incomplete list would
    /// lead to the wrong conclusion.
    pub fn is_search(&self) -> bool {
        let Filter { zone, with_keys, with_values, with_text, .. } = self;
        zone.is_some() || !with_keys.is_empty() || !with_values.is_empty() || !with_text.is_empty()
    }

    fn allows(&self, state: MemberState) -> bool {
        self.states.is_empty() || self.states.contains(&state)
    }

    /// Adds every condition except for the states.
    fn narrow(&self, mut filter: MemberFilter) -> MemberFilter {
        if let Some(zone) = &self.zone {
            filter = filter.in_zone(zone);
        }
        for key in &self.with_keys {
            filter = filter.with_key(key);
        }
        for (key, value) in &self.with_values {
            filter = filter.with_value(key, value.clone());
        }
        for (key, text) in &self.with_text {
            filter = filter.with_text(key, text, value_from_text(text).ok());
        }
        if self.without_self {
            filter = filter.without_self();
        }
        filter
    }
}

fn states<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<MemberState>, D::Error> {
    let mut states = Vec::new();
    for name in Vec::<String>::deserialize(deserializer)? {
        let Some(state) = STATES.into_iter().find(|state| state.as_str() == name) else {
            let names = STATES.map(MemberState::as_str).join(", ");
            return Err(de::Error::custom(format!("the states are {names}")));
        };
        states.push(state);
    }
    Ok(states)
}
