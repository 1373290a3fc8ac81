//! `shared withheld`: lists, keeps and drops the keys that an agent withholds after a long absence.

use std::collections::BTreeSet;

use serde_json::json;

use super::shared::print_entries;
use super::{note, nothing, print};
use crate::args::{ClientArgs, DecisionArgs, WithheldArgs, WithheldCommand};
use crate::client::{Client, error_reply, field_of, refused};
use crate::failure::Failure;
use crate::protocol::ReplyError;
use crate::protocol::shared::ExportedEntry;

pub fn run(args: &WithheldArgs) -> Result<(), Failure> {
    match &args.decision {
        None => list(&args.client),
        Some(WithheldCommand::Keep(args)) => decide("shared_withheld_keep", "kept", args),
        Some(WithheldCommand::Drop(args)) => decide("shared_withheld_drop", "dropped", args),
    }
}

fn list(args: &ClientArgs) -> Result<(), Failure> {
    let mut client = Client::connect(args.agent.control.as_deref())?;
    let entries = withheld(&mut client, args)?;
    if entries.is_empty() {
        note("the agent is withholding no keys");
    }
    print_entries(entries, args)
}

/// `outcome` is the word for what `request` does to a key.
fn decide(request: &str, outcome: &str, args: &DecisionArgs) -> Result<(), Failure> {
    let mut client = Client::connect(args.client.agent.control.as_deref())?;
    let entries = withheld(&mut client, &args.client)?;
    let withheld = BTreeSet::from_iter(entries.iter().map(|entry| &entry.key));
    let keys = if args.all { withheld.clone() } else { BTreeSet::from_iter(&args.keys) };
    if let Some(key) = keys.difference(&withheld).next() {
        let text = format!(
            "nothing was {outcome}, because the shared key `{key}` isn't withheld; \
             `grapevine shared withheld` lists the keys that are"
        );
        let reply = error_reply(&ReplyError::new("not_found", text));
        return print(&args.client, reply, refused, nothing);
    }
    for key in &keys {
        let reply = client.exchange(request, &[("key", key.as_str().into())])?;
        if reply.has("error") {
            return print(&args.client, reply, refused, nothing);
        }
    }
    let summary = format!("{outcome} {} of {} withheld keys", keys.len(), withheld.len());
    let reply = json!({"ok": true, outcome: keys.len(), "withheld": withheld.len() - keys.len()});
    print(&args.client, reply.into(), refused, |_| vec![summary])
}

fn withheld(client: &mut Client, args: &ClientArgs) -> Result<Vec<ExportedEntry>, Failure> {
    let reply = client.exchange("shared_withheld", &[])?;
    if reply.has("error") {
        return print(args, reply, refused, nothing).map(|()| Vec::new());
    }
    field_of(reply, "entries")
}

/// Whether the agent is known to withhold this key.
pub fn is_withheld(client: &mut Client, key: &str) -> bool {
    let reply = client.request("shared_withheld", &[]).unwrap_or_default();
    reply.objects("entries").any(|entry| entry.get("key") == key)
}
