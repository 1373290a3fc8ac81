//! Reads the top-level fields of a JSON object in place. Services keep messages as text and parse
//! only what they compare with patterns, because a parsed message can take 60 times its length.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

use crate::json::changes::{Numbers, scan};
use crate::json::keys::{HashedKey, KeyHasher, unquoted};
use crate::json::{self, is_integer, problem};
use crate::pattern::compare::{Compared, STRUCTURE, as_text};

/// The maximum number of keys in an object, not counting nested objects.
const MAX_KEYS: usize = 65_536;
/// Enough for a request's envelope, so that its index needn't grow.
const USUAL_KEYS: usize = 16;
/// Up to this many keys are searched without an index.
const FEW_KEYS: usize = 24;
/// An error names at most this many keys of a message.
const MAX_SHOWN_KEYS: usize = 16;
/// An error shows no key or value that is longer than this many bytes.
const MAX_SHOWN_BYTES: usize = 64;

/// A JSON object whose values are still text.
pub(crate) struct Fields<'a> {
    text: &'a str,
    index: Cow<'a, Index>,
    pattern_keys: Option<Arc<[String]>>,
}

/// One field, as JSON.
#[derive(Clone, Copy)]
pub(crate) struct Field<'a> {
    /// Includes the quotes.
    pub(crate) key: &'a str,
    pub(crate) value: &'a str,
}

/// Where the fields of an object are in its text.
#[derive(Clone, Default)]
pub(crate) struct Index {
    spans: Vec<Span>,
    /// Places in `spans`, which the first lookup sorts. `None` if comparing every key is faster.
    by_hash: OnceLock<Option<Vec<HashedKey>>>,
}

#[derive(Clone)]
struct Span {
    key: Range<usize>,
    value: Range<usize>,
}

impl<'a> Field<'a> {
    pub(crate) fn name(self) -> Cow<'a, str> {
        unquoted(self.key)
    }

    /// Whether it is one of Seneca's directives, whose keys end in `$`.
    pub(crate) fn is_directive(self) -> bool {
        matches!(self.key.as_bytes(), [.., b'$', _] | [.., b'2', b'4', _])
            && self.name().ends_with('$')
    }
}

impl Index {
    pub(crate) fn push(&mut self, key: Range<usize>, value: Range<usize>) {
        self.spans.push(Span { key, value });
        self.by_hash.take();
    }

    pub(crate) fn check_len(&self) -> Result<(), String> {
        if self.spans.len() > MAX_KEYS {
            return Err(format!("it has more than {MAX_KEYS} keys"));
        }
        Ok(())
    }
}

impl<'a> Fields<'a> {
    /// Reads an object. Its values can be parsed safely, and every parser gets the same ones,
    /// because no key is repeated.
    pub(crate) fn read(text: &'a str) -> Result<Fields<'a>, String> {
        let fields = Fields::read_unchecked(text)?;
        scan(text, Numbers::Serialized).map_err(|change| change.describe())?.check()?;
        Ok(fields)
    }

    /// Reads an object without [`json::check`]. Its values must be checked before they are parsed.
    pub(crate) fn read_unchecked(text: &'a str) -> Result<Fields<'a>, String> {
        match Fields::read_part(text) {
            (fields, None) => Ok(fields),
            (_, Some(error)) => Err(problem(&error)),
        }
    }

    /// Reads the fields up to the first error, such as the end of truncated input.
    pub(crate) fn read_part(text: &'a str) -> (Fields<'a>, Option<serde_json::Error>) {
        let mut index = Index { spans: Vec::with_capacity(USUAL_KEYS), ..Index::default() };
        let range_of = |part: &str| {
            let start = part.as_ptr().addr() - text.as_ptr().addr();
            start..start + part.len()
        };
        let read = json::read_fields(text, |key, value| {
            index.push(range_of(key), range_of(value));
            // Each key takes more memory than its text.
            index.check_len()
        });
        (Fields { text, index: Cow::Owned(index), pattern_keys: None }, read.err())
    }

    /// Returns the fields of an object that has been read before.
    pub(crate) fn indexed(text: &'a str, index: &'a Index) -> Fields<'a> {
        Fields { text, index: Cow::Borrowed(index), pattern_keys: None }
    }

    /// Returns a value's JSON text, or `None` if it is missing or null.
    pub(crate) fn get(&self, key: &str) -> Option<&'a str> {
        self.value(key).filter(|value| *value != "null")
    }

