//! The `retire` command, which also says what becomes of the pattern's calls.

use std::collections::{BTreeMap, BTreeSet};

use grapevine_service::Pattern;

use super::write::{self, ROUTE_TIMEOUT};
use super::{print, route};
use crate::args::ClientArgs;
use crate::client::{Client, Field, refused};
use crate::failure::Failure;
use crate::json_text::{self, Object};
use crate::logging::note;
use crate::plain::{printable, spelled_out};

/// The maximum number of overlapping patterns that are named.
const OVERLAPS: usize = 10;

/// Retires a pattern on every member.
pub fn run(pattern: &str, args: &ClientArgs) -> Result<(), Failure> {
    let pattern =
        Pattern::from_typed(pattern).map_err(|error| Failure::Usage(error.to_string()))?;
    let fields = vec![("pattern", pattern.to_string().into())];
    let reply = write::run(&args.agent, ROUTE_TIMEOUT, |it| it.write("retire", fields));
    let error = reply.object("error");
    let is_retired = error.as_ref().is_none_or(write::is_unconfirmed);
    let mut lines = Vec::new();
    if is_retired {
        match consequences(&pattern, args) {
            Ok(found) => lines.extend(found.iter().map(|line| printable(line))),
            Err(failure) => note(&format!(
                "cannot tell which action takes the pattern's calls, so ask `grapevine route`: {}",
                failure.text().unwrap_or_default()
            )),
        }
    }
    if args.json || error.is_some() {
        for line in &lines {
            note(line);
        }
    }
    print(args, reply, refused, |_| lines)
}

fn consequences(pattern: &Pattern, args: &ClientArgs) -> Result<Vec<String>, Failure> {
    let mut client = Client::connect(args.agent.control.as_deref())?;
    let message = Field::of(&BTreeMap::from_iter(pattern.pairs()));
    let reply = client.request("route", &[("message", message)])?;
    let mut successor = reply.object("chosen");
    let mut calls = format!("Calls for {pattern} now");
    if successor.as_ref().is_some_and(|it| it.get("pattern") == pattern.canonical().to_string()) {
        successor = reply.object("without");
        calls = format!("Once its providers have stopped, calls for {pattern}");
    }
    let mut lines = match successor {
        Some(choice) if route::has_providers(&choice) => vec![
            format!("{calls} {}.", route::fate(Some(&choice), "go", "fail")),
            format!("  Providers: {}", route::providers(&choice)),
        ],
        Some(choice) => vec![format!(
            "{calls} go to {} whenever that has a provider. This agent sees none at the moment.",
            spelled_out(&choice.text("pattern").unwrap_or_default())
        )],
        None => vec![format!(
            "{calls} match no action that this agent knows of, but another member's private \
             action may still take them, and so may any matching action that starts later."
        )],
    };
    let overlaps = overlapping(pattern, &client.request("services", &[])?);
    if !overlaps.is_empty() {
        lines.push("With more fields, they may go to one of these:".to_owned());
        lines.extend(overlaps.iter().take(OVERLAPS).map(|it| format!("  {}", spelled_out(it))));
    }
    if overlaps.len() > OVERLAPS {
        lines.push(format!("  and {} more", overlaps.len() - OVERLAPS));
    }
    Ok(lines)
}

/// Returns the offered patterns that only some of this pattern's calls match.
fn overlapping(pattern: &Pattern, services: &Object) -> BTreeSet<String> {
    let mut offered = BTreeSet::from_iter(services.items("local").filter_map(json_text::string));
    for service in services.objects("services") {
        offered.extend(service.items("patterns").filter_map(json_text::string));
    }
    offered.retain(|text| Pattern::from_typed(text).is_ok_and(|it| pattern.hides_in_part(&it)));
    offered
}
