//! Filters for members, as people type them.

use grapevine::MemberFilter;

/// Selects the members, in any state, that have all of these entries.
///
/// An entry is `KEY` for any value, or `KEY=VALUE`. The value is a string, or any value as compact
/// JSON.
///
/// ```
/// let node = grapevine::Node::builder().initial("role", "web").initial("port", &80).start()?;
/// let filter = grapevine_embed::member_filter(&["role=web", "port=80", "port"]);
/// assert_eq!(node.members(&filter).len(), 1);
/// # Ok::<(), grapevine::Error>(())
/// ```
pub fn member_filter(entries: &[impl AsRef<str>]) -> MemberFilter {
    let mut filter = MemberFilter::all();
    for entry in entries.iter().map(AsRef::as_ref) {
        filter = match entry.split_once('=') {
            Some((key, text)) => filter.with_text(key, text),
            None => filter.with_key(entry),
        };
    }
    filter
}
