//! Finds patterns by what someone has typed into the web page.

use grapevine_service::Pattern;

/// Further terms are ignored, because each costs a pass over all patterns.
const TERMS: usize = 64;

/// Pairs that a pattern must have, such as `role:mail`, and words that it must contain. A pair that
/// no known pattern has is taken as a word, because someone may still be typing it.
pub(super) struct PatternSearch {
    /// The whole search, if it is a valid pattern. This covers quotes and JSON.
    parsed: Option<Pattern>,
    terms: Vec<Term>,
}

/// A part of the search.
struct Term {
    /// It is [`normalized`].
    text: String,
    is_whole_pair: bool,
}

impl PatternSearch {
    pub(super) fn new<'a>(
        text: &str,
        known: impl Iterator<Item = &'a Pattern> + Clone,
    ) -> PatternSearch {
        let compact = normalized(text);
        let terms = compact.split(|it: char| it.is_whitespace() || it == ',');
        let term = |text: &str| {
            let mut pairs = known.clone().flat_map(lowercase_pairs);
            let is_whole_pair = text.contains(':') && pairs.any(|pair| pair == text);
            Term { text: text.to_owned(), is_whole_pair }
        };
        let terms = terms.filter(|term| !term.is_empty()).take(TERMS).map(term).collect();
        PatternSearch { parsed: Pattern::from_typed(text).ok(), terms }
    }

    /// An empty search matches every pattern.
    pub(super) fn matches(&self, pattern: &Pattern) -> bool {
        self.parsed.as_ref().is_some_and(|parsed| has_pairs(pattern, parsed))
            || self.terms.iter().all(|term| has_term(pattern, term))
    }

    /// Says why none of these patterns matches.
    pub(super) fn explain<'a>(
        &self,
        patterns: impl Iterator<Item = &'a Pattern> + Clone,
    ) -> String {
        let is_missing = |term: &&Term| !patterns.clone().any(|it| has_term(it, term));
        match self.terms.iter().find(is_missing) {
            Some(Term { text, .. }) => format!("No action's pattern has `{text}`."),
            None => "Each part of the search is in a pattern, but none has them all.".to_owned(),
        }
    }
}

fn has_pairs(pattern: &Pattern, wanted: &Pattern) -> bool {
    // Someone who searches for `{}` wants the catch-all.
    if wanted.pairs().next().is_none() {
        return pattern == wanted;
    }
    wanted.pairs().all(|pair| pattern.pairs().any(|own| own == pair))
}

fn has_term(pattern: &Pattern, term: &Term) -> bool {
    lowercase_pairs(pattern)
        .any(|pair| if term.is_whole_pair { pair == term.text } else { pair.contains(&term.text) })
}

fn lowercase_pairs(pattern: &Pattern) -> impl Iterator<Item = String> {
    pattern.pairs().map(|(key, value)| normalized(&format!("{key}:{value}")))
}

/// Ignores case, and lets people write `=` for `:`. It applies to patterns too, because a value may
/// contain either.
fn normalized(text: &str) -> String {
    Vec::from_iter(text.split([':', '=']).map(str::trim)).join(":").to_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn finds(search: &str, pattern: &str) -> bool {
        let known = [pattern, "role:mai"].map(|it| it.parse::<Pattern>().unwrap());
        PatternSearch::new(search, known.iter()).matches(&known[0])
    }

    #[test]
    fn only_known_pairs_must_be_whole() {
        let json = r#"{"role": "mail"}"#;
        for search in ["", "Mai", "role: mail", "role=mail", "role:", "send role:mail", json] {
            assert!(finds(search, "role:mail,cmd:send"), "{search}");
        }
        for search in ["role:mai", "cmd:mail", "mail purge", "{}"] {
            assert!(!finds(search, "role:mail,cmd:send"), "{search}");
        }
        assert!(finds("role:svc", "role:svc1"));
        assert!(finds("{}", "{}"));
        assert!(finds("id=7", "cmd:find,query:\"id=7\""));
        assert!(finds("to:\"a, b\"", "cmd:send,to:\"a, b\""));
    }
}
