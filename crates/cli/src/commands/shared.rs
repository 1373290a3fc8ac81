//! The commands for shared keys.

use std::time::Duration;

use grapevine_embed::whole_milliseconds;
use serde_json::{Map, Value};

use super::discovery::exec;
use super::discovery::shared_view::SharedView;
use super::{aligned, nothing, plain_text, print, print_stream, show, typed_value, value};
use crate::args::{SharedCommand, SharedWriteArgs};
use crate::client::{Client, refused};
use crate::failure::Failure;
use crate::plain;
use crate::table::Cell;

pub fn run(command: SharedCommand) -> Result<(), Failure> {
    match command {
        SharedCommand::Set { key, value, ttl, args } => {
            let ttl_ms = ttl.map(whole_milliseconds);
            let fields = vec![
                ("key", key.into()),
                ("value", typed_value(value)?),
                ("ttl_ms", ttl_ms.into()),
            ];
            write("shared_set", fields, &args)
        }
        SharedCommand::Get { key, client } => {
            show(&client, "shared_get", &[("key", key.into())], value)
        }
        SharedCommand::Delete { key, args } => {
            write("shared_delete", vec![("key", key.into())], &args)
        }
        SharedCommand::List { prefix, client } => {
            show(&client, "shared_list", &[("prefix", prefix.into())], entries)
        }
        SharedCommand::Watch { prefix, exec: Some(command), limit, client } => {
            let prefix = prefix.unwrap_or_default();
            exec::run(SharedView::default(), &prefix, &command, &limit, &client.agent)
        }
        SharedCommand::Watch { prefix, exec: None, client, .. } => {
            print_stream("shared_watch", prefix.as_deref(), &client)
        }
    }
}

fn write(
    name: &str,
    mut fields: Vec<(&str, Value)>,
    args: &SharedWriteArgs,
) -> Result<(), Failure> {
    fields.push(("wait", Value::Bool(!args.no_wait)));
    fields.push(("timeout_ms", whole_milliseconds(args.timeout).into()));
    let mut client = Client::connect(args.client.agent.control.as_deref())?;
    client.allow(args.timeout)?;
    print(&args.client, client.exchange(name, &fields)?, refused, nothing)
}

/// The keys with their values, and what is left of their TTLs.
fn entries(reply: &Map<String, Value>) -> Vec<String> {
    let entries = reply.get("entries").and_then(Value::as_array).into_iter().flatten();
    let row = |entry: &Value| {
        let ttl = entry["ttl_ms"].as_u64().map(Duration::from_millis);
        let ttl = ttl.map(|ttl| format!("for {}", plain::duration(ttl))).unwrap_or_default();
        [plain_text(&entry["key"]), plain_text(&entry["value"]), ttl].map(Cell::left).to_vec()
    };
    let rows: Vec<Vec<Cell>> = entries.map(row).collect();
    aligned(&rows).iter().map(|line| line.trim_end().to_owned()).collect()
}
