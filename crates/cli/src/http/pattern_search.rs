//! Finds patterns by what someone has typed into the web page.

use grapevine_service::Pattern;

/// Pairs that a pattern must have, such as `role:mail`, and words that it must contain.
pub(super) struct PatternSearch {
    /// The whole search, if it is a valid pattern. This covers quotes and JSON.
    parsed: Option<Pattern>,
    /// The parts of the search, in lowercase.
    terms: Vec<String>,
}

impl PatternSearch {
    pub(super) fn new(text: &str) -> PatternSearch {
        let parts: Vec<&str> = text.split([':', '=']).map(str::trim).collect();
        let compact = parts.join(":").to_lowercase();
        let terms = compact.split(|it: char| it.is_whitespace() || it == ',');
        let terms: Vec<String> = terms.filter(|term| !term.is_empty()).map(Into::into).collect();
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
        let is_missing = |term: &&String| !patterns.clone().any(|it| has_term(it, term));
        match self.terms.iter().find(is_missing) {
            Some(term) => format!("No action's pattern has `{term}`."),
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

fn has_term(pattern: &Pattern, term: &str) -> bool {
    pattern.pairs().any(|(key, value)| {
        let pair = format!("{key}:{value}").to_lowercase();
        match term.split_once(':') {
            Some((_, "")) => pair.starts_with(term),
            Some(_) => pair == term,
            None => pair.contains(term),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn finds(search: &str, pattern: &str) -> bool {
        PatternSearch::new(search).matches(&pattern.parse().unwrap())
    }

    #[test]
    fn pairs_are_whole_and_words_are_not() {
        let json = r#"{"role": "mail"}"#;
        for search in ["", "Mai", "role: mail", "role=mail", "role:", "send role:mail", json] {
            assert!(finds(search, "role:mail,cmd:send"), "{search}");
        }
        for search in ["role:mai", "cmd:mail", "mail purge", "{}"] {
            assert!(!finds(search, "role:mail,cmd:send"), "{search}");
        }
        assert!(finds("{}", "{}"));
        assert!(finds("to:\"a, b\"", "cmd:send,to:\"a, b\""));
    }
}