    /// Returns a value's JSON text, even if it is null. If a key is repeated, the last one counts.
    pub(crate) fn value(&self, key: &str) -> Option<&'a str> {
        let sort = || (!self.has_few_plain_keys()).then(|| self.sorted_keys());
        let Some(by_hash) = self.index.by_hash.get_or_init(sort) else {
            let is_named = |Span { key: quoted, .. }: &&Span| {
                quoted.len() == key.len() + 2
                    && self.text.as_bytes()[quoted.start + 1..quoted.end - 1] == *key.as_bytes()
            };
            return self.index.spans.iter().rfind(is_named).map(|it| &self.text[it.value.clone()]);
        };
        let hash = KeyHasher::new().hash(key);
        let up_to_hash = &by_hash[..by_hash.partition_point(|it| it.hash <= hash)];
        let alike = up_to_hash.iter().rev().take_while(|it| it.hash == hash);
        let mut fields = alike.map(|it| self.field(&self.index.spans[it.place]));
        fields.find(|field| field.name() == key).map(|field| field.value)
    }

    /// Iterates over the fields as they are written.
    pub(crate) fn iter(&self) -> impl Iterator<Item = Field<'a>> {
        self.index.spans.iter().map(|span| self.field(span))
    }

    pub(crate) fn len(&self) -> usize {
        self.index.spans.len()
    }

    /// Returns the message without its directives.
    pub(crate) fn without_directives(&self) -> Cow<'a, str> {
        if !self.iter().any(Field::is_directive) {
            return Cow::Borrowed(self.text);
        }
        let mut kept = String::from("{");
        for field in self.iter().filter(|field| !field.is_directive()) {
            let separator = if kept.len() > 1 { "," } else { "" };
            kept.extend([separator, field.key, ":", field.value]);
        }
        kept.push('}');
        kept.into()
    }

    /// Marks all other keys as data, unless `pattern_keys` is `None`.
    pub(crate) fn with_pattern_keys(self, pattern_keys: Option<Arc<[String]>>) -> Fields<'a> {
        Fields { pattern_keys, ..self }
    }

    /// Describes the message for an error, without its contents.
    pub(crate) fn shown(&self) -> String {
        let names = BTreeSet::from_iter(self.iter().map(Field::name));
        outline(names.into_iter(), self)
    }

    fn field(&self, span: &Span) -> Field<'a> {
        Field { key: &self.text[span.key.clone()], value: &self.text[span.value.clone()] }
    }

    /// Whether there are only a few keys, and each is written without escapes.
    fn has_few_plain_keys(&self) -> bool {
        let is_plain = |span: &Span| !self.text.as_bytes()[span.key.clone()].contains(&b'\\');
        self.len() <= FEW_KEYS && self.index.spans.iter().all(is_plain)
    }

    fn sorted_keys(&self) -> Vec<HashedKey> {
        let mut hasher = KeyHasher::new();
        let mut keys = Vec::with_capacity(self.len());
        for (place, span) in self.index.spans.iter().enumerate() {
            keys.push(HashedKey { hash: hasher.hash_quoted(&self.text[span.key.clone()]), place });
        }
        keys.sort_unstable();
        keys
    }
}

impl Compared for Fields<'_> {
    fn pattern_keys(&self) -> Option<&[String]> {
        self.pattern_keys.as_deref()
    }

    fn compared(&self, key: &str) -> Option<Cow<'_, str>> {
        compared(self.value(key)?)
    }

    fn keys_up_to(&self, limit: usize) -> Option<Vec<Cow<'_, str>>> {
        let keys = || BTreeSet::from_iter(self.iter().map(Field::name));
        (self.len() <= limit).then(|| keys().into_iter().collect())
    }
}

/// Like [`as_text`], for a value that is still JSON.
pub(crate) fn compared(value: &str) -> Option<Cow<'_, str>> {
    if value.starts_with(['{', '[']) {
        return Some(STRUCTURE.into());
    }
    if value.starts_with('"') {
        return Some(unquoted(value));
    }
    // Parsing would round an integer beyond 64 bits, which could then pass for its neighbor.
    if is_integer(value) {
        return Some(value.into());
    }
    let value = serde_json::from_str(value).ok()?;
    Some(Cow::Owned(as_text(&value)?.into_owned()))
}

/// Describes a message for an error, as in `{role:shop,cmd:login,password:...}`. Any value may be a
/// secret, except for `role` and `cmd`, which name the action by convention.
pub(crate) fn outline<'k>(
    keys: impl Iterator<Item = Cow<'k, str>>,
    message: &impl Compared,
) -> String {
    let is_short = |text: &str| text.len() <= MAX_SHOWN_BYTES;
    let keys = keys.filter(|key| is_short(key) && !key.ends_with('$') && !message.is_data(key));
    let mut pairs = Vec::new();
    for key in keys.take(MAX_SHOWN_KEYS) {
        let value = if matches!(&*key, "role" | "cmd") { message.compared(&key) } else { None };
        let value = value.as_deref().filter(|value| is_short(value)).unwrap_or("...");
        pairs.push(format!("{}:{}", key.escape_debug(), value.escape_debug()));
    }
    format!("{{{}}}", pairs.join(","))
}
