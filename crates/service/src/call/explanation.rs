//! Says where a call would go and why, by asking the router.

use grapevine_cluster::Name;
use serde::Serialize;

use crate::actions::Stance;
use crate::call::attempt::Attempt;
use crate::call::route::{Route, Search};
use crate::fields::Fields;
use crate::pattern::Pattern;
use crate::pattern::matcher::{Difference, difference};

/// What the router would do with a message. Not public API.
#[derive(Debug, Serialize)]
pub struct Explanation {
    /// `None` if no pattern matches.
    #[serde(skip_serializing_if = "Option::is_none")]
    chosen: Option<Choice>,
    /// The other patterns that match, the most specific first.
    others: Vec<Other>,
    /// What would be chosen if the chosen pattern lost its providers.
    #[serde(skip_serializing_if = "Option::is_none")]
    without: Option<Choice>,
}

#[derive(Debug, Serialize)]
struct Choice {
    pattern: Pattern,
    /// Whether it stands in for a more specific pattern.
    as_fallback: bool,
    /// Empty if the pattern is absent.
    providers: Vec<Offering>,
}

#[derive(Debug, Serialize)]
struct Offering {
    name: Name,
    fallback: bool,
    /// Whether it is waiting for its next worker.
    vacant: bool,
    drained: bool,
    ejected: bool,
}

#[derive(Debug, Serialize)]
struct Other {
    pattern: Pattern,
    providers: Vec<Offering>,
    /// Why it doesn't get the call.
    reason: String,
}

impl Attempt {
    pub(super) fn explanation(&self) -> Explanation {
        let fields = self.fields();
        let search = self.search();
        let route = search.best_route(&fields);
        let ranked = search.with_ranking(&fields, |ranked| Vec::from_iter(ranked));
        let mut others = Vec::new();
        if let Some(chosen) = &route {
            for other in ranked.iter().filter(|it| it.pattern != chosen.pattern) {
                let reason = why_not(other, chosen);
                let providers = self.offerings(other);
                others.push(Other { pattern: other.pattern.clone(), providers, reason });
            }
        }
        others.extend(self.out_of_reach(&fields, &ranked));
        let without = route.as_ref().filter(|it| !it.is_absent()).and_then(|chosen| {
            self.search().without(&chosen.pattern).best_route(&fields).map(|it| self.choice(&it))
        });
        let departed = || {
            let pattern = self.runtime.routes.departed(&fields, |_| true)?;
            Some(Choice { pattern, as_fallback: false, providers: Vec::new() })
        };
        Explanation { chosen: route.map(|it| self.choice(&it)).or_else(departed), others, without }
    }

    /// Returns the patterns that would match if the message were all pattern, and had no shard.
    fn out_of_reach(&self, fields: &Fields<'_>, ranked: &[Route]) -> Vec<Other> {
        let is_ranked = |it: &Route| ranked.iter().any(|known| known.pattern == it.pattern);
        let whole = Fields::indexed(&self.message, &self.index);
        let search = Search::new(&self.runtime);
        let unsharded = search.with_ranking(fields, |all| Vec::from_iter(all.map(|it| it.pattern)));
        let other = |route: Route| {
            let reason = if unsharded.contains(&route.pattern) {
                "a sharded call ignores the actions that this member doesn't offer to others"
            } else {
                "it needs a field of the data, and data can only select a more specific version \
                 of the action that the pattern names"
            };
            let providers = self.offerings(&route);
            Other { pattern: route.pattern, providers, reason: reason.to_owned() }
        };
        search.with_ranking(&whole, |all| all.filter(|it| !is_ranked(it)).map(other).collect())
    }

    fn choice(&self, route: &Route) -> Choice {
        let providers = self.offerings(route);
        Choice { pattern: route.pattern.clone(), as_fallback: route.as_fallback, providers }
    }

    fn offerings(&self, route: &Route) -> Vec<Offering> {
        let own = route.own.iter().map(|own| Offering {
            name: self.runtime.node.name(),
            fallback: own.action.kinds().has_fallback,
            vacant: own.is_vacant(),
            drained: self.is_drained_here(own),
            ejected: own.action.record.is_ejected(),
        });
        let remote = route.offers().iter().map(|offer| Offering {
            name: offer.provider.name.clone(),
            fallback: offer.stance == Stance::Fallback,
            vacant: offer.is_vacant,
            drained: offer.provider.is_drained(),
            ejected: offer.record.is_ejected(),
        });
        let mut all = Vec::from_iter(own.chain(remote));
        all.sort_by(|one, other| one.name.cmp(&other.name));
        all
    }
}

fn why_not(other: &Route, chosen: &Route) -> String {
    let winner = &chosen.pattern;
    match difference(winner, &other.pattern) {
        difference if difference.order().is_gt() => {
            "it is a better match but has no handler, so the fallback stands in".to_owned()
        }
        Difference::Keys(first, second) => {
            format!(
                "keys are compared in alphabetical order, and `{first}` comes before `{second}`"
            )
        }
        Difference::Values { key, one, other } => {
            format!("for the key `{key}`, the value `{one}` ranks above `{other}`")
        }
        Difference::Lengths(..) => format!("{winner} has the same pairs, and more"),
    }
}
