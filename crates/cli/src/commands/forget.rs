//! The `forget` command.
//!
//! Unlike the request of that name, it also ends the member's drain. An operator forgets a host that
//! is gone for good, whereas a program may forget one that is only rebooting.

use grapevine_cluster::Name;
use serde_json::json;

use super::write::{self, ROUTE_TIMEOUT};
use super::{nothing, print};
use crate::args::{ClientArgs, ControlArgs};
use crate::client::{Client, error_reply, refused};
use crate::failure::Failure;
use crate::json_text::Object;
use crate::plain::printable;
use crate::protocol::ReplyError;

pub fn run(member: &str, args: &ClientArgs) -> Result<(), Failure> {
    let mut client = Client::connect(args.agent.control.as_deref())?;
    // Until then, the list of members may be incomplete.
    client.request("wait_joined", &[])?;
    let name = name_of(&mut client, member)?;
    let reply = client.exchange("forget", &[("peer", member.into())])?;
    let is_gone = reply.object("error").is_none_or(|error| error.get("code") == "unknown_peer");
    if !is_gone {
        return print(args, reply, refused, nothing);
    }
    // If another member has taken over the name, the drain is now that member's.
    let members = client.request("members", &[]).map_err(|failure| {
        let problem = failure.text().unwrap_or_default();
        Failure::Failed(drain_may_remain(&name, problem))
    })?;
    if !members.objects("orphaned_drains").any(|drain| drain.get("name") == *name) {
        return print(args, reply, refused, nothing);
    }
    let agent = ControlArgs { control: Some(client.path().to_owned()) };
    print(args, end_drain(&agent, &name), refused, |_| {
        vec![printable(&format!("{name} is forgotten, and its drain has ended"))]
    })
}

/// Returns the name of a member that may be given by its address, because drains go by name.
fn name_of(client: &mut Client, member: &str) -> Result<String, Failure> {
    let given = Name::from(member).to_string();
    let members = client.request("members", &[])?;
    let at_address = members.objects("members").find(|it| it.get("peer") == *given);
    Ok(at_address.and_then(|it| it.text("name")).unwrap_or(given))
}

/// Returns the command's reply.
fn end_drain(agent: &ControlArgs, name: &str) -> Object {
    let fields = vec![("peer", name.into())];
    let reply = write::run(agent, ROUTE_TIMEOUT, |it| it.write("undrain_member", fields));
    let Some(error) = reply.object("error") else {
        return json!({"ok": true, "undrained": name}).into();
    };
    let code = error.text("code").unwrap_or_default().into();
    let message = drain_may_remain(name, &error.text("message").unwrap_or_default());
    error_reply(&ReplyError { code, message, details: None, not_run: false })
}

fn drain_may_remain(name: &str, problem: &str) -> String {
    format!(
        "{name} is forgotten, but may still be drained, so check `grapevine members`: {problem}"
    )
}
