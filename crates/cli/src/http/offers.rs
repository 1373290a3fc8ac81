//! The web page's search for the members that offer a key or an action.

use std::collections::BTreeMap;

use grapevine_cluster::{PeerAddr, Value};
use grapevine_service::Service;
use serde::Serialize;

use crate::http::pattern_search::PatternSearch;
use crate::http::values::{listed, without_quotes};

/// The maximum number of matching keys and actions that the list shows for each member.
const LISTED: usize = 3;

/// The keys and actions of a member that match a search.
#[derive(Default, Serialize)]
pub(super) struct Offers {
    first: Vec<Value>,
    count: usize,
}

impl Offers {
    fn add(&mut self, text: impl FnOnce() -> String) {
        self.count += 1;
        if self.first.len() < LISTED {
            self.first.push(listed(&text()));
        }
    }
}

/// Finds the live members with keys that start with `text`, or with actions that match it.
pub(super) fn find(service: &Service, text: &str) -> BTreeMap<PeerAddr, Offers> {
    let mut found: BTreeMap<PeerAddr, Offers> = BTreeMap::new();
    if text.is_empty() {
        return found;
    }
    for entry in service.node().find(text) {
        let text = || format!("{}={}", entry.key, without_quotes(&entry.value));
        found.entry(entry.peer).or_default().add(text);
    }
    let search = search_for(service, text);
    for provider in service.services() {
        let Some(peer) = provider.peer else { continue };
        for pattern in provider.patterns.iter().filter(|pattern| search.matches(pattern)) {
            found.entry(peer).or_default().add(|| pattern.to_string());
        }
    }
    found
}

/// Says why [`find`] has found nothing.
pub(super) fn explain(service: &Service, text: &str) -> String {
    let search = search_for(service, text);
    let unoffered = [
        (service.absent(), "is absent: no live member offers it"),
        (service.retired(), "is retired, and no live member offers it"),
        (service.patterns(), "is only available to this agent's own clients"),
    ];
    for (patterns, reason) in unoffered {
        if let Some(pattern) = patterns.iter().find(|pattern| search.matches(pattern)) {
            return format!("`{pattern}` {reason}.");
        }
    }
    let announced = format!("service/{text}");
    let advice = if !service.node().find(&announced).is_empty() {
        format!(" Did you mean `{announced}`?")
    } else if text.contains('=') {
        " To find members by a value, use Filter.".to_owned()
    } else {
        String::new()
    };
    format!("No live member has a key that starts with `{text}`, or a matching action.{advice}")
}

fn search_for(service: &Service, text: &str) -> PatternSearch {
    let mut known = [service.absent(), service.retired(), service.patterns()].concat();
    known.extend(service.services().into_iter().flat_map(|provider| provider.patterns));
    PatternSearch::new(text, known.iter())
}
