//! Says where a call would go and why, by asking the router.

use grapevine_cluster::Name;
use serde::Serialize;

use crate::actions::Stance;
use crate::call::history::History;
use crate::call::place::Place;
use crate::call::request::Request;
use crate::fields::Fields;
use crate::pattern::Pattern;
use crate::pattern::matcher::{Difference, difference};
use crate::routing::{Constraints, choose, rank};
use crate::snapshot::{Decision, Route};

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

impl Request {
    pub(super) fn explanation(&self) -> Explanation {
        let fields = self.fields();
        let constraints = self.constraints();
        let candidates = self.runtime.candidates(self.caller, &fields);
        let decision = choose(&candidates, &fields, &constraints);
        let chosen = self.choice(&decision);
        let ranked = rank(&candidates, &fields, &constraints);
        let mut others = Vec::new();
        if let Some(chosen) = &chosen {
            for other in ranked.iter().filter(|it| it.pattern != chosen.pattern) {
                let reason = why_not(other, &chosen.pattern);
                let providers = self.offerings(other);
                others.push(Other { pattern: other.pattern.clone(), providers, reason });
            }
        }
        others.extend(self.out_of_reach(&fields, &ranked));
        let without = chosen.as_ref().filter(|it| !it.providers.is_empty()).and_then(|chosen| {
            let rest = candidates.without(&chosen.pattern, &fields);
            self.choice(&choose(&rest, &fields, &constraints))
        });
        let departed = || {
            let pattern = self.runtime.routes.departed(&fields, |_| true)?;
            Some(Choice { pattern, as_fallback: false, providers: Vec::new() })
        };
        Explanation { chosen: chosen.or_else(departed), others, without }
    }

    /// Returns the patterns that would match if the message were all pattern, and had no shard.
    fn out_of_reach(&self, fields: &Fields<'_>, ranked: &[Route]) -> Vec<Other> {
        let rank_freely = |message: &Fields<'_>| {
            rank(&self.runtime.candidates(None, message), message, &Constraints::default())
        };
        let has = |routes: &[Route], it: &Route| routes.iter().any(|one| one.pattern == it.pattern);
        let unsharded = rank_freely(fields);
        let other = |route: Route| {
            let reason = if has(&unsharded, &route) {
                "a sharded call ignores the actions that this member doesn't offer to others"
            } else {
                "it needs a field of the data, and data can only select a more specific version \
                 of the action that the pattern names"
            };
            let providers = self.offerings(&route);
            Other { pattern: route.pattern, providers, reason: reason.to_owned() }
        };
        let all = rank_freely(&Fields::indexed(&self.message, &self.index));
        all.into_iter().filter(|it| !has(ranked, it)).map(other).collect()
    }

    fn choice(&self, decision: &Decision) -> Option<Choice> {
        let selected = self.select(decision, &History::default());
        let route = selected.map(|it| it.route).or(decision.route());
        Some(Choice {
            pattern: route.map(|route| &route.pattern).or(decision.pattern())?.clone(),
            as_fallback: route.is_some_and(|route| route.as_fallback),
            providers: route.map(|route| self.offerings(route)).unwrap_or_default(),
        })
    }

    fn offerings(&self, route: &Route) -> Vec<Offering> {
        let offering = |place: Place<'_>| Offering {
            name: place.provider().map_or_else(|| self.runtime.node.name(), |it| it.name.clone()),
            fallback: match place {
                Place::Local(own) => own.is_fallback,
                Place::Remote(offer) => offer.stance == Stance::Fallback,
            },
            vacant: place.is_vacant(),
            drained: place.is_drained(&self.runtime),
            ejected: place.record().is_ejected(),
        };
        let mut all = Vec::from_iter(Place::all(route).map(offering));
        all.sort_by(|one, other| one.name.cmp(&other.name));
        all
    }
}

fn why_not(other: &Route, winner: &Pattern) -> String {
    match difference(winner, &other.pattern) {
        difference if difference.order().is_gt() && other.serving() > 0 => {
            "it is a better match but is out of service, so the fallback stands in".to_owned()
        }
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
